//! The interface between commands and their node. `app` implements it, so that INFO, CONFIG and CLUSTER can use the
//! layers above `commands` without a circular dependency.

pub mod cached_stats;
pub mod cpu_time;
pub mod metadata_update;
pub mod plan;

use crate::bus::request::PeerRequest;
use crate::client::session::{Client, Clients, PortKind, Session};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use larder_base::clock::UnixMs;
use larder_base::env::Env;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{DatabaseNo, NodeName, NodeNo};
use larder_base::libraries::Libraries;
use larder_base::map_epoch::{KeyOrder, KeyPlan, PartitionMapEpoch};
use larder_base::topology::{HostPort, NoSuchNode, NodeState, Topology, find_node};
use larder_base::users::Users;
use larder_config::Settings;
use larder_keyspace::DatabaseStats;
use larder_persist::checkpoint::Loading;
use larder_telemetry::Stats;
use plan::{Change, Plan};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The context of a connection handler.
pub struct ConnectionContext<'a> {
    pub session: &'a mut Session,
    pub node: &'a Arc<dyn NodePort>,
}

/// How a connection continues after a handler.
pub enum Flow {
    /// The reply is written.
    Done,
    /// The reply comes later, encoded; the connection's next commands wait for it.
    Wait(BoxFuture<'static, Bytes>),
    /// The reply is written; close the connection once it is sent.
    Close,
}

/// Node properties that are fixed at startup.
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

/// The external server that the cluster replicates from through this node (REPLICAOF).
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ReplicationSource {
    pub host: String,
    pub port: u16,
    pub state: FollowState,
    /// Progress of the initial sync, in percent of the source's items.
    pub copied_percent: u64,
    /// The last error, until it is resolved.
    pub trouble: Option<String>,
    /// Replication offsets up to which writes were received and applied.
    pub received: u64,
    pub repeated: u64,
}

impl ReplicationSource {
    /// Replication lag: bytes that were received but not applied yet.
    pub fn behind_bytes(&self) -> u64 {
        self.received.saturating_sub(self.repeated)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FollowState {
    /// The source is unreachable or not ready.
    Connecting,
    /// The initial sync is in progress.
    Copying,
    Connected,
}

/// Keyspace stats for INFO.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyspaceStats {
    /// The databases that have items.
    pub databases: BTreeMap<DatabaseNo, DatabaseStats>,
    /// Bytes that the partitions hold.
    pub bytes: u64,
}

impl KeyspaceStats {
    /// All databases together.
    pub fn total(&self) -> DatabaseStats {
        self.databases.values().fold(DatabaseStats::default(), |mut total, stats| {
            total.add(stats);
            total
        })
    }
}

/// Memory stats, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MemoryStats {
    /// What counts against `maxmemory`: items and buffers.
    pub used: u64,
    /// The highest `used` so far, as far as it was sampled.
    pub peak: u64,
    /// The part of `used` that is items.
    pub dataset: u64,
    /// What was used at start, before any item.
    pub startup: u64,
    /// The Raft logs of the partitions.
    pub logs: u64,
    /// Buffers of client connections.
    pub clients: u64,
    /// Resident memory of the process, if the system reports it.
    pub resident: Option<u64>,
    /// Memory of the machine, if the system reports it.
    pub machine: Option<u64>,
}

impl MemoryStats {
    /// Memory that is not data. As in Redis, this includes what the process used at its start.
    pub fn overhead(&self) -> u64 {
        self.used.saturating_sub(self.dataset).max(self.startup).min(self.used)
    }

    /// Used memory without the overhead. Less than `dataset` if items have taken pages that the process had from its
    /// start.
    pub fn net_dataset(&self) -> u64 {
        self.used - self.overhead()
    }

    /// Growth of the used memory since the start.
    pub fn net(&self) -> u64 {
        self.used.saturating_sub(self.startup)
    }
}

/// A database's memory quota and usage on this node (`maxmemory-databases`).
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

/// The options of SHUTDOWN.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ShutdownMode {
    /// Do not wait for a stop permit, nor for leaderships to move.
    pub now: bool,
    /// Stop even where partitions lose their majority.
    pub force: bool,
    /// Whether to write a checkpoint. With `None`, the setting `save` decides.
    pub save: Option<bool>,
}

/// When to write a checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CheckpointRequest {
    /// Now; the caller waits for completion.
    Wait,
    /// Now, in the background.
    Begin,
    /// Now, or right after the checkpoint in progress.
    Queue,
}

/// The keys that SYNC sends, besides the functions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SentKeys {
    All,
    None,
    /// The keys of these inclusive slot ranges.
    OfSlots(Vec<(u16, u16)>),
}

/// Persistence stats of a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PersistenceStats {
    /// Start of the checkpoint in progress.
    pub since_ms: Option<UnixMs>,
    /// Time of the last checkpoint, or of the node's start.
    pub last_ms: UnixMs,
    /// Whether the last attempt has failed.
    pub has_failed: bool,
    /// How long the last attempt took.
    pub last_seconds: Option<u64>,
    /// Size of the checkpoint file.
    pub bytes: u64,
    /// Number of checkpoints written.
    pub count: u64,
    /// Changes since the last checkpoint began.
    pub changes: u64,
    /// Progress of loading the checkpoint.
    pub loading: Option<Loading>,
    /// The write-ahead log, if it is enabled.
    pub log: Option<WalStats>,
}

/// Stats of a node's write-ahead log (WAL).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WalStats {
    pub bytes: u64,
    /// Whether writes wait for free disk space.
    pub is_full: bool,
    /// Whether the node has items that are in neither the WAL nor a checkpoint.
    pub has_gaps: bool,
    /// Whether each write is synced to disk before it is acknowledged.
    pub is_synced: bool,
}

/// What LARDER STATUS shows beside the topology.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterStatus {
    /// Why this node is not ready; `None` where it is.
    pub unready: Option<String>,
    /// A problem that needs an operator's attention although the node is ready.
    pub trouble: Option<String>,
    /// Replicas that are being moved.
    pub moves: Vec<Move>,
    pub moving: Option<RebalanceProgress>,
    /// Repair state of the replicas of each unreachable node, by node number.
    pub repairs: BTreeMap<u32, Repair>,
    /// Scaling advice; `None` while nodes are unreachable or replicas are being moved.
    pub scaling: Option<Scaling>,
    /// The feature level of the cluster, once this node knows it.
    pub level: Option<FeatureLevel>,
    /// Whether all partitions are merged.
    pub together: bool,
    /// Whether automatic merging is disabled until an operator enables it.
    pub stay_spread: bool,
    /// Whether all partitions are being co-located on the same nodes, so that they can be merged.
    pub gathering: bool,
    /// The databases with a limit or a policy of their own.
    pub databases: Vec<DatabaseMemory>,
    /// The latest load report of each responsive node, by node number.
    pub loads: BTreeMap<u32, Load>,
    /// The memory of each partition, as far as it is known.
    pub partition_bytes: Vec<u64>,
    /// Partitions with a majority of dead or unreachable replicas, and the nodes of their replicas.
    pub stalled: BTreeMap<u16, Vec<u32>>,
    pub settings: SettingsStatus,
}

/// A node's resource usage and status report.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Load {
    pub used_bytes: u64,
    /// Its memory limit or, without one, the memory of its machine. 0 if unknown.
    pub room_bytes: u64,
    /// Its CPU utilization over the last 30 seconds.
    pub busy_percent: u64,
    #[serde(flatten)]
    pub news: NodeReport,
}

/// Status details that a node shares with its peers, for display to operators.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct NodeReport {
    /// The external server that the cluster replicates from through this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub follows: Option<ReplicationSource>,
    /// A problem with its disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trouble: Option<String>,
    /// Data on its disk that is not loaded, each with instructions for loading it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unloaded: Vec<String>,
    /// The highest database beyond its setting `databases` that has keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hidden_database: Option<u16>,
    /// Its setting `maxmemory`. Version 0.2 does not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maxmemory: Option<u64>,
}

/// The repair state of an unreachable node's replicas.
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

/// Advice on whether to add or remove nodes.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Scaling {
    pub nodes: usize,
    /// The recommended number of nodes.
    pub wanted: usize,
    /// The id of the node to remove, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remove: Option<String>,
    pub reason: String,
}

/// Why partitions were not merged or split again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MergeError {
    /// Whether the request was refused; otherwise the metadata group did not decide in time.
    pub refused: bool,
    pub reason: String,
}

impl From<String> for MergeError {
    fn from(reason: String) -> Self {
        Self { refused: false, reason }
    }
}

/// Why the metadata group did not confirm an update of libraries, users or settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UpdateError {
    /// The update was based on an outdated version.
    Outdated,
    /// The update was refused.
    Refused(String),
    /// The metadata group did not decide in time. The update may still take effect.
    Undecided(String),
}

impl From<String> for UpdateError {
    fn from(why: String) -> Self {
        Self::Undecided(why)
    }
}

/// A replica that is being moved.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Move {
    pub partition: u16,
    /// The source node, if any.
    pub from: Option<u32>,
    /// The target node, if any.
    pub to: Option<u32>,
    /// Its size in memory, and the bytes transferred.
    #[serde(default)]
    pub bytes: u64,
    #[serde(default)]
    pub arrived: u64,
}

/// Overall progress of rebalancing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct RebalanceProgress {
    /// Replicas that remain to be moved.
    #[serde(rename = "copies")]
    pub replicas: usize,
    pub bytes_left: u64,
    /// Estimated time left; `None` while a replica waits for an unreachable node.
    pub seconds_left: Option<u64>,
}

/// Keys of a slot on this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SlotKeys {
    pub count: u64,
    /// Some of the keys, if requested.
    pub keys: Vec<Vec<u8>>,
    /// Whether the result rests on changes that are not known to be committed, and must not be shown.
    pub is_uncommitted: bool,
}

/// The size of a slot.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SlotSize {
    pub keys: u64,
    /// The memory that these keys and their values take.
    pub bytes: u64,
}

/// The node's services for command handlers.
pub trait NodePort: Send + Sync + 'static {
    fn clients(&self) -> &Clients;

    /// The cluster as this node currently knows it.
    fn topology(&self) -> Arc<Topology>;

    fn settings(&self) -> &Settings;

    /// Applies the settings that CONFIG SET has just changed (log level, eviction policy and the like).
    fn settings_changed(&self);

    /// Loads the TLS certificates that CONFIG SET has just named.
    ///
    /// # Errors
    /// If they are invalid. The previous ones stay in use.
    fn reload_certificates(&self) -> Result<(), String> {
        Ok(())
    }

    fn stats(&self) -> &Stats;

    fn facts(&self) -> &NodeFacts;

    /// The node's clocks, timers and tasks.
    fn env(&self) -> Env {
        Env::default()
    }

    /// Stats of all replicas on this node. Briefly takes each partition's lock.
    fn keyspace(&self) -> KeyspaceStats;

    /// Items that clients of a port see: all items of the cluster, or those of the partitions that this node leads.
    fn keyspace_of(&self, _port: PortKind) -> BoxFuture<'static, KeyspaceStats> {
        ready(self.keyspace()).boxed()
    }

    /// Number of keys that blocked commands wait for in the partitions led here, and how many of them are also watched
    /// for their deletion (XREADGROUP).
    fn blocking_keys(&self) -> (usize, usize) {
        (0, 0)
    }

    /// Number of messages sent to other nodes, and received from them, since the start.
    fn peer_messages(&self) -> (u64, u64) {
        (0, 0)
    }

    /// Sum of the applied log indexes of this node's replicas.
    fn log_position(&self) -> u64 {
        0
    }

    /// Number of expired items that are not removed yet, up to a limit.
    fn overdue_items(&self) -> usize {
        0
    }

    /// Memory stats. Briefly takes each partition's lock.
    fn memory(&self) -> MemoryStats;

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

    /// Whether all of its replicas are caught-up voters, or why not (`/readyz`).
    fn readiness(&self) -> Result<(), String>;

    /// Stops the node. Resolves once the node is about to close its connections, or with the reason why it does not
    /// stop.
    fn shutdown(&self, mode: ShutdownMode) -> BoxFuture<'static, Result<(), String>>;

    /// Writes a checkpoint on this node, or on all. Resolves to true if it has started, and to false if it is queued
    /// behind one in progress.
    fn save(&self, order: CheckpointRequest, everywhere: bool) -> BoxFuture<'static, Result<bool, String>>;

    /// Resolves when a crash can no longer undo the FLUSHALL that has just run on this node's partitions, or on all.
    fn persist_flush(&self, _everywhere: bool) -> BoxFuture<'static, ()> {
        ready(()).boxed()
    }

    /// Persistence stats of this node.
    fn saves(&self) -> PersistenceStats;

    /// Cancels a shutdown that is waiting; false if there is none.
    fn abort_shutdown(&self) -> bool;

    /// Starts replicating from the server at this host and port, with the permissions of `user`. `None` stops
    /// replicating.
    ///
    /// # Errors
    /// If replication cannot be started.
    fn follow(&self, source: Option<(String, u16)>, _user: &[u8]) -> Result<(), String> {
        if source.is_none() { Ok(()) } else { Err("ERR this node is not a member of a cluster yet".into()) }
    }

    /// The external server that this node replicates from.
    fn followed(&self) -> Option<ReplicationSource> {
        None
    }

    /// Counts the keys of `slot` in a database on this node and collects at most `limit` of them, or only counts them.
    /// In bounded slices, each under the partition's lock.
    fn slot_keys(&self, database: DatabaseNo, slot: u16, limit: Option<usize>) -> BoxFuture<'static, SlotKeys>;

    /// The size of each of these slots in a database on this node. Scans the partitions in bounded slices.
    fn slot_sizes(&self, _database: DatabaseNo, slots: Vec<u16>) -> BoxFuture<'static, Vec<(u16, SlotSize)>> {
        ready(slots.into_iter().map(|slot| (slot, SlotSize::default())).collect()).boxed()
    }

    /// Connections to other nodes.
    fn links(&self) -> Vec<Link>;

    /// What LARDER STATUS shows beside the topology.
    fn status(&self) -> BoxFuture<'static, ClusterStatus>;

    /// Computes the replica moves that a membership change would cause.
    fn plan(&self, _change: Change) -> Result<Plan, String> {
        Ok(Plan::default())
    }

    /// Starts to drain a node, which is given by its number, by a unique prefix of its name or by its client address.
    /// LARDER STATUS shows the progress. With `cancel`, the node stays after all, if it has not left yet.
    fn drain(&self, node: String, cancel: bool) -> BoxFuture<'static, Result<(), String>>;

    /// Removes a dead node; with `force_quorum`, even if the metadata group has lost its majority.
    fn remove(&self, node: String, force_quorum: bool) -> BoxFuture<'static, Result<(), String>>;

    /// Ends an upgrade: from now on the cluster uses everything that all its nodes understand, and refuses nodes that
    /// run an older version.
    fn finish_upgrade(&self) -> BoxFuture<'static, Result<(), String>>;

    /// Broadcasts a cluster bus request to all other nodes and returns their replies. `None` if
    /// there is no other node.
    fn ask_other_nodes(&self, _request: &PeerRequest) -> Option<BoxFuture<'static, Vec<Bytes>>> {
        None
    }

    /// A value that changes whenever a partition gets a new leader.
    fn leader_fingerprint(&self) -> u64 {
        0
    }

    /// How many times links to other nodes were made or lost.
    fn link_changes(&self) -> u64 {
        0
    }

    /// Sends keys and functions of the cluster to a client as an RDB file, with the permissions of `user`.
    fn send_items(&self, _client: &Arc<Client>, _user: &[u8], _keys: SentKeys) -> Result<(), String> {
        Err("ERR this node has no items yet".into())
    }

    /// The feature level of the cluster, as far as this node knows.
    fn level(&self) -> FeatureLevel {
        FeatureLevel::NEWEST
    }

    /// Whether the partitions are merged or split, as far as this node knows.
    fn key_plan(&self) -> KeyPlan {
        KeyPlan::default()
    }

    /// Asks the metadata group to merge or split the partitions. Returns the target partition map epoch, which may be
    /// the current one.
    fn request_key_plan(&self, _order: KeyOrder) -> BoxFuture<'static, Result<PartitionMapEpoch, MergeError>> {
        ready(Ok(self.key_plan().layout)).boxed()
    }

    /// Asks the metadata group to co-locate all partitions, so that they can be merged. Resolves once that is decided.
    fn colocate_partitions(&self) -> BoxFuture<'static, Result<(), MergeError>> {
        let reason = "this node cannot co-locate partitions".to_owned();
        ready(Err(MergeError { refused: true, reason })).boxed()
    }

    /// This node's view of the function libraries.
    fn libraries(&self) -> Libraries {
        Libraries::default()
    }

    /// Stores these libraries in the metadata group, if they directly succeed the current version.
    fn set_libraries(&self, _libraries: Libraries) -> BoxFuture<'static, Result<(), UpdateError>> {
        ready(Ok(())).boxed()
    }

    /// This node's view of the ACL users.
    fn users(&self) -> Users {
        Users::default()
    }

    /// The other nodes that may be serving clients, whether they can be reached or not.
    fn serving_peers(&self) -> Vec<NodeNo> {
        Vec::new()
    }

    /// Stores these users in the metadata group, if they directly succeed the current version.
    fn set_users(&self, _users: Users) -> BoxFuture<'static, Result<(), UpdateError>> {
        ready(Ok(())).boxed()
    }

    /// Applies cluster-wide settings on all nodes; without a metadata group, on this node only.
    fn set_cluster_settings(&self, settings: BTreeMap<String, String>) -> BoxFuture<'static, Result<(), UpdateError>> {
        let set = self.settings().set(&settings.into_iter().collect::<Vec<_>>());
        ready(set.map_err(|error| UpdateError::Refused(error.to_string()))).boxed()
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

/// The Redis version that clients see: the one whose behaviour Larder's commands follow.
pub const REDIS_VERSION: &str = "7.4.0";

/// The cluster-wide settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingsStatus {
    /// The values that were given, by name.
    pub values: BTreeMap<String, String>,
    /// By setting and node number, the values in files and flags that differ from those. For a setting without a value,
    /// the one that each node uses; null is the default.
    pub disagreements: BTreeMap<String, BTreeMap<u32, Option<String>>>,
}

impl FollowState {
    /// The state's name in ROLE.
    pub fn word(self) -> &'static str {
        match self {
            Self::Connecting => "connect",
            Self::Copying => "sync",
            Self::Connected => "connected",
        }
    }
}
