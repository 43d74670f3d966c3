//! What commands need from the node they run on. It is a trait that `app` implements, so that INFO, CONFIG and CLUSTER can use
//! the layers above `commands` without a circular dependency.

use super::cluster::larder::{Change, Plan, SettingsStatus};
use super::session::{Client, Clients, PortKind, Session};
use crate::clock::UnixMs;
use crate::config::Settings;
use crate::ids::{DatabaseNo, NodeName, NodeNo};
use crate::keyspace::DatabaseFigures;
use crate::layout::{KeyOrder, KeyPlan, Layout};
use crate::level::Level;
use crate::libraries::Libraries;
use crate::saves::Loading;
use crate::telemetry::Stats;
use crate::topology::{HostPort, NoSuchNode, NodeState, Topology, find_node};
use crate::users::Users;
use crate::world::World;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use std::collections::BTreeMap;
use std::sync::Arc;

/// What a connection handler works on.
pub struct ConnectionContext<'a> {
    /// The connection.
    pub session: &'a mut Session,
    /// Its node.
    pub node: &'a Arc<dyn NodePort>,
}

/// How a connection goes on after a handler.
pub enum Flow {
    /// The reply is written.
    Done,
    /// The reply comes later, encoded; the connection's next commands wait for it.
    Wait(BoxFuture<'static, Bytes>),
    /// The reply is written; close the connection once it is sent.
    Close,
}

/// What does not change while a node runs.
#[derive(Debug, Clone)]
pub struct NodeFacts {
    /// 40 random hex digits of this run (INFO `run_id`).
    pub run_id: String,
    /// Wall clock at start.
    pub started_ms: u64,
    /// Boot time at start, by which uptime is measured.
    pub started_boot_ns: u64,
    /// Addresses that it listens on.
    pub bind: Vec<String>,
    /// The client port.
    pub client_port: u16,
    /// The cluster port.
    pub cluster_port: u16,
}

/// A server whose writes the cluster repeats, by way of this node (REPLICAOF).
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Followed {
    pub host: String,
    pub port: u16,
    pub state: FollowState,
    /// How many percent of its items are stored, while they are being copied.
    pub copied_percent: u64,
    /// What went wrong last, unless it has been overcome.
    pub trouble: Option<String>,
    /// Up to which offset of that server's history writes were received, and repeated.
    pub received: u64,
    pub repeated: u64,
}

impl Followed {
    /// Bytes of writes that have arrived and are not repeated yet.
    pub fn behind_bytes(&self) -> u64 {
        self.received.saturating_sub(self.repeated)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FollowState {
    /// It cannot be reached, or is not ready.
    Connecting,
    /// Its items are being copied.
    Copying,
    Connected,
}

/// Items, as INFO counts them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyspaceFigures {
    /// The databases that have items.
    pub databases: BTreeMap<DatabaseNo, DatabaseFigures>,
    /// Bytes that the partitions hold.
    pub bytes: u64,
}

impl KeyspaceFigures {
    /// All databases together.
    pub fn total(&self) -> DatabaseFigures {
        self.databases.values().fold(DatabaseFigures::default(), |mut total, figures| {
            total.add(figures);
            total
        })
    }
}

/// Memory, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MemoryFigures {
    /// What counts against `maxmemory`: items and buffers.
    pub used: u64,
    /// The highest `used` so far, as far as it was sampled.
    pub peak: u64,
    /// The part of `used` that is items.
    pub dataset: u64,
    /// What was used at start, before any item.
    pub startup: u64,
    /// The logs by which partitions are copied to other nodes.
    pub logs: u64,
    /// Buffers of client connections.
    pub clients: u64,
    /// Resident memory of the process, if the system reports it.
    pub resident: Option<u64>,
    /// Memory of the machine, if the system reports it.
    pub machine: Option<u64>,
}

impl MemoryFigures {
    /// Memory that is not data. As in Redis, this includes what the process used at its start.
    pub fn overhead(&self) -> u64 {
        self.used.saturating_sub(self.dataset).max(self.startup).min(self.used)
    }

    /// Used memory without the overhead. Less than `dataset` if items have taken pages that the process had from its start.
    pub fn net_dataset(&self) -> u64 {
        self.used - self.overhead()
    }

    /// Growth of the used memory since the start.
    pub fn net(&self) -> u64 {
        self.used.saturating_sub(self.startup)
    }
}

/// What a database may use of this node's memory, and what it uses (`maxmemory-databases`).
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct DatabaseMemory {
    pub database: u16,
    pub used: u64,
    /// 0: it has no limit of its own.
    pub max: u64,
    pub policy: String,
}

/// One connection to another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    /// Whether the other node connected to us.
    pub inbound: bool,
    /// The other node.
    pub node: NodeName,
    /// Wall clock when it was made, if that is known.
    pub created_ms: Option<u64>,
    /// Bytes that wait to be sent, if that is known.
    pub waiting_bytes: Option<u64>,
}

/// How SHUTDOWN was asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ShutdownMode {
    /// Do not wait for a stop permit, nor for leaderships to move.
    pub now: bool,
    /// Stop even where partitions lose their majority.
    pub force: bool,
    /// Whether to save the items. If nobody has said so, the setting `save` decides.
    pub save: Option<bool>,
}

/// When items are to be saved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SaveOrder {
    /// Now, and somebody waits for the end.
    Wait,
    /// Now.
    Begin,
    /// Now, or right after a save that is under way.
    Queue,
}

/// The keys that SYNC sends, besides the functions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SentKeys {
    All,
    None,
    /// Those of these ranges of slots, each with its first and its last.
    OfSlots(Vec<(u16, u16)>),
}

/// How a node saves its items.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SaveFigures {
    /// When the save began that is under way.
    pub since_ms: Option<UnixMs>,
    /// When items were last saved, or the node started.
    pub last_ms: UnixMs,
    /// Whether the last attempt has failed.
    pub has_failed: bool,
    /// How long the last attempt took.
    pub last_seconds: Option<u64>,
    /// The length of the file.
    pub bytes: u64,
    /// How often items were saved.
    pub count: u64,
    /// Changes since the last save began.
    pub changes: u64,
    /// How far the node has come with loading what it had saved.
    pub loading: Option<Loading>,
    /// The log of changes, if the node keeps one.
    pub log: Option<LogFigures>,
}

/// A node's log of changes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LogFigures {
    pub bytes: u64,
    /// Whether writing waits for room on the disk.
    pub is_full: bool,
    /// Whether the node has items that are neither in the log nor saved yet.
    pub has_gaps: bool,
    /// Whether each change is on the disk before it is answered.
    pub is_synced: bool,
}

/// What LARDER STATUS shows beside the topology.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterStatus {
    /// Why this node is not ready; `None` where it is.
    pub unready: Option<String>,
    /// What an operator should see to, although the node is ready.
    pub trouble: Option<String>,
    /// Copies that are being moved.
    pub moves: Vec<Move>,
    pub moving: Option<Moving>,
    /// What becomes of the copies of nodes that are out of reach, by their numbers.
    pub repairs: BTreeMap<u32, Repair>,
    /// `None` while nothing can be said: nodes are out of reach, or copies are being moved.
    pub scaling: Option<Scaling>,
    /// The feature level of the cluster, once this node knows it.
    pub level: Option<Level>,
    /// Whether the keys of all partitions are together.
    pub together: bool,
    /// Whether keys stay spread until an operator says otherwise.
    pub stay_spread: bool,
    /// Whether all partitions are being moved to the same nodes, so that their keys can be joined.
    pub gathering: bool,
    /// The databases with a limit or a policy of their own.
    pub databases: Vec<DatabaseMemory>,
    /// What the nodes that answer have said of themselves lately, by their numbers.
    pub loads: BTreeMap<u32, Load>,
    /// The memory of each partition, as far as it is known.
    pub partition_bytes: Vec<u64>,
    /// Partitions most of whose copies are dead or out of reach, and the nodes of their copies.
    pub stalled: BTreeMap<u16, Vec<u32>>,
    pub settings: SettingsStatus,
}

/// What a node uses of its machine, and what else it is busy with.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Load {
    pub used_bytes: u64,
    /// Its limit, or the memory of its machine if it has none. 0 if that is not known.
    pub room_bytes: u64,
    /// The part of its processors that it has used in the last half minute.
    pub busy_percent: u64,
    #[serde(flatten)]
    pub news: News,
}

/// What a node lets all others show to operators.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct News {
    /// The server that the cluster follows by way of this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub follows: Option<Followed>,
    /// What is wrong with its disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trouble: Option<String>,
    /// Data that it has and does not serve, each with the way to load it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unloaded: Vec<String>,
    /// The highest database beyond its setting `databases` that has keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hidden_database: Option<u16>,
    /// Its setting `maxmemory`. Version 0.2 does not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maxmemory: Option<u64>,
}

/// What becomes of the copies of a node that is out of reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(tag = "state", rename_all = "kebab-case")]
pub enum Repair {
    /// They wait for the node: `repair-after` is 0, or an upgrade is under way.
    Never,
    /// The same, since there are too few other nodes.
    TooFewNodes,
    /// The same, since the others would be out of memory and refuse writes.
    NoRoom,
    /// They are rebuilt on other nodes after this time.
    Due { in_seconds: u64 },
    /// They are being rebuilt, or have been.
    Begun,
}

/// Whether the cluster should have more nodes, or could do with less.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Scaling {
    pub nodes: usize,
    /// How many there should be.
    pub wanted: usize,
    /// The id of the node that should go, if one should.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remove: Option<String>,
    pub reason: String,
}

/// Why keys are neither joined nor spread.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeysUnmoved {
    /// Whether that was decided; otherwise nobody could decide in time.
    pub refused: bool,
    pub reason: String,
}

impl From<String> for KeysUnmoved {
    fn from(reason: String) -> Self {
        Self { refused: false, reason }
    }
}

/// Why the cluster has not taken new libraries or users.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Unset {
    /// Others are in force than the change was made from.
    Outdated,
    /// They were refused.
    Refused(String),
    /// Nobody could decide in time. They may be in force later.
    Undecided(String),
}

impl From<String> for Unset {
    fn from(why: String) -> Self {
        Self::Undecided(why)
    }
}

/// A copy that is being moved.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Move {
    /// Its partition.
    pub partition: u16,
    /// The node that gives it up, if one does.
    pub from: Option<u32>,
    /// The node that gets it, if one does.
    pub to: Option<u32>,
    /// Its size in memory, and how much of it has come.
    #[serde(default)]
    pub bytes: u64,
    #[serde(default)]
    pub arrived: u64,
}

/// How far all moves together are.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Moving {
    /// Copies that are still to come.
    pub copies: usize,
    pub bytes_left: u64,
    /// About how long that takes; `None` while a copy waits for a node that is out of reach.
    pub seconds_left: Option<u64>,
}

/// Keys of a slot on this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SlotKeys {
    /// How many.
    pub count: u64,
    /// Some of them, if they were asked for.
    pub keys: Vec<Vec<u8>>,
    /// Whether the result rests on changes that are not known to be committed, and must not be shown.
    pub is_uncommitted: bool,
}

/// How much a slot has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SlotSize {
    pub keys: u64,
    /// The memory that these keys and their values take.
    pub bytes: u64,
}

/// The node, as commands see it.
pub trait NodePort: Send + Sync + 'static {
    fn clients(&self) -> &Clients;

    /// The cluster as this node currently knows it.
    fn topology(&self) -> Arc<Topology>;

    fn settings(&self) -> &Settings;

    /// Carries out what CONFIG SET has just changed (log level, eviction policy and the like).
    fn settings_changed(&self);

    /// Uses the certificates that CONFIG SET has just named.
    ///
    /// # Errors
    /// If they make no sense: the earlier ones stay in use.
    fn take_certificates(&self) -> Result<(), String> {
        Ok(())
    }

    fn stats(&self) -> &Stats;

    fn facts(&self) -> &NodeFacts;

    /// The node's clocks, timers and tasks.
    fn world(&self) -> World {
        World::default()
    }

    /// Items that are held here, copies included. Takes each partition's lock for a moment.
    fn keyspace(&self) -> KeyspaceFigures;

    /// Items that clients of a port see: all items of the cluster, or those of the partitions that this node leads.
    fn keyspace_of(&self, _port: PortKind) -> BoxFuture<'static, KeyspaceFigures> {
        ready(self.keyspace()).boxed()
    }

    /// Number of keys that blocked commands wait for in the partitions led here, and how many of them are also watched for their
    /// deletion (XREADGROUP).
    fn blocking_keys(&self) -> (usize, usize) {
        (0, 0)
    }

    /// Number of messages sent to other nodes, and received from them, since the start.
    fn peer_messages(&self) -> (u64, u64) {
        (0, 0)
    }

    /// The positions of the partitions' logs that this node has applied, added up.
    fn log_position(&self) -> u64 {
        0
    }

    /// Number of items that are due and not removed yet, up to a limit.
    fn overdue_items(&self) -> usize {
        0
    }

    /// Memory. Takes each partition's lock for a moment.
    fn memory(&self) -> MemoryFigures;

    /// The databases with a limit or a policy of their own.
    fn database_memory(&self) -> Vec<DatabaseMemory> {
        Vec::new()
    }

    /// Whether the node does not belong to a cluster yet; commands on data are refused then.
    fn is_waiting(&self) -> bool {
        false
    }

    /// Whether the node cannot serve yet because it is loading its data. May take the partitions' locks.
    fn is_loading(&self) -> bool {
        false
    }

    /// Whether all of its copies are caught-up voters, or why not (`/readyz`).
    fn readiness(&self) -> Result<(), String>;

    /// Stops the node. Resolves once the node is about to close its connections, or with the reason why it does not stop.
    fn shutdown(&self, mode: ShutdownMode) -> BoxFuture<'static, Result<(), String>>;

    /// Saves the items of this node, or of all. Resolves to whether that has begun; if not, it follows the save that is under way.
    fn save(&self, order: SaveOrder, everywhere: bool) -> BoxFuture<'static, Result<bool, String>>;

    /// Resolves when a crash can no longer undo the FLUSHALL that has just run on this node's partitions, or on all.
    fn persist_flush(&self, _everywhere: bool) -> BoxFuture<'static, ()> {
        ready(()).boxed()
    }

    /// How saving goes on this node.
    fn saves(&self) -> SaveFigures;

    /// Cancels a shutdown that is waiting; false if there is none.
    fn abort_shutdown(&self) -> bool;

    /// Has the cluster follow the server at this host and port, with the rights of `user`; or nobody any more.
    ///
    /// # Errors
    /// If that cannot be begun.
    fn follow(&self, source: Option<(String, u16)>, _user: &[u8]) -> Result<(), String> {
        if source.is_none() { Ok(()) } else { Err("ERR this node is no member of a cluster yet".into()) }
    }

    /// The server that it follows.
    fn followed(&self) -> Option<Followed> {
        None
    }

    /// Counts the keys of `slot` in a database on this node and gathers at most `limit` of them, or only counts them. In
    /// bounded slices, each under the partition's lock.
    fn slot_keys(&self, database: DatabaseNo, slot: u16, limit: Option<usize>) -> BoxFuture<'static, SlotKeys>;

    /// How much each of these slots has in a database on this node. Goes through the partitions in bounded slices.
    fn slot_sizes(&self, _database: DatabaseNo, slots: Vec<u16>) -> BoxFuture<'static, Vec<(u16, SlotSize)>> {
        ready(slots.into_iter().map(|slot| (slot, SlotSize::default())).collect()).boxed()
    }

    /// Connections to other nodes.
    fn links(&self) -> Vec<Link>;

    /// What LARDER STATUS shows beside the topology.
    fn status(&self) -> BoxFuture<'static, ClusterStatus>;

    /// Says what a change of the nodes would move.
    fn plan(&self, _change: Change) -> Result<Plan, String> {
        Ok(Plan::default())
    }

    /// Starts to drain a node, which is given by its number, by a unique prefix of its name or by its client address. LARDER STATUS shows the
    /// progress. With `cancel`, the node stays after all, if it has not left yet.
    fn drain(&self, node: String, cancel: bool) -> BoxFuture<'static, Result<(), String>>;

    /// Removes a dead node; with `force_quorum`, even if the directory has lost its majority.
    fn remove(&self, node: String, force_quorum: bool) -> BoxFuture<'static, Result<(), String>>;

    /// Ends an upgrade: from now on the cluster uses everything that all its nodes understand, and refuses nodes that run an
    /// older version.
    fn finish_upgrade(&self) -> BoxFuture<'static, Result<(), String>>;

    /// Sends a request about messages to clients (`pubsub::exchange`) to all other nodes, and returns their replies. `None` if
    /// there is no other node.
    fn ask_other_nodes(&self, _request: Bytes) -> Option<BoxFuture<'static, Vec<Bytes>>> {
        None
    }

    /// A number that is another one after a partition got another leader.
    fn leadership(&self) -> u64 {
        0
    }

    /// How many times links to other nodes were made or lost.
    fn link_changes(&self) -> u64 {
        0
    }

    /// Sends keys and functions of the cluster to a client as an RDB file, with the rights of `user`.
    fn send_items(&self, _client: &Arc<Client>, _user: &[u8], _keys: SentKeys) -> Result<(), String> {
        Err("ERR this node has no items yet".into())
    }

    /// The feature level of the cluster, as far as this node knows.
    fn level(&self) -> Level {
        Level::NEWEST
    }

    /// Where the cluster has its keys, as far as this node knows.
    fn key_plan(&self) -> KeyPlan {
        KeyPlan::default()
    }

    /// Has the cluster decide where its keys are. Returns the layout that the partitions are to be brought to, or have.
    fn order_keys(&self, _order: KeyOrder) -> BoxFuture<'static, Result<Layout, KeysUnmoved>> {
        ready(Ok(self.key_plan().layout)).boxed()
    }

    /// Has all partitions move to the same nodes, so that their keys can be joined. Returns once that is decided.
    fn gather_keys(&self) -> BoxFuture<'static, Result<(), KeysUnmoved>> {
        let reason = "this node cannot have partitions moved".to_owned();
        ready(Err(KeysUnmoved { refused: true, reason })).boxed()
    }

    /// The libraries of functions, as far as this node has heard.
    fn libraries(&self) -> Libraries {
        Libraries::default()
    }

    /// Has the cluster take these libraries, if those of the version before are in force.
    fn set_libraries(&self, _libraries: Libraries) -> BoxFuture<'static, Result<(), Unset>> {
        ready(Ok(())).boxed()
    }

    /// The cluster's users, as far as this node has heard.
    fn users(&self) -> Users {
        Users::default()
    }

    /// The other nodes that may be serving clients, whether they can be reached or not.
    fn serving_peers(&self) -> Vec<NodeNo> {
        Vec::new()
    }

    /// Has the cluster take these users, if those of the version before are in force.
    fn set_users(&self, _users: Users) -> BoxFuture<'static, Result<(), Unset>> {
        ready(Ok(())).boxed()
    }

    /// Puts these values of cluster-wide settings in force at all nodes. Without a metadata group, that is this node alone.
    fn share_settings(&self, settings: BTreeMap<String, String>) -> BoxFuture<'static, Result<(), Unset>> {
        let set = self.settings().set(&settings.into_iter().collect::<Vec<_>>());
        ready(set.map_err(|error| Unset::Refused(error.to_string()))).boxed()
    }

    /// Resolves when the metadata group knows what CONFIG REWRITE has written to this node's file.
    fn configuration_rewritten(&self) -> BoxFuture<'static, ()> {
        ready(()).boxed()
    }

    /// Joins this node and the one at `other` (its client port, or its peer port if that is given) into one cluster.
    fn meet(&self, other: HostPort, peer_port: Option<u16>) -> BoxFuture<'static, Result<(), String>>;

    /// Removes a dead node, which is given by a unique prefix of its name or by its client address.
    fn forget(&self, node: String) -> BoxFuture<'static, Result<(), String>> {
        self.remove(node, false)
    }

    /// The `redis_mode` that a connection sees.
    fn mode(&self, port: PortKind) -> &'static str {
        match port {
            PortKind::Client => "standalone",
            PortKind::Cluster => "cluster",
        }
    }
}

/// Finds a node of `topology` by a unique prefix of its name, or by its client address.
///
/// # Errors
/// If no node or more than one matches; the text says which.
pub fn resolve_node(topology: &Topology, name: &str) -> Result<NodeName, String> {
    let by_address = topology.nodes.iter().find(|node| node.client.to_string() == name);
    if let Some(node) = by_address {
        return Ok(node.name);
    }
    match find_node(&topology.nodes, name, |node| (node.no.0, node.name.to_string())) {
        Ok(node) => Ok(node.name),
        Err(NoSuchNode::SeveralIds(_)) => Err(format!("ERR More than one node's id begins with {name}")),
        Err(NoSuchNode::NumberAndId) => {
            Err(format!("ERR {name} is the number of one node and begins the id of another"))
        }
        Err(NoSuchNode::Unknown) => Err(format!("ERR Unknown node {name}")),
    }
}

pub fn state_word(state: NodeState) -> &'static str {
    match state {
        NodeState::Joining => "joining",
        NodeState::Up => "up",
        NodeState::Draining => "draining",
        NodeState::Down => "down",
        NodeState::Left => "left",
    }
}
