//! Finds the node that leads a key's partition.

use super::forwarder::{ForwardLinks, Forwarder};
use crate::disks::Disks;
use bytes::Bytes;
use larder_base::env::Env;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{ClientId, NodeNo, PartitionId};
use larder_base::map_epoch::PartitionMapEpoch;
use larder_base::topology::Topology;
use larder_engine::internal::request_id::RequestId;
use larder_keyspace::key_map::KeyMap;
use larder_keyspace::transactions::TransactionId;
use larder_metadata::{MetadataPort, MetadataState};
use larder_persist::wal::Wal;
use larder_replication::partition::{OutcomeTracker, Partition, PartitionTable, Role};
use parking_lot::RwLock;
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use tokio::sync::oneshot;

/// A request to another node's replica of a partition.
#[derive(Debug)]
pub struct Forward {
    /// The partition. The other node is believed to lead it.
    pub partition: PartitionId,
    pub kind: ForwardKind,
    /// The commands, as `encoded_batch` encodes them.
    pub batch: Bytes,
    /// The number of commands.
    pub count: u32,
    /// The client that sent them, usually [without its node](ClientId::without_node); `NONE` if irrelevant.
    pub client: ClientId,
    /// The last term in which the receiver may execute this; [`Routes::send`] caps it at the current term. Once
    /// another node leads in a later term, the sender stops waiting and may have sent newer commands there. This
    /// request must not run after those.
    pub term_max: u32,
    /// The request id, if the sender can use it for outcome recovery.
    pub request_id: Option<RequestId>,
    /// Whether the commands are known to change nothing. It is not sent.
    pub only_reads: bool,
    /// The limit for the replies to reads. Those beyond it stay empty.
    pub reply_bytes_max: Option<NonZeroU32>,
}

impl Forward {
    /// Creates a request that is for the current term.
    pub fn new(partition: PartitionId, kind: ForwardKind, batch: Bytes, count: u32) -> Self {
        Self {
            partition,
            kind,
            batch,
            count,
            client: ClientId::NONE,
            term_max: u32::MAX,
            request_id: None,
            only_reads: false,
            reply_bytes_max: None,
        }
    }

    /// Adds the request id and the term by which its outcome can be recovered.
    #[must_use]
    pub fn traced(self, trace: Option<&OutcomeTracker>) -> Self {
        let Some(trace) = trace else { return self };
        Self { request_id: Some(trace.request_id), term_max: trace.term, ..self }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ForwardKind {
    /// Execute the commands in order, atomically.
    Run,
    /// Watch the keys in the arguments of the batch's only command, for the connection `session` of the requesting
    /// node.
    Watch {
        /// Unique among the connections of the requesting node.
        session: u64,
    },
    /// Ask whether the keys that `session` watches were unchanged when a transaction locked them. The outcome is dirty
    /// if not, and refused if the node cannot tell. The watch stays.
    CheckWatch {
        /// As in `Watch`.
        session: u64,
        id: TransactionId,
    },
    /// Ask a coordinator whether it is still working on a transaction. The outcome is applied if it is.
    IsActive { id: TransactionId },
    /// Work on the export of a partition that belongs to the cluster-wide snapshot `id`.
    Snapshot { id: TransactionId, step: SnapshotStep },
    /// Like `Watch`, but refused unless `session` still has its earlier watch. That may have been dropped with a link.
    WatchMore {
        /// As in `Watch`.
        session: u64,
    },
    /// Ask whether the node leads the partition with a majority, and is not quarantined. If so, the outcome is applied.
    HasLease,
    /// Forget what `session` watches.
    Unwatch {
        /// As in `Watch`.
        session: u64,
    },
    /// Attempt the batch's only command. If it cannot be served yet, as BLPOP on an empty list, block until it can.
    Wait {
        /// Unique among the waits of the requesting node.
        session: u64,
        /// Upper bound of the wait; `None` for no limit.
        timeout_ms: Option<u64>,
    },
    /// Wait until `replicas` followers have the partition's entire log, then return how many do (the WAIT command).
    ReplicaManager {
        /// As in `Wait`.
        session: u64,
        /// The number of followers to wait for.
        replicas: u32,
        /// After this time the number reached so far is returned; `None` for no limit.
        timeout_ms: Option<u64>,
    },
    /// End a wait. Its reply is null, unless the command is being served already.
    Unwait {
        /// As in `Wait`.
        session: u64,
    },
    /// Fence off a range of the sender's request ids: none of them may enter the log from now on. The reply is the last
    /// entry that may contain one.
    Fence {
        /// The first request id that the node has used.
        first: u64,
        /// The last request id that it has abandoned.
        last: u64,
    },
    /// Like `Fence`, but the reply is the outcome of a shared request.
    Outcome(OutcomeQuery),
    /// Ask any replica for that outcome. It refuses until it has applied the leader's fence.
    FencedOutcome(RequestId),
    /// Run the commands if no key that `session` watches has changed, and forget what it watches.
    Exec {
        /// As in `Watch`.
        session: u64,
    },
}

/// Asks a leader for the outcome of a shared request whose reply was lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OutcomeQuery {
    pub request_id: RequestId,
    /// The last term in which the request may enter the log.
    pub term: u32,
    /// The fence, as in [`ForwardKind::Fence`]. It covers the request.
    pub first: u64,
    pub last: u64,
}

/// What [`ForwardKind::Snapshot`] asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SnapshotStep {
    /// Whether an export could be opened.
    Probe,
    /// Open it, if the snapshot's transaction has locked the partition.
    OpenLocked,
    /// Open it, if the partition has all keys.
    OpenMerged,
    /// The part with this number.
    Read(u64),
}

/// The last known leader of a partition. This is soft state.
#[derive(Debug, Default)]
struct Leader {
    /// The term is in the upper half, the leader's number in the lower half (0 if unknown). A later generation of the
    /// partition counts its terms from the beginning, so it resets this.
    hint: AtomicU64,
    /// How often the partition has restarted empty.
    restarts: AtomicU32,
}

impl Leader {
    fn read(&self) -> (u32, Option<NodeNo>) {
        let hint = self.hint.load(Ordering::Acquire);
        ((hint >> 32) as u32, (hint as u32 != 0).then_some(NodeNo(hint as u32)))
    }
}

/// Detects that another node has taken over the partition since a request was sent, so that the sender can stop
/// waiting.
pub(super) struct LeaderChange {
    pub partition: PartitionId,
    pub to: NodeNo,
    pub term: u32,
    restarts: u32,
    /// Whether only the leader of `term` can execute the request. A replica's role or a hint may name an earlier one.
    needs_leader: bool,
}

impl LeaderChange {
    /// Whether another node than the one that was asked leads now.
    fn has_happened(&self, known: &Leader) -> bool {
        let (has_restarted, (term, leader)) = (known.restarts.load(Ordering::Acquire) != self.restarts, known.read());
        (has_restarted || term > self.term || self.needs_leader && term == self.term)
            && leader.is_some_and(|leader| leader != self.to)
    }
}

/// The routing table: this node's partitions, their leaders, the cluster topology and the forwarder.
pub struct Routes {
    partitions: Arc<PartitionTable>,
    /// The latest key map known to this node, and its version.
    key_maps: RwLock<KeyMaps>,
    key_map_version: AtomicU64,
    /// [`KeyMap::is_single`] of that map.
    is_single: AtomicBool,
    metadata: Option<Arc<dyn MetadataPort>>,
    leaders: Vec<Leader>,
    topology: RwLock<Arc<Topology>>,
    /// Grows with each new topology.
    topology_version: AtomicU64,
    /// Parts of the topology that are read for each sub-batch, and so without its lock.
    me: NodeNo,
    has_zone: AtomicBool,
    /// The latest [`PartitionMapEpoch`] known to this node, and the boot time at which it was learned.
    map_epoch: AtomicU32,
    map_epoch_since_ns: AtomicU64,
    pub(super) forwarder: Option<Arc<Forwarder>>,
    disks: Option<Arc<Disks>>,
    /// The write-ahead log, if this node has one.
    wal: OnceLock<Arc<Wal>>,
}

struct KeyMaps {
    sharded: Arc<KeyMap>,
    /// The same with the current mode.
    current: Arc<KeyMap>,
    /// The cluster's level, as far as this node knows.
    level: FeatureLevel,
}

impl Routes {
    /// Creates the routes of a node with these partitions, in order.
    ///
    /// # Panics
    /// If the topology has another number of partitions.
    pub fn new(partitions: Arc<PartitionTable>, topology: Topology) -> Self {
        assert_eq!(partitions.len(), topology.owners.len(), "one partition an owner");
        let initial = Arc::new(KeyMap::initial(partitions.initial().len() as u16, partitions[0].seed()));
        let leaders = partitions.side_table();
        Self {
            key_maps: RwLock::new(KeyMaps {
                sharded: Arc::clone(&initial),
                current: initial,
                level: FeatureLevel::FIRST,
            }),
            is_single: false.into(),
            key_map_version: AtomicU64::new(0),
            metadata: None,
            partitions,
            leaders,
            me: topology.me,
            has_zone: has_zone(&topology).into(),
            topology: RwLock::new(Arc::new(topology)),
            topology_version: AtomicU64::new(0),
            map_epoch: AtomicU32::new(0),
            map_epoch_since_ns: AtomicU64::new(0),
            forwarder: None,
            disks: None,
            wal: OnceLock::new(),
        }
    }

    /// Sets the links for requests to other nodes.
    #[must_use]
    pub fn with_links(self, env: Env, links: Arc<dyn ForwardLinks>) -> Self {
        Self { forwarder: Some(Arc::new(Forwarder { env, links, hung: Default::default() })), ..self }
    }

    #[must_use]
    pub fn with_metadata(mut self, metadata: Arc<dyn MetadataPort>) -> Self {
        self.observe_metadata(&metadata.state());
        self.metadata = Some(metadata);
        self
    }

    #[must_use]
    pub(crate) fn with_disks(self, disks: Arc<Disks>) -> Self {
        Self { disks: Some(disks), ..self }
    }

    /// The checkpoints of the cluster's nodes, if this node is a member.
    pub fn disks(&self) -> Option<&Arc<Disks>> {
        self.disks.as_ref()
    }

    /// The metadata group; `None` until the node has joined a cluster.
    pub fn metadata(&self) -> Option<&dyn MetadataPort> {
        self.metadata.as_deref()
    }

    /// Sets the write-ahead log of solo partitions.
    pub(crate) fn set_wal(&self, wal: &Arc<Wal>) {
        let _ = self.wal.set(Arc::clone(wal));
    }

    pub fn has_wal(&self) -> bool {
        self.wal.get().is_some()
    }

    /// Resolves when the WAL has all writes executed on this node. No reply may be sent earlier, except to commands
    /// that changed nothing while the WAL waits for disk space.
    #[inline]
    pub async fn until_logged(&self, has_changed: bool) {
        if let Some(written) = self.settle_log(has_changed) {
            let _ = written.await;
        }
    }

    /// What [`Routes::until_logged`] waits for, if anything.
    #[inline]
    pub fn settle_log(&self, has_changed: bool) -> Option<oneshot::Receiver<()>> {
        self.wal.get()?.settle(has_changed)
    }

    /// All partitions, in order.
    pub fn partitions(&self) -> &Arc<PartitionTable> {
        &self.partitions
    }

    /// The partition that cluster clients know a slot by.
    pub fn partition_of_slot(&self, slot: u16) -> &Arc<Partition> {
        let map = &self.key_maps.read().current;
        self.partitions.by_id(map.holder(map.layout.slots.partition_of(slot)))
    }

    /// Where keys are, as far as this node knows. Partitions refuse the commands that an outdated map sends them.
    pub fn key_map(&self) -> Arc<KeyMap> {
        Arc::clone(&self.key_maps.read().current)
    }

    /// The key map as the partitions store it, which is what migrations change: without single-partition mode.
    pub fn sharded_map(&self) -> Arc<KeyMap> {
        Arc::clone(&self.key_maps.read().sharded)
    }

    /// Whether [`Routes::key_map`] would still return this map.
    #[inline]
    pub fn is_current(&self, map: &KeyMap) -> bool {
        map.version == self.key_map_version() && map.is_single == self.is_single_partition()
    }

    #[inline]
    pub fn key_map_version(&self) -> u64 {
        self.key_map_version.load(Ordering::Acquire)
    }

    /// Records a committed key map, unless a later one is known.
    pub fn observe_key_map(&self, map: &Arc<KeyMap>) {
        let mut known = self.key_maps.write();
        if map.version > known.sharded.version {
            self.partitions.grow_to(map.partition_count().into());
            known.sharded = Arc::clone(map);
            self.derive_current(&mut known);
            self.key_map_version.store(map.version, Ordering::Release);
        }
    }

    /// Records what the metadata state says about the key map.
    pub fn observe_metadata(&self, state: &MetadataState) {
        // Under `on-partition-loss miss`, any partition may have lost its map, and the layout is fixed. The plan stands
        // in for the map, so that no key is sent to a former partition, and none migrates again.
        if let Some(plan) = state.plan.as_ref().filter(|_| state.tolerates_loss() && self.key_map_version() == 0) {
            let (layout, changed_at) = (plan.layout.clone(), plan.layout.partitions().map(|id| (id, 1)).collect());
            let initial = KeyMap::clone(&self.sharded_map());
            self.observe_key_map(&Arc::new(KeyMap {
                version: 1,
                plan_version: plan.version,
                layout,
                changed_at,
                ..initial
            }));
        }
        let mut known = self.key_maps.write();
        if state.level > known.level {
            known.level = state.level;
            self.derive_current(&mut known);
        }
    }

    fn derive_current(&self, known: &mut KeyMaps) {
        let KeyMaps { sharded, current, level } = known;
        let is_single = self.is_switched() || *level >= FeatureLevel::ONE_PARTITION && sharded.has_one_partition();
        *current =
            if is_single { Arc::new(KeyMap { is_single, ..KeyMap::clone(sharded) }) } else { Arc::clone(sharded) };
        self.is_single.store(is_single, Ordering::Release);
    }

    /// Whether the first partition has all keys, as far as this node knows.
    #[inline]
    pub fn is_single_partition(&self) -> bool {
        self.is_single.load(Ordering::Acquire)
    }

    /// Whether it has them by the switch of decision 0027, so that the other partitions serve nothing.
    #[inline]
    pub fn is_switched(&self) -> bool {
        self.map_epoch().is_single_partition()
    }

    /// The latest partition map epoch known to this node.
    #[inline]
    pub fn map_epoch(&self) -> PartitionMapEpoch {
        PartitionMapEpoch(self.map_epoch.load(Ordering::Acquire))
    }

    /// The boot time at which this node learned of the current partition map epoch.
    pub fn map_epoch_since_ns(&self) -> u64 {
        self.map_epoch_since_ns.load(Ordering::Acquire)
    }

    /// Records a partition map epoch at boot time `now_ns`. An older epoch is ignored.
    pub fn observe_map_epoch(&self, map_epoch: PartitionMapEpoch, now_ns: u64) {
        if map_epoch > self.map_epoch() {
            // Store the time first, so that no reader sees a new epoch with an old timestamp.
            self.map_epoch_since_ns.fetch_max(now_ns, Ordering::AcqRel);
            let mut known = self.key_maps.write();
            self.map_epoch.fetch_max(map_epoch.0, Ordering::AcqRel);
            self.derive_current(&mut known);
        }
    }

    /// The cluster as last seen.
    pub fn topology(&self) -> Arc<Topology> {
        Arc::clone(&self.topology.read())
    }

    #[inline]
    pub fn me(&self) -> NodeNo {
        self.me
    }

    /// Whether this node is in a zone.
    #[inline]
    pub fn has_zone(&self) -> bool {
        self.has_zone.load(Ordering::Relaxed)
    }

    pub fn set_topology(&self, topology: Topology) {
        self.has_zone.store(has_zone(&topology), Ordering::Relaxed);
        *self.topology.write() = Arc::new(topology);
        self.topology_version.fetch_add(1, Ordering::Release);
    }

    /// A number that changes after the topology has.
    #[inline]
    pub fn topology_version(&self) -> u64 {
        self.topology_version.load(Ordering::Acquire)
    }

    /// The last known leader of a partition.
    pub fn leader(&self, partition: PartitionId) -> Option<NodeNo> {
        self.leaders[partition.index()].read().1
    }

    /// The term in which that node leads.
    pub fn term(&self, partition: PartitionId) -> u32 {
        self.leaders[partition.index()].read().0
    }

    /// The other node that is thought to lead a partition, if one is known.
    pub fn leader_elsewhere(&self, partition: &Partition, role: Role) -> Option<NodeNo> {
        let known = match role {
            Role::Follower(Some(leader)) => Some(leader),
            _ => self.leader(partition.id()).or_else(|| self.topology().owners.get(partition.id().index())?.leader),
        };
        known.filter(|leader| *leader != self.me)
    }

    /// Records the leader of a partition, unless the term is stale. Returns whether anything changed.
    pub fn observe_leader(&self, partition: PartitionId, term: u32, node: Option<NodeNo>) -> bool {
        let Some(leader) = self.leaders.get(partition.index()) else { return false };
        let hint = u64::from(term) << 32 | u64::from(node.map_or(0, |node| node.0));
        let updated = leader.hint.try_update(Ordering::AcqRel, Ordering::Acquire, |old| {
            let newer = (old >> 32) as u32 <= term && (node.is_some() || (old >> 32) as u32 == term);
            (newer && old != hint).then_some(hint)
        });
        // A majority has just elected the leader of a new term.
        if updated.is_ok_and(|old| ((old >> 32) as u32) < term) {
            self.note_majority(partition);
        }
        updated.is_ok()
    }

    pub(crate) fn note_majority(&self, partition: PartitionId) {
        self.partitions.get(partition.index()).inspect(|partition| partition.availability.note_majority());
    }

    /// Whether a partition is known to have no leader with a majority.
    #[inline]
    pub fn is_down(&self, partition: PartitionId) -> bool {
        self.partitions.get(partition.index()).is_some_and(|partition| partition.availability.is_down())
    }

    /// A fingerprint of all leaders and terms. It changes when any partition gets a new leader or term.
    pub fn leader_fingerprint(&self) -> u64 {
        let hints = self.leaders.iter().map(|leader| leader.hint.load(Ordering::Acquire));
        hints.fold(1, |sum: u64, hint| (sum ^ hint).wrapping_mul(0x100_0000_01b3).rotate_left(23))
    }

    /// Forgets who leads, whatever the term, since a new generation has begun. If that one `is_emptied`, requests stop
    /// waiting for the old leader.
    pub fn forget_leader(&self, partition: PartitionId, is_emptied: bool) {
        let known = &self.leaders[partition.index()];
        known.hint.store(0, Ordering::Release);
        known.restarts.fetch_add(u32::from(is_emptied), Ordering::AcqRel);
    }

    pub(super) fn leader_change(&self, &Forward { partition, kind, .. }: &Forward, to: NodeNo) -> LeaderChange {
        use ForwardKind::{Fence, Outcome, Run, Wait, Watch};
        let term = self.term(partition);
        // A solo partition has term 0.
        let needs_leader = term > 0 && matches!(kind, Run | Watch { .. } | Wait { .. } | Fence { .. } | Outcome(_));
        let restarts = self.leaders[partition.index()].restarts.load(Ordering::Acquire);
        LeaderChange { partition, to, term, restarts, needs_leader }
    }

    pub(super) fn has_happened(&self, change: &LeaderChange) -> bool {
        change.has_happened(&self.leaders[change.partition.index()])
    }
}

fn has_zone(topology: &Topology) -> bool {
    topology.node(topology.me).is_some_and(|me| me.zone.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_to_a_leader_that_was_already_deposed_is_not_waited_for() {
        let has_happened = |to, term, restarts, needs_leader| {
            let leader = Leader { hint: AtomicU64::new(5 << 32 | 1), restarts: AtomicU32::new(1) };
            LeaderChange { partition: PartitionId(0), to: NodeNo(to), term, restarts, needs_leader }
                .has_happened(&leader)
        };
        assert!(has_happened(2, 4, 1, false) && has_happened(2, 5, 1, true) && has_happened(2, 9, 0, true));
        assert!(!has_happened(1, 4, 1, true) && !has_happened(1, 5, 0, true) && !has_happened(2, 5, 1, false));
    }
}
