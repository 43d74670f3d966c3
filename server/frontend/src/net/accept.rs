//! Listeners, and the checks that a new connection has to pass.

use super::certificates::Certificates;
use super::server::{CLOSING, ServerState};
use super::socket::Socket;
use super::tls_detection::TlsDetector;
use super::{entry_rules, operators, proxy_protocol, time_slices};
use larder_engine::client::PortKind;
use larder_engine::client::address::Address;
use larder_telemetry::{WarningLimiter, after_failed_accept};
use socket2::{Domain, Protocol, SockRef, TcpKeepalive, Type};
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener as StdUnixListener;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream, UnixListener};

/// Length of the listen backlog. The kernel may allow less (`net.core.somaxconn`, 4096 by default). A client that finds
/// it full retries after a second, then with growing delays.
pub const BACKLOG: i32 = 16_384;
/// Connections accepted before yielding to established clients.
const AT_ONCE: u64 = 32;
/// While more clients than this wait for their turn on the core, so do new connections.
const WAITING_MAX: usize = 512;
/// Unanswered keepalive probes after which a client counts as gone, as in Redis. The system's own default is 9.
const KEEPALIVE_PROBES: u32 = 3;

/// Reply to a client beyond `maxclients`.
pub(super) const TOO_MANY: &[u8] = b"-ERR max number of clients reached\r\n";

const PROTECTED: &[u8] =
    b"-DENIED protected mode: without a password only clients on this machine are let in. Set requirepass, or \
        protected-mode no if every host that can reach this port may use the data.\r\n";

/// What a port serves.
#[derive(Debug, Clone, Copy)]
pub(super) struct Service {
    pub kind: PortKind,
    /// Whether its clients speak memcached's protocols instead of RESP.
    pub is_memcached: bool,
}

impl From<PortKind> for Service {
    fn from(kind: PortKind) -> Self {
        Self { kind, is_memcached: false }
    }
}

impl Service {
    /// A RESP error in the port's protocol.
    fn refusal(self, error: &[u8]) -> Vec<u8> {
        if self.is_memcached { [b"SERVER_ERROR ", &error[1..]].concat() } else { error.to_vec() }
    }
}

/// A bound socket, and which kind of clients it is for.
pub struct Listener {
    pub(super) service: Service,
    pub(super) socket: ListeningSocket,
    /// Set if the listener accepts TLS.
    pub(super) certificates: Option<Arc<Certificates>>,
    /// Whether plaintext is accepted. If TLS is accepted too, a client's first byte decides.
    pub(super) is_plain: bool,
}

impl Listener {
    /// A plaintext listener on a socket from [`bind`].
    pub fn new(socket: std::net::TcpListener, kind: PortKind) -> Self {
        Self { service: kind.into(), socket: ListeningSocket::Tcp(socket), certificates: None, is_plain: true }
    }

    /// A listener for both plaintext and TLS clients.
    pub fn either(socket: std::net::TcpListener, kind: PortKind, certificates: Option<Arc<Certificates>>) -> Self {
        Self { service: kind.into(), socket: ListeningSocket::Tcp(socket), certificates, is_plain: true }
    }

    /// A listener for TLS clients only.
    pub fn secure(socket: std::net::TcpListener, kind: PortKind, certificates: Arc<Certificates>) -> Self {
        Self {
            service: kind.into(),
            socket: ListeningSocket::Tcp(socket),
            certificates: Some(certificates),
            is_plain: false,
        }
    }

    /// A listener on a non-blocking Unix socket, which is bound to `path`. Its clients are those of the client port.
    /// As in Redis, they do not use TLS.
    pub fn unix(socket: StdUnixListener, path: &str) -> Self {
        let socket = ListeningSocket::Unix(socket, path.into());
        Self { service: PortKind::Client.into(), socket, certificates: None, is_plain: true }
    }

    /// The same listener for memcached's clients.
    pub fn for_memcached(self) -> Self {
        Self { service: Service { is_memcached: true, ..self.service }, ..self }
    }

    /// Duplicates the listener's file descriptor. Fails if the process has none left.
    pub fn try_clone(&self) -> io::Result<Self> {
        let certificates = self.certificates.clone();
        Ok(Self { service: self.service, socket: self.socket.try_clone()?, certificates, is_plain: self.is_plain })
    }

    /// Its TCP address, if it has one.
    pub fn local_addr(&self) -> Option<SocketAddr> {
        match &self.socket {
            ListeningSocket::Tcp(socket) => socket.local_addr().ok(),
            ListeningSocket::Unix(..) => None,
        }
    }
}

/// A listening socket that is registered with no event loop.
pub(super) enum ListeningSocket {
    Tcp(std::net::TcpListener),
    Unix(StdUnixListener, Arc<str>),
}

impl ListeningSocket {
    fn try_clone(&self) -> io::Result<Self> {
        Ok(match self {
            Self::Tcp(socket) => Self::Tcp(socket.try_clone()?),
            Self::Unix(socket, path) => Self::Unix(socket.try_clone()?, Arc::clone(path)),
        })
    }

    /// Registers the socket with the current core's event loop.
    pub fn attach(self) -> io::Result<Acceptor> {
        Ok(match self {
            Self::Tcp(socket) => Acceptor::Tcp(TcpListener::from_std(socket)?),
            Self::Unix(socket, path) => Acceptor::Unix(UnixListener::from_std(socket)?, path),
        })
    }
}

/// A listening socket on a core.
pub(super) enum Acceptor {
    Tcp(TcpListener),
    Unix(UnixListener, Arc<str>),
}

impl Acceptor {
    /// The next connection, and its client's address. `socket` explains why both families give a `TcpStream`.
    async fn accept(&self) -> io::Result<(TcpStream, Address)> {
        match self {
            Self::Tcp(listener) => listener.accept().await.map(|(stream, peer)| (stream, peer.into())),
            Self::Unix(listener, path) => {
                let stream = OwnedFd::from(listener.accept().await?.0.into_std()?);
                Ok((TcpStream::from_std(stream.into())?, Address::Unix(Arc::clone(path))))
            }
        }
    }
}

/// Binds `address`; port 0 picks a free one. An IPv6 address takes IPv6 connections only, so that both families can be
/// bound to one port.
pub fn bind(address: SocketAddr) -> io::Result<std::net::TcpListener> {
    let socket = socket2::Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

/// [`bind`] for clients of this kind.
pub fn listen(address: SocketAddr, kind: PortKind) -> io::Result<Listener> {
    Ok(Listener::new(bind(address)?, kind))
}

/// Lets established clients run, and closed connections end. Meanwhile new ones wait in the kernel's backlog, where
/// they take no file descriptor.
async fn give_way() {
    tokio::task::yield_now().await;
    drop(CLOSING.acquire().await);
    if time_slices::waiting() > WAITING_MAX {
        time_slices::turn().await;
    }
}

/// Accepts until the task is dropped.
pub(super) async fn accept(
    shared: Arc<ServerState>,
    listener: Acceptor,
    service: Service,
    certificates: Option<Arc<Certificates>>,
    is_plain: bool,
) {
    for number in 1..=u64::MAX {
        if number.is_multiple_of(AT_ONCE) {
            give_way().await;
        }
        match listener.accept().await {
            Ok((stream, peer)) => {
                let way = ConnectionSetup { service, certificates: certificates.clone(), is_plain };
                if let Address::Tcp(proxy) = peer
                    && shared.proxies.contain(proxy.ip())
                {
                    tokio::spawn(way.begin_proxied(Arc::clone(&shared), stream, proxy));
                } else {
                    way.begin(&shared, stream, peer);
                }
            }
            Err(error) => after_failed_accept("client", &error).await,
        }
    }
}

/// The listener's parameters for setting up a new connection.
struct ConnectionSetup {
    service: Service,
    certificates: Option<Arc<Certificates>>,
    is_plain: bool,
}

impl ConnectionSetup {
    fn begin(self, shared: &Arc<ServerState>, stream: TcpStream, peer: Address) {
        let done = match self.certificates {
            Some(certificates) if !self.is_plain => secure(shared, stream, peer.clone(), self.service, certificates),
            certificates => admit(shared, Socket::new(stream, None), &peer, self.service, certificates),
        };
        if let Err(error) = done {
            larder_base::debug!(%peer, %error, "a connection was lost while it was accepted");
        }
    }

    /// Reads the PROXY protocol header, then sets up the connection.
    async fn begin_proxied(self, shared: Arc<ServerState>, mut stream: TcpStream, proxy: SocketAddr) {
        static FAILED: WarningLimiter = WarningLimiter::new();
        let header = tokio::time::timeout(proxy_protocol::TIME, proxy_protocol::client_address(&mut stream)).await;
        match header.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(client) => self.begin(&shared, stream, client.unwrap_or(proxy).into()),
            // A load balancer's health check may connect and close at once.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {}
            Err(error) => {
                if let Some(silent) = FAILED.may_repeat() {
                    tracing::warn!(%proxy, %error, silent, "a connection from a proxy is refused");
                }
            }
        }
    }
}

/// Starts a TLS connection.
fn secure(
    shared: &Arc<ServerState>,
    stream: TcpStream,
    peer: Address,
    service: Service,
    certificates: Arc<Certificates>,
) -> io::Result<()> {
    let node = &shared.dispatcher.node;
    // File descriptors are reserved for this many connections. The first clients beyond `maxclients` get their error
    // after the handshake.
    let connections = (node.clients().len() + shared.handshakes.under_way()) as u64;
    if connections >= node.settings().live().maxclients() + operators::PERMITS as u64 {
        node.stats().connections_rejected.add(1);
        return Err(io::Error::other("too many clients"));
    }
    let shared = Arc::clone(shared);
    tokio::spawn(async move {
        let (handshakes, stats) = (&shared.handshakes, shared.dispatcher.node.stats());
        let secured = handshakes.handshake(&stream, Vec::new(), &certificates, &peer, stats).await;
        // `handshake` has already reported a failure.
        let Ok(tls) = secured else { return };
        if let Err(error) = admit(&shared, Socket::new(stream, Some(tls)), &peer, service, None) {
            larder_base::debug!(%peer, %error, "a connection was lost while it was accepted");
        }
    });
    Ok(())
}

/// Admits a client, unless there are too many. With `certificates`, the client may start TLS.
fn admit(
    shared: &Arc<ServerState>,
    mut stream: Socket,
    peer: &Address,
    service: Service,
    certificates: Option<Arc<Certificates>>,
) -> io::Result<()> {
    let node = &shared.dispatcher.node;
    let stats = node.stats();
    stats.connections_received.add(1);
    let tls_detection =
        certificates.map(|certificates| TlsDetector { certificates, handshakes: Arc::clone(&shared.handshakes) });
    if entry_rules::is_full(&**node) {
        if !service.is_memcached
            && let Some(place) = shared.operators.take(peer)
        {
            tokio::spawn(operators::serve(
                Arc::clone(shared),
                stream,
                peer.clone(),
                service.kind,
                tls_detection,
                place,
            ));
            return Ok(());
        }
        stats.connections_rejected.add(1);
        let _ = stream.try_write(&service.refusal(TOO_MANY));
        return Ok(());
    }
    if entry_rules::is_protected(&**node) && !peer.is_local() {
        stats.connections_rejected.add(1);
        let _ = stream.try_write(&service.refusal(PROTECTED));
        return Ok(());
    }
    let local = prepare(shared, stream.tcp(), peer)?;
    shared.open(stream, peer.clone(), local, service, false, tls_detection)?;
    Ok(())
}

/// Sets the options that every TCP client's socket has, and returns the local address.
pub(super) fn prepare(shared: &ServerState, stream: &TcpStream, peer: &Address) -> io::Result<Address> {
    if peer.is_unix() {
        return Ok(peer.clone());
    }
    stream.set_nodelay(true)?;
    if let Some(probes) = keepalive(shared.dispatcher.node.settings().live().tcp_keepalive_seconds()) {
        SockRef::from(stream).set_tcp_keepalive(&probes)?;
    }
    stream.local_addr().map(Address::Tcp)
}

/// Probes a connection that has been idle for `seconds`, then again after each third of that, as in Redis. 0: no
/// probes.
fn keepalive(seconds: u64) -> Option<TcpKeepalive> {
    let probes = TcpKeepalive::new().with_time(Duration::from_secs(seconds)).with_retries(KEEPALIVE_PROBES);
    (seconds > 0).then(|| probes.with_interval(Duration::from_secs((seconds / 3).max(1))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_that_has_gone_is_noticed_after_three_probes() {
        let listener = bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let socket = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let socket = SockRef::from(&socket);
        for (setting, interval) in [(300, 100), (1, 1)] {
            socket.set_tcp_keepalive(&keepalive(setting).unwrap()).unwrap();
            assert_eq!(socket.tcp_keepalive_time().unwrap(), Duration::from_secs(setting));
            assert_eq!(socket.tcp_keepalive_interval().unwrap(), Duration::from_secs(interval));
            assert_eq!(socket.tcp_keepalive_retries().unwrap(), 3);
        }
        assert!(keepalive(0).is_none());
    }
}
