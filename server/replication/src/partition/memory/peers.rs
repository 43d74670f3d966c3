//! The room for data on the nodes of other replicas.
//!
//! A peer's limit is remembered, also while it is absent. Its data is measured here, wherever this node has a replica
//! of the same partition: so evictions and writes count at once, however far the peer lags. Replicas differ in size,
//! since each node compresses and indexes by itself. That *bias* is taken from sizes at the same log index. What a
//! peer has yet to compress counts only while it reports that it is compressing, so that writers wait for it.
//!
//! Its other partitions count as reported, plus the least growth that it has missed in any partition here. Otherwise
//! each leader would use all the room of an absent node for its own partitions. These estimates differ between
//! leaders, so one that has no victims of its own does not wait for the others to evict for an absent node.

use super::account::Room;
use super::budget::{MemoryBudget, SEARCH_VALID_NS};
use super::footprint::{Footprint, NO_ITEMS};
use super::report::{MemoryReport, ReportedReplica};
use super::wait::VictimSearch;
use crate::partition::{Partition, PartitionTable};
use larder_base::clock::Tick;
use larder_base::ids::{NodeNo, PartitionId};
use larder_base::planted::{Bug, planted};
use larder_keyspace::{Extent, KeyspaceShape};
use parking_lot::{Mutex, RwLock};
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// How long a report says what its node is doing: ten heartbeats.
const FRESH_NS: u64 = 1_000_000_000;
/// The pause between two reports to one node, unless the demand changes.
const REPORT_PERIOD_NS: u64 = 10_000_000;
/// An absent node may return with 1/8 more data than its limit allows, which fits into its share of working memory.
const OVERDRAFT_DIVISOR: usize = 8;
/// A replica that lacks more entries than this is catching up.
const LAG_ENTRIES_MAX: u64 = 64;

#[derive(Default)]
pub(super) struct Peers {
    all: RwLock<BTreeMap<NodeNo, Arc<Peer>>>,
    /// Whether any has a limit, which saves taking the lock.
    has_limits: AtomicBool,
    /// The same for the limits of containers.
    has_containers: AtomicBool,
    /// The boot time and the demand of the last report to each node.
    told: Mutex<BTreeMap<NodeNo, (u64, usize)>>,
}

/// Another node, as of its last report.
pub(crate) struct Peer {
    report: MemoryReport,
    at_ns: u64,
    /// Its replicas that have had items, in the order of their partitions.
    sizes: Vec<PeerSize>,
    pub(in crate::partition) search: Arc<VictimSearch>,
}

#[derive(Clone, Copy)]
struct PeerSize {
    partition: PartitionId,
    bytes: usize,
    /// By how much it exceeds the replica on this node; `None` if there was none.
    bias: Option<isize>,
    /// The size of the replica on this node when the peer fell behind, or was first heard of.
    baseline: Option<usize>,
    /// Whether the bias was measured while the peer was compressing.
    is_provisional: bool,
}

impl PeerSize {
    fn new(
        theirs: &ReportedReplica,
        is_compressing: bool,
        own: Option<&Footprint>,
        before: Option<Self>,
    ) -> Option<Self> {
        let ReportedReplica { partition, index, bytes, .. } = *theirs;
        if index == NO_ITEMS {
            return before.map(Self::compressed);
        }
        let beyond = |own_bytes: usize| bytes as isize - own_bytes as isize;
        let unmeasured = Self { partition, bytes, bias: None, baseline: None, is_provisional: is_compressing };
        let Some(own) = own.filter(|own| own.has_items()) else { return Some(unmeasured) };
        let measured = |bias, baseline| Self { bias: Some(bias), baseline: Some(baseline), ..unmeasured };
        let is_ahead = own.settled_index().is_some_and(|own| own < index);
        let earlier = before.filter(|it| !is_ahead && it.bias.is_some()).map(|it| Self { bytes, ..it });
        let known = own.data_bytes_at(index).map(|bytes| measured(beyond(bytes), bytes)).or(earlier);
        // In doubt the smaller size counts: too large a one would evict keys for nothing.
        Some(known.unwrap_or(measured(beyond(own.data_bytes()).min(0), own.data_bytes())))
    }

    /// Without the backlog of the peer's compression.
    fn compressed(self) -> Self {
        Self { bias: self.bias.map(|bias| if self.is_provisional { bias.min(0) } else { bias }), ..self }
    }

    /// The growth that the replica has yet to apply, if that can be measured here.
    fn missed_bytes(&self, own: Option<&Footprint>) -> Option<isize> {
        let grown = own.filter(|own| own.has_items())?.data_bytes() as isize - self.baseline? as isize;
        Some(grown.min(self.estimate(own) - self.bytes as isize).max(0))
    }

    /// The size that the replica has once it has caught up.
    fn estimate(&self, own: Option<&Footprint>) -> isize {
        match (own.filter(|own| own.has_items()), self.bias) {
            _ if planted(Bug::StaleItemsCount) => self.bytes as isize,
            (Some(own), Some(bias)) => own.data_bytes() as isize + bias,
            (Some(own), None) => own.data_bytes().min(self.bytes) as isize,
            // Its keys may have moved to a partition that is measured here.
            (None, Some(_)) => 0,
            (None, None) => self.bytes as isize,
        }
    }
}

fn footprint_of(partitions: &PartitionTable, id: PartitionId) -> Option<&Footprint> {
    partitions.get(id.index()).map(|partition| &*partition.footprint)
}

impl Peer {
    fn fresh(&self, now_ns: u64) -> Option<&MemoryReport> {
        (now_ns.saturating_sub(self.at_ns) < FRESH_NS).then_some(&self.report)
    }

    fn size_of(&self, id: PartitionId) -> Option<PeerSize> {
        self.sizes.binary_search_by_key(&id, |size| size.partition).ok().map(|at| self.sizes[at])
    }

    /// Whether evicting from a partition frees memory there.
    pub fn holds(&self, id: PartitionId) -> bool {
        self.size_of(id).is_some()
    }

    /// The size of its data once it has caught up.
    pub(super) fn data_bytes(&self, partitions: &PartitionTable, now_ns: u64) -> isize {
        let is_compressing = self.is_compressing(now_ns);
        let counted = |size: &PeerSize| if is_compressing { *size } else { size.compressed() };
        let sizes = || self.sizes.iter().map(|size| (counted(size), footprint_of(partitions, size.partition)));
        let missed = match self.sizes.iter().filter(|size| size.bias.is_none()).count() as isize {
            0 => 0,
            unseen => unseen * sizes().filter_map(|(size, own)| size.missed_bytes(own)).min().unwrap_or(0),
        };
        sizes().map(|(size, own)| size.estimate(own)).sum::<isize>().max(0) + missed
    }

    pub fn room(&self, budget: &MemoryBudget, now_ns: u64) -> Room {
        let MemoryReport { data_limit, reserve, .. } = self.report;
        // Only its reports tell how much of this other leaders have evicted.
        let surplus = self.fresh(now_ns).map_or(0, |report| report.surplus);
        let is_forgotten = planted(Bug::AbsentLimitIsForgotten) && self.fresh(now_ns).is_none();
        let limit = data_limit.filter(|_| !is_forgotten).and_then(|bytes| isize::try_from(bytes).ok());
        let demand = budget.demand_bytes().max(self.demand_bytes(now_ns));
        let free = limit.unwrap_or(isize::MAX) - self.data_bytes(&budget.partitions, now_ns);
        Room { free, reserve, demand, surplus }
    }

    pub(super) fn demand_bytes(&self, now_ns: u64) -> usize {
        self.fresh(now_ns).map_or(0, |report| report.demand)
    }

    pub fn is_compressing(&self, now_ns: u64) -> bool {
        self.fresh(now_ns).is_some_and(|report| report.is_compressing)
    }

    /// Whether it has nothing to evict, or cannot say.
    pub(super) fn is_exhausted(&self, room: Room, now_ns: u64) -> bool {
        self.fresh(now_ns).map_or_else(|| !self.is_left_to_others(room, now_ns), |report| report.is_exhausted)
    }

    /// Whether it is absent, and only other leaders can evict for it. It cannot tell them that it is full.
    /// They may not see the growth either, so its `room` may be overdrawn only by a part of its limit.
    pub(super) fn is_left_to_others(&self, room: Room, now_ns: u64) -> bool {
        let overdraft_max = self.report.data_limit.unwrap_or(0) / OVERDRAFT_DIVISOR;
        self.fresh(now_ns).is_none()
            && room.free.saturating_add_unsigned(overdraft_max) > 0
            && self.search.only_elsewhere_ns.load(Relaxed) > now_ns.saturating_sub(SEARCH_VALID_NS)
    }

    /// The last access of its next LRU victim among the partitions that this node lacks.
    pub fn oldest_elsewhere(&self, now_ns: u64) -> Option<Tick> {
        self.fresh(now_ns)?.replicas.iter().map(|replica| replica.oldest).filter(|tick| *tick > 0).min()
    }
}

impl MemoryBudget {
    pub(crate) fn note_report(&self, node: NodeNo, report: MemoryReport, now_ns: u64) {
        let before = self.peer(node);
        let size = |theirs: &ReportedReplica| {
            let known = before.as_ref().and_then(|peer| peer.size_of(theirs.partition));
            PeerSize::new(theirs, report.is_compressing, footprint_of(&self.partitions, theirs.partition), known)
        };
        let sizes = report.replicas.iter().filter_map(size).collect();
        let search = before.map_or_else(Arc::default, |peer| Arc::clone(&peer.search));
        let peer = Arc::new(Peer { report, at_ns: now_ns, sizes, search });
        let mut all = self.peers.all.write();
        all.insert(node, Arc::clone(&peer));
        self.peers.has_limits.store(all.values().any(|peer| peer.report.data_limit.is_some()), Relaxed);
        self.peers.has_containers.store(all.values().any(|peer| peer.report.container_room.is_some()), Relaxed);
        drop(all);
        if self.partitions.iter().any(|partition| partition.footprint.followers.lock().contains(&node)) {
            self.request_eviction_for(peer.room(self, now_ns));
        }
    }

    fn peer(&self, node: NodeNo) -> Option<Arc<Peer>> {
        self.peers.all.read().get(&node).cloned()
    }

    /// Whether this node has a limit, or has heard of another one's.
    pub fn knows_limits(&self) -> bool {
        self.limit_bytes() != 0 || self.peers.has_limits.load(Relaxed)
    }

    /// Whether the memory of any node is bounded, by `maxmemory` or by its container.
    pub(crate) fn knows_bounds(&self) -> bool {
        self.knows_limits() || self.container_room().is_some() || self.peers.has_containers.load(Relaxed)
    }

    /// The least room that a follower in `partition` has recently reported of its container.
    pub(super) fn least_container_room(&self, partition: &Partition, now_ns: u64) -> Option<isize> {
        if !self.peers.has_containers.load(Relaxed) {
            return None;
        }
        let followers = SmallVec::<NodeNo, 8>::from(&partition.footprint.followers.lock()[..]);
        let all = self.peers.all.read();
        followers.iter().filter_map(|node| all.get(node)?.fresh(now_ns)?.container_room).min()
    }

    /// The nodes with a limit that follow this one in any of these partitions.
    pub(crate) fn limited_followers<'a>(&self, of: impl IntoIterator<Item = &'a Partition>) -> SmallVec<Arc<Peer>, 4> {
        if !self.peers.has_limits.load(Relaxed) {
            return SmallVec::new();
        }
        let mut nodes = SmallVec::<NodeNo, 32>::new();
        for partition in of.into_iter().filter(|partition| !partition.is_alone()) {
            nodes.extend_from_slice_copy(&partition.footprint.followers.lock());
        }
        nodes.sort_unstable();
        nodes.dedup();
        let all = self.peers.all.read();
        nodes.iter().filter_map(|node| all.get(node)).filter(|peer| peer.report.data_limit.is_some()).cloned().collect()
    }

    pub(in crate::partition) fn all_limited_followers(&self) -> SmallVec<Arc<Peer>, 4> {
        self.limited_followers(self.partitions.iter().map(|partition| &**partition))
    }

    /// Whether this node's data can grow by `bytes` without an eviction, and that of its followers in proportion.
    pub fn has_room_everywhere(&self, bytes: usize, now_ns: u64) -> bool {
        let growth = bytes as f64 / self.account().data.max(1) as f64;
        let fits_peer = |peer: &Arc<Peer>| {
            let (room, data_bytes) = (peer.room(self, now_ns), peer.data_bytes(&self.partitions, now_ns));
            room.fits(room.reserve.saturating_add((data_bytes as f64 * growth) as usize))
        };
        self.room().is_none_or(|room| room.fits(room.reserve + bytes))
            && self.all_limited_followers().iter().all(fits_peer)
    }

    /// The last entry in a node's replica, or 0 if that has no usable items. `None` without a fresh report.
    pub(crate) fn reported_index(&self, node: NodeNo, id: PartitionId, now_ns: u64) -> Option<u64> {
        let peer = self.peer(node)?;
        let report = peer.fresh(now_ns)?;
        report.replicas.iter().find(|replica| replica.partition == id).map(|replica| replica.index)
    }

    /// The size of a partition's most advanced replica on another node; 0 without a fresh report of one.
    pub(super) fn reported_bytes(&self, id: PartitionId, now_ns: u64) -> usize {
        self.latest_replica(id, now_ns).filter(|it| it.index != NO_ITEMS).map_or(0, |it| it.bytes)
    }

    fn latest_replica(&self, id: PartitionId, now_ns: u64) -> Option<ReportedReplica> {
        let all = self.peers.all.read();
        let replicas = all.values().filter_map(|peer| peer.fresh(now_ns)).flat_map(|report| &report.replicas);
        replicas.filter(|it| it.partition == id).max_by_key(|it| it.index).copied()
    }

    /// Whether a snapshot of `partition` should wait for other replicas to catch up. Partitions grow and shrink while a
    /// node is away, and it would exceed its limit if it got those that have grown first.
    pub(crate) fn awaits_shrinking(&self, partition: &Partition, now_ns: u64) -> bool {
        let latest = |id: PartitionId| self.latest_replica(id, now_ns);
        let surplus = |other: &Arc<Partition>| {
            let (index, latest) = (other.footprint.settled_index()?, latest(other.id())?);
            (latest.index > index + LAG_ENTRIES_MAX).then(|| other.footprint.data_bytes().saturating_sub(latest.bytes))
        };
        let growth = latest(partition.id()).map_or(0, |it| it.bytes.saturating_sub(partition.footprint.data_bytes()));
        let others = self.partitions.iter().filter(|other| other.id() != partition.id());
        let stale_bytes: usize = others.filter_map(surplus).sum();
        self.room().is_some_and(|room| !room.fits(growth) && growth.min(stale_bytes) > room.reserve)
    }

    /// Whether a snapshot with all keys should wait for the other partitions here to close for the merge. Only then can
    /// their keys make room for it.
    pub(crate) fn awaits_closing(&self, arriving: KeyspaceShape) -> bool {
        let is_open = |other: &&Arc<Partition>| {
            matches!(other.extent(), Extent::Own | Extent::Returned) && other.map_epoch() < arriving.map_epoch
        };
        let others = self.partitions.iter().filter(|other| arriving.extent == Extent::All && !other.is_first());
        let open_bytes = others.filter(is_open).map(|other| other.footprint.data_bytes()).sum();
        self.room().is_some_and(|room| !room.fits(open_bytes) && open_bytes > room.reserve)
    }

    /// This node's report to another one, if one is due. The caller must hold no partition's lock.
    pub(crate) fn report_to(&self, node: NodeNo, now_ns: u64) -> Option<MemoryReport> {
        let demand = self.demand_bytes();
        {
            let mut told = self.peers.told.lock();
            if told.get(&node).is_some_and(|(at_ns, last)| now_ns < at_ns + REPORT_PERIOD_NS && *last == demand) {
                return None;
            }
            told.insert(node, (now_ns, demand));
        }
        if !self.knows_bounds() {
            let waiting = self.partitions.iter().filter(|it| !it.footprint.sibling_wait().is_zero());
            let replicas =
                waiting.map(|it| ReportedReplica { partition: it.id(), index: NO_ITEMS, bytes: 0, oldest: 0 });
            return Some(MemoryReport { replicas: replicas.collect(), ..MemoryReport::default() });
        }
        // Leaders remember a limit, and refuse writes for it. So a reservation is reported as a surplus.
        let (account, reserved) = (self.account(), self.reserved_bytes());
        let allowed = self.allowed_bytes().max(account.limit);
        let is_full = account.charged() + 2 * account.reserve() + demand + reserved > allowed;
        let receiver = self.peer(node).filter(|_| is_full);
        let describe = |partition: &Arc<Partition>| {
            let is_unseen = receiver.as_ref().is_some_and(|peer| !peer.holds(partition.id()));
            let oldest = is_unseen.then(|| partition.oldest_access()).flatten().unwrap_or(0);
            let index = partition.footprint.reported_index();
            ReportedReplica { partition: partition.id(), index, bytes: partition.footprint.data_bytes(), oldest }
        };
        // The receiver may remember the size of a replica for which memory is reserved. It must not count twice.
        let held = self.partitions.iter().filter(|it| !it.is_absent() || it.is_loading());
        let replicas = held.filter(|it| !it.footprint.has_reservation()).map(describe).collect();
        let reserved = reserved.min(self.reserved_bytes());
        // A keyspace takes some memory even without a replica.
        let unheld = self.partitions.iter().filter(|it| !it.footprint.has_items()).map(|it| it.footprint.data_bytes());
        let beside_data = account.charged() - account.data + unheld.sum::<usize>();
        Some(MemoryReport {
            data_limit: (account.limit != 0).then(|| allowed.saturating_sub(beside_data)),
            container_room: self.container_room(),
            reserve: account.reserve(),
            demand,
            surplus: if account.limit == 0 { 0 } else { allowed - account.limit + reserved },
            is_compressing: self.awaits_compression(),
            is_exhausted: self.is_exhausted(|| now_ns),
            replicas,
        })
    }
}
