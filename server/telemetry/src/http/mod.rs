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
mod body;
mod commands;
mod dashboard;
mod limiter;
mod origin;
mod routes;

pub use access::{Transport, Viewer, bearer_token, decode_base64};
pub use body::{BodySender, RequestBody, ResponseBody};
pub use commands::{CommandRequest, HttpConnection, Refusal};
pub use limiter::{ClaimedConnection, ConnectionHandle, SpareCapacity};
pub use origin::is_local as is_local_request;
pub use routes::{ClusterPage, Probe};

use super::after_failed_accept;
use futures::future::join_all;
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderValue};
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use limiter::Limiter;
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsAcceptor;

/// The first byte of a client that speaks TLS.
const HANDSHAKE_RECORD: u8 = 0x16;
/// The time limit for a connection's first byte, for its TLS handshake, and for the header of each request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// The same with the REST API. A client that opens thousands of connections at once takes long to get back to each.
const REST_HEADER_TIMEOUT: Duration = Duration::from_secs(50);
/// A connection of this age is not kept alive, so that load balancers can spread their clients over new nodes.
const LIFETIME: Duration = Duration::from_secs(60);
/// How often anonymous connections beyond the reserved ones give way to new clients of the other ports.
const ENFORCE_PERIOD: Duration = Duration::from_millis(10);

/// Limits the TLS handshakes that begin before other tasks get a turn. This core also serves the links to other nodes.
static HANDSHAKES: Semaphore = Semaphore::const_new(16);

pub type HttpRequest = Request<Incoming>;
pub type HttpResponse = Response<ResponseBody>;

/// Answers requests until the future is dropped.
pub async fn serve_http(listeners: Vec<TcpListener>, probe: Arc<dyn Probe>) {
    let limiter = Limiter::default();
    join_all(listeners.iter().map(|listener| accept(listener, &limiter, &probe))).await;
}

async fn accept(listener: &TcpListener, limiter: &Limiter, probe: &Arc<dyn Probe>) {
    loop {
        let spare = probe.spare_capacity();
        limiter.enforce(spare);
        if limiter.open() > spare.connections + limiter::RESERVED / 2 {
            // Requests that have arrived are read before their connections would be closed.
            yield_now().await;
        }
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = sleep(ENFORCE_PERIOD), if limiter.all() > limiter::RESERVED => continue,
        };
        match accepted {
            Ok((stream, peer)) => {
                let (handle, probe) = (limiter.add(peer.ip()), Arc::clone(probe));
                tokio::spawn(async move {
                    tokio::select! {
                        biased;
                        ended = serve(stream, peer, &handle, &*probe) => if let Err(error) = ended {
                            larder_base::debug!(%error, "HTTP connection ended");
                        },
                        () = handle.until_closed() => {}
                    }
                });
            }
            Err(error) => after_failed_accept("HTTP", &error).await,
        }
    }
}

fn header_timeout(probe: &dyn Probe) -> Duration {
    if probe.serves_rest() { REST_HEADER_TIMEOUT } else { HEADER_TIMEOUT }
}

/// Serves a connection, with TLS if its client starts a handshake. It has no buffers until its first byte arrives.
async fn serve(
    stream: TcpStream,
    peer: SocketAddr,
    handle: &Arc<ConnectionHandle>,
    probe: &dyn Probe,
) -> io::Result<()> {
    let mut first = [0];
    timeout(header_timeout(probe), stream.peek(&mut first)).await??;
    stream.set_nodelay(true)?;
    let https = probe.https().filter(|_| first[0] == HANDSHAKE_RECORD);
    let connection = HttpConnection { peer, local: stream.local_addr()?, is_tls: https.is_some() };
    if connection.is_tls {
        let (arrived, _turn) = (Instant::now(), HANDSHAKES.acquire().await);
        yield_now().await;
        // Otherwise it would displace a handshake that is nearly done.
        while handle.limiter.lacks_buffers(probe.spare_capacity()) && arrived.elapsed() < REST_HEADER_TIMEOUT / 2 {
            sleep(ENFORCE_PERIOD).await;
        }
    }
    handle.set_buffered();
    handle.limiter.enforce(probe.spare_capacity());
    let Some(config) = https else { return Box::pin(answer(stream, connection, handle, probe)).await };
    Box::pin(async {
        let stream = timeout(header_timeout(probe), TlsAcceptor::from(config).accept(stream)).await??;
        answer(Box::new(stream), connection, handle, probe).await
    })
    .await
}

/// Answers the requests of one connection.
async fn answer(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    connection: HttpConnection,
    handle: &Arc<ConnectionHandle>,
    probe: &dyn Probe,
) -> io::Result<()> {
    let opened = Instant::now();
    let service = service_fn(|request| async move {
        let mut response = respond(request, connection, handle, probe).await;
        if opened.elapsed() > LIFETIME || handle.limiter.is_crowded(probe.spare_capacity()) {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        Ok::<_, Infallible>(response)
    });
    let mut http = hyper::server::conn::http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(header_timeout(probe)).max_buf_size(16 * 1024);
    let mut serving = pin!(http.serve_connection(TokioIo::new(stream), service));
    // Only a claimed connection, or a client that does not read, lasts for two lifetimes.
    loop {
        let was_claimed = handle.is_claimed();
        match timeout(2 * LIFETIME, serving.as_mut()).await {
            Ok(ended) => return ended.map_err(io::Error::other),
            Err(_) if was_claimed || handle.is_claimed() => {}
            Err(elapsed) => return Err(elapsed.into()),
        }
    }
}

async fn respond(
    request: HttpRequest,
    connection: HttpConnection,
    handle: &Arc<ConnectionHandle>,
    probe: &dyn Probe,
) -> HttpResponse {
    if routes::is_for_rest(request.method(), request.uri().path(), request.headers()) && probe.serves_rest() {
        return probe.rest(request, connection, Arc::clone(handle)).await;
    }
    if request.uri().path() == commands::PATH {
        return commands::answer(request, connection, probe).await;
    }
    let head = request.into_parts().0;
    let plain = if origin::is_local(connection.peer.ip(), &head.headers) { Transport::Local } else { Transport::Plain };
    routes::answer(&head, if connection.is_tls { Transport::Tls } else { plain }, probe).await.into()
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

    async fn exchange(address: SocketAddr, request: &[u8]) -> String {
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
        let server = tokio::spawn(serve_http(vec![listener], Arc::new(Guarded)));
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
        // Incomplete requests do not lock out a health check, not even from their own address.
        let mut held = Vec::new();
        for _ in 0..limiter::RESERVED + 10 {
            let mut stream = TcpStream::connect(address).await.unwrap();
            let _ = stream.write_all(b"GET /heal").await;
            held.push(stream);
        }
        assert!(exchange(address, b"GET /healthz HTTP/1.0\r\n\r\n").await.starts_with("HTTP/1.0 200"));
        let _ = held[0].write_all(b"thz HTTP/1.0\r\n\r\n").await;
        assert!(held[0].read_exact(&mut status).await.is_err(), "the oldest was closed");
        server.abort();
    }

    #[tokio::test]
    async fn requests_are_answered_over_a_socket() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = tokio::spawn(serve_http(vec![listener], Arc::new(Unready)));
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
            let server = tokio::spawn(serve_http(vec![listener], probe));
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

    /// A slowly sent request does not hold its connection for long.
    #[tokio::test]
    async fn an_incomplete_request_times_out() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = tokio::spawn(serve_http(vec![listener], Arc::new(Unready)));
        let begun = std::time::Instant::now();
        exchange(address, b"GET /metrics HTTP/1.1\r\nhost:").await;
        let waited = begun.elapsed();
        assert!((HEADER_TIMEOUT..LIFETIME).contains(&waited), "{waited:?}");
        server.abort();
    }
}
