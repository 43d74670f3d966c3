//! `POST /commands`: the commands of the dashboard's key browser and console. This module reads the request, and the
//! node runs it ([`Probe::commands`]).
//!
//! The body is commands in RESP. There are no sessions or cookies: each request carries its credentials.
//!
//! | Header | Value |
//! |-|-|
//! | `Content-Type` | `application/x-resp`, which no form can send, and no foreign script without a CORS preflight |
//! | `Larder-Login` | the user's name and password, each in base64, joined by a colon; without it, `default` |
//! | `Larder-Database` | the database; without it, 0 |
//! | `Larder-String-Bytes` | the length to which strings in the replies are cut |
//! | `Larder-String-Offset` | the bytes that are left out at the beginning of these strings |
//!
//! The key browser sends `application/x-resp-OPERATION`; `app::console` lists the operations. Their bodies must never
//! run as plain commands.

use super::access::{admits, decode_base64};
use super::routes::Probe;
use super::{HttpResponse, RequestBody, origin};
use hyper::body::Incoming;
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use std::net::SocketAddr;
use std::str::FromStr;

pub(super) const PATH: &str = "/commands";
const RESP: &str = "application/x-resp";
const BODY_BYTES_MAX: usize = 1 << 20;

/// The connection that a request arrived on.
#[derive(Debug, Clone, Copy)]
pub struct HttpConnection {
    pub peer: SocketAddr,
    pub local: SocketAddr,
    pub is_tls: bool,
}

/// Commands to run for one user.
pub struct CommandRequest {
    pub connection: HttpConnection,
    /// Whether it was made on this machine, and neither through a proxy nor by DNS rebinding.
    pub is_local: bool,
    /// The user's name and password.
    pub login: Option<(Vec<u8>, Vec<u8>)>,
    pub database: u16,
    pub string_bytes_max: Option<usize>,
    pub string_offset: usize,
    pub operation: Option<String>,
    /// The commands. Read only after the login, so that strangers cannot make the node hold them.
    pub body: RequestBody,
}

/// Why a request was not run, or not to its end: an HTTP status, and a sentence for the user.
#[derive(Debug, PartialEq, Eq)]
pub struct Refusal {
    pub status: u16,
    pub reason: String,
}

impl Refusal {
    pub fn new(status: u16, reason: impl Into<String>) -> Self {
        Self { status, reason: reason.into() }
    }
}

pub(super) async fn answer(request: Request<Incoming>, connection: HttpConnection, probe: &dyn Probe) -> HttpResponse {
    let replies = async { probe.commands(read(request, connection, probe)?).await };
    let (status, content_type, body) = match replies.await {
        Ok(replies) => (200, RESP, replies),
        Err(Refusal { status, reason }) => (status, "text/plain; charset=utf-8", (reason + "\n").into_bytes()),
    };
    let mut response = Response::new(body.into());
    *response.status_mut() = StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let mut set = |name, value| response.headers_mut().insert(name, HeaderValue::from_static(value));
    set(header::CONTENT_TYPE, content_type);
    set(header::X_CONTENT_TYPE_OPTIONS, "nosniff");
    set(header::CACHE_CONTROL, "no-store");
    set(header::ALLOW, "POST");
    if status == 401 {
        set(header::WWW_AUTHENTICATE, "Bearer");
    }
    response
}

fn read(request: Request<Incoming>, connection: HttpConnection, probe: &dyn Probe) -> Result<CommandRequest, Refusal> {
    let (head, body) = request.into_parts();
    let headers = &head.headers;
    if origin::is_foreign(headers) {
        return Err(Refusal::new(403, origin::REFUSED));
    }
    if head.method != Method::POST {
        return Err(Refusal::new(405, format!("{} is not allowed here, only POST", head.method)));
    }
    if !admits(probe, headers) {
        return Err(Refusal::new(401, "this page requires the http-token"));
    }
    let operation = match headers.get(header::CONTENT_TYPE).and_then(|given| given.to_str().ok()?.strip_prefix(RESP)) {
        Some("") => None,
        Some(suffix) if suffix.starts_with('-') => Some(suffix[1..].to_owned()),
        _ => return Err(Refusal::new(415, format!("the content type must be {RESP}"))),
    };
    let body = RequestBody::new(body, BODY_BYTES_MAX)?;
    Ok(CommandRequest {
        connection,
        is_local: origin::is_local(connection.peer.ip(), headers),
        login: parse(headers, "larder-login", login)?,
        database: parse(headers, "larder-database", number)?.unwrap_or(0),
        string_bytes_max: parse(headers, "larder-string-bytes", number)?,
        string_offset: parse(headers, "larder-string-offset", number)?.unwrap_or(0),
        operation,
        body,
    })
}

/// The value of an optional header.
fn parse<T>(headers: &HeaderMap, name: &str, parser: fn(&str) -> Option<T>) -> Result<Option<T>, Refusal> {
    let Some(value) = headers.get(name) else { return Ok(None) };
    let parsed = value.to_str().ok().and_then(parser);
    parsed.map(Some).ok_or_else(|| Refusal::new(400, format!("the header {name} is malformed")))
}

fn number<T: FromStr>(text: &str) -> Option<T> {
    text.parse().ok()
}

fn login(text: &str) -> Option<(Vec<u8>, Vec<u8>)> {
    let (name, password) = text.split_once(':')?;
    decode_base64(name.as_bytes()).zip(decode_base64(password.as_bytes()))
}
