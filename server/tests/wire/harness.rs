//! A solo node in this process, and a client that sends and compares bytes.

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use larder_base::env::Env;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{DatabaseNo, Incarnation, NodeName, NodeNo, PartitionId};
use larder_base::libraries::Libraries;
use larder_base::map_epoch::{KeyOrder, KeyPlan, PartitionMapEpoch};
use larder_base::topology::{HostPort, NodeInfo, NodeState, Owners, Topology};
use larder_base::users::Users;
use larder_cluster::routing::routes::Routes;
use larder_config::{Settings, setting};
use larder_dispatch::{Dispatcher, MemoryGate};
use larder_engine::bus::request::PeerRequest;
use larder_engine::client::session::{Client, Clients, PortKind};
use larder_engine::exec::observers::Observers;
use larder_engine::node::plan::{Change, Plan};
use larder_engine::node::{
    Bus, CheckpointRequest, ClusterAdmin, ClusterStatus, ExternalReplication, KeyspaceStats, Link, MemoryStats,
    MergeError, Metadata, NodeFacts, NodePort, NodeStats, Persistence, PersistenceStats, ReplicationSource, SentKeys,
    ShutdownMode, SlotKeys, UpdateError,
};
use larder_engine::spec::table;
use larder_frontend::net::{Certificates, Cores, Listener, Server, bind};
use larder_keyspace::HashSeed;
use larder_replication::partition::{Partition, PartitionTable, Role};
use larder_telemetry::Stats;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The longest wait for anything that must happen.
pub const TIMEOUT: Duration = Duration::from_secs(20);
/// Number of partitions of the node.
const PARTITIONS: u16 = 12;

/// The node as commands see it.
pub struct StubNode {
    clients: Clients,
    settings: Settings,
    stats: Arc<Stats>,
    facts: NodeFacts,
    topology: RwLock<Arc<Topology>>,
    users: RwLock<Users>,
    libraries: RwLock<Libraries>,
    level: RwLock<FeatureLevel>,
    pub waiting: AtomicBool,
}

impl NodePort for StubNode {
    fn clients(&self) -> &Clients {
        &self.clients
    }

    fn topology(&self) -> Arc<Topology> {
        Arc::clone(&self.topology.read())
    }

    fn settings(&self) -> &Settings {
        &self.settings
    }

    fn settings_changed(&self) {}

    /// The stub has no certificates to reload.
    fn reload_certificates(&self) -> Result<(), String> {
        Ok(())
    }

    fn stats(&self) -> &Stats {
        &self.stats
    }

    fn facts(&self) -> &NodeFacts {
        &self.facts
    }

    fn env(&self) -> Env {
        Env::default()
    }

    fn is_waiting(&self) -> bool {
        self.waiting.load(Ordering::Relaxed)
    }

    fn is_loading(&self) -> bool {
        false
    }

    fn readiness(&self) -> Result<(), String> {
        Ok(())
    }

    fn shutdown(&self, _: ShutdownMode) -> BoxFuture<'static, Result<(), String>> {
        Box::pin(async { Err(String::from("ERR not here")) })
    }

    fn abort_shutdown(&self) -> bool {
        false
    }
}

impl NodeStats for StubNode {
    fn keyspace(&self) -> KeyspaceStats {
        KeyspaceStats::default()
    }

    fn memory(&self) -> MemoryStats {
        MemoryStats::default()
    }

    fn slot_keys(&self, _: DatabaseNo, _: u16, _: Option<usize>) -> BoxFuture<'static, SlotKeys> {
        Box::pin(async { SlotKeys::default() })
    }
}

impl Bus for StubNode {
    fn ask_other_nodes(&self, _: &PeerRequest) -> Option<BoxFuture<'static, Vec<Bytes>>> {
        None
    }

    fn serving_peers(&self) -> Vec<NodeNo> {
        Vec::new()
    }

    fn links(&self) -> Vec<Link> {
        Vec::new()
    }

    fn link_changes(&self) -> u64 {
        0
    }

    fn leader_fingerprint(&self) -> Option<u64> {
        Some(0)
    }

    fn peer_messages(&self) -> (u64, u64) {
        (0, 0)
    }
}

impl Metadata for StubNode {
    fn level(&self) -> FeatureLevel {
        *self.level.read()
    }

    fn key_plan(&self) -> KeyPlan {
        KeyPlan::default()
    }

    /// Accepts every order without recording it: the partitions of a single node merge and split without one.
    fn request_key_plan(&self, _: KeyOrder) -> BoxFuture<'static, Result<PartitionMapEpoch, MergeError>> {
        ready(Ok(self.key_plan().map_epoch)).boxed()
    }

    fn colocate_partitions(&self) -> BoxFuture<'static, Result<(), MergeError>> {
        let reason = "this node cannot co-locate partitions".to_owned();
        ready(Err(MergeError { refused: true, reason })).boxed()
    }

    fn libraries(&self) -> Libraries {
        self.libraries.read().clone()
    }

    fn set_libraries(&self, libraries: Libraries) -> BoxFuture<'static, Result<(), UpdateError>> {
        *self.libraries.write() = libraries;
        ready(Ok(())).boxed()
    }

    fn users(&self) -> Users {
        self.users.read().clone()
    }

    fn set_users(&self, users: Users) -> BoxFuture<'static, Result<(), UpdateError>> {
        *self.users.write() = users;
        Box::pin(async { Ok(()) })
    }

    fn set_cluster_settings(&self, values: BTreeMap<String, String>) -> BoxFuture<'static, Result<(), UpdateError>> {
        let set = self.settings.set(&values.into_iter().collect::<Vec<_>>());
        ready(set.map_err(|error| UpdateError::Refused(error.to_string()))).boxed()
    }

    fn configuration_rewritten(&self) -> BoxFuture<'static, ()> {
        ready(()).boxed()
    }
}

impl Persistence for StubNode {
    fn save(&self, _: CheckpointRequest, _: bool) -> BoxFuture<'static, Result<bool, String>> {
        Box::pin(async { Ok(true) })
    }

    fn persist_flush(&self, _: bool) -> BoxFuture<'static, ()> {
        ready(()).boxed()
    }

    fn persistence_stats(&self) -> PersistenceStats {
        PersistenceStats::default()
    }
}

impl ExternalReplication for StubNode {
    fn follow(&self, source: Option<(String, u16)>, _: &[u8]) -> Result<(), String> {
        source.map_or(Ok(()), |_| Err("ERR the stub does not replicate".into()))
    }

    fn followed(&self) -> Option<ReplicationSource> {
        None
    }

    fn send_items(&self, _: &Arc<Client>, _: &[u8], _: SentKeys) -> Result<(), String> {
        Err("ERR this node has no items yet".into())
    }
}

impl ClusterAdmin for StubNode {
    fn status(&self) -> BoxFuture<'static, ClusterStatus> {
        Box::pin(async { ClusterStatus::default() })
    }

    fn plan(&self, _: Change) -> BoxFuture<'static, Result<Plan, String>> {
        Box::pin(async { Ok(Plan::default()) })
    }

    fn drain(&self, _: String, _: bool) -> BoxFuture<'static, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }

    fn remove(&self, _: String, _: bool) -> BoxFuture<'static, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }

    fn finish_upgrade(&self) -> BoxFuture<'static, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }

    fn meet(&self, _: HostPort, _: Option<u16>) -> BoxFuture<'static, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }
}

/// A memory limit that is reached when a test says so.
#[derive(Default)]
pub struct Gate {
    pub full: AtomicBool,
}

impl MemoryGate for Gate {
    fn admit(&self, _: &Partition) -> bool {
        !self.full.load(Ordering::Relaxed)
    }
    fn admit_queued(&self) -> bool {
        !self.full.load(Ordering::Relaxed)
    }
}

/// The node under test.
pub struct Node {
    pub node: Arc<StubNode>,
    pub memory: Arc<Gate>,
    pub routes: Arc<Routes>,
    pub dispatcher: Arc<Dispatcher>,
    pub server: Server,
    /// Present if the settings name certificates. The TLS port is then the third one.
    pub certificates: Option<Arc<Certificates>>,
    _cores: Arc<Cores>,
}

fn node_info(no: u32, port: u16) -> NodeInfo {
    let at = |port| HostPort { host: "127.0.0.1".into(), port };
    NodeInfo {
        no: NodeNo(no),
        name: NodeName([no as u8; 20]),
        incarnation: Incarnation(1),
        client: at(port),
        cluster: at(port + 1000),
        peer: at(port + 10000),
        state: NodeState::Up,
        zone: None,
        connected: true,
        version: env!("CARGO_PKG_VERSION").into(),
    }
}

impl Node {
    /// A solo node with these settings.
    pub fn start(settings: &[(&str, &str)]) -> Self {
        Self::with_roles(settings, |_| Role::Solo)
    }

    /// A solo node of a cluster whose feature level allows merging partitions.
    pub fn alone(settings: &[(&str, &str)]) -> Self {
        let node = Self::start(settings);
        node.routes.partitions().iter().for_each(|partition| partition.lock().level = FeatureLevel::NEWEST);
        node
    }

    /// A solo node that never merges its partitions, so that commands on several run as distributed transactions.
    pub fn spread(settings: &[(&str, &str)]) -> Self {
        Self::alone(&[&[("keys", "spread")], settings].concat())
    }

    /// A node whose partitions have these roles; node 2 leads the partitions that this one follows.
    pub fn with_roles(settings: &[(&str, &str)], role: impl Fn(u16) -> Role) -> Self {
        let pairs: Vec<_> = settings.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
        let settings = Settings::load(None, &pairs).expect("settings");
        let seed = HashSeed([7; 16]);
        let partition = |id| Arc::new(Partition::new(PartitionId(id), seed, role(id)));
        let owners = (0..PARTITIONS).map(|id| match role(id) {
            Role::Follower(leader) => Owners { leader, replicas: leader.into_iter().collect() },
            _ => Owners { leader: Some(NodeNo(1)), replicas: vec![NodeNo(1)] },
        });
        let nodes = vec![node_info(1, 7001), node_info(2, 7002)];
        let topology = Topology {
            epoch: 1,
            me: NodeNo(1),
            nodes,
            owners: owners.collect(),
            slots: larder_base::layout::SlotMap::new(PARTITIONS),
            is_single_log: false,
        };
        let routes = Arc::new(Routes::new(
            PartitionTable::new((0..PARTITIONS).map(partition).collect::<Vec<_>>()),
            topology.clone(),
        ));
        let stats = Arc::new(Stats::new(table::named().len()));
        let facts = NodeFacts {
            run_id: "0".repeat(40),
            started_ms: 0,
            started_boot_ns: 0,
            bind: Vec::new(),
            client_port: 0,
            cluster_port: 0,
        };
        let node = Arc::new(StubNode {
            clients: Clients::default(),
            settings,
            stats: Arc::clone(&stats),
            facts,
            topology: RwLock::new(Arc::new(topology)),
            users: RwLock::default(),
            libraries: RwLock::default(),
            level: RwLock::new(FeatureLevel::NEWEST),
            waiting: AtomicBool::new(false),
        });
        let observers = Observers::wanted(&*node);
        routes.partitions().iter().for_each(|partition| partition.observe(observers.clone()));
        node.clients.command_logs.configure(&node.settings);
        stats.timing.set(node.settings.get(setting!("slowlog-log-slower-than")).parse().unwrap_or(-1), 0);
        let memory = Arc::new(Gate::default());
        let port: Arc<dyn NodePort> = node.clone();
        let dispatcher = Dispatcher::new(Arc::clone(&routes), port, memory.clone(), stats);
        let cores = Arc::new(Cores::start(2).expect("cores"));
        let any: SocketAddr = "127.0.0.1:0".parse().expect("an address");
        let speaks_tls = node.settings.text(setting!("tls-cert-file")).is_some();
        let certificates =
            speaks_tls.then(|| Arc::new(Certificates::load(&node.settings).expect("certificates that make sense")));
        let either = |kind| Listener::either(bind(any).expect("a free port"), kind, certificates.clone());
        let mut listeners = vec![either(PortKind::Client), either(PortKind::Cluster)];
        if let Some(certificates) = &certificates {
            let socket = bind(any).expect("a free port");
            listeners.push(Listener::secure(socket, PortKind::Client, Arc::clone(certificates)));
        }
        let server = Server::start(Arc::clone(&dispatcher), Arc::clone(&cores), listeners).expect("a server");
        Self { node, memory, routes, dispatcher, server, certificates, _cores: cores }
    }

    pub fn address(&self, kind: PortKind) -> SocketAddr {
        self.server.addresses().iter().find(|(other, _)| *other == kind).expect("both ports are served").1
    }

    /// A connection to the client port.
    pub fn connect(&self) -> Wire {
        Wire::connect(self.address(PortKind::Client))
    }

    /// A connection to the cluster port.
    pub fn connect_cluster(&self) -> Wire {
        Wire::connect(self.address(PortKind::Cluster))
    }

    /// Runs a future to its end.
    pub fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(work)
    }
}

/// A client connection that sends and receives plain bytes.
pub struct Wire {
    pub socket: TcpStream,
}

impl Wire {
    pub fn connect(address: SocketAddr) -> Self {
        let socket = TcpStream::connect(address).expect("the server accepts");
        socket.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        socket.set_write_timeout(Some(TIMEOUT)).expect("a timeout");
        socket.set_nodelay(true).expect("no delay");
        Self { socket }
    }

    pub fn send(&mut self, bytes: &[u8]) {
        self.socket.write_all(bytes).expect("the server reads");
    }

    /// Reads as many bytes as `reply` has, and compares them with it.
    #[track_caller]
    pub fn expect(&mut self, reply: &[u8]) {
        let mut bytes = vec![0; reply.len()];
        let mut got = 0;
        while got < reply.len() {
            match self.socket.read(&mut bytes[got..]) {
                Ok(0) => break,
                Ok(length) => got += length,
                Err(error) => panic!("{error} after {}", bytes[..got].escape_ascii()),
            }
            if bytes[..got] != reply[..got] {
                break;
            }
        }
        assert_eq!(bytes[..got].escape_ascii().to_string(), reply.escape_ascii().to_string());
    }

    /// Sends a request and compares the reply.
    #[track_caller]
    pub fn ask(&mut self, request: &[u8], reply: &[u8]) {
        self.send(request);
        self.expect(reply);
    }

    /// Reads a line and returns it without its end.
    #[track_caller]
    pub fn line(&mut self) -> String {
        let mut line = Vec::new();
        let mut byte = [0];
        while !line.ends_with(b"\r\n") {
            assert_eq!(self.socket.read(&mut byte).expect("a line"), 1, "closed after {}", line.escape_ascii());
            line.push(byte[0]);
        }
        String::from_utf8_lossy(&line[..line.len() - 2]).into_owned()
    }

    /// Reads a reply whose strings have no line ends, as text such as `[OK 1 nil -ERR no such key]`.
    #[track_caller]
    pub fn reply(&mut self) -> String {
        let line = self.line();
        match line.split_at(1) {
            ("*" | "$", "-1") | ("_", _) => "nil".into(),
            ("*" | ">", count) => {
                let elements: Vec<String> = (0..count.parse().expect("a count")).map(|_: usize| self.reply()).collect();
                format!("[{}]", elements.join(" "))
            }
            ("$" | "=", _) => self.line(),
            ("+" | ":", text) => text.into(),
            _ => line,
        }
    }

    /// Sends an inline command and returns its [reply](Self::reply).
    #[track_caller]
    pub fn say(&mut self, command: &str) -> String {
        self.send(format!("{command}\r\n").as_bytes());
        self.reply()
    }

    /// Runs a script and returns its [reply](Self::reply).
    #[track_caller]
    pub fn eval(&mut self, script: &str, keys: &[&str]) -> String {
        self.say(&format!("eval \"{script}\" {} {}", keys.len(), keys.join(" ")))
    }

    /// Runs inline commands as a transaction and returns the [reply](Self::reply) to EXEC.
    #[track_caller]
    pub fn exec(&mut self, commands: &[&str]) -> String {
        assert_eq!(self.say("multi"), "OK");
        commands.iter().for_each(|command| assert_eq!(self.say(command), "QUEUED", "{command}"));
        self.say("exec")
    }

    /// Reads everything until the server closes the connection.
    #[track_caller]
    pub fn rest(&mut self) -> Vec<u8> {
        let mut bytes = Vec::new();
        match self.socket.read_to_end(&mut bytes) {
            Ok(_) => bytes,
            Err(error) if error.kind() == std::io::ErrorKind::ConnectionReset => bytes,
            Err(error) => panic!("{error} after {}", bytes.escape_ascii()),
        }
    }
}

/// Waits until `met` returns true.
#[track_caller]
pub fn until(what: &str, mut met: impl FnMut() -> bool) {
    let deadline = std::time::Instant::now() + TIMEOUT;
    while !met() {
        assert!(std::time::Instant::now() < deadline, "waited in vain until {what}");
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// A command as an array of bulk strings.
pub fn array(args: &[&[u8]]) -> Bytes {
    let mut bytes = format!("*{}\r\n", args.len()).into_bytes();
    for arg in args {
        bytes.extend_from_slice(format!("${}\r\n", arg.len()).as_bytes());
        bytes.extend_from_slice(arg);
        bytes.extend_from_slice(b"\r\n");
    }
    bytes.into()
}
