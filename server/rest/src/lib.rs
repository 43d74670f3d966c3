//! The REST API that Upstash's clients use: translates HTTP requests to commands in RESP, and their replies to JSON.
//!
//! The node runs the commands as those of any other client. This crate knows neither commands nor users.

mod commands;
pub mod events;
mod json;
mod origin;
mod replies;
mod token;

pub use commands::{ARGUMENTS_MAX, COMMANDS_MAX, Commands, Endpoint};
pub use replies::{Encoding, Replies};
pub use token::Login;

use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::{Method, StatusCode, Uri};
use larder_telemetry::{
    HttpConnection, HttpRequest, HttpResponse, Refusal, RequestBody, ResponseBody, bearer_token, is_local_request,
};

const BODY_BYTES_MAX: usize = 10 << 20;
const METHODS: &str = "GET, HEAD, POST, PUT";
const JSON: &str = "application/json";

/// A request that has a token. Its body has not been read.
pub struct Request {
    /// Whether it was made on this machine, and neither through a proxy nor by DNS rebinding.
    pub is_local: bool,
    /// `None` if the token is malformed.
    pub login: Option<Login>,
    pub endpoint: Endpoint,
    pub encoding: Encoding,
    uri: Uri,
    /// `None` if the method has no body.
    body: Option<RequestBody>,
}

impl Request {
    /// See [`RequestBody::length_max`].
    ///
    /// # Errors
    /// If the body is incomplete or too long.
    pub async fn length_max(&mut self, short_bytes: usize) -> Result<usize, Refusal> {
        match &mut self.body {
            Some(body) => body.length_max(short_bytes).await,
            None => Ok(0),
        }
    }

    /// Reads the commands. Call it only after the login, so that strangers cannot make the node hold them.
    ///
    /// # Errors
    /// If they are malformed, or exceed a limit.
    pub async fn commands(self) -> Result<Commands, Refusal> {
        let body = match self.body {
            Some(body) => body.read().await?,
            None => Vec::new(),
        };
        Commands::parse(self.uri.path(), self.uri.query().unwrap_or_default(), &body)
    }
}

/// Answers a request, whose commands `run` executes. Web pages may call the API only from `origins`.
pub async fn answer<F>(
    request: HttpRequest,
    connection: HttpConnection,
    origins: &[String],
    run: impl FnOnce(Request) -> F,
) -> HttpResponse
where
    F: Future<Output = Result<HttpResponse, Refusal>>,
{
    let has_url_token = token::in_query(request.uri().query().unwrap_or_default()).is_some();
    let origin = match origin::admit(request.headers(), has_url_token, origins) {
        Ok(origin) => origin,
        Err(refusal) => return refuse(&refusal),
    };
    let mut response = if origin.is_some() && request.method() == Method::OPTIONS {
        preflight(request.headers())
    } else {
        async { run(read(request, connection)?).await }.await.unwrap_or_else(|refusal| refuse(&refusal))
    };
    if let Some(origin) = origin {
        response.headers_mut().insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    }
    response
}

fn read(request: HttpRequest, connection: HttpConnection) -> Result<Request, Refusal> {
    let (head, body) = request.into_parts();
    let body = match head.method {
        Method::POST | Method::PUT => Some(RequestBody::new(body, BODY_BYTES_MAX)?),
        Method::GET | Method::HEAD => None,
        _ => return Err(Refusal::new(405, format!("ERR the method must be one of {METHODS}"))),
    };
    let in_url = || token::in_query(head.uri.query()?);
    let Some(token) = bearer_token(&head.headers).map(<[u8]>::to_vec).or_else(in_url) else {
        return Err(Refusal::new(401, "NOAUTH send a token: Authorization: Bearer USER:PASSWORD"));
    };
    let endpoint = Endpoint::of(head.uri.path());
    Ok(Request {
        is_local: is_local_request(connection.peer.ip(), &head.headers),
        login: Login::of(&token),
        endpoint,
        encoding: Encoding::of(&head.headers, endpoint)?,
        uri: head.uri,
        body,
    })
}

/// Tells a browser that the page of an allowed origin may send its request.
fn preflight(asked: &HeaderMap) -> HttpResponse {
    let mut response = respond(204, JSON, Vec::new());
    let headers = response.headers_mut();
    headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static(METHODS));
    headers.insert(header::ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static("600"));
    // The clients add headers of their own, which change with their versions.
    if let Some(names) = asked.get(header::ACCESS_CONTROL_REQUEST_HEADERS) {
        headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
    }
    response
}

/// The clients expect JSON with every status.
fn refuse(refusal: &Refusal) -> HttpResponse {
    let body = serde_json::json!({ "error": refusal.reason }).to_string();
    let mut response = respond(refusal.status, JSON, body.into_bytes());
    match refusal.status {
        401 => response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer")),
        405 => response.headers_mut().insert(header::ALLOW, HeaderValue::from_static(METHODS)),
        _ => None,
    };
    response
}

fn respond(status: u16, content_type: &'static str, body: impl Into<ResponseBody>) -> HttpResponse {
    let mut response = HttpResponse::new(body.into());
    *response.status_mut() = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let mut set = |name, value| response.headers_mut().insert(name, HeaderValue::from_static(value));
    set(header::CONTENT_TYPE, content_type);
    set(header::X_CONTENT_TYPE_OPTIONS, "nosniff");
    set(header::CACHE_CONTROL, "no-store");
    set(header::VARY, "origin");
    response
}
