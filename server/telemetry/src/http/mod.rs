//! The HTTP port: `/metrics`, `/healthz`, `/readyz`, and the dashboard (`/status`), which a browser gets at `/`, too.
//!
//! Load balancers that are configured with neither path nor method send `OPTIONS /` (HAProxy), `OPTIONS *` or `GET /`.
//! All of these get the status of `/readyz`. HEAD and OPTIONS of a page get the same status as GET.
//!
//! If `http-token` is set, `/metrics` and the dashboard's data require it, as `Authorization: Bearer TOKEN` or as the
//! password of HTTP's basic authentication. The health and readiness endpoints do not.
//!
//! With `http-rest`, the requests that are for none of these pages go to the REST API ([`Probe::rest`]).
//!
//! Requests are parsed by hyper, which tokio's ecosystem maintains and fuzzes. With only its http1 and server parts it
//! adds a handful of small crates. A hand-written parser would need the same care with untrusted bytes, and gain
//! nothing.

mod access;
mod commands;
mod dashboard;
mod origin;
mod routes;

pub use access::{bearer_token, decode_base64};
pub use commands::{CommandRequest, HttpConnection, Refusal, read_body};
pub use origin::is_local as is_local_request;
pub use routes::{ClusterPage, Probe};

use super::WarningLimiter;
use futures::future::Either;
use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::{CONNECTION, HeaderValue};
use hyper::service::{HttpService, service_fn};
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use rustls::ServerConfig;
use std::collections::HashMap;
use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

/// The first byte of a client that speaks TLS.
const HANDSHAKE_RECORD: u8 = 0x16;
/// Scrapers and orchestrators need only a few connections. Any beyond this number are closed at once.
const CONNECTIONS_MAX: usize = 256;
/// The limit per client address, so that one client cannot use up all connections and lock out an orchestrator.
const CONNECTIONS_OF_ADDRESS_MAX: usize = 64;
/// The same with the REST API, whose clients often share the address of a proxy.
const REST_CONNECTIONS_OF_ADDRESS_MAX: usize = 192;
/// Beyond this number of connections, one that has served the REST API is closed instead of kept alive. Each instance
/// of a serverless function has its own, and idle ones would soon hold all permits.
const KEPT_ALIVE_MAX: usize = 128;
/// The header of a request must have arrived within this time.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection is closed after this time, so that a client that does not read cannot hold its permit forever.
const LIFETIME: Duration = Duration::from_secs(60);
/// The time limit of a request to the REST API. One that begins late in a connection's lifetime gets all of it, too.
pub const REST_TIMEOUT: Duration = Duration::from_secs(30);

pub type HttpRequest = Request<Incoming>;
pub type HttpResponse = Response<Full<Bytes>>;

/// Answers requests on `listener` until the future is dropped.
pub async fn serve_http(listener: TcpListener, probe: Arc<dyn Probe>) {
    static FAILED: WarningLimiter = WarningLimiter::new();
    let places = ConnectionLimiter::default();
    loop {
        let accepted = listener.accept().await;
        let of_address_max =
            if probe.serves_rest() { REST_CONNECTIONS_OF_ADDRESS_MAX } else { CONNECTIONS_OF_ADDRESS_MAX };
        let (stream, peer, place) = match accepted {
            Ok((stream, address)) => match places.take(address.ip(), of_address_max) {
                Some(place) => (stream, address, place),
                None => continue,
            },
            Err(error) => {
                // The likely cause is a lack of file descriptors, so an immediate retry would fail, too.
                if let Some(silent) = FAILED.may_repeat() {
                    tracing::warn!(%error, silent, "accepting a connection to the HTTP port failed");
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        let (https, probe) = (probe.https(), Arc::clone(&probe));
        tokio::spawn(async move {
            let Ok(local) = stream.local_addr() else { return };
            let service = |is_tls| {
                let (connection, probe) = (HttpConnection { peer, local, is_tls }, Arc::clone(&probe));
                let places = place.0.clone();
                service_fn(move |request| respond(request, connection, Arc::clone(&probe), places.clone()))
            };
            match https {
                None => answer(stream, service(false), &*probe).await,
                Some(config) => match tokio::time::timeout(HEADER_TIMEOUT, accept_tls(stream, config)).await {
                    Ok(Ok(Either::Left(stream))) => answer(stream, service(false), &*probe).await,
                    Ok(Ok(Either::Right(stream))) => answer(stream, service(true), &*probe).await,
                    Ok(Err(error)) => larder_base::debug!(%error, "HTTPS connection ended"),
                    Err(_) => {}
                },
            }
            drop(place);
        });
    }
}

async fn respond(
    request: HttpRequest,
    connection: HttpConnection,
    probe: Arc<dyn Probe>,
    places: ConnectionLimiter,
) -> Result<HttpResponse, Infallible> {
    if routes::is_for_rest(request.method(), request.uri().path(), request.headers()) && probe.serves_rest() {
        let mut response = probe.rest(request, connection).await;
        if places.open() > KEPT_ALIVE_MAX {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        return Ok(response);
    }
    if request.uri().path() == commands::PATH {
        return Ok(commands::answer(request, connection, &*probe).await);
    }
    let head = request.into_parts().0;
    Ok(routes::answer(&head.method, head.uri.path(), &head.headers, &*probe).await.into())
}

/// Accepts a TLS handshake if the client starts one.
async fn accept_tls(
    stream: TcpStream,
    config: Arc<ServerConfig>,
) -> io::Result<Either<TcpStream, Box<TlsStream<TcpStream>>>> {
    let mut first = [0];
    if stream.peek(&mut first).await? == 0 || first[0] != HANDSHAKE_RECORD {
        return Ok(Either::Left(stream));
    }
    Ok(Either::Right(Box::new(TlsAcceptor::from(config).accept(stream).await?)))
}

/// Answers the requests of one connection.
async fn answer<S>(stream: impl AsyncRead + AsyncWrite + Unpin, service: S, probe: &dyn Probe)
where
    S: HttpService<Incoming, ResBody = Full<Bytes>, Error = Infallible>,
{
    let mut http = hyper::server::conn::http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT).max_buf_size(16 * 1024);
    let mut connection = pin!(http.serve_connection(TokioIo::new(stream), service));
    let ended = tokio::select! {
        ended = connection.as_mut() => ended,
        () = tokio::time::sleep(LIFETIME) => {
            connection.as_mut().graceful_shutdown();
            let grace = if probe.serves_rest() { HEADER_TIMEOUT + REST_TIMEOUT } else { HEADER_TIMEOUT };
            tokio::time::timeout(grace, connection).await.unwrap_or(Ok(()))
        }
    };
    if let Err(error) = ended {
        larder_base::debug!(%error, "HTTP connection ended");
    }
}

/// The number of open connections of each client address.
#[derive(Default, Clone)]
struct ConnectionLimiter(Arc<Mutex<HashMap<IpAddr, usize>>>);

/// The permit for one connection, released on drop.
struct ConnectionPermit(ConnectionLimiter, IpAddr);

impl ConnectionLimiter {
    fn open(&self) -> usize {
        self.0.lock().values().sum()
    }

    fn take(&self, address: IpAddr, of_address_max: usize) -> Option<ConnectionPermit> {
        let mut taken = self.0.lock();
        let of_address = taken.get(&address).copied().unwrap_or(0);
        if of_address >= of_address_max || taken.values().sum::<usize>() == CONNECTIONS_MAX {
            return None;
        }
        taken.insert(address, of_address + 1);
        Some(ConnectionPermit(self.clone(), address))
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut taken = self.0.0.lock();
        if let Some(count) = taken.get_mut(&self.1) {
            *count -= 1;
            if *count == 0 {
                taken.remove(&self.1);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use futures::future::{BoxFuture, ready};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    pub(super) struct Unready;

    impl Probe for Unready {
        fn metrics(&self) -> String {
            "larder_up 1\n".into()
        }

        fn overview(&self) -> BoxFuture<'static, String> {
            ready("{}".into()).boxed()
        }

        fn ready(&self) -> Result<(), String> {
            Err("partition 3 is catching up".into())
        }

        fn token(&self) -> String {
            String::new()
        }
    }

    /// Like `Unready`, but requires a token.
    pub(super) struct Guarded;

    impl Probe for Guarded {
        fn metrics(&self) -> String {
            Unready.metrics()
        }

        fn overview(&self) -> BoxFuture<'static, String> {
            Unready.overview()
        }

        fn keys(&self) -> Option<BoxFuture<'static, String>> {
            Some(Unready.overview())
        }

        fn ready(&self) -> Result<(), String> {
            Unready.ready()
        }

        fn token(&self) -> String {
            "open sesame".into()
        }
    }

    async fn exchange(address: std::net::SocketAddr, request: &[u8]) -> String {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let _ = stream.write_all(request).await;
        let mut answer = Vec::new();
        let _ = stream.read_to_end(&mut answer).await;
        String::from_utf8_lossy(&answer).into_owned()
    }
    #[tokio::test]
    async fn malformed_and_endless_requests_do_no_harm() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = tokio::spawn(serve_http(listener, Arc::new(Guarded)));
        let huge = format!("GET /healthz HTTP/1.1\r\nhost: x\r\nx: {}\r\n\r\n", "y".repeat(100_000));
        let many = format!("GET /healthz HTTP/1.1\r\n{}\r\n", "a: b\r\n".repeat(1000));
        for garbage in
            [&b"\0\xff\r\n\r\n"[..], b"*1\r\n$4\r\nPING\r\n\r\n", b"GET\r\n\r\n", huge.as_bytes(), many.as_bytes()]
        {
            let answer = exchange(address, garbage).await;
            assert!(answer.is_empty() || answer.starts_with("HTTP/1.1 4"), "{answer}");
        }
        // The answer does not wait for the body.
        let endless = b"POST /metrics HTTP/1.1\r\nhost: x\r\ncontent-length: 9999999999999\r\n\r\nabc";
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(endless).await.unwrap();
        let mut status = [0; 12];
        stream.read_exact(&mut status).await.unwrap();
        assert_eq!(&status, b"HTTP/1.1 405");
        // One address cannot take all permits, and closed connections release theirs.
        let mut held = Vec::new();
        for _ in 0..CONNECTIONS_OF_ADDRESS_MAX * 2 {
            let mut stream = TcpStream::connect(address).await.unwrap();
            let _ = stream.write_all(b"GET /heal").await;
            held.push(stream);
        }
        drop((held, stream));
        while !exchange(address, b"GET /healthz HTTP/1.0\r\n\r\n").await.starts_with("HTTP/1.0 200") {}
        server.abort();
    }

    #[test]
    fn connections_are_limited_by_address() {
        let places = ConnectionLimiter::default();
        let take = |last| places.take(IpAddr::from([10, 0, 0, last]), CONNECTIONS_OF_ADDRESS_MAX);
        let mut held: Vec<_> = (0..CONNECTIONS_OF_ADDRESS_MAX).map(|_| take(1).expect("a place")).collect();
        assert!(take(1).is_none());
        held.extend(
            (2..5)
                .flat_map(|last| (0..CONNECTIONS_OF_ADDRESS_MAX).map(move |_| last))
                .map(|last| take(last).expect("a place")),
        );
        assert!(take(9).is_none(), "all are taken");
        drop(held);
        assert!(places.0.lock().is_empty() && take(9).is_some());
    }

    #[tokio::test]
    async fn requests_are_answered_over_a_socket() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = tokio::spawn(serve_http(listener, Arc::new(Unready)));
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(b"GET /metrics HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        assert!(answer.starts_with("HTTP/1.1 200 OK\r\n") && answer.ends_with("larder_up 1\n"), "{answer}");
        server.abort();
    }

    /// The default health checks of load balancers, byte for byte.
    #[tokio::test]
    async fn load_balancers_learn_whether_to_send_clients() {
        struct Ready;
        impl Probe for Ready {
            fn metrics(&self) -> String {
                Unready.metrics()
            }

            fn overview(&self) -> BoxFuture<'static, String> {
                Unready.overview()
            }

            fn ready(&self) -> Result<(), String> {
                Ok(())
            }

            fn token(&self) -> String {
                Guarded.token()
            }
        }
        const ASKED: [&str; 8] = [
            "OPTIONS / HTTP/1.0\r\n\r\n",
            "OPTIONS * HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n",
            "GET / HTTP/1.0\r\n\r\n",
            "HEAD / HTTP/1.0\r\n\r\n",
            "HEAD /readyz HTTP/1.0\r\n\r\n",
            "OPTIONS /readyz HTTP/1.0\r\n\r\n",
            "HEAD /healthz HTTP/1.0\r\n\r\n",
            "OPTIONS /healthz HTTP/1.0\r\n\r\n",
        ];
        let nodes: [(Arc<dyn Probe>, &str); 2] = [(Arc::new(Ready), "200"), (Arc::new(Guarded), "503")];
        for (probe, status) in nodes {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let server = tokio::spawn(serve_http(listener, probe));
            for request in ASKED {
                let answer = exchange(address, request.as_bytes()).await;
                // A node that runs is healthy, even if it is not ready.
                let status = if request.contains("/healthz") { "200" } else { status };
                assert_eq!(answer.split(' ').nth(1), Some(status), "{request}{answer}");
                assert!(answer.contains("\r\nallow: GET, HEAD, OPTIONS\r\n"), "{request}{answer}");
                assert!(!request.starts_with("HEAD") || answer.ends_with("\r\n\r\n"), "{request}{answer}");
            }
            let answer = exchange(address, b"DELETE / HTTP/1.0\r\n\r\n").await;
            assert!(answer.contains(" 405 ") && answer.contains("\r\nallow: GET, HEAD, OPTIONS\r\n"), "{answer}");
            assert!(answer.ends_with("DELETE is not allowed here, only GET, HEAD, OPTIONS\n"), "{answer}");
            server.abort();
        }
    }

    /// A slowly sent request does not hold a permit for long.
    #[tokio::test]
    async fn an_incomplete_request_times_out() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = tokio::spawn(serve_http(listener, Arc::new(Unready)));
        let begun = std::time::Instant::now();
        exchange(address, b"GET /metrics HTTP/1.1\r\nhost:").await;
        let waited = begun.elapsed();
        assert!((HEADER_TIMEOUT..LIFETIME).contains(&waited), "{waited:?}");
        server.abort();
    }
}
