//! The memory budget: free memory on this node and on the nodes of its peer replicas, less the entries in flight to
//! them.
//!
//! ```text
//! proposer --asks--> this node: limit - (items + logs + clients) - entries proposed and not applied yet
//!             |
//!             +----> partition: the free memory that each peer replica reported with its last acknowledgement
//!                               - entries proposed just now, which they may not have counted yet
//! ```
//! An entry that may allocate is proposed only if it fits on the leader's node and on every replica that reported
//! recently. Otherwise it waits, and evictions (which need no memory) go ahead of it. Eviction keeps a reserve free. An
//! entry that needs more registers a [`Demand`], which is also reported to the leaders of the other replicas on this
//! node.
//!
//! A limit that is set below current usage takes effect gradually: see [`Ceiling`].

use super::ceiling::{Ceiling, next_step};
use super::demand::{Demand, Demands};
use super::peers::{PeerReport, ReportedMemory};
use super::quota::DatabaseQuotas;
use crate::partition::Partition;
use crate::partition::PartitionTable;
use crate::partition::maintenance::compression::SHORT_FROM;
use crate::partition::min_replicas::MinReplicas;
use larder_keyspace::compression::Compressor;
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use tokio::sync::Notify;

/// Approximate overhead of an item, and of a log entry.
pub(crate) const OVERHEAD_BYTES: usize = 160;
/// Resident memory may exceed the limit by 1/64 of it before the excess counts as used.
const SLACK_DIVISOR: usize = 64;
/// The minimum slack, so that a small node does not evict because of noise.
const SLACK_BYTES_MIN: usize = 2 * 1024 * 1024;
/// The excess counts up to 1/4 of the limit: beyond that, more eviction does not help.
const HELD_MAX_DIVISOR: usize = 4;
/// The excess that counts changes by at most 1/64 of the limit per measurement, since freed memory returns to the
/// system only a moment later.
const HELD_STEP_DIVISOR: usize = 64;
/// Consecutive measurements that may show an excess before it counts. The allocator returns memory within four.
const TOO_LARGE_MAX: usize = 6;
/// An entry that costs more than this contains a large command: small commands never add up to it.
pub(super) const LONG_COST_BYTES: usize = 256 * 1024;
/// Incomplete commands and those queued for EXEC cause evictions for at most 1/4 of the limit: a client may be sending
/// a value larger than the limit, which would never fit. When the command is executed, its full size counts.
const CLIENTS_MAX_DIVISOR: usize = 4;
/// Other replicas may take two of these windows to account for a proposed entry.
const WINDOW_NS: u64 = 25_000_000;
/// How long it holds that there was nothing to evict: two passes of maintenance.
const EXHAUSTED_NS: u64 = 200_000_000;

/// A node's memory budget: its limit, and everything that counts against it.
#[derive(Default)]
pub struct MemoryBudget {
    pub(super) partitions: Arc<PartitionTable>,
    limit_bytes: AtomicUsize,
    ceiling: Ceiling,
    /// Per-database quotas.
    pub(crate) database_quotas: DatabaseQuotas,
    demands: Arc<Demands>,
    /// Memory that is neither items nor logs, such as buffers of clients.
    overhead_bytes: AtomicUsize,
    clients_bytes: Arc<AtomicUsize>,
    /// Freed memory that the allocator has not returned to the system, as far as it exceeds the slack.
    held_bytes: AtomicUsize,
    /// How many measurements in a row found too much resident memory.
    too_large: AtomicUsize,
    /// Cost of the entries that this node's leaders have proposed and that are not applied yet.
    in_flight_bytes: AtomicUsize,
    recent: Mutex<Recent>,
    /// Whether the policy allows evictions.
    evicts: AtomicBool,
    /// Boot time at which there was last nothing to evict.
    nothing_ns: AtomicU64,
    /// Whether no victim was found since.
    lacks_victims: AtomicBool,
    /// Boot time at which there was last nothing to evict in the partitions that this node leads.
    pub(in crate::partition) nothing_led_ns: AtomicU64,
    /// The boot time until which waits for memory are short, since one has just ended in vain.
    pub(super) futile_until_ns: AtomicU64,
    /// The boot time until which keys are evicted even for followers that lag, since a write has waited too long.
    pub(super) impatient_until_ns: AtomicU64,
    /// Wakes maintenance to evict.
    eviction_requested: Notify,
    pub eviction_fence: super::eviction_fence::EvictionFence,
    pub compressor: Arc<Compressor>,
    /// Whether compression is likely to free memory if that is short.
    expects_compression: AtomicBool,

    /// Whether the disk is too full for the WAL, if there is one.
    is_log_full: OnceLock<Arc<AtomicBool>>,
    /// Whether this node's WAL is the only one that records its writes.
    logs_alone: AtomicBool,
    /// The followers that writes require.
    pub min_replicas: MinReplicas,
    pub headroom: super::address_space::Headroom,
}

/// Cost of the entries proposed in this window and the one before.
#[derive(Debug, Default)]
struct Recent {
    window: u64,
    this: usize,
    before: usize,
}

impl Recent {
    fn turn(&mut self, now_ns: u64) {
        let window = now_ns / WINDOW_NS;
        if window != self.window {
            self.before = if window == self.window + 1 { self.this } else { 0 };
            (self.this, self.window) = (0, window);
        }
    }

    fn forget(&mut self, cost: usize) {
        let rest = cost.saturating_sub(self.this);
        self.this = self.this.saturating_sub(cost);
        self.before = self.before.saturating_sub(rest);
    }
}

impl MemoryBudget {
    /// The memory budget of a node with these partitions, initially unlimited.
    pub fn new(partitions: &Arc<PartitionTable>) -> Arc<Self> {
        Self::with_compressor(partitions, Arc::default())
    }

    pub fn with_compressor(partitions: &Arc<PartitionTable>, compressor: Arc<Compressor>) -> Arc<Self> {
        Arc::new(Self { partitions: Arc::clone(partitions), compressor, ..Self::default() })
    }

    pub(in crate::partition) fn expect_compression(&self, is_expected: bool) {
        self.expects_compression.store(is_expected, Ordering::Relaxed);
    }

    pub(in crate::partition) fn expects_compression(&self) -> bool {
        self.expects_compression.load(Ordering::Relaxed)
    }

    /// Whether compression is about to free memory on this node, so that an entry should wait even without eviction.
    pub(crate) fn awaits_compression(&self) -> bool {
        self.expects_compression()
            && self.limit_bytes() > 0
            && self.used_bytes() as f64 > SHORT_FROM * self.limit_bytes() as f64
    }

    /// The bytes that this node lacks for its reserve and the largest waiting entry.
    pub(in crate::partition) fn own_shortfall_bytes(&self) -> usize {
        (self.used_bytes() + self.reserve_bytes() + self.demand_bytes()).saturating_sub(self.allowed_bytes())
    }

    /// Refuses writes while `is_log_full` is set and [no other node](Self::set_logs_alone) could log them.
    pub fn watch_disk(&self, is_log_full: Arc<AtomicBool>) {
        let _ = self.is_log_full.set(is_log_full);
    }

    /// Sets whether this node's WAL is the only one that records its writes.
    pub fn set_logs_alone(&self, alone: bool) {
        self.logs_alone.store(alone, Ordering::Relaxed);
    }

    /// Whether no change can be logged, since this node's disk is full.
    #[inline]
    pub fn is_disk_full(&self) -> bool {
        self.is_log_full.get().is_some_and(|full| full.load(Ordering::Relaxed))
            && self.logs_alone.load(Ordering::Relaxed)
    }

    /// Sets the limit; 0 means none. If more is in use and the policy allows evictions, the surplus is evicted in
    /// slices.
    pub fn set_limit_bytes(&self, bytes: usize) {
        let before = self.limit_bytes.swap(bytes, Ordering::Relaxed);
        let is_lowered = bytes != 0 && (before == 0 || bytes < before);
        if is_lowered {
            let used = if self.may_be_freed() { self.used_bytes() + self.reserve_bytes() } else { 0 };
            self.ceiling.set(used);
        }
    }

    /// The limit; 0 where there is none.
    pub fn limit_bytes(&self) -> usize {
        self.limit_bytes.load(Ordering::Relaxed)
    }

    /// The effective limit: the configured one, or more while a surplus is being evicted.
    fn allowed_bytes(&self) -> usize {
        match self.limit_bytes() {
            0 => usize::MAX,
            limit if self.may_be_freed() => self.ceiling.above(limit),
            limit => limit,
        }
    }

    /// Whether `bytes` more may be used.
    pub(crate) fn has(&self, bytes: usize) -> bool {
        self.used_bytes() + bytes <= self.allowed_bytes()
    }

    /// Lowers the ceiling by one step, which makes the surplus evictable. Returns false once the limit itself applies.
    pub(in crate::partition) fn lower_ceiling(&self) -> bool {
        self.ceiling.lower(next_step(self.used_bytes(), self.reserve_bytes()), self.limit_bytes())
    }

    /// Makes the limit itself apply. Call this when nothing more can be evicted.
    pub(in crate::partition) fn drop_ceiling(&self) {
        self.ceiling.set(0);
    }

    /// The counter that clients with large buffers update directly, so that these count at once.
    pub fn clients(&self) -> Arc<AtomicUsize> {
        Arc::clone(&self.clients_bytes)
    }

    /// Sets how much memory counts besides items, logs and [`MemoryBudget::clients`].
    pub fn set_overhead_bytes(&self, bytes: usize) {
        self.overhead_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Records the process's resident memory, less its baseline without items. The excess over limit and slack counts
    /// as used, so that eviction makes up for fragmentation: after value sizes have changed, pages remain that hold a
    /// single old value.
    ///
    /// Returns true if freed memory should be returned to the system at once. That takes a few measurements, so only a
    /// lasting excess counts.
    pub fn record_resident_bytes(&self, resident: usize) -> bool {
        // While a surplus is being evicted, the ceiling stands in for the limit.
        let limit = self.limit_bytes();
        let allowed = if limit == 0 { 0 } else { self.allowed_bytes() };
        let held = self.held_bytes.load(Ordering::Relaxed);
        // Client memory that does not count must not cause evictions here either.
        let uncounted = self.clients_bytes.load(Ordering::Relaxed).saturating_sub(self.clients_counted());
        let resident = resident.saturating_sub(uncounted + self.solo_reader_bytes());
        let slack = (limit / SLACK_DIVISOR).max(SLACK_BYTES_MIN);
        // Hysteresis: nothing changes between the two bounds. Eviction frees a page only when it empties it, so
        // resident memory follows late and not in proportion. A single bound caused repeated bursts of useless
        // eviction.
        let (least, most) = (allowed + slack / 2, allowed + slack);
        let step = limit / HELD_STEP_DIVISOR;
        let too_large = if resident > most { self.too_large.load(Ordering::Relaxed) + 1 } else { 0 };
        self.too_large.store(too_large, Ordering::Relaxed);
        let held_now = if limit == 0 || !self.may_be_freed() {
            0
        } else if too_large > TOO_LARGE_MAX && !self.lacks_victims.load(Ordering::Relaxed) {
            (held + (resident - most).min(step)).min(limit / HELD_MAX_DIVISOR)
        } else if too_large > 0 {
            held
        } else {
            held.saturating_sub(least.saturating_sub(resident).min(step))
        };
        self.held_bytes.store(held_now, Ordering::Relaxed);
        if held_now > held {
            self.request_eviction();
        }
        limit != 0 && resident > least
    }

    /// Bytes that count against the limit.
    pub fn used_bytes(&self) -> usize {
        let partitions = self.partitions.iter().map(|partition| partition.memory_bytes() + partition.log_bytes());
        partitions.sum::<usize>()
            + self.compressor.memory_bytes()
            + self.overhead_bytes.load(Ordering::Relaxed)
            + self.clients_counted()
            + self.held_bytes.load(Ordering::Relaxed)
    }

    fn solo_reader_bytes(&self) -> usize {
        self.partitions.iter().map(|partition| partition.solo_reader_bytes.load(Ordering::Relaxed)).sum()
    }

    /// Whether a replica that is being loaded, and has `bytes` so far, must compress its values. They may all belong
    /// to the database with the smallest quota.
    pub(crate) fn must_compress_load(&self, bytes: u64) -> bool {
        let quotas = self.database_quotas.all();
        let limits = quotas.iter().map(|own| own.quota.limit_bytes).chain([self.limit_bytes()]);
        let limit = limits.filter(|bytes| *bytes > 0).min().unwrap_or(0);
        self.compressor.is_needed_for(self.used_bytes() as u64 + bytes, limit as u64)
    }

    /// The counted part of large client buffers. If the policy allows eviction, it is capped at a fraction of the
    /// limit.
    fn clients_counted(&self) -> usize {
        let all = self.clients_bytes.load(Ordering::Relaxed);
        match self.limit_bytes() {
            0 => all,
            limit if self.may_be_freed() => all.min(limit / CLIENTS_MAX_DIVISOR),
            _ => all,
        }
    }

    /// Whether client buffers alone exceed the limit.
    pub(in crate::partition) fn is_full_of_clients(&self) -> bool {
        self.is_beyond_limit(self.clients_bytes.load(Ordering::Relaxed))
    }

    /// Bytes that are neither used nor reserved for entries; `u64::MAX` without a limit. Replicas report this with
    /// every acknowledgement.
    pub fn free_bytes(&self) -> u64 {
        if self.limit_bytes() == 0 {
            return u64::MAX;
        }
        let taken = self.used_bytes() + self.in_flight_bytes.load(Ordering::Relaxed);
        self.allowed_bytes().saturating_sub(taken) as u64
    }

    /// Bytes that the largest waiting entry needs; 0 if none waits. Reported together with
    /// [`MemoryBudget::free_bytes`].
    pub(crate) fn demand_bytes(&self) -> usize {
        self.demands.most_bytes()
    }

    /// Bytes to keep free below the limit, so that writes need not wait for eviction, and to cover entries that
    /// replicas have not accounted for yet. If only other nodes have a limit, this node's usage stands in for it.
    pub fn reserve_bytes(&self) -> usize {
        let limit = match self.limit_bytes() {
            0 => self.used_bytes(),
            limit => limit,
        };
        reserve_of(limit, self.is_alone())
    }

    /// Whether any database has a limit of its own.
    #[inline]
    pub fn limits_databases(&self) -> bool {
        self.database_quotas.has_limits()
    }

    /// Whether no partition here is in a group.
    pub(crate) fn is_alone(&self) -> bool {
        self.partitions.iter().all(|partition| partition.is_alone())
    }

    /// Sets whether the policy allows evictions.
    pub fn set_evicts(&self, evicts: bool) {
        self.evicts.store(evicts, Ordering::Relaxed);
    }

    /// Whether evictions may free memory, so that it makes sense to wait.
    pub fn may_be_freed(&self) -> bool {
        self.evicts.load(Ordering::Relaxed)
    }

    /// Requests eviction.
    pub(crate) fn request_eviction(&self) {
        self.eviction_requested.notify_one();
    }

    /// Resolves when eviction is requested.
    pub async fn eviction_requested(&self) {
        self.eviction_requested.notified().await;
    }

    /// How many bytes must be freed to restore the reserve or to fit the largest waiting entry: on this node, or at
    /// another replica of a partition that this node leads, whichever lacks more.
    pub(in crate::partition) fn shortfall_bytes(&self, now_ns: u64) -> usize {
        if self.is_limited(now_ns) {
            self.short_of(self.reserve_bytes(), self.demand_bytes(), |replica| replica.demand, now_ns)
        } else {
            0
        }
    }

    /// The urgent shortfall: for half the reserve, and for overdue demands. Any leader evicts for it, regardless of the
    /// order.
    pub(in crate::partition) fn urgent_bytes(&self, now_ns: u64) -> usize {
        self.short_of(self.reserve_bytes() / 2, self.demands.urgent_bytes(now_ns), |_| 0, now_ns)
    }

    /// Whether this node has a limit, or another node with a replica of a partition that is led here.
    pub(crate) fn is_limited(&self, now_ns: u64) -> bool {
        self.limit_bytes() != 0 || self.replicas_free_bytes(now_ns).is_some()
    }

    fn replicas_free_bytes(&self, now_ns: u64) -> Option<u64> {
        self.partitions.iter().filter_map(|partition| partition.peer_memory.free_bytes(now_ns)).min()
    }

    /// The latest report of each other node. That of an idle partition may show a shortfall which evictions have made
    /// up for already, and would cause more of them until its next heartbeat.
    fn latest_reports(&self, now_ns: u64) -> SmallVec<[PeerReport; 8]> {
        let mut latest: SmallVec<[PeerReport; 8]> = SmallVec::new();
        for partition in self.partitions.iter() {
            partition.peer_memory.each(now_ns, |report| match latest.iter_mut().find(|it| it.node == report.node) {
                Some(known) => {
                    let evicted_bytes = known.evicted_bytes + report.evicted_bytes;
                    *known = PeerReport { evicted_bytes, ..if known.at_ns < report.at_ns { report } else { *known } };
                }
                None => latest.push(report),
            });
        }
        latest
    }

    /// If this node has plenty of room: for each partition, whether evicting from it helps a node that has not.
    pub(in crate::partition) fn helpful_partitions(&self, now_ns: u64) -> Option<Vec<bool>> {
        let plenty = (self.used_bytes() / 8 + 2 * self.demand_bytes()).max(2 * self.reserve_bytes()) as u64;
        if self.free_bytes() < plenty {
            return None;
        }
        let mut short = self.latest_reports(now_ns);
        short.retain(|it| it.memory.free < plenty + it.memory.demand as u64);
        let helps = |partition: &Arc<Partition>| {
            let mut helps = false;
            partition.peer_memory.each(now_ns, |report| helps |= short.iter().any(|it| it.node == report.node));
            helps
        };
        Some(self.partitions.iter().map(helps).collect())
    }

    fn backlog_bytes(&self, now_ns: u64) -> usize {
        self.partitions.iter().map(|it| it.peer_memory.backlog_bytes(it.log_bytes(), now_ns)).sum()
    }

    fn is_patient(&self, now_ns: u64) -> bool {
        now_ns >= self.impatient_until_ns.load(Ordering::Relaxed)
    }

    /// Whether memory will become free once a follower has caught up.
    pub(super) fn awaits_followers(&self, now_ns: u64) -> bool {
        let is_behind = |it: &PeerReport| it.memory.is_compressing || it.evicted_bytes > 0;
        self.backlog_bytes(now_ns) > 0 || self.latest_reports(now_ns).iter().any(is_behind)
    }

    fn short_of(&self, reserve: usize, demand: usize, theirs: impl Fn(ReportedMemory) -> usize, now_ns: u64) -> usize {
        // Small entries are covered by the reserve. For a large one, half of the reserve stays free besides.
        let wanted = |demand: usize| if demand == 0 { reserve } else { reserve.max(demand + reserve / 2) };
        let mut short = match self.limit_bytes() {
            0 => 0,
            _ => (self.used_bytes() + wanted(demand)).saturating_sub(self.allowed_bytes()),
        };
        if short > 0 && self.may_be_freed() {
            // A victim's memory moves to an open snapshot reader. Evicting for that would empty the cache.
            short = short.saturating_sub(self.solo_reader_bytes());
        }
        let is_patient = self.is_patient(now_ns);
        if short > 0 && is_patient {
            short = short.saturating_sub(self.backlog_bytes(now_ns));
        }
        for PeerReport { memory, evicted_bytes, .. } in self.latest_reports(now_ns) {
            if !(memory.is_compressing && is_patient) {
                let free = memory.free as usize + evicted_bytes;
                short = short.max(wanted(demand.max(theirs(memory))).saturating_sub(free));
            }
        }
        short
    }

    /// The memory that an entry of `bytes` in `commands` may cost each replica: as items and, until compaction, in the
    /// log. In the log, a very large entry counts as at most a quarter of the limit, since it is alone there and is
    /// compacted at once.
    pub(crate) fn cost(&self, bytes: usize, commands: u32) -> usize {
        let logged = match self.limit_bytes() {
            0 => bytes,
            limit => bytes.min(limit / 4),
        };
        bytes + logged + OVERHEAD_BYTES * (1 + commands as usize)
    }

    /// Whether `bytes` are more than the whole limit.
    pub(crate) fn is_beyond_limit(&self, bytes: usize) -> bool {
        self.limit_bytes() != 0 && bytes > self.limit_bytes()
    }

    /// Whether entries wait for memory, here or at another replica of a partition that this node leads.
    pub(in crate::partition) fn is_waited_for(&self, now_ns: u64) -> bool {
        self.demand_bytes() > 0 || self.latest_reports(now_ns).iter().any(|it| it.memory.demand > 0)
    }

    /// Registers an entry that needs `cost` bytes, until the demand is dropped.
    pub(crate) fn demand(&self, cost: usize, now_ns: u64) -> Demand {
        Demand::new(&self.demands, cost, now_ns)
    }

    /// Notes that there was nothing left to evict at boot time `now_ns`.
    pub(in crate::partition) fn found_nothing(&self, now_ns: u64) {
        self.nothing_ns.store(now_ns, Ordering::Relaxed);
        self.lacks_victims.store(true, Ordering::Relaxed);
    }

    /// Notes that there is something to evict, or may be.
    pub(in crate::partition) fn found_victims(&self) {
        self.lacks_victims.store(false, Ordering::Relaxed);
    }

    /// Whether a search after `since_ns` found no victim in the partitions led here, and no entry is bringing one.
    pub(super) fn leads_no_victims_since(&self, since_ns: u64) -> bool {
        self.nothing_led_ns.load(Ordering::Relaxed) > since_ns && self.in_flight_bytes.load(Ordering::Relaxed) == 0
    }

    /// Whether there was nothing left to evict at some time after `since_ns`.
    pub(super) fn found_nothing_since(&self, since_ns: u64) -> bool {
        self.nothing_ns.load(Ordering::Relaxed) > since_ns
    }

    /// Whether the node is full of items that cannot be evicted, rather than of logs and buffers, which pass.
    pub(crate) fn is_exhausted(&self, now_ns: impl FnOnce() -> u64) -> bool {
        self.lacks_victims.load(Ordering::Relaxed)
            && self.found_nothing_since(now_ns().saturating_sub(EXHAUSTED_NS))
            && self.partitions.iter().map(|it| it.memory_bytes()).sum::<usize>() >= self.limit_bytes() / 3 * 2
    }

    /// Reserves memory for an entry of `partition` at boot time `now_ns`, if there is enough here and at the other
    /// replicas. The caller gives it back when the entry is applied.
    pub(crate) fn take(&self, partition: &Partition, cost: usize, now_ns: u64) -> bool {
        if self.free_bytes() < cost as u64 {
            return false;
        }
        if let Some(free) = partition.peer_memory.free_bytes(now_ns) {
            let mut recent = self.recent.lock();
            recent.turn(now_ns);
            if free < (recent.this + recent.before + cost) as u64 {
                return false;
            }
            recent.this += cost;
        }
        self.take_anyway(cost);
        true
    }

    /// Reserves memory for an entry that is proposed even if it does not fit.
    pub(crate) fn take_anyway(&self, cost: usize) {
        self.in_flight_bytes.fetch_add(cost, Ordering::Relaxed);
    }

    /// Gives back the memory reserved for an entry, which is applied here, or never will be.
    pub(crate) fn give_back(&self, cost: usize) {
        if cost > LONG_COST_BYTES {
            // The replicas account for it by now. Counting it here as well would make other entries wait needlessly.
            self.recent.lock().forget(cost);
        }
        if cost > 0 {
            self.found_victims();
            self.nothing_led_ns.store(0, Ordering::Relaxed);
        }
        self.in_flight_bytes.fetch_sub(cost, Ordering::Relaxed);
    }
}

/// The part of a limit that eviction keeps free. It is smaller on a node that `is_alone`.
pub(in crate::partition) fn reserve_of(limit: usize, is_alone: bool) -> usize {
    if is_alone { (limit / 256).min(1024 * 1024) } else { (limit / 32).min(8 * 1024 * 1024) }
}

#[cfg(test)]
#[path = "budget_tests.rs"]
mod tests;
