//! Builds the [`Node`] once it has joined a cluster, and starts its tasks. `serve` decides the order.

use super::node::Node;
use super::replicaof::ReplicaOf;
use super::sync_sender::SyncSender;
use super::untouched::Baseline;
use super::waiting::WaitingNode;
use super::{activity, key_sizes, sampler, unlock};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use larder_base::ids::NodeNo;
use larder_base::topology::HostPort;
use larder_cluster::disks::unloaded::UnloadedData;
use larder_cluster::load::Meter;
use larder_cluster::node::checkpointer::Checkpointer;
use larder_cluster::node::startup_load::StartupLoad;
use larder_cluster::node::{ClusterNode, ForwardServer};
use larder_cluster::replicas::cut::OpenAll;
use larder_config::setting;
use larder_dispatch::Dispatcher;
use larder_engine::node::{Clients, Metadata, NodePort};
use larder_engine::scripting::{busy, propagation};
use larder_engine::services::{cluster_pause, watchdog};
use larder_frontend::net::Cores;
use larder_keyspace::{HashSeed, Keyspace};
use larder_peer::{Answers, Request};
use larder_replication::partition::maintenance::Maintenance;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::watch;

/// The node that replaces `waiting`, and shares its settings, statistics and stop switch.
pub(super) fn new_node(
    waiting: &WaitingNode,
    cluster: Arc<ClusterNode>,
    cores: &Cores,
    unloaded: Arc<UnloadedData>,
    baseline: Option<Baseline>,
) -> Arc<Node> {
    let maintenance = Maintenance::new(
        Arc::clone(cluster.routes().partitions()),
        Arc::clone(cluster.budget()),
        Arc::clone(&waiting.stats),
    );
    // Memory of the empty partitions' tables, before any item is stored.
    let startup_bytes =
        (cluster.routes().partitions().len() * Keyspace::new(HashSeed::default()).memory_bytes()) as u64;
    let checkpointer = Checkpointer::new(&cluster, &waiting.settings, &waiting.stats);
    Arc::new_cyclic(|me| Node {
        me: Weak::clone(me),
        settings: Arc::clone(&waiting.settings),
        clients: Clients::new(cluster.routes().topology().me, cluster.budget().clients()),
        stats: Arc::clone(&waiting.stats),
        facts: waiting.facts.clone(),
        cluster,
        dispatcher: Default::default(),
        maintenance,
        stop: Arc::clone(&waiting.stop),
        cores: (0..cores.len()).map(|number| cores.handle(number).clone()).collect(),
        startup_bytes,
        refusals: Default::default(),
        peak_bytes: Default::default(),
        checkpointer,
        activity: Default::default(),
        replica: ReplicaOf::default(),
        held_ttls: Default::default(),
        sending: SyncSender::default(),
        startup_load: StartupLoad::new(waiting.has_data || waiting.waiting.has_first_load()),
        baseline,
        unloaded,
        measured_indexes: Default::default(),
        certificates: waiting.certificates.clone(),
        unreachable: waiting.unreachable.clone(),
    })
}

/// Applies the settings, and starts expiry, eviction and the tasks that exchange state with other nodes.
pub(super) async fn start_services(node: &Arc<Node>, core: &Handle) {
    node.checkpointer.warn_of_stale_files();
    // The start may have set files aside.
    node.unloaded.scan();
    core.spawn(Arc::clone(&node.unloaded).watch().boxed());
    node.apply_memory_settings();
    node.apply_limits();
    node.apply_observers();
    node.apply_timing();
    node.apply_replication();
    if node.cluster.budget().min_replicas.followers() >= node.topology().nodes.len() {
        tracing::warn!("writes get NOREPLICAS until more nodes have joined: min-replicas-to-write requires them");
    }
    node.checkpointer.apply_settings();
    node.apply_key_use();
    node.maintenance.set_pause(&node.clients.pause);
    node.maintenance.set_following(&node.clients.following);
    node.held_ttls.resume(node);
    // This node may lead already, and must not expire keys while the cluster is paused.
    cluster_pause::synchronize(&**node).await;
    core.spawn(Arc::clone(&node.maintenance).run_compression().boxed());
    core.spawn(Arc::clone(&node.maintenance).run().boxed());
    let port = Arc::clone(node) as Arc<dyn NodePort>;
    core.spawn(cluster_pause::follow(Arc::downgrade(&port)).boxed());
    core.spawn(busy::announce(Arc::downgrade(&port)).boxed());
    core.spawn(propagation::relay(Arc::downgrade(&port)).boxed());
    core.spawn(propagation::learn(Arc::downgrade(&port)).boxed());
    core.spawn(watchdog::run(Arc::downgrade(&port)).boxed());
}

/// Keeps the node's function libraries, users and shared settings in step with the metadata group, and starts to record
/// its events and workload.
pub(super) fn follow_metadata(node: &Arc<Node>, core: &Handle, is_restart: bool) {
    core.spawn(activity::start(Arc::clone(node), is_restart).boxed());
    let scripts = Arc::clone(&node.clients.scripts);
    let weak = Arc::downgrade(node);
    core.spawn(
        Arc::clone(&node.cluster)
            .follow_metadata(move |state| {
                scripts.install(&state.libraries);
                if let Some(node) = weak.upgrade() {
                    larder_engine::services::access::install(&*node, &state.users);
                    activity::metadata_changed(&node);
                    node.settings().adopt_tls_record(state.requires_tls);
                    // The values go first: a finished upgrade may have stored one in place of a new default.
                    let has_new_values = node.settings().adopt(&state.shared_settings);
                    if node.settings().adopt_level(state.level) || has_new_values {
                        node.settings_changed();
                    }
                }
            })
            .boxed(),
    );
    core.spawn(Arc::clone(&node.cluster).keep_settings_declared(Arc::clone(&node.settings)).boxed());
}

/// Starts to serve other nodes. `rejoin` gets a member of another cluster if CLUSTER MEET asks the node to join that.
pub(super) async fn start_dispatcher(
    node: &Arc<Node>,
    core: &Handle,
    rejoin: watch::Sender<Option<HostPort>>,
) -> Arc<Dispatcher> {
    let cluster = &node.cluster;
    let port = Arc::clone(node) as Arc<dyn NodePort>;
    let routes = Arc::clone(cluster.routes());
    let maintenance = Arc::clone(&node.maintenance);
    let dispatcher = Dispatcher::new(routes, Arc::clone(&port), maintenance, Arc::clone(&node.stats));
    let _ = node.dispatcher.set(Arc::downgrade(&dispatcher));
    core.spawn(cluster.member().messages.serve(&port).boxed());
    core.spawn(dispatcher.recover_transactions().boxed());
    core.spawn(dispatcher.searches.maintain());
    core.spawn(Arc::clone(&dispatcher.cache).run_delayed_flushes());
    core.spawn(Meter::default().run(Arc::clone(&node.cluster), Arc::clone(&node.stats)).boxed());
    dispatcher.placement.tasks().into_iter().for_each(|task| drop(core.spawn(task)));
    // From here on the node is notified of pauses; it may have missed one so far.
    cluster_pause::synchronize(&*port).await;
    cluster.set_forward_server(Arc::new(ForwardHandler(Arc::clone(&dispatcher), Arc::clone(node))));
    if cluster.state().plan.is_some() {
        dispatcher.router.survey_key_maps().await;
    }
    super::sentinel::start(node, core);
    cluster.set_rejoin(Box::new(move |other| drop(rejoin.send(Some(other)))));
    if node.settings.get(setting!("keys")) == "together" {
        core.spawn(merge_keys(Arc::clone(node), Arc::clone(&dispatcher)).boxed());
    }
    dispatcher
}

/// Starts sampling, checkpoints and the watch for `larder unlock`.
pub(super) fn start_background_tasks(node: &Arc<Node>, cores: &Cores) {
    let core = cores.handle(0);
    core.spawn(sampler::run(Arc::clone(node)).boxed());
    core.spawn(sampler::watch_resident(Arc::clone(node)).boxed());
    core.spawn(super::freed_memory::run(Arc::clone(node)).boxed());
    core.spawn(super::container::watch(Arc::clone(node)).boxed());
    // Connections gather on the first cores.
    cores.handle(cores.len() - 1).spawn(key_sizes::run(Arc::clone(node)).boxed());
    core.spawn(Arc::clone(&node.checkpointer).run().boxed());
    core.spawn(super::cluster_clients::advertise_replica_port(Arc::clone(node)).boxed());
    core.spawn(super::reconfiguring::announce_shards(Arc::clone(node)).boxed());
    core.spawn(unlock::watch(Arc::clone(node)).boxed());
    core.spawn(disconnect_when_displaced(Arc::clone(node)).boxed());
}

/// Closes all connections once the node is displaced: blocked clients and subscribers would otherwise never notice.
async fn disconnect_when_displaced(node: Arc<Node>) {
    node.cluster.displacement().wait().await;
    node.clients.list().iter().for_each(|client| client.kill());
}

/// Implements `keys = "together"`: merges the keys as soon as possible, unless an operator has split them again.
async fn merge_keys(node: Arc<Node>, dispatcher: Arc<Dispatcher>) {
    while !node.key_plan().stay_spread && dispatcher.placement.merge_or_split_keys(true).await.is_err() {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Runs commands that other nodes forward.
struct ForwardHandler(Arc<Dispatcher>, Arc<Node>);

impl ForwardServer for ForwardHandler {
    fn serve(&self, from: NodeNo, request: Bytes) -> BoxFuture<'static, Bytes> {
        self.0.serve_encoded(from, request)
    }

    fn serve_group(&self, from: NodeNo, requests: &mut dyn Iterator<Item = Request>, answers: &mut Answers) {
        self.0.serve_group(from, requests, answers);
    }

    fn checkpointer(&self) -> &Arc<Checkpointer> {
        &self.1.checkpointer
    }

    fn with_barrier(&self, open: OpenAll) -> BoxFuture<'_, bool> {
        Box::pin(self.0.snapshots.with_barrier(open))
    }

    fn link_lost(&self, node: NodeNo) {
        self.0.watches.drop_watches_of(node);
        self.0.waits.drop_waits_of(node);
    }
}
