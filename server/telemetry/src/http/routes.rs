//! The routes of the HTTP port.

use super::access::{Transport, Viewer, admits, basic_login};
use super::commands::{self, CommandRequest, HttpConnection, Refusal};
use super::{ConnectionHandle, HttpRequest, HttpResponse, SpareCapacity, dashboard, origin};
use futures::future::{BoxFuture, OptionFuture};
use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};
use rustls::ServerConfig;
use std::sync::Arc;

/// The data of the whole cluster that the dashboard shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClusterPage {
    Cluster,
    History,
    Events,
}

/// The interface through which the HTTP port queries its node.
pub trait Probe: Send + Sync + 'static {
    /// All metrics in Prometheus's text format.
    fn metrics(&self) -> String;

    /// The dashboard's data, as JSON.
    fn overview(&self) -> BoxFuture<'static, String>;

    /// The biggest slots and, if the port may show key names, the hot and big keys, as JSON. `None` until the node has
    /// joined a cluster.
    fn keys(&self) -> Option<BoxFuture<'static, String>> {
        None
    }

    /// A page of cluster-wide data, as JSON. `None` until the node has joined a cluster.
    fn cluster_page(&self, _page: ClusterPage) -> Option<String> {
        None
    }

    /// Runs the commands of the dashboard's key browser or console, and returns their replies.
    fn commands(&self, _request: CommandRequest) -> BoxFuture<'static, Result<Vec<u8>, Refusal>> {
        Box::pin(async { Err(Refusal::new(503, "this node runs no commands")) })
    }

    /// Whether the REST API is on.
    fn serves_rest(&self) -> bool {
        false
    }

    /// What the port may use for connections that are not clients of the node.
    fn spare_capacity(&self) -> SpareCapacity {
        SpareCapacity::default()
    }

    /// Answers a request to the REST API.
    fn rest(&self, _: HttpRequest, _: HttpConnection, _: Arc<ConnectionHandle>) -> BoxFuture<'static, HttpResponse> {
        Box::pin(async { Answer::text(503, "this node runs no commands\n").into() })
    }

    /// Whether new clients should be sent to this node. The error says why not.
    fn ready(&self) -> Result<(), String>;

    /// The token required for the metrics and the dashboard's data; empty if none is required.
    fn token(&self) -> String;

    /// Whether `given` is an earlier token whose grace period has not ended.
    fn is_replaced_token(&self, _given: &[u8]) -> bool {
        false
    }

    /// Whether a request may read the dashboard's data.
    ///
    /// # Errors
    /// With the status 401 if another login may help.
    fn admit_viewer(&self, _viewer: &Viewer) -> Result<(), Refusal> {
        Ok(())
    }

    /// The TLS configuration, if the port also serves HTTPS.
    fn https(&self) -> Option<Arc<ServerConfig>> {
        None
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Answer {
    pub status: u16,
    pub body: String,
    headers: Vec<(HeaderName, &'static str)>,
}

/// The methods that every path answers.
const ALLOWED: &str = "GET, HEAD, OPTIONS";

const TEXT: &str = "text/plain; charset=utf-8";
const METRICS: &str = "text/plain; version=0.0.4; charset=utf-8";
const JSON: &str = "application/json";

impl Answer {
    fn new(status: u16, content_type: &'static str, body: String) -> Self {
        Self { status, body, headers: vec![(header::CONTENT_TYPE, content_type)] }
    }

    fn text(status: u16, body: impl Into<String>) -> Self {
        Self::new(status, TEXT, body.into())
    }

    /// JSON for the dashboard, of which a node that has not joined has only some.
    fn data(json: Option<String>) -> Self {
        match json {
            Some(json) => Self::new(200, JSON, json).with(header::CACHE_CONTROL, "no-store"),
            None => Self::text(503, "this node has not joined a cluster yet\n"),
        }
    }

    fn with(mut self, name: HeaderName, value: &'static str) -> Self {
        self.headers.push((name, value));
        self
    }

    fn dashboard(status: u16) -> Self {
        let page = dashboard::page();
        Self::new(status, "text/html; charset=utf-8", page.html.clone())
            .with(header::CONTENT_SECURITY_POLICY, &page.policy)
            .with(header::REFERRER_POLICY, "no-referrer")
            .with(header::X_CONTENT_TYPE_OPTIONS, "nosniff")
            .with(header::CACHE_CONTROL, "no-store")
    }
}

impl From<Answer> for HttpResponse {
    fn from(answer: Answer) -> Self {
        let mut response = Response::new(answer.body.into_bytes().into());
        *response.status_mut() = StatusCode::from_u16(answer.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        for (name, value) in answer.headers {
            response.headers_mut().insert(name, HeaderValue::from_static(value));
        }
        response.headers_mut().insert(header::ALLOW, HeaderValue::from_static(ALLOWED));
        response
    }
}

/// Whether a request is for the REST API, if that is on. The port's own pages keep their paths, none of which names a
/// command. At `/`, health checks and browsers keep their methods, and the API gets commands and CORS preflights.
pub(super) fn is_for_rest(method: &Method, path: &str, headers: &HeaderMap) -> bool {
    match path {
        "/" if method == Method::OPTIONS => headers.contains_key(header::ACCESS_CONTROL_REQUEST_METHOD),
        "/" => !matches!(*method, Method::GET | Method::HEAD),
        "*" | "/healthz" | "/readyz" | "/status" | "/metrics" | commands::PATH => false,
        // The dashboard's data.
        _ => !(path.ends_with(".json") && path.rfind('/') == Some(0)),
    }
}

pub(super) async fn answer(head: &Parts, transport: Transport, probe: &dyn Probe) -> Answer {
    let (method, path, headers) = (&head.method, head.uri.path(), &head.headers);
    if !matches!(*method, Method::GET | Method::HEAD | Method::OPTIONS) {
        return Answer::text(405, format!("{method} is not allowed here, only {ALLOWED}\n"));
    }
    match path {
        "/healthz" => Answer::text(200, "ok\n"),
        "/" | "*" | "/readyz" => {
            let answer = match probe.ready() {
                Ok(()) => Answer::text(200, "ready\n"),
                Err(reason) => Answer::text(503, format!("{reason}\n")),
            };
            match path {
                // A health check that accepts HTML gets the same status.
                "/" if is_browser(headers) => Answer::dashboard(answer.status).with(header::VARY, "accept"),
                "/" => answer.with(header::VARY, "accept"),
                _ => answer,
            }
        }
        // The page contains no data. It fetches the data, and asks for the token if one is required.
        "/status" => Answer::dashboard(200),
        // Only a proxy that adds CORS headers on purpose lets another origin's page read the metrics.
        _ if path != "/metrics" && origin::is_foreign(headers) => Answer::text(403, format!("{}\n", origin::REFUSED)),
        _ if !admits(probe, headers) => {
            // Without `Basic`, browsers leave it to the dashboard to ask for the token.
            let challenge = if path.ends_with(".json") { "Bearer" } else { "Basic realm=\"larder\", Bearer" };
            Answer::text(401, "this page requires the http-token\n").with(header::WWW_AUTHENTICATE, challenge)
        }
        "/metrics" => Answer::new(200, METRICS, probe.metrics()),
        _ if path.ends_with(".json")
            && let viewer =
                (Viewer { has_token: !probe.token().is_empty(), login: basic_login(headers), transport })
            && let Err(Refusal { status, reason }) = probe.admit_viewer(&viewer) =>
        {
            // The scheme is not `Basic`, for the same reason.
            Answer::text(status, reason + "\n").with(header::WWW_AUTHENTICATE, "Login")
        }
        "/status.json" => Answer::data(Some(probe.overview().await)),
        "/keys.json" => Answer::data(OptionFuture::from(probe.keys()).await),
        "/cluster.json" => Answer::data(probe.cluster_page(ClusterPage::Cluster)),
        "/history.json" => Answer::data(probe.cluster_page(ClusterPage::History)),
        "/events.json" => Answer::data(probe.cluster_page(ClusterPage::Events)),
        _ => Answer::text(404, "try /status, /metrics, /healthz or /readyz\n"),
    }
}

/// Whether a request accepts HTML, as a browser's does.
fn is_browser(headers: &HeaderMap) -> bool {
    headers.get_all(header::ACCEPT).iter().any(|accepted| {
        let accepted = accepted.as_bytes().to_ascii_lowercase();
        memchr::memmem::find(&accepted, b"text/html").is_some()
    })
}

#[cfg(test)]
mod tests {
    use super::super::tests::{Guarded, Unready};
    use super::*;
    use futures::FutureExt;

    const CHROME: &str = "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8";

    fn get(path: &str, headers: &[(HeaderName, &'static str)], probe: &dyn Probe) -> Answer {
        let mut head = hyper::Request::get(path).body(()).unwrap().into_parts().0;
        head.headers.extend(headers.iter().map(|(name, value)| (name.clone(), HeaderValue::from_static(value))));
        answer(&head, Transport::Local, probe).now_or_never().expect("an answer at once")
    }

    #[test]
    fn pages_say_how_the_node_is() {
        assert_eq!(get("/healthz", &[], &Unready).status, 200);
        let ready = get("/readyz", &[], &Unready);
        assert_eq!((ready.status, ready.body.as_str()), (503, "partition 3 is catching up\n"));
        assert_eq!(get("/status.json", &[], &Unready).body, "{}");
        assert_eq!(get("/other", &[], &Unready).status, 404);
        let head = hyper::Request::post("/metrics").body(()).unwrap().into_parts().0;
        let posted = answer(&head, Transport::Local, &Unready).now_or_never();
        assert_eq!(posted.expect("an answer at once").status, 405);
    }

    #[test]
    fn the_rest_api_takes_no_request_from_a_page() {
        let is_rest = |method, path| is_for_rest(&method, path, &HeaderMap::new());
        for path in ["/", "*", "/healthz", "/readyz", "/status", "/metrics", "/commands", "/status.json", "/keys.json"]
        {
            assert!([Method::GET, Method::HEAD, Method::OPTIONS].into_iter().all(|method| !is_rest(method, path)));
            assert_eq!(is_rest(Method::POST, path), path == "/", "{path}");
        }
        for path in ["/ping", "/command", "/pipeline", "/get/status.json", "/get/metrics"] {
            assert!(is_rest(Method::GET, path), "{path}");
        }
        let preflight = [(header::ACCESS_CONTROL_REQUEST_METHOD, HeaderValue::from_static("POST"))];
        assert!(is_for_rest(&Method::OPTIONS, "/", &preflight.into_iter().collect()));
    }

    #[test]
    fn a_token_guards_all_but_what_orchestrators_ask() {
        let status = |path, headers: &[_]| get(path, headers, &Guarded).status;
        assert_eq!((status("/healthz", &[]), status("/readyz", &[]), status("/", &[])), (200, 503, 503));
        for path in ["/metrics", "/status.json", "/keys.json"] {
            assert_eq!(status(path, &[]), 401);
            assert_eq!(status(path, &[(header::AUTHORIZATION, "Bearer open")]), 401);
            assert_eq!(status(path, &[(header::AUTHORIZATION, "Bearer open sesame")]), 200);
        }
        for path in ["/keys.json", "/cluster.json", "/history.json", "/events.json"] {
            assert_eq!((status(path, &[]), get(path, &[], &Unready).status), (401, 503), "{path}");
        }
        assert_eq!(status("/other", &[]), 401);
        let challenge = |path| Response::from(get(path, &[], &Guarded)).headers()[header::WWW_AUTHENTICATE].clone();
        assert_eq!(challenge("/metrics"), "Basic realm=\"larder\", Bearer");
        assert_eq!(
            (challenge("/status.json"), challenge("/keys.json")),
            ("Bearer".parse().unwrap(), "Bearer".parse().unwrap())
        );
    }

    #[test]
    fn browsers_get_the_dashboard_and_health_checks_their_answer() {
        let is_page = |answer: &Answer| answer.body.starts_with("<!doctype html>");
        for accepted in [None, Some("*/*"), Some("text/plain"), Some("application/json")] {
            let headers: Vec<_> = accepted.map(|accepted| (header::ACCEPT, accepted)).into_iter().collect();
            let answer = get("/", &headers, &Unready);
            assert_eq!((answer.status, answer.body.as_str()), (503, "partition 3 is catching up\n"), "{accepted:?}");
        }
        let browser = [(header::ACCEPT, CHROME)];
        let page = get("/", &browser, &Unready);
        assert!(is_page(&page) && page.status == 503, "the status is that of /readyz");
        assert!(!is_page(&get("/readyz", &browser, &Unready)) && !is_page(&get("/healthz", &browser, &Unready)));
        // The page itself needs no token.
        let page = get("/status", &[], &Guarded);
        assert!(is_page(&page) && page.status == 200);
        let response = Response::from(page);
        assert!(response.headers().contains_key(header::CONTENT_SECURITY_POLICY));
    }
}
