//! The node of all tests that have no real one: of connection commands, of sockets, and of the simulation.

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use larder_base::env::Env;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{DatabaseNo, Incarnation, NodeName, NodeNo};
use larder_base::libraries::Libraries;
use larder_base::map_epoch::{KeyOrder, KeyPlan, PartitionMapEpoch};
use larder_base::search_catalog::{Catalog, CatalogChange};
use larder_base::topology::{HostPort, NodeInfo, NodeState, Owners, Topology};
use larder_base::users::Users;
use larder_config::Settings;
use larder_engine::bus::request::PeerRequest;
use larder_engine::client::address::Address;
use larder_engine::client::{Client, PortKind};
use larder_engine::flow::Flow;
use larder_engine::node::plan::{Change, Plan};
use larder_engine::node::session::Session;
use larder_engine::node::{
    Bus, CatalogOutcome, CheckpointRequest, Clients, ClusterAdmin, ClusterStatus, ConnectionContext,
    ExternalReplication, KeyspaceStats, Link, Load, MemoryStats, MergeError, Metadata, NodeFacts, NodePort, NodeStats,
    OnConnection, Persistence, PersistenceStats, ReplicationSource, SentKeys, ShutdownMode, SlotKeys, SlotSize,
    UpdateError, resolve_node,
};
use larder_engine::{CommandSpec, Handler};
use larder_keyspace::DatabaseStats;
use larder_protocol::{Args, ReplyBuffer};
use larder_telemetry::Stats;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub struct StubNode {
    pub clients: Clients,
    pub settings: Settings,
    pub topology: Mutex<Arc<Topology>>,
    pub stats: Arc<Stats>,
    pub users: Mutex<Users>,
    pub level: Mutex<FeatureLevel>,
    pub waiting: AtomicBool,
    pub facts: NodeFacts,
    /// Takes the place of `topology` and `level`.
    pub cluster: Option<Box<dyn Cluster>>,
    keyspace: KeyspaceStats,
    memory: MemoryStats,
    libraries: Mutex<Libraries>,
    search_catalog: Mutex<Catalog>,
}

/// The cluster of a [`StubNode`] that has peers. Each method stands in for that of the node.
pub trait Cluster: Send + Sync {
    fn topology(&self) -> Arc<Topology>;
    fn settings_changed(&self, node: &StubNode);
    fn env(&self) -> Env;
    fn ask_other_nodes(&self, request: &PeerRequest) -> Option<BoxFuture<'static, Vec<Bytes>>>;
    fn link_changes(&self) -> u64;
    fn leader_fingerprint(&self) -> Option<u64>;
    fn level(&self) -> FeatureLevel;
    fn losses(&self) -> u64;
    fn loads(&self) -> BTreeMap<u32, Load>;
    fn search_catalog(&self) -> Catalog;
    fn change_search_catalog(&self, change: CatalogChange) -> BoxFuture<'static, CatalogOutcome>;
    fn key_plan(&self) -> KeyPlan;
    fn request_key_plan(&self, order: KeyOrder) -> BoxFuture<'static, Result<PartitionMapEpoch, MergeError>>;
}

pub fn node_info(no: u32) -> NodeInfo {
    let address = |port: u16| HostPort { host: "127.0.0.1".into(), port: port + no as u16 };
    NodeInfo {
        no: NodeNo(no),
        name: NodeName([no as u8; 20]),
        incarnation: Incarnation(1),
        client: address(6378),
        cluster: address(7378),
        replica: None,
        peer: address(16378),
        state: NodeState::Up,
        zone: None,
        connected: true,
        version: "0.2.0".into(),
    }
}

pub fn topology(nodes: u32, leaders: &[u32]) -> Topology {
    let owners = leaders.iter().map(|no| Owners { leader: Some(NodeNo(*no)), replicas: vec![NodeNo(*no)] });
    let mut topology = Topology {
        epoch: 3,
        me: NodeNo(1),
        nodes: (1..=nodes).map(node_info).collect(),
        owners: owners.collect(),
        slots: larder_base::layout::SlotMap::new(leaders.len() as u16),
        ..Topology::default()
    };
    topology.complete_masters(&|_| false);
    topology
}

impl StubNode {
    /// A single member with twelve partitions, which reports some keys and memory.
    pub fn new() -> Arc<Self> {
        let first = DatabaseStats { keys: 3, expires: 1, subexpiry: 0, blessed: 0, ttl_sum_ms: 500 };
        let fifth = DatabaseStats { keys: 1, ..DatabaseStats::default() };
        let databases = [(DatabaseNo(0), first), (DatabaseNo(5), fifth)].into();
        let memory = MemoryStats {
            used: 2048,
            peak: 4096,
            dataset: 300,
            startup: 248,
            resident: Some(8192),
            ..MemoryStats::default()
        };
        let node = Self::empty(Settings::default(), topology(1, &[1; 12]));
        Arc::new(Self { keyspace: KeyspaceStats { databases, bytes: 300 }, memory, ..node })
    }

    /// A node that reports no keys and no memory.
    pub fn empty(settings: Settings, topology: Topology) -> Self {
        let facts = NodeFacts {
            run_id: "ab".repeat(20),
            started_ms: 1,
            started_boot_ns: 1,
            bind: vec!["127.0.0.1".into()],
            client_port: 6379,
            cluster_port: 7379,
        };
        Self {
            clients: Clients::default(),
            settings,
            topology: Mutex::new(Arc::new(topology)),
            stats: Arc::new(Stats::new(larder_engine::spec::table::named().len())),
            users: Mutex::default(),
            level: Mutex::new(FeatureLevel::NEWEST),
            waiting: AtomicBool::new(false),
            facts,
            cluster: None,
            search_catalog: Mutex::default(),
            keyspace: KeyspaceStats::default(),
            memory: MemoryStats::default(),
            libraries: Mutex::default(),
        }
    }

    /// Fails a test that changes, on one node, what a cluster would agree on.
    fn assert_single(&self) {
        assert!(self.cluster.is_none(), "the stub cannot do this in a cluster");
    }

    /// A connection through `port`.
    pub fn connect(&self, port: PortKind) -> Session {
        let (address, local) = ("127.0.0.1:50000".parse().unwrap(), "127.0.0.1:6379".parse().unwrap());
        let client = self.clients.register(Address::Tcp(address), Address::Tcp(local), 1);
        let mut session = Session::new(client, port, true);
        session.databases = self.settings().live().databases();
        session
    }

    /// Runs the words of `line` as a command of `session` and returns its reply.
    pub fn run(self: &Arc<Self>, session: &mut Session, line: &str) -> String {
        let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        self.run_words(session, &words).0
    }

    /// As [`StubNode::run`]; also says whether the connection is to be closed.
    pub fn run_words(self: &Arc<Self>, session: &mut Session, words: &[&[u8]]) -> (String, bool) {
        let (mut reply, node) = (ReplyBuffer::new(session.version), Arc::clone(self) as Arc<dyn NodePort>);
        let flow = Self::begin(&mut ConnectionContext { session, node: &node }, words, &mut reply);
        let close = matches!(flow, Flow::Close);
        if let Flow::Wait(later) = flow {
            reply.raw(&later.now_or_never().expect("the stub answers at once"));
        }
        (String::from_utf8_lossy(reply.as_slice()).into_owned(), close)
    }

    /// Calls the handler of a command, and does not wait for its reply.
    pub fn begin(context: &mut ConnectionContext<'_>, words: &[&[u8]], reply: &mut ReplyBuffer) -> Flow {
        let buffer = words.concat();
        let mut ranges = Vec::new();
        let mut at = 0;
        for word in words {
            ranges.push((at, at + word.len() as u32));
            at += word.len() as u32;
        }
        let args = Args::new(&buffer, &ranges);
        let spec = find(args).expect("a command");
        let OnConnection(handler) = OnConnection::of(spec).expect("a connection command");
        if !spec.arity.allows(args.len()) {
            reply.raw(b"arity");
            return Flow::Done;
        }
        handler(context, args, reply).unwrap_or_else(|error| {
            error.write(reply);
            Flow::Done
        })
    }
}

fn find(args: Args<'_>) -> Option<&'static CommandSpec> {
    let is = |spec: &&CommandSpec, word: &[u8]| spec.name.as_bytes().eq_ignore_ascii_case(word);
    let spec = larder_engine::spec::table::all().find(|spec| is(spec, &args[0]))?;
    let Handler::Container(subcommands) = spec.handler else { return Some(spec) };
    subcommands.iter().copied().find(|sub| is(sub, args.get(1).unwrap_or_default()))
}

impl NodePort for StubNode {
    fn clients(&self) -> &Clients {
        &self.clients
    }

    fn topology(&self) -> Arc<Topology> {
        self.cluster.as_ref().map_or_else(|| Arc::clone(&self.topology.lock()), |cluster| cluster.topology())
    }

    fn settings(&self) -> &Settings {
        &self.settings
    }

    fn settings_changed(&self) {
        self.cluster.iter().for_each(|cluster| cluster.settings_changed(self));
    }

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
        self.cluster.as_ref().map_or_else(Env::default, |cluster| cluster.env())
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

    fn shutdown(&self, mode: ShutdownMode) -> BoxFuture<'static, Result<(), String>> {
        ready(Err(format!("ERR {mode:?}"))).boxed()
    }

    fn abort_shutdown(&self) -> bool {
        false
    }
}

impl NodeStats for StubNode {
    fn keyspace(&self) -> KeyspaceStats {
        self.keyspace.clone()
    }

    fn memory(&self) -> MemoryStats {
        self.memory
    }

    fn slot_keys(&self, _: DatabaseNo, slot: u16, limit: Option<usize>) -> BoxFuture<'static, SlotKeys> {
        let keys = vec![format!("key{slot}").into_bytes(); limit.unwrap_or(0).min(2)];
        ready(SlotKeys { count: 2, keys, is_uncommitted: false }).boxed()
    }

    fn slot_sizes(&self, _: DatabaseNo, slots: Vec<u16>) -> BoxFuture<'static, Vec<(u16, SlotSize)>> {
        let size = |slot: u16| SlotSize { keys: u64::from(slot) % 10, bytes: slot.into() };
        ready(slots.into_iter().map(|slot| (slot, size(slot))).collect()).boxed()
    }
}

impl Bus for StubNode {
    fn ask_other_nodes(&self, request: &PeerRequest) -> Option<BoxFuture<'static, Vec<Bytes>>> {
        self.cluster.as_ref()?.ask_other_nodes(request)
    }

    fn serving_peers(&self) -> Vec<NodeNo> {
        Vec::new()
    }

    fn links(&self) -> Vec<Link> {
        Vec::new()
    }

    fn link_changes(&self) -> u64 {
        self.cluster.as_ref().map_or(0, |cluster| cluster.link_changes())
    }

    fn leader_fingerprint(&self) -> Option<u64> {
        self.cluster.as_ref().map_or(Some(0), |cluster| cluster.leader_fingerprint())
    }

    fn peer_messages(&self) -> (u64, u64) {
        (7, 5)
    }
}

impl Metadata for StubNode {
    fn level(&self) -> FeatureLevel {
        self.cluster.as_ref().map_or_else(|| *self.level.lock(), |cluster| cluster.level())
    }

    fn losses(&self) -> u64 {
        self.cluster.as_ref().map_or(0, |cluster| cluster.losses())
    }

    fn key_plan(&self) -> KeyPlan {
        self.cluster.as_ref().map_or_else(KeyPlan::default, |cluster| cluster.key_plan())
    }

    /// A single node changes its mode without recording the order.
    fn request_key_plan(&self, order: KeyOrder) -> BoxFuture<'static, Result<PartitionMapEpoch, MergeError>> {
        match &self.cluster {
            Some(cluster) => cluster.request_key_plan(order),
            None => ready(Ok(self.key_plan().map_epoch)).boxed(),
        }
    }

    fn colocate_partitions(&self) -> BoxFuture<'static, Result<(), MergeError>> {
        let reason = "this node cannot co-locate partitions".to_owned();
        ready(Err(MergeError { refused: true, reason })).boxed()
    }

    fn libraries(&self) -> Libraries {
        self.libraries.lock().clone()
    }

    fn set_libraries(&self, libraries: Libraries) -> BoxFuture<'static, Result<(), UpdateError>> {
        self.assert_single();
        *self.libraries.lock() = libraries;
        ready(Ok(())).boxed()
    }

    fn search_catalog(&self) -> Catalog {
        self.cluster.as_ref().map_or_else(|| self.search_catalog.lock().clone(), |cluster| cluster.search_catalog())
    }

    fn change_search_catalog(&self, change: CatalogChange) -> BoxFuture<'static, CatalogOutcome> {
        if let Some(cluster) = &self.cluster {
            return cluster.change_search_catalog(change);
        }
        let mut catalog = self.search_catalog.lock();
        let request = catalog.version() + 1;
        ready(Ok(catalog.apply(request, change))).boxed()
    }

    fn users(&self) -> Users {
        self.users.lock().clone()
    }

    fn set_users(&self, users: Users) -> BoxFuture<'static, Result<(), UpdateError>> {
        self.assert_single();
        *self.users.lock() = users;
        ready(Ok(())).boxed()
    }

    fn set_cluster_settings(&self, values: BTreeMap<String, String>) -> BoxFuture<'static, Result<(), UpdateError>> {
        self.assert_single();
        let set = self.settings.set(&values.into_iter().collect::<Vec<_>>());
        ready(set.map_err(|error| UpdateError::Refused(error.to_string()))).boxed()
    }

    fn configuration_rewritten(&self) -> BoxFuture<'static, ()> {
        ready(()).boxed()
    }
}

impl Persistence for StubNode {
    fn save(&self, order: CheckpointRequest, everywhere: bool) -> BoxFuture<'static, Result<bool, String>> {
        ready(Err(format!("ERR saves: {order:?}, everywhere {everywhere}"))).boxed()
    }

    fn persist_flush(&self, _: bool) -> BoxFuture<'static, ()> {
        ready(()).boxed()
    }

    fn persistence_stats(&self) -> PersistenceStats {
        PersistenceStats { last_ms: 7000, changes: 3, ..PersistenceStats::default() }
    }
}

impl ExternalReplication for StubNode {
    fn follow(&self, source: Option<(String, u16)>, _: &[u8], _: &str) -> Result<(), String> {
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
        let loads = self.cluster.as_ref().map(|cluster| cluster.loads()).unwrap_or_default();
        ready(ClusterStatus { loads, ..ClusterStatus::default() }).boxed()
    }

    fn plan(&self, _: Change) -> BoxFuture<'static, Result<Plan, String>> {
        self.assert_single();
        ready(Ok(Plan::default())).boxed()
    }

    fn drain(&self, node: String, _cancel: bool) -> BoxFuture<'static, Result<(), String>> {
        self.assert_single();
        ready(resolve_node(&self.topology(), &node).map(drop)).boxed()
    }

    fn remove(&self, node: String, _force_quorum: bool) -> BoxFuture<'static, Result<(), String>> {
        self.drain(node, false)
    }

    fn finish_upgrade(&self) -> BoxFuture<'static, Result<(), String>> {
        self.assert_single();
        ready(Ok(())).boxed()
    }

    fn meet(&self, _other: HostPort, _peer_port: Option<u16>) -> BoxFuture<'static, Result<(), String>> {
        self.assert_single();
        ready(Ok(())).boxed()
    }
}
