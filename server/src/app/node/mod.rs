//! The running node as commands and the HTTP port see it. Each submodule implements one role.

mod admin;
mod bus;
pub(super) mod feeds;
pub(super) mod index_usage;
mod metadata;
mod persistence;
mod probe;
mod protection;
mod refusals;
mod settings;
mod stats;
mod status;

pub(super) use settings::compression_mode;

use super::activity::{self, Activity};
use super::addresses::Unreachable;
use super::certificates::CertificateFiles;
use super::held_ttls::HeldTtls;
use super::replicaof::ReplicaOf;
use super::stop::{self, StopSwitch};
use super::sync_sender::SyncSender;
use super::untouched::Baseline;
use futures::FutureExt;
use futures::future::BoxFuture;
use larder_base::env::Env;
use larder_base::topology::{HostPort, Topology};
use larder_cluster::disks::unloaded::UnloadedData;
use larder_cluster::node::ClusterNode;
use larder_cluster::node::checkpointer::Checkpointer;
use larder_cluster::node::startup_load::StartupLoad;
use larder_config::Settings;
use larder_dispatch::Dispatcher;
use larder_engine::client::Client;
use larder_engine::node::{
    Clients, ExternalReplication, NodeFacts, NodePort, ReplicationSource, SentKeys, ShutdownMode,
};
use larder_replication::partition::Partition;
use larder_replication::partition::maintenance::Maintenance;
use larder_telemetry::Stats;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock, Weak};
use tokio::runtime::Handle;

/// A running node.
pub(super) struct Node {
    /// A weak reference to this node, for spawned tasks.
    pub me: Weak<Node>,
    pub settings: Arc<Settings>,
    pub clients: Clients,
    pub stats: Arc<Stats>,
    pub facts: NodeFacts,
    pub cluster: Arc<ClusterNode>,
    /// Set once the node serves commands.
    pub dispatcher: OnceLock<Weak<Dispatcher>>,
    /// Expiry and eviction.
    pub maintenance: Arc<Maintenance>,
    pub stop: Arc<StopSwitch>,
    /// Its cores; the cluster's tasks live on the first.
    pub cores: Vec<Handle>,
    pub startup_bytes: u64,
    pub peak_bytes: AtomicU64,
    pub refusals: refusals::Refusals,
    pub checkpointer: Arc<Checkpointer>,
    pub activity: Activity,
    pub replica: ReplicaOf,
    pub held_ttls: HeldTtls,
    pub sending: SyncSender,
    pub startup_load: StartupLoad,
    pub unloaded: Arc<UnloadedData>,
    /// What the node had when it began to count changes, if it knows that no client had made any.
    pub baseline: Option<Baseline>,
    pub measured_indexes: index_usage::MeasuredIndexes,
    /// The TLS certificates, if any.
    pub certificates: CertificateFiles,
    /// Advertised addresses at which the node cannot reach itself.
    pub unreachable: Unreachable,
}

impl Node {
    fn dispatcher(&self) -> Option<Arc<Dispatcher>> {
        self.dispatcher.get()?.upgrade()
    }

    /// The advertised client address. Its host may change when the first other machine joins.
    pub fn client_address(&self) -> HostPort {
        // The cluster forgets a node some time after it has left.
        let forgotten = || HostPort { host: "localhost".to_owned(), port: self.facts.client_port };
        self.cluster.state().nodes.get(&self.cluster.no()).map_or_else(forgotten, |me| me.client.clone())
    }

    pub fn partitions(&self) -> &[Arc<Partition>] {
        self.cluster.routes().partitions()
    }

    fn ensure_running(&self) -> Result<(), String> {
        if self.stop.is_under_way() { Err("this node is stopping".into()) } else { Ok(()) }
    }

    /// Runs a cluster task on the first core, which owns the cluster's timers.
    pub(super) fn on_core<T: Send + 'static, E: From<String> + Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, E>> + Send + 'static,
    ) -> BoxFuture<'static, Result<T, E>> {
        let running = self.cores[0].spawn(work);
        async move { running.await.unwrap_or_else(|_| Err("ERR the node is stopping".to_owned().into())) }.boxed()
    }
}

impl NodePort for Node {
    fn clients(&self) -> &Clients {
        &self.clients
    }

    fn topology(&self) -> Arc<Topology> {
        self.cluster.routes().topology()
    }

    fn settings(&self) -> &Settings {
        &self.settings
    }

    fn settings_changed(&self) {
        activity::settings_changed(self);
        super::serve::apply_log_settings(&self.settings);
        self.apply_memory_settings();
        self.apply_limits();
        self.apply_observers();
        self.apply_timing();
        self.apply_replication();
        self.checkpointer.apply_settings();
        self.apply_key_use();
    }

    fn reload_certificates(&self) -> Result<(), String> {
        self.certificates.reload()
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

    fn displacement(&self) -> Option<&str> {
        self.cluster.displacement().get().map(String::as_str)
    }

    fn is_loading(&self) -> bool {
        self.startup_load.is_under_way(&self.cluster)
    }

    fn readiness(&self) -> Result<(), String> {
        self.cluster.readiness()
    }

    fn shutdown(&self, mode: ShutdownMode) -> BoxFuture<'static, Result<(), String>> {
        let stage = self.stop.subscribe();
        self.stop.ask(mode);
        stop::outcome(stage).boxed()
    }

    fn abort_shutdown(&self) -> bool {
        self.stop.cancel()
    }
}

impl ExternalReplication for Node {
    fn follow(&self, source: Option<(String, u16)>, user: &[u8], lease_id: &str) -> Result<(), String> {
        self.replica.follow(self, source, user, lease_id)
    }

    fn followed(&self) -> Option<ReplicationSource> {
        self.replica.followed()
    }

    fn send_items(&self, client: &Arc<Client>, user: &[u8], keys: SentKeys) -> Result<(), String> {
        let node = self.me.upgrade().ok_or("ERR the node is stopping")?;
        self.sending.begin(node, client, user, keys)
    }
}
