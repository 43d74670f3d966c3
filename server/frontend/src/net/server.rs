//! The listeners of a node and the connections that came through them.

use super::accept::{Listener, Service, accept};
use super::connection::Connection;
use super::core_balancer::CoreAssignment;
use super::cores::Cores;
use super::handshakes::Handshakes;
use super::memcached::Memcached;
use super::operators;
use super::socket::{DetachedSocket, Socket};
use super::sweep::sweep;
use super::tls_detection::TlsDetector;
use crate::executor::ClientExecutor;
use futures::FutureExt;
use larder_base::clock;
use larder_config::{Networks, setting};
use larder_dispatch::Dispatcher;
use larder_engine::client::address::Address;
use larder_engine::client::{Client, PortKind};
use larder_engine::node::session::Session;
use larder_engine::services::access;
use parking_lot::Mutex;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

/// How often a shutdown checks whether all connections are closed.
const STOP_PAUSE: Duration = Duration::from_millis(5);
/// How long connections that are killed at the end of a shutdown may take to close.
const KILL_TIMEOUT: Duration = Duration::from_secs(1);

/// Limits how many connections close before other clients get a turn: a close takes as long as several commands.
pub(super) static CLOSING: Semaphore = Semaphore::const_new(32);

/// Serves the client port, the cluster port, memcached's port and the Unix socket.
///
/// It stops in two steps. First the listeners close, and so does each connection when it has finished its current
/// batch. What is left after the grace period is killed.
pub struct Server {
    shared: Arc<ServerState>,
    addresses: Vec<(PortKind, SocketAddr)>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

/// State that all accepting tasks share.
pub(super) struct ServerState {
    pub dispatcher: Arc<Dispatcher>,
    pub cores: Arc<Cores>,
    pub handshakes: Arc<Handshakes>,
    /// Permits for connections beyond `maxclients`.
    pub operators: operators::OperatorSlots,
    /// Networks of trusted proxies, which send a PROXY protocol header.
    pub proxies: Networks,
}

impl ServerState {
    /// Starts the task of an admitted connection. `operator_commands_only` restricts it to operator commands. With
    /// `tls_detection`, the client may start TLS.
    pub fn open(
        &self,
        stream: Socket,
        peer: Address,
        local: Address,
        Service { kind, is_memcached }: Service,
        operator_commands_only: bool,
        tls_detection: Option<TlsDetector>,
    ) -> io::Result<Arc<Client>> {
        let node = &self.dispatcher.node;
        let (name, stream) = (stream.client_name(), stream.detach()?);
        let client = node.clients().register(peer, local, clock::boot_ms());
        let authenticated = !access::wants_login(&**node);
        let mut session = Session::new(Arc::clone(&client), kind, authenticated);
        session.operator_commands_only = operator_commands_only;
        let mut executor = ClientExecutor::new(Arc::clone(&self.dispatcher), session);
        executor.take_certificate(name);
        // Replies that are translated must be in one piece.
        let executor = if is_memcached { executor } else { executor.streamed() };
        let mut connection = Connection::new(Arc::clone(node), executor, tls_detection);
        connection.memcached = is_memcached.then(|| Box::new(Memcached { translator: Default::default() }));
        spawn_on_core(connection, stream, self.cores.core_balancer().place());
        Ok(client)
    }
}

/// Serves a connection on the core of its `place`, until it ends or moves to another core.
fn spawn_on_core(mut connection: Connection, stream: DetachedSocket, mut place: CoreAssignment) {
    let runtime = place.runtime().clone();
    runtime.spawn(async move {
        let Ok(mut stream) = stream.attach() else { return };
        if let Some(better) = connection.run(&mut stream, &mut place).await {
            if let Ok(stream) = stream.detach() {
                spawn_on_core(connection, stream, better);
            }
            return;
        }
        // Thousands of clients may disconnect at once.
        let turn = CLOSING.acquire().await;
        drop((connection, stream, place));
        tokio::task::yield_now().await;
        drop(turn);
    });
}

impl Server {
    /// Accepts connections on the first core, and spreads them over all.
    pub fn start(dispatcher: Arc<Dispatcher>, cores: Arc<Cores>, listeners: Vec<Listener>) -> io::Result<Self> {
        let handshakes = Arc::default();
        let operators = operators::OperatorSlots::default();
        let proxies =
            Networks::parse(&dispatcher.node.settings().get(setting!("proxy-protocol-from"))).unwrap_or_default();
        let shared = Arc::new(ServerState { dispatcher, cores, handshakes, operators, proxies });
        let core = shared.cores.handle(0).clone();
        let _entered = core.enter();
        let mut addresses = Vec::new();
        let partitions = Arc::clone(shared.dispatcher.routes.partitions());
        let lock_waits = move || partitions.iter().map(|partition| partition.contention().waited).sum();
        let mut tasks = vec![
            core.spawn(sweep(Arc::clone(&shared.dispatcher.node)).boxed()),
            core.spawn(Arc::clone(shared.cores.core_balancer()).watch(lock_waits).boxed()),
        ];
        for listener in listeners {
            addresses.extend(listener.local_addr().map(|address| (listener.service.kind, address)));
            let Listener { service, socket, certificates, is_plain } = listener;
            let socket = socket.attach()?;
            tasks.push(core.spawn(accept(Arc::clone(&shared), socket, service, certificates, is_plain).boxed()));
        }
        Ok(Self { shared, addresses, tasks: Mutex::new(tasks) })
    }

    /// The TCP addresses where it listens, with the actual port where port 0 was asked for.
    pub fn addresses(&self) -> &[(PortKind, SocketAddr)] {
        &self.addresses
    }

    /// Accepts no more connections. Those that are open go on.
    pub fn close_listeners(&self) {
        self.tasks.lock().drain(..).for_each(|task| task.abort());
    }

    /// Closes listeners and connections: idle ones at once, the others when their current batch is answered, or at the
    /// latest when `grace` is over.
    pub async fn stop(&self, grace: Duration) {
        self.close_listeners();
        let clients = self.shared.dispatcher.node.clients();
        let deadline = Instant::now() + grace;
        while !clients.is_empty() && Instant::now() < deadline {
            // Repeated, since a connection may just have been accepted.
            clients.list().iter().for_each(|client| client.close_when_idle());
            tokio::time::sleep(STOP_PAUSE).await;
        }
        let left = clients.len();
        if left > 0 {
            tracing::info!(connections = left, "closing connections that are still executing commands");
        }
        let deadline = Instant::now() + KILL_TIMEOUT;
        while !clients.is_empty() && Instant::now() < deadline {
            clients.list().iter().for_each(|client| client.kill());
            tokio::time::sleep(STOP_PAUSE).await;
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.close_listeners();
    }
}
