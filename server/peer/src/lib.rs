//! Peer links: authenticated connections between each pair of nodes, shared by all groups, forwarded commands and
//! orders.
//!
//! In each pair, the node with the lower number dials, and dials again whenever the link is lost; the other listens. A
//! node that is not a member yet dials as a guest, and may only use the control service.

mod answers;
mod bulk;
mod calls;
mod connection;
mod dial;
mod driver;
mod fallback;
mod frame;
mod handshake;
mod links;
mod locate;
mod names;
mod policy;
#[cfg(feature = "testing")]
pub mod released;
mod tcp;
mod tls;
mod unreachable_warnings;

pub use answers::{Answers, ReplyTo, Request};
pub use connection::{Call, Connection, Urgency};
pub use frame::Body;
pub use handshake::{ClusterSecret, HandshakeError, NO_KEY, Password, PeerIdentity, password_key};
pub use links::Path;
pub use locate::{Route, locate};
pub use names::resolve;
pub use policy::ClusterPolicy;
pub use tcp::connect;
pub use tls::{PeerCertificates, PeerTls, TlsMode};

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use larder_base::env::Env;
use larder_base::ids::{Incarnation, NodeNo};
use larder_base::per_core::Counter;
use larder_base::topology::HostPort;
use larder_telemetry::{WarningLimiter, after_failed_accept};
use links::{Links, MAIN};
use parking_lot::{Mutex, RwLock};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tls::Stream;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use unreachable_warnings::UnreachableWarnings;

/// The refusal that members get from a node that has not joined their cluster yet.
pub const NO_CLUSTER_YET: &str = "a new node is here, which has no cluster yet";
const WANTS_TLS: &str = "this node wants TLS between nodes: give every node a certificate of the CA in \
                         tls-ca-cert-file, and do not set tls-cluster no";
/// First and longest pause between attempts to reach a peer.
const REDIAL: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(400));
/// Long messages have longer timeouts: at least this many bytes per millisecond are expected, which a link of 100
/// Mbit/s does.
const BYTES_PER_MS: usize = 8 * 1024;
/// Most unauthenticated connections at a time; further ones are closed as they come. Peers need few of them, and try
/// again.
const UNAUTHENTICATED_MAX: usize = 256;
/// Most connections of all links together, unless there are more peers. File descriptors are reserved for them.
const CONNECTIONS_MAX: usize = 128;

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

    /// Whether the requests of a service go to [`PeerService::serve_group`] instead. Their replies may be big, so they
    /// are held back while too many bytes wait for the peer to read them.
    fn serves_in_groups(&self, _service: u8) -> bool {
        false
    }

    /// Answers requests that have arrived together.
    fn serve_group(&self, _from: &PeerIdentity, _requests: &mut dyn Iterator<Item = Request>, _answers: &mut Answers) {}

    /// Handles a one-way message.
    fn on_message(&self, _from: &Arc<PeerIdentity>, _service: u8, _body: Bytes) {}

    /// Whether a node that has proven the secret may connect; if not, why.
    ///
    /// # Errors
    /// The reason, for the other node's log.
    fn admit(&self, other: &PeerIdentity) -> Result<(), String>;

    /// A link to `node` was made or lost.
    fn link_changed(&self, _node: NodeNo, _up: bool) {}
}

/// Counters of a node's links since it started.
#[derive(Debug, Default)]
pub struct Traffic {
    messages: Counter,
    received: Counter,
    writes: Counter,
}

impl Traffic {
    /// Messages sent: requests, replies, hints.
    pub fn messages(&self) -> u64 {
        self.messages.get()
    }

    /// Messages received.
    pub fn received(&self) -> u64 {
        self.received.get()
    }

    /// Write calls for the messages sent. Fewer calls mean better batching.
    pub fn writes(&self) -> u64 {
        self.writes.get()
    }
}

/// The links of a node.
pub struct Peers {
    secret: ClusterSecret,
    cluster_policy: OnceLock<Box<dyn ClusterPolicy>>,
    /// The keys that dialed peers have accepted.
    accepted_keys: Mutex<BTreeSet<Vec<u8>>>,
    called_early: AtomicBool,
    me: RwLock<PeerIdentity>,
    service: RwLock<Option<Arc<dyn PeerService>>>,
    links: Links,
    /// The runtimes of this node's cores. If there are none, links have only their main connection.
    cores: Vec<Handle>,
    /// The share of each link in [`CONNECTIONS_MAX`].
    link_connections_max: AtomicUsize,
    /// Peers that this node dials, with the tasks that do.
    dialed: Mutex<BTreeMap<NodeNo, (HostPort, tokio::task::AbortHandle)>>,
    fallbacks: fallback::Fallbacks,
    warning_limiter: WarningLimiter,
    unauthenticated: Arc<Semaphore>,
    traffic: Arc<Traffic>,
    tls: RwLock<PeerTls>,
}

impl Peers {
    /// Links of a node that is `me`, and runs on `cores`.
    pub fn new(secret: ClusterSecret, me: PeerIdentity, cores: Vec<Handle>) -> Arc<Self> {
        Arc::new(Self {
            secret,
            cluster_policy: OnceLock::new(),
            accepted_keys: Mutex::default(),
            called_early: AtomicBool::new(false),
            me: RwLock::new(me),
            service: RwLock::new(None),
            links: Links::default(),
            cores,
            link_connections_max: AtomicUsize::new(CONNECTIONS_MAX),
            dialed: Mutex::default(),
            fallbacks: fallback::Fallbacks::default(),
            warning_limiter: WarningLimiter::default(),
            unauthenticated: Arc::new(Semaphore::new(UNAUTHENTICATED_MAX)),
            traffic: Arc::default(),
            tls: RwLock::default(),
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
        self.links.close(|_, _| true);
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
                            Err(HandshakeError::NotAdmitted(reason)) if was_guest || reason == NO_CLUSTER_YET => {}
                            Err(error) => peers.warn_refused(&address.ip(), &error),
                            Ok(()) => {}
                        }
                    });
                }
                Err(error) => after_failed_accept("peer", &error).await,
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
        tcp::tune(&stream)?;
        // A node that is still starting cannot reply; the peer tries again.
        let Some(service) = self.service.read().clone() else {
            let is_remote = Route::of(&stream).is_ok_and(|route| route.local != route.remote);
            self.called_early.fetch_or(is_remote, Ordering::Relaxed);
            return Ok(());
        };
        let certificates = self.tls().certificates;
        let me = PeerIdentity { accepts_tls: certificates.is_some(), ..self.me() };
        let mut stream = Stream::accept(stream, certificates.as_ref()).await.map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => HandshakeError::TlsFailed(error),
            _ => error.into(),
        })?;
        let is_refused = stream.is_plain() && self.tls_mode() == TlsMode::Yes;
        let admit = |other: &PeerIdentity| match is_refused {
            true => Err(WANTS_TLS.to_owned()),
            false => service.admit(other),
        };
        // A node that is refused in any case learns the reason.
        let keys = self.keys_on(stream.is_plain() && !is_refused, false);
        let other = handshake::accept(&mut stream, &keys, &me, admit).await?;
        drop(place);
        self.run(stream, other, service).await;
        Ok(())
    }

    /// Runs a connection with `other` until it ends, on the core that its number says.
    async fn run(self: Arc<Self>, mut stream: Stream, other: PeerIdentity, service: Arc<dyn PeerService>) {
        let connection = Connection::new(Env::default(), Arc::clone(&self.traffic));
        let (node, number) = (other.no, other.connection);
        if other.is_guest() {
            return driver::run(connection, stream, other, service).await;
        }
        if !self.links.add(node, other.start(), number, &connection, stream.is_plain()) {
            return;
        }
        let _registered =
            Registered { peers: &self, node, number, connection: Arc::clone(&connection), service: &service };
        let service = Arc::clone(&service);
        if number == MAIN {
            tracing::info!(peer = node.0, name = %other.name, incarnation = other.incarnation.0, "peer link up");
            service.link_changed(node, true);
            driver::run(connection, stream, other, service).await;
        } else if let Some(core) = self.cores.get(usize::from(number) % self.cores.len().max(1)) {
            let moved = async move {
                if stream.move_here().is_ok() {
                    driver::run(connection, stream, other, service).await;
                }
            };
            let _ = core.spawn(moved.boxed()).await;
        }
    }

    /// Keeps the further connections of a link that this node has dialed, until dropped.
    async fn connect_cores(self: Arc<Self>, address: HostPort, other: PeerIdentity, service: Arc<dyn PeerService>) {
        let count = if other.cores == 0 { 0 } else { self.cores.len().max(other.cores.into()).min(CONNECTIONS_MAX) };
        let (this, address, other, service) = (&self, &address, &other, &service);
        let keep = |connection| async move {
            let mut pause = REDIAL.0;
            while usize::from(connection) < this.link_connections_max.load(Ordering::Relaxed) {
                // Also lets the other node register the main connection first.
                tokio::time::sleep(pause).await;
                pause = (pause * 2).min(REDIAL.1);
                match this.dial(address, &PeerIdentity { connection, ..this.me() }).await {
                    Ok((stream, reached)) if reached.start() == other.start() => {
                        let reached = PeerIdentity { connection, ..reached };
                        Arc::clone(this).run(stream, reached, Arc::clone(service)).await;
                    }
                    Ok(_) => {}
                    Err(error) => larder_base::debug!(%address, connection, %error, "peer not reached"),
                }
            }
        };
        join_all((1..count as u16).map(|connection| keep(connection).boxed())).await;
    }

    /// Sets the members of the cluster. Those with a higher number than this node are dialed from now on.
    pub fn set_members(self: &Arc<Self>, members: &[(NodeNo, HostPort)]) {
        let me = self.me.read().no;
        let most = (CONNECTIONS_MAX / members.iter().filter(|(no, _)| *no != me).count().max(1)).max(1);
        self.link_connections_max.store(most, Ordering::Relaxed);
        self.links.close_from(most as u16);
        let mut dialed = self.dialed.lock();
        dialed.retain(|no, (address, task)| {
            let keep = members.iter().any(|(other, at)| other == no && at == address);
            if !keep {
                task.abort();
                self.links.close(|node, _| node == *no);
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
                        let cores =
                            Arc::clone(&self).connect_cores(address.clone(), other.clone(), Arc::clone(&service));
                        let _cores = AbortOnDrop(tokio::spawn(cores.boxed()).abort_handle());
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

    /// Notes the IP address from which a member has called. It is dialed there while its `advertised` name fails.
    pub fn note_caller(&self, advertised: &HostPort, caller: std::net::IpAddr) {
        self.fallbacks.note(advertised, caller);
    }

    /// The nodes to which there is a link now.
    pub fn connected(&self) -> Vec<NodeNo> {
        self.links.nodes()
    }

    /// Closes the links to the nodes that are `unwanted`, whichever side has dialed them.
    pub fn disconnect(&self, unwanted: impl Fn(NodeNo) -> bool) {
        self.links.close(|node, _| unwanted(node));
    }

    /// The number of connections of all links.
    pub fn connections(&self) -> usize {
        self.links.connections()
    }

    /// Whether there is a link to `node` now.
    pub fn is_connected(&self, node: NodeNo) -> bool {
        self.start_of(node).is_some()
    }

    /// The start of `node` ([`PeerIdentity::start`]) that there is a link to.
    pub fn start_of(&self, node: NodeNo) -> Option<(Incarnation, u64)> {
        self.links.start_of(node)
    }

    /// Bytes that wait to be sent to `node` on the main connection.
    pub fn unsent_bytes(&self, node: NodeNo) -> usize {
        let open = self.links.get(node, Path::Main).filter(|connection| !connection.is_closed());
        open.map_or(0, |connection| connection.unsent_bytes())
    }

    /// The connection to `node`.
    ///
    /// # Errors
    /// [`CallError::NotSent`] if there is no link.
    pub fn connection(&self, node: NodeNo, path: Path) -> Result<Arc<Connection>, CallError> {
        self.links.get(node, path).ok_or(CallError::NotSent)
    }

    /// Sends a request to `node` and waits for the reply. Sending a long request is allowed more time than `timeout`.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn call(&self, node: NodeNo, service: u8, body: Bytes, timeout: Duration) -> Result<Bytes, CallError> {
        let timeout = timeout + transfer_time(body.len());
        let call = self.connection(node, Path::Main)?.call(service, &body, Urgency::Now, timeout)?;
        call.await
    }

    /// Sends a message to every peer to which there is a link.
    pub fn broadcast(&self, service: u8, body: &Bytes) {
        for connection in self.connected().into_iter().filter_map(|node| self.links.get(node, Path::Main)) {
            connection.send_one_way(service, body);
        }
    }
}

/// The bodies of the messages that a link reads from `wire`, which arrives in pieces of `piece` bytes. Ends where the
/// format is broken.
#[cfg(any(test, feature = "testing"))]
pub fn frames_of(wire: &[u8], piece: usize) -> Vec<Bytes> {
    whole_frames(wire, piece).into_iter().map(|frame| frame.body).collect()
}

#[cfg(any(test, feature = "testing"))]
fn whole_frames(wire: &[u8], piece: usize) -> Vec<frame::Frame> {
    let (mut buffer, mut inbox, mut frames) = (bytes::BytesMut::new(), bulk::Inbox::default(), Vec::new());
    for piece in wire.chunks(piece) {
        buffer.extend_from_slice(piece);
        loop {
            match frame::read(&mut buffer) {
                Ok(Some(frame)) if frame.kind == frame::FrameType::Part => match inbox.take(frame.id, frame.body) {
                    Ok(whole) => frames.extend(whole),
                    Err(frame::MalformedFrame) => return frames,
                },
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break,
                Err(frame::MalformedFrame) => return frames,
            }
        }
    }
    frames
}

/// The time allowed for sending `bytes`.
pub fn transfer_time(bytes: usize) -> Duration {
    Duration::from_millis((bytes / BYTES_PER_MS) as u64)
}

/// Closes a connection and removes it from its link when it has ended, or its task is dropped.
struct Registered<'a> {
    peers: &'a Peers,
    node: NodeNo,
    number: u16,
    connection: Arc<Connection>,
    service: &'a Arc<dyn PeerService>,
}

impl Drop for Registered<'_> {
    fn drop(&mut self) {
        self.connection.close();
        if self.peers.links.remove(self.node, self.number, &self.connection) {
            tracing::info!(peer = self.node.0, "peer link down");
            self.service.link_changed(self.node, false);
        }
    }
}

struct AbortOnDrop(tokio::task::AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}
