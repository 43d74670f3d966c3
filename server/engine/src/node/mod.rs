//! The interface between commands and their node. The program implements it, so that INFO, CONFIG and CLUSTER can use
//! the layers above the engine without a circular dependency.

mod activity;
mod admin;
mod bus;
pub mod cached_stats;
pub mod check;
mod clients;
mod connection_handler;
mod discovery;
mod hit_forecast;
pub mod indexes;
pub mod load;
mod metadata;
pub mod metadata_update;
pub mod mirrors;
mod persistence;
pub mod plan;
pub mod protection;
mod replication;
pub mod searches;
pub mod session;
mod stats;
mod status;

pub use activity::{ClusterWorkload, Event, Events, Workload};
pub use admin::{ClusterAdmin, resolve_node, state_word};
pub use bus::{Bus, FeedCoverage, Link};
pub use clients::Clients;
pub use connection_handler::{ConnectionContext, OnConnection};
pub use discovery::NO_CLUSTER;
pub use hit_forecast::{HitForecast, HitForecastPoint};
pub use metadata::{CatalogOutcome, MergeError, Metadata, UpdateError};
pub use persistence::{CheckpointRequest, Persistence, PersistenceStats, WalStats};
pub use replication::{ExternalReplication, FollowState, ReplicationSource, SentKeys};
pub use stats::{DatabaseMemory, KeyspaceStats, MemoryStats, NodeStats, SlotKeys, SlotSize};
pub use status::{
    ClusterStatus, Load, Move, NodeReport, RebalanceProgress, RecoveryPoint, Repair, Scaling, SettingsStatus,
    SlowCause, SlowNode, Untouched,
};

use crate::exec::budget;
use crate::scripts::{ScriptHost, Scripts};
use futures::future::BoxFuture;
use larder_base::env::Env;
use larder_base::topology::Topology;
use larder_config::Settings;
use larder_telemetry::Stats;
use std::sync::{Arc, Weak};

/// The node's services for command handlers: its own state and lifecycle here, and one supertrait for each other role.
///
/// A method that acts has no default, so that a node which cannot act has to say so.
pub trait NodePort:
    NodeStats + Bus + Metadata + Persistence + ExternalReplication + ClusterAdmin + Send + Sync + 'static
{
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
    fn reload_certificates(&self) -> Result<(), String>;

    fn stats(&self) -> &Stats;

    fn facts(&self) -> &NodeFacts;

    /// The node's clocks, timers and tasks.
    fn env(&self) -> Env;

    /// Whether the node does not belong to a cluster yet; commands on data are refused then.
    fn is_waiting(&self) -> bool;

    /// Why the node has stopped serving, if its address has turned out to belong to another cluster.
    fn displacement(&self) -> Option<&str> {
        None
    }

    /// Whether the node cannot serve yet because it is loading its data. May take the partitions' locks.
    fn is_loading(&self) -> bool;

    /// Whether all of its replicas are caught-up voters, or why not (`/readyz`).
    fn readiness(&self) -> Result<(), String>;

    /// Stops the node. Resolves once the node is about to close its connections, or with the reason why it does not
    /// stop.
    fn shutdown(&self, mode: ShutdownMode) -> BoxFuture<'static, Result<(), String>>;

    /// Cancels a shutdown that is waiting; false if there is none.
    fn abort_shutdown(&self) -> bool;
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

impl dyn NodePort {
    /// Sends an executed command to the clients in MONITOR, on all nodes.
    pub fn show_to_monitors(&self, command: &[u8]) {
        self.clients().monitors.show(self.settings(), &self.clients().other_nodes, command);
    }
}

/// Lets the node's scripts reach it, and count their calls in `stats`.
pub fn connect_scripts(node: &Arc<dyn NodePort>, stats: &Arc<Stats>) {
    let (clients, stats) = (node.clients(), Arc::clone(stats));
    let host =
        ScriptHost { node: Box::new(Arc::downgrade(node)), env: node.env(), stats, monitored: clients.monitors.flag() };
    clients.scripts.connect(host);
    clients.scripts.limit_requests(budget::request_bytes_max(node.settings().live()));
}

/// The node that these scripts belong to, once it serves.
pub fn node_of(scripts: &Scripts) -> Option<Arc<dyn NodePort>> {
    scripts.host()?.node.downcast_ref::<Weak<dyn NodePort>>()?.upgrade()
}
