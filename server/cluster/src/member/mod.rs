//! A cluster member, shared by real and simulated nodes: its components, its background tasks, and the peer requests
//! that it answers itself.
//!
//! ```text
//! other members --GROUP, ORDER--> `ReplicaManager` --> groups
//!               --LEADERS-------> Routes
//!               --CLOCK---------> clock skew, connectivity
//!               --PROBE, SLOWNESS> slowness
//! metadata state --> follow: links; run_replicas: replicas
//!                    topology, rebalancing throttle, replica renewal
//! metadata leader -> reconciler
//! ```
//!
//! External dependencies are injected through [`MemberDependencies`].

pub mod clock_skew;
pub mod connectivity;
pub(crate) mod handover;
pub mod node_lease;
pub mod rebalancing;
pub mod reconciling;
pub(crate) mod renewal;
pub mod reports;
pub mod slowness;

use crate::disks::Disks;
use crate::reconciler::{self, AbsenceTracker};
use crate::replicas::assignment::Assignment;
use crate::replicas::manager::{ReplicaManager, Spawn};
use crate::replicas::orders::{Order, OrderReply};
use crate::routing::client_topology::{label, topology};
use crate::routing::forwarder::ForwardLinks;
use crate::routing::routes::Routes;
use crate::rpc::addresses::PeerLinks;
use crate::rpc::bus::Messages;
use crate::rpc::service;
use crate::stats::AllStats;
use bytes::Bytes;
use clock_skew::Skew;
use connectivity::Connectivity;
use futures::future::BoxFuture;
use larder_base::env::Env;
use larder_base::ids::{Incarnation, NodeNo, PartitionId, ReplicaId};
use larder_base::topology::{NodeState, Owners};
use larder_engine::node::NodeReport;
use larder_engine::node::load::LoadReport;
use larder_keyspace::HashSeed;
use larder_keyspace::compression::Compressor;
use larder_metadata::MetadataPort;
use larder_replication::partition::{MemoryBudget, Partition, PartitionTable, Role};
use larder_replication::raft::{AlignedTickRuntime, GroupHost, GroupRpc, SnapshotThrottle, Timing};
use node_lease::{Leases, TakeNumber};
use openraft::AsyncRuntime;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore};

/// Interval at which the topology is refreshed from the known leaders.
const TOPOLOGY_PERIOD: Duration = Duration::from_millis(25);
/// If an unreachable node is still a master after this time, the metadata group has no majority. Its slots are then
/// shown at their leaders.
const FAILOVER_OVERDUE: Duration = Duration::from_secs(10);
/// How long a node may take to execute an order.
const ORDER_TIMEOUT: Duration = Duration::from_secs(130);

/// Receives the body of a one-way message, and the node that has sent it.
type Receiver = Box<dyn Fn(NodeNo, &[u8]) + Send + Sync>;

/// The external dependencies of a member.
pub struct MemberDependencies {
    pub env: Env,
    pub metadata: Arc<dyn MetadataPort>,
    pub links: Arc<dyn PeerLinks>,
    /// Forwards commands to replicas on other nodes.
    pub forwarder: Arc<dyn ForwardLinks>,
    /// Carries the messages of the partitions' groups.
    pub rpc: Arc<dyn GroupRpc>,
    /// Spawners for the cores that groups run on.
    pub cores: Vec<Spawn>,
    /// Memory of the machine; 0 if that is not known.
    pub machine_bytes: u64,
    pub compressor: Arc<Compressor>,
}

pub struct Member<RT: AsyncRuntime = AlignedTickRuntime> {
    pub me: ReplicaId,
    pub replicas: Arc<ReplicaManager<RT>>,
    pub routes: Arc<Routes>,
    pub budget: Arc<MemoryBudget>,
    pub metadata: Arc<dyn MetadataPort>,
    pub links: Arc<dyn PeerLinks>,
    pub messages: Arc<Messages>,
    pub slowness: slowness::Slowness,
    pub(crate) env: Env,
    pub(crate) disks: Arc<Disks>,
    /// The drained nodes whose saved keys are on other disks, and the target epoch for which that is known.
    pub(crate) handed_over: Mutex<(u64, BTreeSet<NodeNo>)>,
    /// Partitions whose voters are being changed on this node's orders.
    pub(crate) work: Mutex<BTreeSet<PartitionId>>,
    /// Partitions that other nodes have reported as stalled, since the reconciler last looked.
    stalls: Mutex<BTreeSet<PartitionId>>,
    /// Tracks how long nodes have been unreachable.
    pub(crate) away: AbsenceTracker,
    /// What is known of the peers' clocks.
    pub(crate) skew: Mutex<Skew>,
    /// Which nodes reach each other, as far as known.
    pub(crate) reach: Mutex<Connectivity>,
    /// Memory of the machine; 0 if that is not known.
    pub(crate) machine_bytes: u64,
    /// Moving average of CPU utilization, in hundredths of a percent.
    pub(crate) busy_average: AtomicU64,
    pub(crate) report: Mutex<NodeReport>,
    pub(crate) load: Mutex<LoadReport>,
    pub(crate) leases: Mutex<Leases>,
    sentinel_receiver: OnceLock<Receiver>,
    /// The latest stats of the other nodes.
    pub(crate) others: Mutex<AllStats>,
}

impl<RT: AsyncRuntime> Member<RT> {
    /// Creates the member for the incarnation `me`, with no replicas. `None` if the cluster has no settings yet.
    pub fn new(me: ReplicaId, surroundings: MemberDependencies) -> Option<Arc<Self>> {
        let MemberDependencies { env, metadata, links, forwarder, rpc, cores, machine_bytes, compressor } =
            surroundings;
        let state = metadata.state();
        let settings = &state.cluster.as_ref()?.settings;
        let seed = HashSeed(settings.hash_seed);
        let model = Partition::within(env, PartitionId(0), seed, Role::Absent);
        let partition = |index| Arc::new(model.another(PartitionId(index)));
        let partitions = PartitionTable::new((0..settings.partitions).map(partition).collect::<Vec<_>>());
        partitions.grow_to(state.partitions.len());
        let topology = topology(&state, me.node, &|_| None, &|_| false, false);
        let disks = Arc::new(Disks { me: me.node, env, links: Arc::clone(&links), local: Arc::default() });
        let routes = Routes::new(partitions, topology).with_links(env, forwarder).with_metadata(Arc::clone(&metadata));
        let routes = Arc::new(routes.with_disks(Arc::clone(&disks)));
        // Otherwise the node would split commands in single-partition mode until a leader has announced itself.
        routes.observe_map_epoch(state.keys.settled(), (env.boot_ns)());
        let budget = MemoryBudget::with_compressor(routes.partitions(), compressor);
        let host = Arc::new(GroupHost {
            env,
            rpc,
            timing: Timing::default(),
            snapshot_permits: Arc::new(Semaphore::new(1)),
            roles_changed: Notify::new(),
            wal: OnceLock::new(),
            full_disks: Default::default(),
            follower_reads: Default::default(),
            avoided: Default::default(),
            diverged: Default::default(),
            budget: Arc::clone(&budget),
            throttle: SnapshotThrottle::default(),
        });
        Some(Arc::new(Self {
            me,
            replicas: ReplicaManager::new(me, host, Arc::clone(&routes), cores),
            routes,
            budget,
            metadata,
            env,
            disks,
            handed_over: Mutex::default(),
            messages: Messages::new(Arc::clone(&links), env),
            links,
            slowness: slowness::Slowness::default(),
            work: Mutex::default(),
            stalls: Mutex::default(),
            away: AbsenceTracker::default(),
            skew: Mutex::default(),
            reach: Mutex::default(),
            machine_bytes,
            busy_average: AtomicU64::new(0),
            report: Mutex::default(),
            load: Mutex::default(),
            leases: Mutex::default(),
            sentinel_receiver: OnceLock::new(),
            others: Mutex::default(),
        }))
    }

    /// Spawns the member's background tasks. `take_number` allocates the next number of the incarnation sequence, for
    /// replicas that need a new id.
    pub fn run(self: &Arc<Self>, take_number: impl Fn() -> Result<Incarnation, String> + Send + Sync + 'static) {
        self.publish_node_lease(&mut self.leases.lock());
        let take_number: TakeNumber = Arc::new(take_number);
        let links = Arc::clone(&self.links);
        self.replicas
            .run(Arc::new(move |leader_announcement: &Bytes| links.broadcast(service::LEADERS, leader_announcement)));
        let spawn = self.env.spawn;
        spawn(Box::pin(Arc::clone(self).follow(Arc::clone(&take_number))));
        spawn(Box::pin(Arc::clone(self).run_replicas()));
        spawn(Box::pin(Arc::clone(self).report_resumed()));
        spawn(Box::pin(Arc::clone(self).refresh_topology()));
        spawn(Box::pin(reconciler::run(Arc::clone(self))));
        spawn(Box::pin(reconciler::shards::run(Arc::clone(self))));
        spawn(Box::pin(Arc::clone(self).hand_over_saved_keys()));
        spawn(Box::pin(clock_skew::run(Arc::clone(self))));
        spawn(Box::pin(slowness::probe_peers(Arc::clone(self))));
        spawn(Box::pin(slowness::give_way(Arc::clone(self))));
        spawn(Box::pin(rebalancing::update_throttle(Arc::clone(self))));
        spawn(Box::pin(renewal::run(Arc::clone(self), move || take_number())));
    }

    /// Keeps the peer links in sync with the metadata state, and starts the node lease when it is needed.
    async fn follow(self: Arc<Self>, take_number: TakeNumber) {
        let (mut was, mut take_number) = (None, Some(take_number));
        loop {
            let state = self.metadata.state();
            self.links.link();
            if let Some(take_number) = take_number.take_if(|_| self.needs_node_lease(&state)) {
                (self.env.spawn)(Box::pin(node_lease::run(Arc::clone(&self), take_number)));
            }
            let now = state.nodes.get(&self.me.node).map(|node| node.state);
            if now != was {
                match now {
                    Some(NodeState::Draining) => {
                        tracing::info!("this node is being drained: its replicas move to other nodes")
                    }
                    Some(NodeState::Left) => {
                        tracing::info!("this node was drained: it holds nothing any more and may be stopped");
                    }
                    Some(NodeState::Up) if was == Some(NodeState::Draining) => {
                        tracing::info!("the drain of this node was cancelled")
                    }
                    _ => {}
                }
                was = now;
            }
            self.metadata.changed(&state).await;
        }
    }

    /// Resumes the replicas of the previous run, then keeps all replicas in sync with the metadata state.
    async fn run_replicas(self: Arc<Self>) {
        self.replicas.resume_all(&self.metadata.state()).await;
        loop {
            let state = self.metadata.state();
            self.routes.observe_metadata(&state);
            self.routes.partitions().grow_to(state.partitions.len());
            for (id, assignment) in Assignment::all(&state, self.me) {
                self.replicas.follow(id, &assignment).await;
            }
            if let Some(me) = state.nodes.get(&self.me.node).filter(|me| state.has_forfeited(me.no))
                && self.leases.lock().discarded.replace(me.lease.version) != Some(me.lease.version)
            {
                tracing::warn!("this node has lost its lease, and has discarded its keys: it rejoins empty");
            }
            self.metadata.changed(&state).await;
        }
    }

    /// Rebuilds the topology whenever one of its inputs has changed.
    async fn refresh_topology(self: Arc<Self>) {
        let mut seen = None;
        loop {
            let (state, map, merged) = (self.metadata.state(), self.routes.sharded_map(), self.routes.is_switched());
            let silent: Vec<NodeNo> = state.nodes.keys().copied().filter(|no| !self.is_responsive(*no)).collect();
            let is_lost = |no: &NodeNo| self.away.time(&*self, *no).is_some_and(|time| time >= FAILOVER_OVERDUE);
            let lost: Vec<NodeNo> = silent.iter().copied().filter(is_lost).collect();
            let inputs = (silent, map.version, merged, self.routes.leader_fingerprint(), lost);
            if !seen.as_ref().is_some_and(|(known, others)| Arc::ptr_eq(known, &state) && *others == inputs) {
                let mut next =
                    topology(&state, self.me.node, &|id| self.routes.leader(id), &|no| !inputs.0.contains(&no), merged);
                // The metadata state may lag behind the key map.
                next.owners.resize(
                    next.owners.len().max(map.partition_count().into()),
                    Owners { leader: None, replicas: Vec::new() },
                );
                next.slots.clone_from(&map.layout.slots);
                next.complete_masters(&|no| inputs.4.contains(&no));
                let earlier = self.routes.topology();
                next.succeed(&earlier, (self.env.boot_ns)());
                if *earlier != next {
                    self.routes.set_topology(next);
                }
                // A leader that has changed meanwhile may change back.
                seen = (inputs.3 == self.routes.leader_fingerprint()).then_some((state, inputs));
            }
            (self.env.sleep)((self.env.until_relaxed_tick)(TOPOLOGY_PERIOD)).await;
        }
    }

    /// Answers a request of another member: GROUP, ORDER, CHECKPOINT, NODE_LEASE or CLOCK.
    pub fn answer(self: &Arc<Self>, number: u8, body: Bytes) -> BoxFuture<'static, Bytes> {
        let member = Arc::clone(self);
        match number {
            service::GROUP => self.replicas.handle(body),
            service::ORDER => Box::pin(async move {
                let reply = match serde_json::from_slice::<Order>(&body) {
                    Ok(order) => Arc::clone(&member.replicas).order(order).await,
                    Err(error) => OrderReply::Refused(error.to_string()),
                };
                serde_json::to_vec(&reply).unwrap_or_default().into()
            }),
            service::CHECKPOINT => Box::pin(async move { member.disks.serve(&body).await }),
            service::NODE_LEASE => Box::pin(async move { member.answer_node_lease(&body) }),
            service::CLOCK => Box::pin(async move { member.reading().encode() }),
            _ => Box::pin(async { Bytes::new() }),
        }
    }

    /// Handles a one-way message of another member: LEADERS, STALLS, SLOWNESS or SENTINEL.
    pub fn on_message(&self, from: NodeNo, number: u8, body: Bytes) {
        if number == service::LEADERS {
            self.replicas.on_message(from, body);
        } else if number == service::SLOWNESS {
            slowness::on_announcement(self, from, &body);
        } else if number == service::STALLS {
            self.stalls.lock().extend(body.as_chunks().0.iter().map(|id| PartitionId(u16::from_le_bytes(*id))));
        } else if let Some(receive) = self.sentinel_receiver.get().filter(|_| number == service::SENTINEL) {
            receive(from, &body);
        }
    }

    /// Reports this node's stalled replicas to the others. Returns their partitions, and those that others have
    /// reported since the last call.
    pub(crate) fn exchange_stalls(&self) -> BTreeSet<PartitionId> {
        let groups = self.replicas.groups().into_iter().filter(|group| group.has_stalled());
        let own: Vec<PartitionId> = groups.map(|group| group.partition().id()).collect();
        if !own.is_empty() {
            self.links.broadcast(service::STALLS, &own.iter().flat_map(|id| id.0.to_le_bytes()).collect());
        }
        std::mem::take(&mut *self.stalls.lock()).into_iter().chain(own).collect()
    }

    /// Sets the function that receives SENTINEL messages.
    pub fn set_sentinel_receiver(&self, receiver: Receiver) {
        let _ = self.sentinel_receiver.set(receiver);
    }

    /// Sends an order to a node and waits for the outcome.
    pub(crate) async fn send_order(&self, to: NodeNo, order: Order) -> OrderReply {
        if to == self.me.node {
            return Arc::clone(&self.replicas).order(order).await;
        }
        let body = serde_json::to_vec(&order).expect("orders are numbers, which JSON can write");
        match self.links.call(to, service::ORDER, body.into(), ORDER_TIMEOUT).await {
            Ok(answer) => serde_json::from_slice(&answer).unwrap_or(OrderReply::Again("garbled answer".into())),
            Err(error) => OrderReply::Again(error.to_string()),
        }
    }

    /// Whether a peer is connected and responsive.
    pub(crate) fn is_responsive(&self, no: NodeNo) -> bool {
        self.links.is_connected(no) && !self.skew.lock().is_silent(no, (self.env.boot_ns)())
    }

    /// How log and error messages name a node.
    pub(crate) fn label(&self, no: NodeNo) -> String {
        label(&self.metadata.state(), no)
    }
}
