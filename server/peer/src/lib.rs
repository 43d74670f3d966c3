//! Peer links: one authenticated stream per pair of nodes, shared by all groups, forwarded commands and orders.
//!
//! In each pair, the node with the lower number dials, and dials again whenever the link is lost; the other listens. A
//! node that is not a member yet dials as a guest, and may only use the control service.

mod bulk;
mod connection;
mod frame;
mod handshake;
mod locate;
#[cfg(feature = "testing")]
pub mod released;
mod tls;
mod unreachable_warnings;

pub use handshake::{ClusterSecret, HandshakeError, NO_KEY, PeerIdentity, password_key};
pub use locate::{Route, locate};
pub use tls::{PeerCertificates, TlsMode};

use bytes::Bytes;
use connection::Connection;
use futures::FutureExt;
use futures::future::BoxFuture;
use larder_base::ids::{Incarnation, NodeNo};
use larder_base::topology::HostPort;
use larder_telemetry::WarningLimiter;
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tls::Stream;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use unreachable_warnings::UnreachableWarnings;

/// The refusal that members get from a node that has not joined their cluster yet.
pub const NO_CLUSTER_YET: &str = "a new node is here, which has no cluster yet";
/// Timeout for making a TCP connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// First and longest pause between attempts to reach a peer.
const REDIAL: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(400));
/// Long messages have longer timeouts: at least this many bytes per millisecond are expected, which a link of 100
/// Mbit/s does.
const BYTES_PER_MS: usize = 8 * 1024;
/// Most unauthenticated connections at a time; further ones are closed as they come. Peers need few of them, and try
/// again.
const UNAUTHENTICATED_MAX: usize = 256;
/// The kernel closes a connection if the peer acknowledges nothing for this long.
#[cfg(target_os = "linux")]
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a call had no reply.
#[derive(Debug, thiserror::Error, Clone, Copy, PartialEq, Eq)]
pub enum CallError {
    /// There is no connection: nothing was sent.
    #[error("no connection to the peer")]
    NotSent,
    /// The connection was lost after the request had been sent.
    #[error("the connection to the peer was lost")]
    Lost,
    /// No reply came in time.
    #[error("the peer did not answer in time")]
    Timeout,
}

/// Handles the messages of other nodes.
pub trait PeerService: Send + Sync + 'static {
    /// Answers a request. Runs on the link's thread until it first waits.
    fn call(&self, from: &Arc<PeerIdentity>, service: u8, body: Bytes) -> BoxFuture<'static, Bytes>;

    /// Handles a one-way message.
    fn on_message(&self, from: &Arc<PeerIdentity>, service: u8, body: Bytes);

    /// Whether a node that has proven the secret may connect; if not, why.
    ///
    /// # Errors
    /// The reason, for the other node's log.
    fn admit(&self, other: &PeerIdentity) -> Result<(), String>;

    /// Whether the replies of a service may be big. If so, its requests are held back while too many bytes wait for the
    /// peer to read them.
    fn has_large_replies(&self, service: u8) -> bool;

    /// A link to `node` was made or lost.
    fn link_changed(&self, node: NodeNo, up: bool);
}

/// Counters of a node's links since it started.
#[derive(Debug, Default)]
pub struct Traffic {
    messages: AtomicU64,
    received: AtomicU64,
    writes: AtomicU64,
}

impl Traffic {
    /// Messages sent: requests, replies, hints.
    pub fn messages(&self) -> u64 {
        self.messages.load(Ordering::Relaxed)
    }

    /// Messages received.
    pub fn received(&self) -> u64 {
        self.received.load(Ordering::Relaxed)
    }

    /// Write calls for the messages sent. Fewer calls mean better batching.
    pub fn writes(&self) -> u64 {
        self.writes.load(Ordering::Relaxed)
    }
}

/// A link, and the incarnation of the node at its other end.
struct Link {
    connection: Arc<Connection>,
    is_plain: bool,
    start: (Incarnation, u64),
}

/// Given the digest of this node's password, returns the keys of a cluster without a secret, once they are known.
pub type ClusterKeys = Box<dyn Fn(Option<&str>) -> Option<Vec<Vec<u8>>> + Send + Sync>;

/// The links of a node.
pub struct Peers {
    secret: ClusterSecret,
    cluster_keys: OnceLock<ClusterKeys>,
    /// Whether a dialed peer has accepted the empty key.
    found_open: AtomicBool,
    called_early: AtomicBool,
    me: RwLock<PeerIdentity>,
    service: RwLock<Option<Arc<dyn PeerService>>>,
    links: RwLock<BTreeMap<NodeNo, Link>>,
    /// Peers that this node dials, with the tasks that do.
    dialed: Mutex<BTreeMap<NodeNo, (HostPort, tokio::task::AbortHandle)>>,
    warning_limiter: WarningLimiter,
    unauthenticated: Arc<Semaphore>,
    traffic: Arc<Traffic>,
    /// Set if links may use TLS.
    certificates: RwLock<Option<PeerCertificates>>,
}

impl Peers {
    /// Links of a node that is `me`.
    pub fn new(secret: ClusterSecret, me: PeerIdentity) -> Arc<Self> {
        Arc::new(Self {
            secret,
            cluster_keys: OnceLock::new(),
            found_open: AtomicBool::new(false),
            called_early: AtomicBool::new(false),
            me: RwLock::new(me),
            service: RwLock::new(None),
            links: RwLock::default(),
            dialed: Mutex::default(),
            warning_limiter: WarningLimiter::default(),
            unauthenticated: Arc::new(Semaphore::new(UNAUTHENTICATED_MAX)),
            traffic: Arc::default(),
            certificates: RwLock::default(),
        })
    }

    /// Sets the certificates for new TLS links. If TLS is required, plaintext links are closed and redialed.
    pub fn set_certificates(&self, certificates: Option<PeerCertificates>) {
        let is_needed = certificates.as_ref().is_some_and(|certificates| certificates.wanted == TlsMode::Yes);
        *self.certificates.write() = certificates;
        let links = self.links.read();
        links.values().filter(|link| is_needed && link.is_plain).for_each(|link| link.connection.close());
    }

    /// Sets the source of the handshake keys for a cluster without a secret.
    pub fn set_cluster_keys(&self, keys: ClusterKeys) {
        let _ = self.cluster_keys.set(keys);
    }

    /// The handshake keys. A node with a password that does not know its cluster yet also tries the empty key, but only
    /// if the cluster `may_be_open`.
    fn keys(&self, may_be_open: bool) -> Vec<Vec<u8>> {
        let password = self.secret.password.as_deref();
        self.secret.keys(|| {
            self.cluster_keys.get().and_then(|keys| keys(password)).unwrap_or_else(|| {
                let open = (may_be_open || password.is_none()).then_some(NO_KEY);
                password.map(password_key).into_iter().chain(open).collect()
            })
        })
    }

    /// Sets the handler for peer messages. No connection is accepted before that.
    pub fn set_service(&self, service: Arc<dyn PeerService>) {
        *self.service.write() = Some(service);
    }

    /// Whether another machine has connected before [`Self::set_service`]. It has not proven the secret.
    pub fn was_called_early(&self) -> bool {
        self.called_early.load(Ordering::Relaxed)
    }

    pub fn traffic(&self) -> &Traffic {
        &self.traffic
    }

    /// This node's identity.
    pub fn me(&self) -> PeerIdentity {
        self.me.read().clone()
    }

    /// Sets a new identity, since this node has joined a cluster. Closes all links.
    pub fn set_me(self: &Arc<Self>, me: PeerIdentity) {
        *self.me.write() = me;
        self.set_members(&[]);
        self.links.write().values().for_each(|link| link.connection.close());
    }

    /// Accepts peers until dropped.
    pub async fn listen(self: Arc<Self>, listener: TcpListener) {
        loop {
            match listener.accept().await {
                Ok((stream, address)) => {
                    let Ok(place) = Arc::clone(&self.unauthenticated).try_acquire_owned() else {
                        self.warn_refused(&address.ip(), &"too many connections that have not proven the secret");
                        continue;
                    };
                    let peers = Arc::clone(&self);
                    tokio::spawn(async move {
                        let was_guest = peers.me().is_guest();
                        match Arc::clone(&peers).accept(stream, place).await {
                            // A port probe, such as a node makes at its own address.
                            Err(HandshakeError::Io(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {}
                            // This node had no cluster yet: members tried to reach it a moment too soon.
                            Err(HandshakeError::Refused(reason)) if was_guest || reason == NO_CLUSTER_YET => {}
                            Err(error) => peers.warn_refused(&address.ip(), &error),
                            Ok(()) => {}
                        }
                    });
                }
                Err(error) => {
                    static FAILED: WarningLimiter = WarningLimiter::new();
                    if let Some(silent) = FAILED.may_repeat() {
                        tracing::warn!(%error, silent, "peer port cannot accept");
                    }
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
    }

    /// Logs a rate-limited warning about a peer.
    fn warn_refused(&self, at: &dyn std::fmt::Display, reason: &dyn std::fmt::Display) {
        if let Some(silent) = self.warning_limiter.may_warn(&format!("{at} {reason}"), Instant::now()) {
            tracing::warn!(peer = %at, %reason, silent, "peer refused");
        }
    }

    async fn accept(self: Arc<Self>, stream: TcpStream, place: OwnedSemaphorePermit) -> Result<(), HandshakeError> {
        tune(&stream)?;
        // A node that is still starting cannot reply; the peer tries again.
        let Some(service) = self.service.read().clone() else {
            let is_remote = Route::of(&stream).is_ok_and(|route| route.local != route.remote);
            self.called_early.fetch_or(is_remote, Ordering::Relaxed);
            return Ok(());
        };
        let me = self.me();
        let certificates = self.certificates.read().clone();
        let mut stream = Stream::accept(stream, certificates.as_ref()).await?;
        let is_refused =
            stream.is_plain() && certificates.is_some_and(|certificates| certificates.wanted == TlsMode::Yes);
        let admit = |other: &PeerIdentity| match is_refused {
            true => Err("this node wants TLS between nodes: see tls-cluster".to_owned()),
            false => service.admit(other),
        };
        let keys = self.keys(self.found_open.load(Ordering::Relaxed));
        let other = handshake::accept(&mut stream, &keys, &me, admit).await?;
        drop(place);
        self.run(stream, other, service).await;
        Ok(())
    }

    async fn run(self: Arc<Self>, stream: Stream, other: PeerIdentity, service: Arc<dyn PeerService>) {
        let connection = Arc::new(Connection::new(Arc::clone(&self.traffic)));
        let (node, guest) = (other.no, other.is_guest());
        if !guest {
            let link = Link { connection: Arc::clone(&connection), is_plain: stream.is_plain(), start: other.start() };
            if let Some(old) = self.links.write().insert(node, link) {
                old.connection.close();
            }
            tracing::info!(peer = node.0, name = %other.name, incarnation = other.incarnation.0, "peer link up");
            service.link_changed(node, true);
        }
        Arc::clone(&connection).run(stream, other, Arc::clone(&service)).await;
        if !guest {
            let mut links = self.links.write();
            if links.get(&node).is_some_and(|now| Arc::ptr_eq(&now.connection, &connection)) {
                links.remove(&node);
                drop(links);
                tracing::info!(peer = node.0, "peer link down");
                service.link_changed(node, false);
            }
        }
    }

    /// Sets the members of the cluster. Those with a higher number than this node are dialed from now on.
    pub fn set_members(self: &Arc<Self>, members: &[(NodeNo, HostPort)]) {
        let me = self.me.read().no;
        let mut dialed = self.dialed.lock();
        dialed.retain(|no, (address, task)| {
            let keep = members.iter().any(|(other, at)| other == no && at == address);
            if !keep {
                task.abort();
                if let Some(link) = self.links.read().get(no) {
                    link.connection.close();
                }
            }
            keep
        });
        for (no, address) in members.iter().filter(|(no, _)| *no > me) {
            if !dialed.contains_key(no) {
                let task = tokio::spawn(Arc::clone(self).redial_forever(*no, address.clone()).boxed());
                dialed.insert(*no, (address.clone(), task.abort_handle()));
            }
        }
    }

    async fn redial_forever(self: Arc<Self>, no: NodeNo, address: HostPort) {
        let mut pause = REDIAL.0;
        let mut lost = UnreachableWarnings::default();
        loop {
            let Some(service) = self.service.read().clone() else {
                // This node is still starting.
                tokio::time::sleep(REDIAL.0).await;
                continue;
            };
            let me = self.me();
            match self.dial(&address, &me).await {
                Ok((stream, other)) if other.no == no && other.cluster == me.cluster => {
                    pause = REDIAL.0;
                    lost = UnreachableWarnings::default();
                    if let Err(reason) = service.admit(&other) {
                        self.warn_refused(&address, &reason);
                    } else {
                        Arc::clone(&self).run(stream, other, service).await;
                    }
                }
                Ok((_, other)) => {
                    self.warn_refused(&address, &format!("node {} answers at the address of node {no}", other.no));
                }
                Err(error) if error.is_final() => self.warn_refused(&address, &error),
                Err(error) if lost.may_warn(Instant::now()) => {
                    tracing::warn!(peer = %no, %address, %error, "a node cannot be reached at its peer address");
                }
                Err(error) => larder_base::debug!(peer = %no, %address, %error, "peer not reached"),
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(REDIAL.1);
        }
    }

    /// Connects to a peer, trying each key until one is accepted.
    async fn dial(&self, address: &HostPort, me: &PeerIdentity) -> Result<(Stream, PeerIdentity), HandshakeError> {
        for key in self.keys(true) {
            let mut stream = self.connect(address).await?;
            match handshake::dial(&mut stream, &key, me).await {
                Ok(other) => {
                    self.found_open.fetch_or(key.is_empty(), Ordering::Relaxed);
                    return Ok((stream, other));
                }
                Err(HandshakeError::Secret) => {}
                Err(error) => return Err(error),
            }
        }
        Err(HandshakeError::Secret)
    }

    /// A connection for the handshake, over TLS if that is wanted.
    async fn connect(&self, address: &HostPort) -> Result<Stream, HandshakeError> {
        let certificates = self.certificates.read().clone();
        Ok(match certificates.filter(|certificates| certificates.wanted != TlsMode::No) {
            None => connect(address).await?.into(),
            Some(certificates) => {
                match Stream::connect(connect(address).await?, &address.host, &certificates).await {
                    // The other node does not know TLS yet.
                    Err(_) if certificates.wanted == TlsMode::Optional => connect(address).await?.into(),
                    secure => secure?,
                }
            }
        })
    }

    /// The nodes to which there is a link now.
    pub fn connected(&self) -> Vec<NodeNo> {
        self.links.read().keys().copied().collect()
    }

    /// Whether there is a link to `node` now.
    pub fn is_connected(&self, node: NodeNo) -> bool {
        self.links.read().contains_key(&node)
    }

    /// The start of `node` ([`PeerIdentity::start`]) that there is a link to.
    pub fn start_of(&self, node: NodeNo) -> Option<(Incarnation, u64)> {
        self.links.read().get(&node).map(|link| link.start)
    }

    /// Bytes that wait to be sent to `node`.
    pub fn unsent_bytes(&self, node: NodeNo) -> usize {
        self.link(node).map_or(0, |connection| connection.unsent_bytes())
    }

    fn link(&self, node: NodeNo) -> Option<Arc<Connection>> {
        let links = self.links.read();
        links.get(&node).map(|link| &link.connection).filter(|connection| !connection.is_closed()).cloned()
    }

    /// Sends a request to `node` and waits for the reply. Sending a long request is allowed more time than `timeout`.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn call(&self, node: NodeNo, service: u8, body: Bytes, timeout: Duration) -> Result<Bytes, CallError> {
        let link = self.link(node).ok_or(CallError::NotSent)?;
        link.call(service, &body, timeout + transfer_time(body.len())).await
    }

    /// Like [`Peers::call`], for a request that has to be read after those that were sent to `node` in the same `lane`.
    /// Of these, `unanswered_bytes` have no reply yet: that lengthens the timeout.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn call_in_order(
        &self,
        node: NodeNo,
        service: u8,
        (lane, unanswered_bytes): (u16, usize),
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        let link = self.link(node).ok_or(CallError::NotSent)?;
        link.call_in_order(lane, service, &body, timeout + transfer_time(unanswered_bytes + body.len())).await
    }

    /// Like [`Peers::call`], for a request that is not urgent: it may be delayed for a moment to be sent together with
    /// others to that node, and so may the reply.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn call_batched(
        &self,
        node: NodeNo,
        service: u8,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        let link = self.link(node).ok_or(CallError::NotSent)?;
        link.call_batched(service, &body, timeout).await
    }

    /// Sends a message to every peer to which there is a link.
    pub fn broadcast(&self, service: u8, body: &Bytes) {
        for link in self.links.read().values() {
            link.connection.send_one_way(service, body);
        }
    }

    /// Connects to `address` as a guest, makes one call of the control service and closes the connection. Returns the
    /// other node's identity and its reply.
    ///
    /// # Errors
    /// If there is no connection or no reply, or if this node itself answers, or another process with its identity.
    pub async fn call_as_guest(
        &self,
        address: &HostPort,
        service: u8,
        body: &Bytes,
        timeout: Duration,
    ) -> Result<(PeerIdentity, Bytes), HandshakeError> {
        let call = async {
            let me = PeerIdentity { no: NodeNo(0), ..self.me() };
            let (stream, other) = self.dial(address, &me).await?;
            if other.name == me.name {
                return Err(if other.process == me.process { HandshakeError::Myself } else { HandshakeError::Twin });
            }
            let connection = Arc::new(Connection::new(Arc::clone(&self.traffic)));
            let nothing: Arc<dyn PeerService> = Arc::new(NoService);
            let task = tokio::spawn(Arc::clone(&connection).run(stream, other.clone(), nothing).boxed());
            let _hangs_up = HangUp(Arc::clone(&connection), task.abort_handle());
            let answer = connection.call(service, body, timeout).await;
            answer.map(|answer| (other, answer)).map_err(|error| HandshakeError::Io(io::Error::other(error)))
        };
        tokio::time::timeout(timeout, call).await.map_err(|_| HandshakeError::Silent)?
    }
}

/// The bodies of the messages that a link reads from `wire`, which arrives in pieces of `piece` bytes. Ends where the
/// format is broken.
#[cfg(any(test, feature = "testing"))]
pub fn frames_of(wire: &[u8], piece: usize) -> Vec<Bytes> {
    let (mut buffer, mut inbox, mut bodies) = (bytes::BytesMut::new(), bulk::Inbox::default(), Vec::new());
    for piece in wire.chunks(piece) {
        buffer.extend_from_slice(piece);
        loop {
            match frame::read(&mut buffer) {
                Ok(Some(frame)) if frame.kind == frame::FrameType::Part => match inbox.take(frame.id, frame.body) {
                    Ok(whole) => bodies.extend(whole.map(|whole| whole.body)),
                    Err(frame::MalformedFrame) => return bodies,
                },
                Ok(Some(frame)) => bodies.push(frame.body),
                Ok(None) => break,
                Err(frame::MalformedFrame) => return bodies,
            }
        }
    }
    bodies
}

/// The time allowed for sending `bytes`.
fn transfer_time(bytes: usize) -> Duration {
    Duration::from_millis((bytes / BYTES_PER_MS) as u64)
}

/// Closes a guest's connection when the call is over, or given up.
struct HangUp(Arc<Connection>, tokio::task::AbortHandle);

impl Drop for HangUp {
    fn drop(&mut self) {
        self.0.close();
        self.1.abort();
    }
}

/// A guest handles no requests.
struct NoService;

impl PeerService for NoService {
    fn call(&self, _: &Arc<PeerIdentity>, _: u8, _: Bytes) -> BoxFuture<'static, Bytes> {
        Box::pin(async { Bytes::new() })
    }

    fn on_message(&self, _: &Arc<PeerIdentity>, _: u8, _: Bytes) {}

    fn has_large_replies(&self, _: u8) -> bool {
        false
    }

    fn admit(&self, _: &PeerIdentity) -> Result<(), String> {
        Ok(())
    }

    fn link_changed(&self, _: NodeNo, _: bool) {}
}

async fn connect(address: &HostPort) -> Result<TcpStream, HandshakeError> {
    let connect = TcpStream::connect((address.host.as_str(), address.port));
    let stream = tokio::time::timeout(CONNECT_TIMEOUT, connect).await.map_err(|_| HandshakeError::Timeout)??;
    tune(&stream)?;
    Ok(stream)
}

fn tune(stream: &TcpStream) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    socket2::SockRef::from(stream).set_tcp_user_timeout(Some(TCP_USER_TIMEOUT))?;
    stream.set_nodelay(true)
}
