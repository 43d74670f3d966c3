//! The memory budget of a node: its limit, and the counters from which its [`Account`] is made.
//!
//! ```text
//! proposer --asks--> this node:     limit - what is charged     - entries proposed and not applied yet
//!             +----> each follower: its limit for data - its data as measured here - the same entries
//! ```
//! An entry that may allocate is proposed only if it fits on all these nodes. Otherwise it waits, and evictions (which
//! need no memory) go ahead of it. Eviction keeps a reserve free. An entry that needs more registers a [`Demand`],
//! which is also reported to the leaders of the other replicas on this node.
//!
//! A limit that is set below current usage takes effect gradually, and so do fragmentation and a
//! [reservation](super::reservation): see [`Ceiling`].

use super::account::{Account, Room, WorkingKind, WorkingMemory, reserve_of};
use super::ceiling::{Ceiling, next_step};
use super::demand::{Demand, Demands};
use super::fragmentation::{Fragmentation, bytes_of_groups};
use super::log_limits::LOG_BYTES_MIN;
use super::peers::Peers;
use super::quota::DatabaseQuotas;
use super::wait::VictimSearch;
use crate::partition::PartitionTable;
use crate::partition::maintenance::compression::SHORT_FROM;
use crate::partition::min_replicas::MinReplicas;
use crate::partition::unsaved::UnsavedPartitions;
use larder_keyspace::compression::Compressor;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use tokio::sync::Notify;

/// Approximate overhead of an item, and of a log entry.
pub(crate) const OVERHEAD_BYTES: usize = 160;
/// The share of working memory is 1/8 of the limit, and at least this.
const SHARE_DIVISOR: usize = 8;
const SHARE_BYTES_MIN: usize = 8 * 1024 * 1024;
/// Maintenance is woken early once 1/8 of a reserve is missing, so that it need not run for each entry.
const WAKE_DIVISOR: usize = 8;
/// How long the result of a search for victims holds: two passes of maintenance.
pub(super) const SEARCH_VALID_NS: u64 = 200_000_000;

/// A node's memory budget: its limit, and everything that counts against it.
#[derive(Default)]
pub struct MemoryBudget {
    pub(super) partitions: Arc<PartitionTable>,
    limit_bytes: AtomicUsize,
    ceiling: Ceiling,
    /// What is kept free for an arriving replica.
    pub(super) reserved: Arc<AtomicUsize>,
    pub(super) stored_max: super::container::StoredMax,
    /// Per-database quotas.
    pub(crate) database_quotas: DatabaseQuotas,
    demands: Arc<Demands>,
    pub(super) peers: Peers,
    /// Whether the share of working memory has no minimum.
    is_scaled_down: AtomicBool,
    /// Open connections, and what is kept for them, such as scripts and tracked keys.
    overhead_bytes: AtomicUsize,
    clients_bytes: Arc<AtomicUsize>,
    messages_bytes: AtomicUsize,
    interpreters_bytes: AtomicUsize,
    searches_bytes: AtomicUsize,
    fragmentation: Fragmentation,
    /// Cost of the entries that this node's leaders have proposed and that are not applied yet.
    in_flight_bytes: AtomicUsize,
    /// Whether the policy allows evictions.
    evicts: AtomicBool,
    /// The searches for victims on this node's own behalf.
    pub(in crate::partition) search: VictimSearch,
    /// Whether the last of them found none.
    pub(in crate::partition) lacks_victims: AtomicBool,
    /// The boot time at which an eviction was last proposed.
    pub(in crate::partition) evicted_ns: AtomicU64,
    /// Whether an entry was applied since the last search for any node.
    pub(in crate::partition) has_new_items: AtomicBool,
    /// The boot time until which waits for memory are short, since one has just ended in vain.
    pub(super) futile_until_ns: AtomicU64,
    /// The boot time until which keys are evicted even for followers that compress, since a write has waited too long.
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
    pub unsaved: UnsavedPartitions,
    pub headroom: super::address_space::Headroom,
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
            && self.charged_bytes() as f64 > SHORT_FROM * self.limit_bytes() as f64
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
        let before = self.limit_bytes();
        // The ceiling comes first. A report of the new limit without it would make the whole surplus urgent.
        if bytes != 0 && (before == 0 || bytes < before) {
            let account = self.account_under(bytes);
            self.ceiling.set(if account.evicts { account.charged() + account.reserve() } else { 0 });
        }
        self.limit_bytes.store(bytes, Ordering::Release);
    }

    /// The limit; 0 where there is none.
    pub fn limit_bytes(&self) -> usize {
        self.limit_bytes.load(Ordering::Acquire)
    }

    pub(super) fn reserved_bytes(&self) -> usize {
        self.reserved.load(Ordering::Relaxed)
    }

    /// What eviction aims at: the limit, less the reservation.
    fn target_bytes(&self) -> usize {
        self.limit_bytes().saturating_sub(self.reserved_bytes())
    }

    /// The effective limit: the target, or more while a surplus is being evicted.
    pub(super) fn allowed_bytes(&self) -> usize {
        match self.limit_bytes() {
            0 => usize::MAX,
            _ if self.may_be_freed() => self.ceiling.above(self.target_bytes()),
            limit => limit,
        }
    }

    /// By how much the effective limit exceeds the target.
    pub(super) fn surplus_bytes(&self) -> usize {
        let target = self.target_bytes();
        if self.limit_bytes() != 0 && self.may_be_freed() { self.ceiling.above(target) - target } else { 0 }
    }

    /// Makes what is in use beyond the target a surplus, which no write waits for.
    pub(crate) fn tolerate_usage(&self) {
        let account = self.account();
        self.ceiling.set(account.charged() + account.reserve());
    }

    /// Whether `bytes` more may be used.
    pub(crate) fn has(&self, bytes: usize) -> bool {
        self.charged_bytes() + bytes <= self.allowed_bytes()
    }

    /// Lowers the ceiling by one step, which makes the surplus evictable. Returns false once the target applies.
    pub(in crate::partition) fn lower_ceiling(&self) -> bool {
        self.ceiling.lower(next_step(self.charged_bytes(), self.reserve_bytes()), self.target_bytes())
    }

    /// Makes the limit itself apply. Call this when nothing more can be evicted.
    pub(in crate::partition) fn drop_ceiling(&self) {
        self.ceiling.set(0);
    }

    /// The counter that clients with large buffers update directly, so that these count at once.
    pub fn clients(&self) -> Arc<AtomicUsize> {
        Arc::clone(&self.clients_bytes)
    }

    /// Sets the memory of open connections, and of what is kept for them.
    pub fn set_overhead_bytes(&self, bytes: usize) {
        self.overhead_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Sets the memory of pub/sub messages that wait to be sent, and of Lua interpreters.
    pub fn set_client_bytes(&self, messages: usize, interpreters: usize) {
        self.messages_bytes.store(messages, Ordering::Relaxed);
        self.interpreters_bytes.store(interpreters, Ordering::Relaxed);
    }

    /// Sets the working memory of searches.
    pub fn set_search_bytes(&self, bytes: usize) {
        self.searches_bytes.store(bytes, Ordering::Relaxed);
        self.fragmentation.note_search_memory(bytes);
    }

    /// Keeps the rows of a running search from being taken for fragmentation.
    pub fn note_large_search(&self) {
        self.fragmentation.note_large_search();
    }

    /// Sets whether keys are migrating. The memory that this takes in passing is not fragmentation.
    pub fn set_migrating(&self, is_migrating: bool) {
        self.fragmentation.set_migrating(is_migrating);
    }

    /// Gives the share of working memory the proportion of a large node, for a simulation with small limits.
    pub fn scale_down(&self) {
        self.is_scaled_down.store(true, Ordering::Relaxed);
    }

    /// Records the process's resident memory, less its baseline without items. Returns true if freed memory should be
    /// returned to the system at once.
    pub fn record_resident_bytes(&self, resident: usize) -> bool {
        let (account, before) = (self.account(), self.fragmentation.bytes());
        // An entry takes memory before a log has it, also while it waits for evictions.
        let unlogged = self.demand_bytes() + self.in_flight_bytes();
        let uncharged = account.used() - account.charged() + self.working_memory().incoming + unlogged;
        let bytes_max = match () {
            () if !account.evicts => 0,
            // Nothing could be evicted for more. Or the excess is of working memory, which is counted only roughly.
            () if self.lacks_victims.load(Ordering::Relaxed) || uncharged > account.share / 2 => before,
            () => account.share,
        };
        let replicas = self.partitions.iter().filter(|partition| !partition.is_absent()).count();
        let working =
            self.fragmentation.working_bytes(uncharged, account.share) + bytes_of_groups(replicas, account.share);
        let (resident, allowed, surplus) =
            (resident.saturating_sub(working), self.allowed_bytes(), self.surplus_bytes());
        // Pages that were freed for an arriving replica are about to be used again.
        let resident_max = allowed.max(account.limit);
        if self.fragmentation.awaits(surplus) {
            return resident > resident_max;
        }
        let is_large =
            self.fragmentation.record(resident, resident_max, bytes_max, account.share.saturating_sub(working));
        if let Some(grown @ 1..) = self.fragmentation.bytes().checked_sub(before) {
            // If the last step is still a surplus, eviction does not keep up. Writes then wait for this one.
            if surplus == 0 {
                let displaced = Account { lasting: account.lasting + grown, ..account }.charged() - account.charged();
                self.ceiling.set(allowed.saturating_add(displaced));
            }
            self.request_eviction();
        }
        is_large
    }

    #[inline]
    pub(super) fn account(&self) -> Account {
        self.account_under(self.limit_bytes())
    }

    #[inline]
    fn account_under(&self, limit: usize) -> Account {
        let load = |bytes: &AtomicUsize| bytes.load(Ordering::Relaxed);
        let has_minimum = limit != 0 && !self.is_scaled_down.load(Ordering::Relaxed);
        let mut account = Account {
            limit,
            share: (limit / SHARE_DIVISOR).max(if has_minimum { SHARE_BYTES_MIN } else { 0 }),
            data: 0,
            fixed: self.compressor.memory_bytes(),
            lasting: load(&self.overhead_bytes) + self.fragmentation.bytes(),
            buffers: load(&self.clients_bytes) + load(&self.messages_bytes),
            optional: load(&self.interpreters_bytes) + load(&self.searches_bytes),
            is_alone: true,
            evicts: self.may_be_freed(),
        };
        let (mut migrating, mut arriving) = (0, 0);
        for partition in self.partitions.iter() {
            let (usual, retained) = partition.footprint.log_parts();
            account.data += partition.footprint.data_bytes();
            account.fixed += usual;
            account.optional += retained + partition.footprint.pre_image_bytes();
            migrating += partition.footprint.migrating_bytes();
            arriving += partition.footprint.arriving_bytes();
            account.is_alone &= partition.is_alone();
        }
        // Keys are evicted for the part of an arriving item that the share cannot hold.
        let excess = arriving.saturating_sub(account.share);
        account.optional += migrating.saturating_sub(excess);
        account.fixed += excess;
        account
    }

    /// All memory in use, but for snapshots that are arriving.
    pub fn used_bytes(&self) -> usize {
        self.account().used()
    }

    /// The part of that which counts against the limit.
    pub fn charged_bytes(&self) -> usize {
        self.account().charged()
    }

    pub fn working_memory(&self) -> WorkingMemory {
        let (account, load) = (self.account(), |bytes: &AtomicUsize| bytes.load(Ordering::Relaxed));
        let mut working = WorkingMemory { share: account.share, pool: account.pool(), ..WorkingMemory::default() };
        working.held[WorkingKind::Interpreters as usize] = load(&self.interpreters_bytes);
        working.held[WorkingKind::Searches as usize] = load(&self.searches_bytes);
        working.held[WorkingKind::Clients as usize] = account.buffers;
        for footprint in self.partitions.iter().map(|partition| &partition.footprint) {
            // The claims of a group that has stopped end with its log.
            let retained = footprint.log_parts().1;
            working.held[WorkingKind::PreImages as usize] += footprint.pre_image_bytes();
            working.held[WorkingKind::AbsentLogs as usize] += load(&footprint.absent_bytes).min(retained);
            working.held[WorkingKind::CatchUpLogs as usize] += load(&footprint.catch_up_bytes).min(retained);
            working.incoming += load(&footprint.incoming_bytes);
        }
        working
    }

    /// This node's room for data; `None` without a limit.
    #[inline]
    pub(crate) fn room(&self) -> Option<Room> {
        (self.limit_bytes() != 0).then(|| {
            let (account, allowed) = (self.account(), isize::try_from(self.allowed_bytes()).unwrap_or(isize::MAX));
            let free = allowed.saturating_sub_unsigned(account.charged());
            Room { free, reserve: account.reserve(), demand: self.demand_bytes(), surplus: 0 }
        })
    }

    /// The bytes that this node lacks for its reserve and the largest waiting entry.
    #[inline]
    pub(in crate::partition) fn shortfall_bytes(&self) -> usize {
        if self.spare_bytes() > 0 { 0 } else { self.room().map_or(0, |room| room.shortfall()) }
    }

    /// A lower bound of this node's room beyond its reserve and the largest waiting entry. Unlike [`Self::room`] it
    /// visits no partition, so it answers most questions while the node is not full.
    #[inline]
    pub(super) fn spare_bytes(&self) -> usize {
        let (limit, load) = (self.limit_bytes(), |bytes: &AtomicUsize| bytes.load(Ordering::Relaxed));
        if limit == 0 {
            return usize::MAX;
        }
        let stored = self.partitions.bytes_bound() + self.compressor.memory_bytes();
        let lasting = load(&self.overhead_bytes) + self.fragmentation.bytes();
        let buffers = load(&self.clients_bytes) + load(&self.messages_bytes);
        let kept_free = reserve_of(limit, false) + self.demand_bytes() + self.reserved_bytes();
        limit.saturating_sub(stored + lasting + buffers + kept_free)
    }

    /// Whether a replica that is being loaded, and has `bytes` so far, must compress its values. They may all belong
    /// to the database with the smallest quota.
    pub(crate) fn must_compress_load(&self, bytes: u64) -> bool {
        let quotas = self.database_quotas.all();
        let limits = quotas.iter().map(|own| own.quota.limit_bytes).chain([self.limit_bytes()]);
        let limit = limits.filter(|bytes| *bytes > 0).min().unwrap_or(0);
        self.compressor.is_needed_for(self.charged_bytes() as u64 + bytes, limit as u64)
    }

    /// Whether client buffers alone exceed the limit.
    pub(in crate::partition) fn is_full_of_clients(&self) -> bool {
        self.is_beyond_limit(self.clients_bytes.load(Ordering::Relaxed))
    }

    /// The memory that is reserved for entries which are not applied yet.
    pub fn in_flight_bytes(&self) -> usize {
        self.in_flight_bytes.load(Ordering::Relaxed)
    }

    /// Bytes that the largest entry needs which has waited too long for evictions in order.
    pub(in crate::partition) fn overdue_bytes(&self, now_ns: u64) -> usize {
        self.demands.urgent_bytes(now_ns)
    }

    /// Bytes that the largest waiting entry needs; 0 if none waits.
    pub(crate) fn demand_bytes(&self) -> usize {
        self.demands.most_bytes()
    }

    /// Bytes to keep free below the limit. If only other nodes have a limit, this node's usage stands in for it.
    pub fn reserve_bytes(&self) -> usize {
        let limit = match self.limit_bytes() {
            0 => self.charged_bytes(),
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

    /// Requests eviction if a node is noticeably short of room.
    pub(super) fn request_eviction_for(&self, room: Room) {
        if room.shortfall() > room.reserve / WAKE_DIVISOR && self.may_be_freed() {
            self.request_eviction();
        }
    }

    /// Whether this node has a limit, or another node with a replica of a partition that is led here.
    pub(crate) fn is_limited(&self) -> bool {
        self.limit_bytes() != 0 || !self.all_limited_followers().is_empty()
    }

    /// The memory that an entry of `bytes` in `commands` may cost each replica: as items and, until compaction, in the
    /// log. What a log holds beyond its threshold is working memory, for which nothing is evicted.
    pub(crate) fn cost(&self, bytes: usize, commands: u32) -> usize {
        let logged = if bytes > LOG_BYTES_MIN { bytes.min(self.log_bytes_max(usize::MAX)) } else { bytes };
        let logged = if self.limit_bytes() == 0 { logged } else { logged.min(self.limit_bytes() / 4) };
        bytes + logged + OVERHEAD_BYTES * (1 + commands as usize)
    }

    /// Whether `bytes` are more than the whole limit.
    pub(crate) fn is_beyond_limit(&self, bytes: usize) -> bool {
        self.limit_bytes() != 0 && bytes > self.limit_bytes()
    }

    /// Whether entries wait for memory, here or at another replica of a partition that this node leads.
    pub(in crate::partition) fn is_waited_for(&self, now_ns: u64) -> bool {
        self.demand_bytes() > 0 || self.all_limited_followers().iter().any(|peer| peer.demand_bytes(now_ns) > 0)
    }

    /// Registers an entry that needs `cost` bytes, until the demand is dropped.
    pub(crate) fn demand(&self, cost: usize, now_ns: u64) -> Demand {
        Demand::new(&self.demands, cost, now_ns)
    }

    /// Whether an entry may have brought a victim since the last search, or is bringing one.
    pub(super) fn may_have_new_items(&self) -> bool {
        self.has_new_items.load(Ordering::Relaxed) || self.in_flight_bytes() > 0
    }

    /// Whether the node is full of items that cannot be evicted, rather than of logs and buffers, which pass.
    pub(crate) fn is_exhausted(&self, now_ns: impl FnOnce() -> u64) -> bool {
        self.lacks_victims.load(Ordering::Relaxed)
            && self.search.none_ns.load(Ordering::Relaxed) > now_ns().saturating_sub(SEARCH_VALID_NS)
            && self.account().data >= self.limit_bytes() / 3 * 2
    }

    /// Reserves memory for an entry, whether it fits or not.
    pub(crate) fn take(&self, cost: usize) {
        self.in_flight_bytes.fetch_add(cost, Ordering::Relaxed);
    }

    /// Gives back the memory reserved for an entry, which is applied here, or never will be.
    pub(crate) fn give_back(&self, cost: usize) {
        if cost > 0 {
            self.lacks_victims.store(false, Ordering::Relaxed);
            self.has_new_items.store(true, Ordering::Relaxed);
        }
        self.in_flight_bytes.fetch_sub(cost, Ordering::Relaxed);
    }
}

#[cfg(test)]
#[path = "budget_tests.rs"]
mod tests;
