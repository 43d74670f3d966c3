//! A node for the tests of connection commands: a single member with twelve partitions and working settings.

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use larder_base::env::Env;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{DatabaseNo, Incarnation, NodeName, NodeNo};
use larder_base::libraries::Libraries;
use larder_base::map_epoch::{KeyOrder, KeyPlan, PartitionMapEpoch};
use larder_base::topology::{HostPort, NodeInfo, NodeState, Owners, Topology};
use larder_base::users::Users;
use larder_config::Settings;
use larder_engine::bus::request::PeerRequest;
use larder_engine::client::address::Address;
use larder_engine::client::session::{Client, Clients, PortKind, Session};
use larder_engine::node::plan::{Change, Plan};
use larder_engine::node::{
    Bus, CheckpointRequest, ClusterAdmin, ClusterStatus, ConnectionContext, ExternalReplication, Flow, KeyspaceStats,
    Link, MemoryStats, MergeError, Metadata, NodeFacts, NodePort, NodeStats, Persistence, PersistenceStats,
    ReplicationSource, SentKeys, ShutdownMode, SlotKeys, SlotSize, UpdateError, resolve_node,
};
use larder_engine::{CommandSpec, Handler};
use larder_keyspace::DatabaseStats;
use larder_protocol::{Args, ReplyBuffer};
use larder_telemetry::Stats;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

pub struct StubNode {
    pub clients: Clients,
    pub settings: Settings,
    pub topology: Mutex<Arc<Topology>>,
    pub stats: Stats,
    pub users: Mutex<Users>,
    libraries: Mutex<Libraries>,
    facts: NodeFacts,
}

pub fn node_info(no: u32) -> NodeInfo {
    let address = |port: u16| HostPort { host: "127.0.0.1".into(), port: port + no as u16 };
    NodeInfo {
        no: NodeNo(no),
        name: NodeName([no as u8; 20]),
        incarnation: Incarnation(1),
        client: address(6378),
        cluster: address(7378),
        peer: address(16378),
        state: NodeState::Up,
        zone: None,
        connected: true,
        version: "0.2.0".into(),
    }
}

pub fn topology(nodes: u32, leaders: &[u32]) -> Topology {
    let owners = leaders.iter().map(|no| Owners { leader: Some(NodeNo(*no)), replicas: vec![NodeNo(*no)] });
    Topology {
        epoch: 3,
        me: NodeNo(1),
        nodes: (1..=nodes).map(node_info).collect(),
        owners: owners.collect(),
        slots: larder_base::layout::SlotMap::new(leaders.len() as u16),
        is_single_log: false,
    }
}

impl StubNode {
    pub fn new() -> Arc<Self> {
        let facts = NodeFacts {
            run_id: "ab".repeat(20),
            started_ms: 1,
            started_boot_ns: 1,
            bind: vec!["127.0.0.1".into()],
            client_port: 6379,
            cluster_port: 7379,
        };
        Arc::new(Self {
            clients: Clients::default(),
            settings: Settings::default(),
            topology: Mutex::new(Arc::new(topology(1, &[1; 12]))),
            stats: Stats::new(larder_engine::spec::table::named().len()),
            users: Mutex::default(),
            libraries: Mutex::default(),
            facts,
        })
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
        let Handler::Connection(handler) = spec.handler else { panic!("not a connection command") };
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
        Arc::clone(&self.topology.lock())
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
        false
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
        let first = DatabaseStats { keys: 3, expires: 1, subexpiry: 0, ttl_sum_ms: 500 };
        let fifth = DatabaseStats { keys: 1, ..DatabaseStats::default() };
        let databases = [(DatabaseNo(0), first), (DatabaseNo(5), fifth)].into();
        KeyspaceStats { databases, bytes: 300 }
    }

    fn memory(&self) -> MemoryStats {
        MemoryStats {
            used: 2048,
            peak: 4096,
            dataset: 300,
            startup: 248,
            resident: Some(8192),
            ..MemoryStats::default()
        }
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
        (7, 5)
    }
}

impl Metadata for StubNode {
    fn level(&self) -> FeatureLevel {
        FeatureLevel::NEWEST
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
        self.libraries.lock().clone()
    }

    fn set_libraries(&self, libraries: Libraries) -> BoxFuture<'static, Result<(), UpdateError>> {
        *self.libraries.lock() = libraries;
        ready(Ok(())).boxed()
    }

    fn users(&self) -> Users {
        self.users.lock().clone()
    }

    fn set_users(&self, users: Users) -> BoxFuture<'static, Result<(), UpdateError>> {
        *self.users.lock() = users;
        ready(Ok(())).boxed()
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
        ready(ClusterStatus::default()).boxed()
    }

    fn plan(&self, _: Change) -> BoxFuture<'static, Result<Plan, String>> {
        ready(Ok(Plan::default())).boxed()
    }

    fn drain(&self, node: String, _cancel: bool) -> BoxFuture<'static, Result<(), String>> {
        ready(resolve_node(&self.topology(), &node).map(drop)).boxed()
    }

    fn remove(&self, node: String, _force_quorum: bool) -> BoxFuture<'static, Result<(), String>> {
        self.drain(node, false)
    }

    fn finish_upgrade(&self) -> BoxFuture<'static, Result<(), String>> {
        ready(Ok(())).boxed()
    }

    fn meet(&self, _other: HostPort, _peer_port: Option<u16>) -> BoxFuture<'static, Result<(), String>> {
        ready(Ok(())).boxed()
    }
}
