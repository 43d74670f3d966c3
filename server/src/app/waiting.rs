//! A node that has not joined a cluster yet, as clients and operators see it. It answers commands that need no data,
//! reports what it waits for, and can be asked to stop or to start a new generation of the metadata group.
//!
//! It has its own dispatcher and server, which those of the complete node replace. Its connections close once they are
//! idle. No new client is lost meanwhile, since both servers accept from the same listening sockets.

use super::addresses::{AdvertisedAddresses, Unreachable};
use super::certificates::CertificateFiles;
use super::liveness::ensure_not_serving;
use super::node_client::Access;
use super::shutdown::CONNECTIONS_GRACE;
use super::stop::{self, StopSwitch};
use super::system;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use larder_base::env::Env;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{DatabaseNo, Incarnation, NodeName, NodeNo, PartitionId};
use larder_base::layout::SlotMap;
use larder_base::libraries::Libraries;
use larder_base::map_epoch::{KeyOrder, KeyPlan, PartitionMapEpoch};
use larder_base::search_catalog::{Catalog, CatalogChange};
use larder_base::topology::{HostPort, NodeInfo, NodeState, Owners, Topology};
use larder_base::users::Users;
use larder_cluster::Waiting;
use larder_cluster::routing::routes::Routes;
use larder_commands::server::acl;
use larder_config::Settings;
use larder_dispatch::{Dispatcher, Unlimited};
use larder_engine::bus::request::PeerRequest;
use larder_engine::client::Client;
use larder_engine::node::plan::{Change, Plan};
use larder_engine::node::{
    Bus, CatalogOutcome, CheckpointRequest, Clients, ClusterAdmin, ClusterStatus, ExternalReplication, KeyspaceStats,
    Link, MemoryStats, MergeError, Metadata, NodeFacts, NodePort, NodeStats, Persistence, PersistenceStats,
    ReplicationSource, SentKeys, ShutdownMode, SlotKeys, UpdateError, resolve_node,
};
use larder_frontend::net::{Cores, Listener, Server};
use larder_keyspace::HashSeed;
use larder_replication::partition::{Partition, PartitionTable, Role};
use larder_telemetry::Stats;
use std::collections::BTreeMap;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::runtime::Handle;

/// Clients are served after this delay. Most nodes have joined by then, and clients that connected earlier notice
/// nothing.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The delay for a node that only awaits registration, which may take a while on a busy machine. Many clients wait for
/// an answer, but take a refusal as final.
const REGISTERED_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the node checks whether it still only awaits registration.
const CHECK_PERIOD: Duration = Duration::from_millis(100);

pub(super) struct WaitingNode {
    pub waiting: Arc<Waiting>,
    pub me: NodeInfo,
    pub settings: Arc<Settings>,
    pub clients: Clients,
    pub stats: Arc<Stats>,
    pub facts: NodeFacts,
    pub stop: Arc<StopSwitch>,
    pub unreachable: Unreachable,
    pub certificates: CertificateFiles,
    /// Whether its data directory has a checkpoint or a write-ahead log.
    pub has_data: bool,
    /// Whether it has installed the users by which it admits clients.
    pub knows_users: AtomicBool,
    /// The core that the cluster's tasks live on.
    pub core: Handle,
}

/// The node's own entry in the topology that it reports.
pub(super) fn myself(
    name: NodeName,
    incarnation: Incarnation,
    advertised: &AdvertisedAddresses,
    zone: Option<String>,
) -> NodeInfo {
    let AdvertisedAddresses { client, cluster, peer } = advertised.clone();
    let (no, state) = (NodeNo(0), NodeState::Joining);
    NodeInfo {
        no,
        name,
        incarnation,
        client,
        cluster,
        replica: None,
        peer,
        state,
        zone,
        connected: true,
        version: env!("CARGO_PKG_VERSION").into(),
    }
}

impl WaitingNode {
    /// Serves clients on duplicates of these sockets.
    fn serve(self: &Arc<Self>, cores: &Arc<Cores>, listeners: &[Listener]) -> io::Result<Server> {
        // One partition without a replica. No command gets far enough to use it.
        let absent = Arc::new(Partition::new(PartitionId(0), HashSeed::default(), Role::Absent));
        let owners = vec![Owners { leader: None, replicas: Vec::new() }];
        let routes = Routes::new(
            PartitionTable::new([absent]),
            Topology { owners, slots: SlotMap::new(1), ..self.topology().as_ref().clone() },
        );
        let node = Arc::clone(self) as Arc<dyn NodePort>;
        let dispatcher = Dispatcher::new(Arc::new(routes), node, Arc::new(Unlimited), Arc::clone(&self.stats));
        let listeners = listeners.iter().map(Listener::try_clone).collect::<io::Result<Vec<_>>>()?;
        Server::start(dispatcher, Arc::clone(cores), listeners)
    }

    /// Resolves when joining has taken so long that clients should get errors instead of waiting.
    async fn takes_long(&self) {
        tokio::time::sleep(TIMEOUT).await;
        let polls = (REGISTERED_TIMEOUT - TIMEOUT).as_millis() / CHECK_PERIOD.as_millis();
        for _ in 0..polls {
            if !self.waiting.has_majority() {
                return;
            }
            tokio::time::sleep(CHECK_PERIOD).await;
        }
    }

    /// Waits until the node has joined (`starting`), and serves clients meanwhile if that takes long. `None` if it is
    /// asked to stop first.
    pub async fn until<T>(
        self: &Arc<Self>,
        starting: impl Future<Output = T>,
        cores: &Arc<Cores>,
        listeners: &[Listener],
    ) -> io::Result<Option<T>> {
        let (mut starting, mut timeout) = (pin!(starting), pin!(self.takes_long()));
        let mut stage = self.stop.subscribe();
        let mut server: Option<Server> = None;
        let started = loop {
            tokio::select! {
                started = &mut starting => break Some(started),
                _ = stop::asked(&mut stage) => break None,
                () = &mut timeout, if server.is_none() => {
                    acl::password::begin_waiting(&**self, self.waiting.users().await);
                    self.knows_users.store(true, Ordering::Release);
                    server = Some(self.serve(cores, listeners)?);
                    system::notify_ready("waiting to join the cluster");
                }
            }
        };
        match (server, &started) {
            (Some(server), Some(_)) => {
                // The complete node serves new connections from now on. The old ones end when they are idle.
                server.close_listeners();
                self.core.spawn(async move { server.stop(CONNECTIONS_GRACE).await });
            }
            (server, None) => {
                self.stop.close_now();
                if let Some(server) = server {
                    server.stop(CONNECTIONS_GRACE).await;
                }
            }
            (None, Some(_)) => {}
        }
        Ok(started)
    }
}

impl NodePort for WaitingNode {
    fn clients(&self) -> &Clients {
        &self.clients
    }

    fn topology(&self) -> Arc<Topology> {
        Arc::new(self.waiting.topology(&self.me))
    }

    fn settings(&self) -> &Settings {
        &self.settings
    }

    /// The complete node applies the other settings when it starts.
    fn settings_changed(&self) {
        super::serve::apply_log_settings(&self.settings);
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
        true
    }

    fn is_loading(&self) -> bool {
        // With a majority, only its own files are still in the way.
        self.waiting.loading.now().is_some()
            || self.waiting.has_first_load()
            || self.has_data && self.waiting.has_majority()
    }

    fn readiness(&self) -> Result<(), String> {
        Err(self.waiting.reason())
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

impl NodeStats for WaitingNode {
    fn keyspace(&self) -> KeyspaceStats {
        KeyspaceStats::default()
    }

    fn memory(&self) -> MemoryStats {
        let (resident, machine) = (system::resident_bytes(), system::machine_bytes());
        MemoryStats { resident, machine, ..MemoryStats::default() }
    }

    fn slot_keys(&self, _: DatabaseNo, _: u16, _: Option<usize>) -> BoxFuture<'static, SlotKeys> {
        ready(SlotKeys::default()).boxed()
    }
}

impl Bus for WaitingNode {
    /// The node is not on the cluster bus yet, even if it has links.
    fn ask_other_nodes(&self, _: &PeerRequest) -> Option<BoxFuture<'static, Vec<Bytes>>> {
        None
    }

    fn serving_peers(&self) -> Vec<NodeNo> {
        Vec::new()
    }

    fn links(&self) -> Vec<Link> {
        let topology = self.topology();
        let link =
            |no| Some(Link { inbound: false, node: topology.node(no)?.name, created_ms: None, waiting_bytes: None });
        self.waiting.connected().into_iter().filter_map(link).collect()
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

impl Metadata for WaitingNode {
    /// The level of the cluster is not known yet. With the newest, no command is refused as unknown.
    fn level(&self) -> FeatureLevel {
        FeatureLevel::NEWEST
    }

    fn losses(&self) -> u64 {
        0
    }

    fn key_plan(&self) -> KeyPlan {
        KeyPlan::default()
    }

    fn request_key_plan(&self, _: KeyOrder) -> BoxFuture<'static, Result<PartitionMapEpoch, MergeError>> {
        self.refuse_merge()
    }

    fn colocate_partitions(&self) -> BoxFuture<'static, Result<(), MergeError>> {
        self.refuse_merge()
    }

    fn libraries(&self) -> Libraries {
        Libraries::default()
    }

    fn set_libraries(&self, _: Libraries) -> BoxFuture<'static, Result<(), UpdateError>> {
        self.refuse_update()
    }

    fn search_catalog(&self) -> Catalog {
        Catalog::default()
    }

    fn change_search_catalog(&self, _: CatalogChange) -> BoxFuture<'static, CatalogOutcome> {
        self.refuse_update()
    }

    fn users(&self) -> Users {
        Users::default()
    }

    fn set_users(&self, _: Users) -> BoxFuture<'static, Result<(), UpdateError>> {
        self.refuse_update()
    }

    fn set_cluster_settings(&self, _: BTreeMap<String, String>) -> BoxFuture<'static, Result<(), UpdateError>> {
        self.refuse_update()
    }

    /// The complete node declares its settings when it starts.
    fn configuration_rewritten(&self) -> BoxFuture<'static, ()> {
        ready(()).boxed()
    }
}

impl Persistence for WaitingNode {
    fn save(&self, _: CheckpointRequest, _: bool) -> BoxFuture<'static, Result<bool, String>> {
        self.refuse()
    }

    /// FLUSHALL is refused, so there is nothing to persist.
    fn persist_flush(&self, _: bool) -> BoxFuture<'static, ()> {
        ready(()).boxed()
    }

    fn persistence_stats(&self) -> PersistenceStats {
        let (last_ms, loading) = (self.facts.started_ms, self.waiting.loading.now());
        PersistenceStats { last_ms, loading, ..PersistenceStats::default() }
    }
}

impl ExternalReplication for WaitingNode {
    /// REPLICAOF NO ONE succeeds, since the node follows no server.
    fn follow(&self, source: Option<(String, u16)>, _: &[u8], _: &str) -> Result<(), String> {
        source.map_or(Ok(()), |_| Err("ERR this node is not a member of a cluster yet".into()))
    }

    fn followed(&self) -> Option<ReplicationSource> {
        None
    }

    fn send_items(&self, _: &Arc<Client>, _: &[u8], _: SentKeys) -> Result<(), String> {
        Err("ERR this node has no items yet".into())
    }
}

impl ClusterAdmin for WaitingNode {
    fn status(&self) -> BoxFuture<'static, ClusterStatus> {
        let reason = [Some(self.waiting.reason()), self.unreachable.reason()];
        let unready = Some(reason.into_iter().flatten().collect::<Vec<_>>().join("; "));
        ready(ClusterStatus { unready, ..ClusterStatus::default() }).boxed()
    }

    fn plan(&self, _: Change) -> BoxFuture<'static, Result<Plan, String>> {
        self.refuse()
    }

    fn drain(&self, _: String, _: bool) -> BoxFuture<'static, Result<(), String>> {
        self.refuse()
    }

    fn remove(&self, node: String, force_quorum: bool) -> BoxFuture<'static, Result<(), String>> {
        let topology = self.topology();
        let found = resolve_node(&topology, &node);
        let (waiting, access) =
            (Arc::clone(&self.waiting), Access::new(&self.settings, self.certificates.loaded.as_deref()));
        let removing = self.core.spawn(async move {
            let name = found?;
            let no = topology.nodes.iter().find(|node| node.name == name).map(|node| node.no);
            if topology.nodes.iter().any(|node| node.name == name && !node.connected) {
                ensure_not_serving(&topology, name, &access).await?;
            }
            waiting.remove(no.ok_or_else(|| format!("ERR Unknown node {name}"))?, force_quorum).await
        });
        async move { removing.await.unwrap_or_else(|_| Err("ERR the node is stopping".into())) }.boxed()
    }

    fn finish_upgrade(&self) -> BoxFuture<'static, Result<(), String>> {
        self.refuse()
    }

    fn meet(&self, _: HostPort, _: Option<u16>) -> BoxFuture<'static, Result<(), String>> {
        self.refuse()
    }
}

impl WaitingNode {
    /// The error for a command that needs a cluster.
    fn refusal(&self) -> String {
        format!("ERR this node cannot do that: {}", self.waiting.reason())
    }

    fn refuse<T: Send + 'static>(&self) -> BoxFuture<'static, Result<T, String>> {
        ready(Err(self.refusal())).boxed()
    }

    fn refuse_update<T: Send + 'static>(&self) -> BoxFuture<'static, Result<T, UpdateError>> {
        ready(Err(UpdateError::Refused(self.waiting.reason()))).boxed()
    }

    fn refuse_merge<T: Send + 'static>(&self) -> BoxFuture<'static, Result<T, MergeError>> {
        ready(Err(MergeError { refused: true, reason: self.waiting.reason() })).boxed()
    }
}
