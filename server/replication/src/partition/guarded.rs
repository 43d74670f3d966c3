//! One partition on this node: its keyspace behind one lock, its role, its lease.

use super::availability::Availability;
use super::contention::{Contention, Crossings, LockUse};
use super::entry::LogId;
use super::event_stream;
use super::fences::Fences;
use super::follower_reads::ReadHints;
use super::lock_check::LockRecord;
use super::maintenance::rank;
use super::memory::address_space::ReplicaHeadroom;
use super::memory::footprint::Footprint;
use super::memory::quota;
use super::offload::OffloadState;
use super::proposals::{Followers, Proposals};
use super::quarantine::QuarantineSignal;
use super::role::Role;
use super::shared_lock::{PendingReads, SharedGuard};
use super::state::PartitionState;
use super::sub_batch::{Refusal, SubBatch, SubBatchOutcome};
use super::tracked_requests::TrackedRequests;
use super::waiters::Waiters;
use larder_base::clock::{Tick, ms_of};
use larder_base::env::Env;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{DatabaseNo, PartitionId};
use larder_base::map_epoch::PartitionMapEpoch;
use larder_base::planted::{Bug, planted};
use larder_engine::scripts::Scripts;
use larder_engine::services::observers::Observers;
use larder_keyspace::{Extent, HashSeed, Keyspace};
use larder_telemetry::{CommandSampler, Stats};
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::collections::VecDeque;
use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

/// One partition on this node. Every node has one of these for every partition, with a replica of it or not.
pub struct Partition {
    id: PartitionId,
    seed: HashSeed,
    pub(super) state: RwLock<PartitionState>,
    pub(super) pending_reads: Box<PendingReads>,
    /// Boot time in nanoseconds until which this leader may answer reads alone.
    lease_until_ns: AtomicU64,
    /// Boot time until which this node may serve at all; shared by its partitions.
    node_lease_until_ns: Arc<AtomicU64>,
    /// The highest commit index that this leader has sent, and the last index that it has applied. A follower may
    /// apply an entry, and show its writes, before the leader does.
    pub(crate) announced_index: AtomicU64,
    pub(crate) applied_index: AtomicU64,
    pub read_hints: ReadHints,
    pub(crate) quarantine: Arc<QuarantineSignal>,
    /// The longest value that each other replica's node can allocate, for those that have a limit.
    pub(crate) replica_headroom: Box<ReplicaHeadroom>,
    pub availability: Availability,
    /// Abandoned sub-batches, which this replica refuses while it leads.
    pub(crate) fences: Fences,
    /// Where commands are proposed, if there is a group.
    proposals: RwLock<Option<Arc<dyn Proposals>>>,
    pub(crate) footprint: Box<Footprint>,
    pub protected: Box<parking_lot::Mutex<larder_engine::node::protection::ProtectedKeys>>,
    /// The group, for [`Partition::followers`].
    replicas: RwLock<Option<Weak<dyn Followers>>>,
    /// Whether this node has a group for the partition.
    pub(super) grouped: AtomicBool,
    /// Whether the role was [`Role::Absent`] at the last release of the lock.
    absent: AtomicBool,
    /// Whether this node is loading the partition from its checkpoint.
    loading: AtomicBool,
    /// See [`Partition::is_rebuilding`].
    rebuilding: AtomicBool,
    /// Whether it was just added, and has no keys yet.
    pub is_new: AtomicBool,
    /// Whether the metadata group wants no replica of it on this node, nor may begin a generation here.
    pub is_unassigned: AtomicBool,
    /// For each [`Purpose`], whether a task waits for the open snapshot reader to close.
    pub(crate) reader_requested: [AtomicBool; 2],
    /// All partitions of this node, in order.
    siblings: OnceLock<Weak<[Arc<Self>]>>,
    lock_use: LockUse,
    crossings: Crossings,
    offload_state: OffloadState,
    env: Box<Env>,
}

// The allocator would align a larger one to 4 KiB. The same fields of all partitions would then compete for one set of
// the CPU's cache.
const _: () = assert!(size_of::<Partition>() + 2 * size_of::<usize>() <= 3584);

/// The state under the exclusive lock. Before the lock is released, blocked commands are served, and the memory
/// account is published.
pub struct PartitionGuard<'a> {
    partition: &'a Partition,
    state: RwLockWriteGuard<'a, PartitionState>,
    /// When it was locked, if this hold is timed.
    since: Option<Instant>,
    _held: LockRecord,
}

impl Deref for PartitionGuard<'_> {
    type Target = PartitionState;

    fn deref(&self) -> &PartitionState {
        &self.state
    }
}

impl DerefMut for PartitionGuard<'_> {
    fn deref_mut(&mut self) -> &mut PartitionState {
        &mut self.state
    }
}

impl PartitionGuard<'_> {
    /// Publishes the memory account now. Without this, others see it when the lock is released.
    #[inline]
    pub fn publish_memory(&mut self) {
        self.partition.footprint.publish(&mut self.state);
        if let Some(all) = &self.state.database_quotas {
            quota::publish(all, self.partition.id, &self.state.keyspace);
        }
    }
}

impl Drop for PartitionGuard<'_> {
    fn drop(&mut self) {
        if self.state.passes_to_offload {
            self.state.passes_to_offload = false;
        } else {
            if self.state.keyspace.panic_mark() != 0 {
                self.state.update_quarantine();
            }
            event_stream::serve_waiters_and_store_events(&mut self.state);
            self.state.give_turns();
            self.state.log_changes();
            self.state.publish_events();
            self.publish_memory();
            self.partition.absent.store(self.state.role == Role::Absent, Ordering::Release);
        }
        if let Some(since) = self.since {
            self.partition.lock_use.timed(since);
        }
    }
}

impl Partition {
    /// A partition with an empty keyspace.
    pub fn new(id: PartitionId, seed: HashSeed, role: Role) -> Self {
        Self::within(Env::default(), id, seed, role)
    }

    /// A partition whose clocks, timers and tasks come from the given env.
    pub fn within(env: Env, id: PartitionId, seed: HashSeed, role: Role) -> Self {
        let state = PartitionState {
            id,
            keyspace: Keyspace::new(seed),
            database_quotas: None,
            role,
            is_stopped_solo: false,
            term: 0,
            read_lease: Default::default(),
            clock: 0,
            level: FeatureLevel::OLDEST_LIVE,
            applied: None,
            membership: Box::default(),
            before_resync: None,
            discarded_for: None,
            missed_epoch: None,
            reader_index: None,
            readers_closed: 0,
            export: None,
            solo_log: None,
            uncommitted: None,
            quarantine: Box::default(),
            tracked_requests: Box::new(TrackedRequests::new(env.boot_ns)),
            waiters: Waiters::within(env),
            lock_queue: Default::default(),
            pace: Default::default(),
            offload_in_progress: false,
            passes_to_offload: false,
            observers: Observers::default(),
            senders: VecDeque::new(),
            events: Vec::new(),
            messages: Vec::new(),
            committed_stats: None,
            sampling: CommandSampler::default(),
            profile: None,
            stats: None,
            scripts: None,
        };
        Self {
            id,
            seed,
            quarantine: Arc::clone(&state.quarantine.signal),
            replica_headroom: Box::default(),
            state: RwLock::new(state),
            pending_reads: Box::default(),
            lease_until_ns: AtomicU64::new(0),
            node_lease_until_ns: Arc::new(AtomicU64::new(u64::MAX)),
            announced_index: AtomicU64::new(0),
            applied_index: AtomicU64::new(0),
            read_hints: ReadHints::default(),
            availability: Availability::default(),
            fences: Fences::default(),
            proposals: RwLock::new(None),
            footprint: Box::default(),
            protected: Box::default(),
            replicas: RwLock::new(None),
            grouped: AtomicBool::new(false),
            absent: AtomicBool::new(role == Role::Absent),
            loading: AtomicBool::new(false),
            rebuilding: AtomicBool::new(false),
            is_new: AtomicBool::new(false),
            is_unassigned: AtomicBool::new(false),
            reader_requested: Default::default(),
            siblings: OnceLock::new(),
            lock_use: LockUse::default(),
            crossings: Crossings::default(),
            offload_state: OffloadState::default(),
            env: Box::new(env),
        }
    }

    /// Another partition of the same node, without a replica.
    pub fn another(&self, id: PartitionId) -> Self {
        Self {
            node_lease_until_ns: Arc::clone(&self.node_lease_until_ns),
            ..Self::within(*self.env, id, self.seed, Role::Absent)
        }
    }

    /// Whether this node may serve at boot time `now_ns`. It always may, unless `on-partition-loss` is `miss`.
    #[inline]
    pub fn has_node_lease(&self, now_ns: u64) -> bool {
        now_ns < self.node_lease_until_ns.load(Ordering::Acquire) || planted(Bug::NodeLeaseIsIgnored)
    }

    /// Sets the end of the node lease, for all partitions of this node.
    pub fn set_node_lease(&self, until_ns: u64) {
        self.node_lease_until_ns.store(until_ns, Ordering::SeqCst);
    }

    /// From now on, counts the lookups that log entries and blocked commands make in `stats`.
    pub fn count_into(&self, stats: &Arc<Stats>) {
        let stats = Arc::clone(stats);
        self.run_or_defer(move |state| state.stats = Some(stats));
    }

    /// Sets the observers of commands.
    pub fn observe(&self, observers: Observers) {
        self.run_or_defer(move |state| state.observers = observers);
    }

    /// From now on, scripts may run on this partition.
    pub fn set_scripts(&self, scripts: &Arc<Scripts>) {
        let scripts = Arc::clone(scripts);
        self.run_or_defer(move |state| state.scripts = Some(scripts));
    }

    pub fn id(&self) -> PartitionId {
        self.id
    }

    /// Whether this is the partition that holds all keys in single-partition mode.
    pub fn is_first(&self) -> bool {
        self.id == PartitionId(0)
    }

    /// Registers all partitions of this node, for merges and splits.
    pub fn set_siblings(&self, all: &Arc<[Arc<Self>]>) {
        let _ = self.siblings.set(Arc::downgrade(all));
    }

    pub(super) fn siblings(&self) -> Option<Arc<[Arc<Self>]>> {
        self.siblings.get()?.upgrade()
    }

    /// Pauses a task of this node.
    pub(crate) async fn sleep(&self, time: Duration) {
        (self.env.sleep)(time).await;
    }

    /// The seed of its key hash.
    pub fn seed(&self) -> HashSeed {
        self.seed
    }

    /// Locks the state. Returns `None` if offloaded work is in progress. Hold the lock for microseconds, never across
    /// an await.
    ///
    /// Code on a core takes the lock this way; `partition::offload` lists the alternatives while offloaded work is in
    /// progress.
    #[inline(always)]
    pub fn enter(&self) -> Option<PartitionGuard<'_>> {
        let held = LockRecord::new(self);
        let state = match self.state.try_write() {
            Some(state) => state,
            None => self.wait_for_lock()?,
        };
        if self.offload_state.is_under_way() { None } else { Some(self.guard(state, held)) }
    }

    #[cold]
    #[inline(never)]
    fn wait_for_lock(&self) -> Option<RwLockWriteGuard<'_, PartitionState>> {
        let (overdue, mut is_overdue) = (&self.pending_reads.overdue_writers, false);
        let state = self.offload_state.wait(&self.lock_use, |time| {
            let state = self.state.try_write_for(time);
            // Behind another writer, it loses nothing by the timeout.
            if state.is_none() && !self.state.is_locked_exclusive() && !std::mem::replace(&mut is_overdue, true) {
                overdue.fetch_add(1, Ordering::Relaxed);
            }
            state
        });
        overdue.fetch_sub(is_overdue.into(), Ordering::Relaxed);
        state
    }

    /// Takes the shared lock. Returns `None` if offloaded work is in progress.
    #[inline(always)]
    pub(super) fn read(&self) -> Option<(RwLockReadGuard<'_, PartitionState>, LockRecord)> {
        let held = LockRecord::new(self);
        let state = match self.state.try_read() {
            Some(state) => state,
            None => self.offload_state().wait(&self.lock_use, |time| self.state.try_read_for(time))?,
        };
        (!self.offload_state().is_under_way()).then_some((state, held))
    }

    /// Has reads share the lock although nothing contends for it, as in a simulation.
    pub fn assume_contention(&self) {
        self.pending_reads.contention.store(u32::MAX, Ordering::Relaxed);
    }

    /// Locks the state for commands that [share the lock](larder_engine::CommandSpec::shares_lock). Returns `None` if
    /// they need [`Partition::enter`].
    #[inline(always)]
    pub fn share(&self, database: DatabaseNo) -> Option<SharedGuard<'_>> {
        SharedGuard::new(self, database)
    }

    /// Whether the next read should try [`Partition::share`].
    #[inline(always)]
    pub fn is_worth_sharing(&self) -> bool {
        self.pending_reads.is_contended(self.state.is_locked())
    }

    /// Locks the state and blocks the thread until it can. For threads that serve no connections, and where there
    /// cannot be offloaded work.
    pub fn lock(&self) -> PartitionGuard<'_> {
        let (held, mut state) = (LockRecord::new(self), self.lock_anyway());
        if self.offload_state.is_under_way() {
            self.offload_state.until_free(&mut state);
        }
        self.guard(state, held)
    }

    /// Takes the lock for the offloaded work itself. Such holds are rare and long, so each is timed.
    pub(super) fn lock_for_offload(&self) -> PartitionGuard<'_> {
        let (held, state) = (LockRecord::new(self), self.lock_anyway());
        self.lock_use.time_next_hold();
        self.guard(state, held)
    }

    /// Locks the state even if offloaded work is in progress.
    fn lock_anyway(&self) -> RwLockWriteGuard<'_, PartitionState> {
        self.state.try_write().unwrap_or_else(|| self.lock_use.wait(|| self.state.write()))
    }

    pub(crate) fn offload_state(&self) -> &OffloadState {
        &self.offload_state
    }

    /// The last entry that this replica has applied completely.
    pub fn last_applied(&self) -> Option<LogId> {
        self.read_or_summary(|state| state.applied, |summary| summary.applied)
    }

    /// Starts `task` on this core.
    pub fn spawn_task(&self, task: impl Future<Output = ()> + Send + 'static) {
        (self.env.spawn)(Box::pin(task));
    }

    /// Offloads `work` to a thread that serves no connections.
    pub fn offload(&self, work: impl FnOnce() + Send + 'static) {
        (self.env.work)(Box::new(work));
    }

    #[inline(always)]
    fn guard<'a>(&'a self, mut state: RwLockWriteGuard<'a, PartitionState>, held: LockRecord) -> PartitionGuard<'a> {
        self.pending_reads.apply(&mut state);
        PartitionGuard { partition: self, state, since: self.lock_use.taken(), _held: held }
    }

    /// Use of this partition's lock and proposer.
    pub fn contention(&self) -> Contention {
        let (sub_batches_kept, sub_batches_crossed) = self.crossings.stats();
        Contention {
            shared_reads: self.pending_reads.total(),
            sub_batches_kept,
            sub_batches_crossed,
            ..[&self.lock_use, &self.pending_reads.lock_use].into_iter().map(LockUse::stats).sum()
        }
    }

    /// An estimate of the time for which the exclusive lock has been held so far.
    pub fn held_ns(&self) -> u64 {
        self.lock_use.held_ns()
    }

    /// The same for shared holds, summed over all readers.
    pub fn shared_ns(&self) -> u64 {
        self.pending_reads.lock_use.held_ns()
    }

    /// Lets `ask` prefetch items that are about to be looked up. Does nothing during an exclusive hold.
    #[inline(always)]
    pub fn prefetch(&self, ask: impl FnOnce(&Keyspace)) {
        if let Some(state) = self.state.try_read() {
            ask(&state.keyspace);
        }
    }

    /// Whether this node has no replica. Unlike [`Partition::role`], it takes no lock.
    #[inline]
    pub fn is_absent(&self) -> bool {
        self.absent.load(Ordering::Acquire)
    }

    /// The keys that this replica holds.
    pub fn extent(&self) -> Extent {
        self.read_or_summary(|state| state.keyspace.extent(), |summary| summary.extent)
    }

    /// The partition map epoch of this replica.
    pub fn map_epoch(&self) -> PartitionMapEpoch {
        self.read_or_summary(|state| state.keyspace.map_epoch(), |summary| summary.map_epoch)
    }

    /// The idle time of the next eviction victim; `None` if unknown.
    pub fn unused(&self, now: Tick) -> Option<Duration> {
        self.oldest_access().map(|last| Duration::from_millis(ms_of(now.saturating_sub(last))))
    }

    /// Its last access.
    pub(super) fn oldest_access(&self) -> Option<Tick> {
        self.enter().and_then(|mut state| rank::oldest_access(&mut state))
    }

    /// The memory that no eviction can free. `None` while the partition is busy.
    pub fn unevictable_bytes(&self) -> Option<usize> {
        let protected = (self.protected.lock().bytes() as usize).min(self.memory_bytes());
        self.enter().map(|state| state.keyspace.unevictable_bytes().max(protected))
    }

    /// See [`Keyspace::spared_bytes`](larder_keyspace::Keyspace::spared_bytes). `None` while the partition is busy.
    pub fn spared_bytes(&self) -> Option<usize> {
        self.enter().map(|state| state.keyspace.spared_bytes())
    }

    /// Bytes of the keyspace, as of the last release of the lock.
    pub fn memory_bytes(&self) -> usize {
        self.footprint.data_bytes() + self.footprint.pre_image_bytes()
    }

    pub fn log_bytes(&self) -> usize {
        self.footprint.log_bytes.load(Ordering::Relaxed)
    }

    /// The counter for the bytes of the group's log.
    pub(crate) fn log_account(&self) -> Arc<AtomicUsize> {
        Arc::clone(&self.footprint.log_bytes)
    }

    /// Whether this replica may serve reads locally, as far as is known without the lock: it is solo, or its lease
    /// holds at boot time `now_ns`.
    #[inline]
    pub fn may_answer_alone(&self, now_ns: u64) -> bool {
        self.is_likely_solo() || now_ns < self.lease_until_ns()
    }

    /// Whether a command is likely to run on this replica without a log entry, so that prefetching pays.
    #[inline]
    pub fn is_likely_local(&self, writes: bool, now_ns: u64) -> bool {
        self.is_likely_solo() || !writes && (now_ns < self.lease_until_ns() || self.read_hints.is_wanted(now_ns))
    }

    #[inline]
    fn is_likely_solo(&self) -> bool {
        self.is_alone() && !self.is_absent()
    }

    /// Whether this node has no group for the partition.
    #[inline]
    pub(crate) fn is_alone(&self) -> bool {
        !self.grouped.load(Ordering::Relaxed)
    }

    /// Whether this node is loading the partition's initial items.
    pub fn is_loading(&self) -> bool {
        self.loading.load(Ordering::Relaxed)
    }

    pub fn set_loading(&self, loading: bool) {
        self.loading.store(loading, Ordering::Relaxed);
    }

    /// Whether its generation has too few voters yet to acknowledge a write.
    pub fn is_rebuilding(&self) -> bool {
        self.rebuilding.load(Ordering::Acquire)
    }

    pub fn set_rebuilding(&self, rebuilding: bool) {
        self.rebuilding.store(rebuilding, Ordering::Release);
    }

    /// Whether the leader may serve reads locally at boot time `now_ns`. Read that time after the socket read that
    /// delivered the command: with an earlier one, the lease could seem to hold although another leader has accepted
    /// writes.
    #[inline]
    pub fn lease_holds(&self, now_ns: u64) -> bool {
        now_ns < self.lease_until_ns()
            && self.has_node_lease(now_ns)
            && self.announced_index.load(Ordering::Acquire) <= self.applied_index.load(Ordering::Acquire)
    }

    #[inline]
    pub(crate) fn lease_until_ns(&self) -> u64 {
        self.lease_until_ns.load(Ordering::Acquire)
    }

    /// Sets the end of the lease; 0 ends it now.
    pub(crate) fn set_lease(&self, until_ns: u64) {
        self.lease_until_ns.store(until_ns, Ordering::SeqCst);
    }

    /// Hands a sub-batch to the partition's proposer. The outcome comes through `share.done`.
    pub fn propose(&self, sub_batch: SubBatch) {
        match &*self.proposals.read() {
            Some(proposals) => {
                self.crossings.count();
                proposals.push(sub_batch);
            }
            None => {
                let _ = sub_batch.done.send(SubBatchOutcome::Refused(Refusal::NoReplica));
            }
        }
    }

    /// Like [`Partition::propose`], for a sub-batch that [may wait](PartitionState::may_apply_lazily).
    pub fn propose_lazily(&self, sub_batch: SubBatch) {
        match &*self.proposals.read() {
            Some(proposals) => proposals.push_lazy(sub_batch),
            None => drop(sub_batch.done.send(SubBatchOutcome::Refused(Refusal::NoReplica))),
        }
    }

    /// Has lazy sub-batches proposed now.
    pub(super) fn hurry(&self) {
        self.proposals.read().iter().for_each(|proposals| proposals.hurry());
    }

    /// Like [`Partition::propose`], but ahead of the sub-batches that wait: for mutations that free memory.
    pub(super) fn propose_first(&self, sub_batch: SubBatch) {
        match &*self.proposals.read() {
            Some(proposals) => proposals.push_first(sub_batch),
            None => {
                let _ = sub_batch.done.send(SubBatchOutcome::Refused(Refusal::NoReplica));
            }
        }
    }

    /// Index of the last entry of the log and, for each follower, the index up to which it is known to have the log.
    /// `None` if this replica does not lead. A solo partition has no followers.
    pub fn followers(&self) -> Option<(u64, Vec<u64>)> {
        match self.role() {
            Role::Solo => Some((0, Vec::new())),
            Role::Leader => self.replicas.read().as_ref()?.upgrade()?.followers(),
            Role::Follower(_) | Role::Absent => None,
        }
    }

    /// Sends this follower's access log to the leader, and waits briefly until the leader's read index is applied.
    pub async fn sync_with_leader(&self) {
        let group = self.replicas.read().as_ref().and_then(Weak::upgrade);
        if let Some(group) = group {
            group.sync_with_leader().await;
        }
    }

    /// Connects a group that starts, for [`Partition::followers`].
    pub(crate) fn set_followers(&self, replicas: Weak<dyn Followers>) {
        *self.replicas.write() = Some(replicas);
    }

    /// Notes that the group's proposer runs on this thread.
    pub(crate) fn set_proposer_thread(&self) {
        self.crossings.set_home_thread();
    }

    /// Connects the proposer of a group that starts, or disconnects that of one that stops.
    pub(crate) fn set_proposals(&self, proposals: Option<Arc<dyn Proposals>>) {
        self.grouped.store(proposals.is_some(), Ordering::Relaxed);
        if let Some(old) = std::mem::replace(&mut *self.proposals.write(), proposals) {
            old.close();
        }
    }
}
