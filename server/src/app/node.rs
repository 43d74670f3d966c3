//! The node as commands and the HTTP port see it.

use super::addresses::{AdvertisedAddresses, Unreachable};
use super::certificates::CertificateFiles;
use super::checkpointer::Checkpointer;
use super::liveness::ensure_not_serving;
use super::loading::StartupLoad;
use super::node_client::{Access, peer_address};
use super::replicaof::ReplicaOf;
use super::stop::{self, StopSwitch};
use super::sync_sender::SyncSender;
use super::unloaded::UnloadedData;
use super::{checkpointer, keyspace_stats, metrics, overview, slot_sizes, system};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use larder_base::clock;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{DatabaseNo, NodeNo, PartitionId, ReplicaId};
use larder_base::libraries::Libraries;
use larder_base::map_epoch::{KeyOrder, KeyPlan, PartitionMapEpoch};
use larder_base::topology::{HostPort, Topology};
use larder_base::users::Users;
use larder_cluster::admin::planning::plan;
use larder_cluster::admin::rebalancing::moves;
use larder_cluster::admin::scaling::advise;
use larder_cluster::health::stats::{PeerStats, partition_bytes};
use larder_cluster::metadata::PartitionRecord;
use larder_cluster::node::ClusterNode;
use larder_cluster::reconciler::repair_status;
use larder_cluster::recovery::checkpoint::Pace;
use larder_commands::cluster::larder::top;
use larder_config::key_events::Classes;
use larder_config::{DatabaseLimit, Settings, database_limits, setting};
use larder_engine::bus::request::PeerRequest;
use larder_engine::client::session::{Client, Clients, PortKind};
use larder_engine::exec::observers::Observers;
use larder_engine::node::plan::{Change, Plan};
use larder_engine::node::{
    CheckpointRequest, ClusterStatus, DatabaseMemory, KeyspaceStats, Link, MemoryStats, MergeError, NodeFacts,
    NodePort, NodeReport, PersistenceStats, ReplicationSource, SentKeys, SettingsStatus, ShutdownMode, SlotKeys,
    SlotSize, UpdateError, resolve_node,
};
use larder_keyspace::collections::limits::Limits;
use larder_keyspace::{EvictionPolicy, LfuParameters};
use larder_replication::partition::maintenance::Maintenance;
use larder_replication::partition::{Partition, Quota, Role};
use larder_telemetry::{Probe, Stats, set_level};
use rustls::ServerConfig;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use tokio::runtime::Handle;

/// Items that a scan of a partition visits under one hold of the lock.
const SLICE_ITEMS: usize = 512;

/// A running node.
pub(super) struct Node {
    /// A weak reference to this node, for spawned tasks.
    pub me: Weak<Node>,
    pub settings: Arc<Settings>,
    pub clients: Clients,
    pub stats: Arc<Stats>,
    pub facts: NodeFacts,
    pub cluster: Arc<ClusterNode>,
    /// Expiry and eviction.
    pub maintenance: Arc<Maintenance>,
    pub advertised: AdvertisedAddresses,
    pub stop: Arc<StopSwitch>,
    /// Its cores; the cluster's tasks live on the first.
    pub cores: Vec<Handle>,
    pub startup_bytes: u64,
    pub peak_bytes: AtomicU64,
    pub saver: Checkpointer,
    pub replica: ReplicaOf,
    pub sending: SyncSender,
    pub startup_load: StartupLoad,
    pub unloaded: Arc<UnloadedData>,
    /// The TLS certificates, if any.
    pub certificates: CertificateFiles,
    /// Advertised addresses at which the node cannot reach itself.
    pub unreachable: Unreachable,
}

impl Node {
    pub fn partitions(&self) -> &[Arc<Partition>] {
        self.cluster.routes().partitions()
    }

    /// Applies the settings for the memory limit and the eviction policy.
    pub fn apply_memory_settings(&self) {
        let live = self.settings.live();
        let lfu = LfuParameters {
            log_factor: self.settings.number(setting!("lfu-log-factor")) as u32,
            decay_minutes: self.settings.number(setting!("lfu-decay-time")) as u32,
        };
        // A node without a limit still evicts items of partitions that it leads if a node with another replica has a
        // limit.
        let policy = if self.settings.is_given(setting!("maxmemory-policy")) || live.maxmemory() > 0 {
            policy_of(live.policy())
        } else {
            EvictionPolicy::AllKeysLru
        };
        let limits = self.database_limits();
        let quota = |limit: &DatabaseLimit| Quota {
            database: limit.database,
            limit_bytes: limit.bytes as usize,
            policy: policy_of(limit.policy),
        };
        self.maintenance.set_quotas(&limits.iter().map(quota).collect::<Vec<_>>());
        self.maintenance.configure(live.maxmemory() as usize, policy, lfu);
        self.clients.scripts.limit_memory(live.maxmemory() as usize);
    }

    fn database_limits(&self) -> Vec<DatabaseLimit> {
        database_limits::parse(&self.settings.get(setting!("maxmemory-databases"))).unwrap_or_default()
    }

    /// Applies the size limits of compact collection encodings.
    pub fn apply_limits(&self) {
        let limits = Limits::of(|name| self.settings.find(name));
        for partition in self.partitions() {
            partition.run_or_defer(move |state| {
                let level = state.level;
                state.keyspace.set_limits(limits.at(level));
            });
        }
    }

    /// Applies the thresholds of SLOWLOG, COMMANDLOG and LATENCY.
    pub fn apply_timing(&self) {
        let slow_us = self.settings.get(setting!("slowlog-log-slower-than")).parse().unwrap_or(-1);
        self.stats.timing.set(slow_us, self.settings.number(setting!("latency-monitor-threshold")));
        self.clients.command_logs.configure(&self.settings);
    }

    /// Applies the settings for statistics about keys.
    pub fn apply_key_use(&self) {
        let delimiter = self.settings.get(setting!("key-prefix-delimiter"));
        self.stats.key_use.configure(&delimiter, self.partitions().len());
    }

    /// Configures what the partitions record about commands.
    pub fn apply_observers(&self) {
        let observers = Observers::wanted(self);
        self.partitions().iter().for_each(|partition| partition.observe(observers.clone()));
        let live = self.settings.live();
        let tells = live.key_events().are_wanted() || live.stores_notifications();
        self.maintenance.expire_promptly(tells && live.key_events().has(Classes::EXPIRED));
    }

    /// The number of the node that `name` means.
    fn number_of(&self, name: &str) -> Result<NodeNo, String> {
        let topology = self.topology();
        let found = resolve_node(&topology, name)?;
        let node = topology.nodes.iter().find(|node| node.name == found);
        node.map(|node| node.no).ok_or_else(|| format!("ERR Unknown node {name}"))
    }

    /// Runs a cluster task on the first core, which owns the cluster's timers.
    fn on_core<T: Send + 'static, E: From<String> + Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, E>> + Send + 'static,
    ) -> BoxFuture<'static, Result<T, E>> {
        let running = self.cores[0].spawn(work);
        async move { running.await.unwrap_or_else(|_| Err("ERR the node is stopping".to_owned().into())) }.boxed()
    }
}

/// The policy that a value of `maxmemory-policy` names.
fn policy_of(word: &str) -> EvictionPolicy {
    match word {
        "allkeys-lru" => EvictionPolicy::AllKeysLru,
        "volatile-lru" => EvictionPolicy::VolatileLru,
        "volatile-ttl" => EvictionPolicy::VolatileTtl,
        "allkeys-lfu" => EvictionPolicy::AllKeysLfu,
        "volatile-lfu" => EvictionPolicy::VolatileLfu,
        "allkeys-gdsf" => EvictionPolicy::AllKeysGdsf,
        "volatile-gdsf" => EvictionPolicy::VolatileGdsf,
        "allkeys-random" => EvictionPolicy::AllKeysRandom,
        "volatile-random" => EvictionPolicy::VolatileRandom,
        _ => EvictionPolicy::NoEviction,
    }
}

impl Node {
    fn ensure_running(&self) -> Result<(), String> {
        if self.stop.is_under_way() { Err("this node is stopping".into()) } else { Ok(()) }
    }

    /// A disk problem to report to the operator, if any. Clients that only read do not notice it.
    fn disk_trouble(&self) -> Option<String> {
        if self.cluster.room().is_disk_full() {
            return Some("its disk is full, and it refuses writes until there is room".to_owned());
        }
        let replicas = self.cluster.replicas();
        if let Some(reason) = replicas.kept().and_then(|kept| kept.failure()) {
            return Some(format!("partitions wait for its checkpoint, which cannot be loaded now: {reason}"));
        }
        if replicas.wal().is_some_and(|log| log.is_full()) {
            return Some("its disk is full, so its replicas acknowledge no writes until there is room".to_owned());
        }
        let is_held_back = |partition: &Arc<Partition>| partition.is_rebuilding() && partition.role() == Role::Leader;
        let routes = self.cluster.routes();
        if routes.partitions().iter().any(is_held_back) && routes.topology().nodes.iter().any(|node| !node.connected) {
            return Some(
                "it leads partitions that started a new generation, and refuse writes until more nodes are back"
                    .to_owned(),
            );
        }
        let has_failed = self.saver.stats(self).has_failed;
        has_failed.then(|| "its last checkpoint could not be saved; its log says why".to_owned())
    }

    /// Updates the status that this node reports to its peers.
    pub(super) fn publish_status(&self) {
        let databases = self.settings.live().databases();
        let highest = self.keyspace().databases.into_keys().next_back();
        let hidden_database = highest.map(|database| database.0).filter(|database| *database >= databases);
        self.unloaded.set_hidden_database(hidden_database, databases);
        self.replica.resume_release(self);
        let trouble = self.disk_trouble().or_else(|| super::replicaof::abandoned_ttls(self));
        let (follows, unloaded) = (self.replica.followed(), self.unloaded.warnings());
        let maxmemory = Some(self.settings.live().maxmemory());
        self.cluster.member().set_news(NodeReport { follows, trouble, unloaded, hidden_database, maxmemory });
        let is_limited = |(no, stats): (NodeNo, PeerStats)| no != self.cluster.no() && stats.news.maxmemory > Some(0);
        self.settings.set_limited_elsewhere(self.cluster.all_stats().into_iter().any(is_limited));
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
        set_level(&self.settings.get(setting!("loglevel")));
        self.apply_memory_settings();
        self.apply_limits();
        self.apply_observers();
        self.apply_timing();
        checkpointer::apply(self);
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

    fn keyspace(&self) -> KeyspaceStats {
        let now = clock::unix_ms();
        let mut sum = KeyspaceStats::default();
        for partition in self.partitions() {
            sum.bytes += partition.memory_bytes() as u64;
            let databases = partition.read_or_summary(|state| state.database_stats(now), |seen| seen.databases.clone());
            for (database, stats) in databases {
                sum.databases.entry(database).or_default().add(&stats);
            }
        }
        sum
    }

    fn keyspace_of(&self, port: PortKind) -> BoxFuture<'static, KeyspaceStats> {
        keyspace_stats::stats(self.cluster.routes(), port, self.settings.live().databases())
    }

    fn blocking_keys(&self) -> (usize, usize) {
        let each = self.partitions().iter().map(|partition| partition.blocking_keys());
        each.fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1))
    }

    fn peer_messages(&self) -> (u64, u64) {
        let traffic = self.cluster.peers().traffic();
        (traffic.messages(), traffic.received())
    }

    fn log_position(&self) -> u64 {
        self.partitions().iter().filter_map(|partition| partition.last_applied()).map(|id| id.index).sum()
    }

    fn overdue_items(&self) -> usize {
        let now = clock::unix_ms();
        let states = self.partitions().iter().filter_map(|partition| partition.enter());
        states.map(|mut state| state.keyspace.expired_keys(now, SLICE_ITEMS).len()).sum()
    }

    fn memory(&self) -> MemoryStats {
        let dataset: u64 = self.partitions().iter().map(|partition| partition.memory_bytes() as u64).sum();
        let logs: u64 = self.cluster.replicas().groups().iter().map(|group| group.log_bytes() as u64).sum();
        let little = |client: &Arc<Client>| client.memory.small_bytes() + size_of::<Client>() as u64;
        let waiting: u64 = self.partitions().iter().map(|partition| partition.waiting().1 as u64).sum();
        let messages = self.clients.subscriptions.bytes() as u64
            + self.clients.other_nodes.bytes() as u64
            + self.clients.scripts.bytes() as u64
            + self.clients.tracking.bytes() as u64;
        let little: u64 = messages + waiting + self.clients.list().iter().map(little).sum::<u64>();
        self.cluster.room().set_overhead_bytes(little as usize);
        let clients = little + self.clients.large_bytes() as u64;
        let used = dataset + logs + clients;
        let peak = self.peak_bytes.fetch_max(used, Ordering::Relaxed).max(used);
        MemoryStats {
            used,
            peak,
            dataset,
            startup: self.startup_bytes,
            logs,
            clients,
            resident: system::resident_bytes(),
            machine: system::machine_bytes(),
        }
    }

    fn database_memory(&self) -> Vec<DatabaseMemory> {
        let used = self.maintenance.used_of_quotas();
        let limits = self.database_limits().into_iter();
        let memory = limits.map(|DatabaseLimit { database, bytes, policy }| DatabaseMemory {
            database: database.0,
            used: used.iter().find(|(quota, _)| quota.database == database).map_or(0, |(_, used)| *used as u64),
            max: bytes,
            policy: policy.to_owned(),
        });
        memory.collect()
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

    fn save(&self, order: CheckpointRequest, everywhere: bool) -> BoxFuture<'static, Result<bool, String>> {
        let Some(node) = self.me.upgrade() else {
            return futures::future::ready(Err("ERR this node is stopping".into())).boxed();
        };
        let wait = order == CheckpointRequest::Wait;
        self.on_core(async move {
            Checkpointer::abort_throttled(&node).await;
            let begun = match order {
                CheckpointRequest::Queue => Ok(Checkpointer::queue(&node)),
                _ => Checkpointer::begin(&node, Pace::Fast).map(Some),
            };
            let here = async {
                match begun? {
                    Some(done) if wait => {
                        let saved = done.await.unwrap_or_else(|_| Err("no thread".into()));
                        saved.map(|()| true).map_err(|error| format!("ERR {error}"))
                    }
                    begun => Ok(begun.is_some()),
                }
            };
            let elsewhere = async {
                match everywhere {
                    true => node.cluster.checkpoint_peers(wait).await.map_err(|error| format!("ERR {error}")),
                    false => Ok(()),
                }
            };
            let (here, elsewhere) = futures::join!(here, elsewhere);
            let begun = here?;
            elsewhere.map(|()| begun)
        })
    }

    fn persist_flush(&self, everywhere: bool) -> BoxFuture<'static, ()> {
        let saving = self.me.upgrade().map(|node| self.cores[0].spawn(checkpointer::persist_flush(node, everywhere)));
        futures::future::OptionFuture::from(saving).map(drop).boxed()
    }

    fn saves(&self) -> PersistenceStats {
        self.saver.stats(self)
    }

    fn follow(&self, source: Option<(String, u16)>, user: &[u8]) -> Result<(), String> {
        self.replica.follow(self, source, user)
    }

    fn followed(&self) -> Option<ReplicationSource> {
        self.replica.followed()
    }

    fn abort_shutdown(&self) -> bool {
        self.stop.cancel()
    }

    fn slot_keys(&self, database: DatabaseNo, slot: u16, limit: Option<usize>) -> BoxFuture<'static, SlotKeys> {
        let partition = Arc::clone(self.cluster.routes().partition_of(slot));
        slot_sizes::keys(partition, database, slot, limit).boxed()
    }

    fn slot_sizes(&self, database: DatabaseNo, slots: Vec<u16>) -> BoxFuture<'static, Vec<(u16, SlotSize)>> {
        slot_sizes::count(Arc::clone(self.cluster.routes()), database, slots).boxed()
    }

    fn links(&self) -> Vec<Link> {
        let topology = self.topology();
        let connected = self.cluster.peers().connected().into_iter();
        let link =
            |no| Some(Link { inbound: false, node: topology.node(no)?.name, created_ms: None, waiting_bytes: None });
        connected.filter_map(link).collect()
    }

    fn status(&self) -> BoxFuture<'static, ClusterStatus> {
        self.publish_status();
        let state = self.cluster.state();
        let stats = self.cluster.all_stats();
        let topology = self.topology();
        let is_reached = |no| topology.node(no).is_some_and(|node| node.connected);
        let ((moves, moving), scaling) = (moves(&state, &stats, is_reached), advise(&state, &stats));
        let loads = stats.iter().map(|(no, stats)| (no.0, stats.load())).collect();
        let ids = (0..state.partitions.len() as u16).map(PartitionId);
        let partition_bytes = ids.map(|id| partition_bytes(&stats, id)).collect();
        let lacks_majority = |record: &PartitionRecord| {
            let works = |replica: &&ReplicaId| is_reached(replica.node) && !state.is_dead(record, **replica);
            record.voters.iter().filter(works).count() <= record.voters.len() / 2
        };
        let stalled = (0..).zip(&state.partitions).filter(|(_, record)| lacks_majority(record));
        let stalled =
            stalled.map(|(id, record)| (id, record.replicas().map(|replica| replica.node.0).collect())).collect();
        let members = state.nodes.keys();
        let repairs =
            members.filter_map(|no| Some((no.0, repair_status(self.cluster.member(), &state, *no)?))).collect();
        let unready = self.ensure_running().and_then(|()| self.cluster.serves()).err();
        let trouble = self.unreachable.reason().or_else(|| self.disk_trouble());
        let trouble = trouble.or_else(|| super::replicaof::abandoned_ttls(self));
        let together = self.cluster.routes().is_merged();
        let (stay_spread, gathering) = (state.keys.stay_spread, state.keys.gathering);
        let (level, databases) = (Some(state.level), self.database_memory());
        let settings = SettingsStatus { values: state.shared_settings.clone(), disagreements: state.disagreements() };
        async move {
            ClusterStatus {
                unready,
                trouble,
                moves,
                moving,
                repairs,
                scaling,
                level,
                together,
                stay_spread,
                gathering,
                databases,
                loads,
                partition_bytes,
                stalled,
                settings,
            }
        }
        .boxed()
    }

    fn plan(&self, change: Change) -> Result<Plan, String> {
        let drained = match &change {
            Change::Drain { node } => Some(self.number_of(node)?),
            Change::Join { .. } => None,
        };
        plan(&self.cluster.state(), &self.cluster.all_stats(), &change, drained)
    }

    fn drain(&self, node: String, cancel: bool) -> BoxFuture<'static, Result<(), String>> {
        let (cluster, no) = (Arc::clone(&self.cluster), self.number_of(&node));
        self.on_core(async move {
            match cancel {
                true => cluster.cancel_drain(no?).await,
                false => cluster.drain(no?).await,
            }
        })
    }

    fn remove(&self, node: String, force_quorum: bool) -> BoxFuture<'static, Result<(), String>> {
        let (cluster, no) = (Arc::clone(&self.cluster), self.number_of(&node));
        let (topology, access) = (self.topology(), Access::new(&self.settings, self.certificates.loaded.as_deref()));
        self.on_core(async move {
            let no = no?;
            // `ClusterNode::remove` itself refuses nodes that are reachable.
            if let Some(record) = topology.node(no).filter(|_| !cluster.is_responsive(no)) {
                ensure_not_serving(&topology, record.name, &access).await?;
            }
            cluster.remove(no, force_quorum).await
        })
    }

    fn ask_other_nodes(&self, request: &PeerRequest) -> Option<BoxFuture<'static, Vec<Bytes>>> {
        self.cluster.member().messages.ask_others(request)
    }

    fn leader_fingerprint(&self) -> u64 {
        self.cluster.routes().leader_fingerprint()
    }

    fn link_changes(&self) -> u64 {
        self.cluster.member().messages.link_changes()
    }

    fn libraries(&self) -> Libraries {
        self.cluster.state().libraries.clone()
    }

    fn set_libraries(&self, libraries: Libraries) -> BoxFuture<'static, Result<(), UpdateError>> {
        let cluster = Arc::clone(&self.cluster);
        self.on_core(async move { cluster.set_libraries(libraries).await })
    }

    fn users(&self) -> Users {
        self.cluster.state().users.clone()
    }

    fn serving_peers(&self) -> Vec<NodeNo> {
        self.cluster.serving_peers()
    }

    fn set_users(&self, users: Users) -> BoxFuture<'static, Result<(), UpdateError>> {
        let cluster = Arc::clone(&self.cluster);
        self.on_core(async move { cluster.set_users(users).await })
    }

    fn send_items(&self, client: &Arc<Client>, user: &[u8], keys: SentKeys) -> Result<(), String> {
        let node = self.me.upgrade().ok_or("ERR the node is stopping")?;
        self.sending.begin(node, client, user, keys)
    }

    fn level(&self) -> FeatureLevel {
        self.cluster.state().level
    }

    fn key_plan(&self) -> KeyPlan {
        self.cluster.state().keys
    }

    fn request_key_plan(&self, order: KeyOrder) -> BoxFuture<'static, Result<PartitionMapEpoch, MergeError>> {
        let cluster = Arc::clone(&self.cluster);
        self.on_core(async move { cluster.request_key_plan(order).await })
    }

    fn colocate_partitions(&self) -> BoxFuture<'static, Result<(), MergeError>> {
        let cluster = Arc::clone(&self.cluster);
        self.on_core(async move { cluster.colocate_partitions().await })
    }

    fn set_cluster_settings(&self, settings: BTreeMap<String, String>) -> BoxFuture<'static, Result<(), UpdateError>> {
        let cluster = Arc::clone(&self.cluster);
        self.on_core(async move { cluster.set_cluster_settings(settings).await })
    }

    fn configuration_rewritten(&self) -> BoxFuture<'static, ()> {
        let (cluster, settings) = (Arc::clone(&self.cluster), Arc::clone(&self.settings));
        // `keep_settings_declared` retries after a failure.
        self.cores[0].spawn(async move { cluster.declare_settings(&settings).await }).map(drop).boxed()
    }

    fn finish_upgrade(&self) -> BoxFuture<'static, Result<(), String>> {
        let cluster = Arc::clone(&self.cluster);
        self.on_core(async move { cluster.finish_upgrade().await })
    }

    fn meet(&self, other: HostPort, peer_port: Option<u16>) -> BoxFuture<'static, Result<(), String>> {
        let cluster = Arc::clone(&self.cluster);
        let access = Access::new(&self.settings, self.certificates.loaded.as_deref());
        self.on_core(async move {
            let peer = match peer_port {
                Some(port) => HostPort { host: other.host, port },
                None => peer_address(&other, &access).await?,
            };
            cluster.meet(&peer).await
        })
    }
}

impl Probe for Node {
    fn metrics(&self) -> String {
        metrics::render(self)
    }

    fn overview(&self) -> BoxFuture<'static, String> {
        match self.me.upgrade() {
            Some(node) => Box::pin(overview::render(node)),
            None => futures::future::ready(String::new()).boxed(),
        }
    }

    fn keys(&self) -> Option<BoxFuture<'static, String>> {
        let (node, names_keys) = (self.me.upgrade()?, overview::names_keys(&self.settings));
        Some(async move { top::of_all_nodes(&*node, names_keys).await }.boxed())
    }

    fn ready(&self) -> Result<(), String> {
        self.ensure_running()?;
        self.cluster.wants_clients()
    }

    fn token(&self) -> String {
        self.settings.get(setting!("http-token"))
    }

    fn https(&self) -> Option<Arc<ServerConfig>> {
        self.certificates.loaded.as_ref().map(|certificates| certificates.http())
    }
}
