//! Maintenance of a node's partitions: removes expired items, and evicts to keep memory under its limit.
//!
//! A replica never decides this by itself: a solo partition is changed under its lock, a replicated one by entries
//! (REAP, EVICT) that its leader proposes. So all replicas stay identical.

pub(in crate::partition) mod compression;
mod evicted_queues;
mod eviction;
mod expiry;
mod forecast;
pub(crate) mod rank;
mod release;
mod shedding;
mod sweep;
#[cfg(test)]
mod tests;

use super::lock_check::LockRecord;
use super::memory::capacity::could_keep;
use super::memory::quota::DatabaseQuota;
use super::{ANY_TERM, MemoryBudget, PartitionTable, Quota, SubBatch, SubBatchOutcome};
use crate::persistence_hooks::solo_log::each_database;
use bytes::BytesMut;
use eviction::{EvictionProgress, Shortage};
use larder_base::env::Env;
use larder_base::ids::{ClientId, DatabaseNo};
use larder_base::per_core::Counter;
use larder_base::planted::{Bug, planted};
use larder_engine::client::pause::Pause;
use larder_engine::exec::encoded_batch;
use larder_engine::exec::evict::is_eviction;
use larder_engine::spec::CommandSpec;
use larder_keyspace::compression::CompressionMode;
use larder_keyspace::{EvictionGroup, EvictionOrder, EvictionPolicy, LfuParameters, Policies, ProtectionRules};
use larder_telemetry::Stats;
use parking_lot::{Mutex, RwLock};
use rank::{InFlight, Rank};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::oneshot;

/// Items handled under one hold of a partition's lock.
const SLICE_ITEMS: usize = 64;
/// How long a surplus is evicted before connections are served again.
const SHRINK_NS: u64 = 2_000_000;

/// Interval between scans for expired items: normally, and while expiry notifications are wanted.
const POLL_PERIOD: Duration = Duration::from_millis(100);
const PROMPT_PERIOD: Duration = Duration::from_millis(5);

/// How long nothing is proposed to a partition after it has refused.
const REFUSED_REST_NS: u64 = 10_000_000;

/// Removes expired items and evicts others from a node's partitions.
pub struct Maintenance {
    partitions: Arc<PartitionTable>,
    /// The REAP or EVICT entry in flight of each partition.
    in_flight: Vec<InFlight>,
    /// Boot time until which nothing is proposed to a partition because it has refused; 0 if it has not.
    rest_until_ns: Vec<AtomicU64>,
    policy: RwLock<(EvictionPolicy, LfuParameters)>,
    /// The settings last applied to the keyspaces.
    applied_policies: Mutex<(Policies, LfuParameters)>,
    /// The patterns of `maxmemory-protect`.
    protection: Mutex<Option<Arc<ProtectionRules>>>,
    pub queue_evictions: evicted_queues::QueueEvictions,
    evictable_counts: Mutex<Vec<eviction::EvictableCounts>>,
    awaited_ranks: rank::AwaitedRanks,
    /// Whether items are removed as soon as they expire.
    prompt: AtomicBool,
    /// Seed for the choice of partitions to sample.
    rng_seed: AtomicU64,
    /// Locked during a pass of the compressor.
    compression: Mutex<compression::CompressionPlan>,
    /// The most memory that compression may save, so that the files with the plain values still fit on the disk.
    saved_bytes_max: AtomicU64,
    /// The boot time until which no writer tries to compress before it is refused.
    futile_until_ns: AtomicU64,
    forecaster: Mutex<Option<forecast::Forecaster>>,
    /// Boot time before which no invalidations are swept.
    sweep_due_ns: AtomicU64,
    pause: OnceLock<Arc<Pause>>,
    release: OnceLock<release::Release>,
    budget: Arc<MemoryBudget>,
    stats: Arc<Stats>,
    env: Env,
    this: Weak<Self>,
}

/// Whether a write may go on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    /// The write fits.
    Admitted,
    /// The write must wait for evictions in progress.
    Wait,
    /// The write does not fit, and nothing can be evicted.
    Refused,
}

impl Maintenance {
    /// Maintenance of these partitions, initially without a limit. Removals are counted in `stats`.
    pub fn new(partitions: Arc<PartitionTable>, budget: Arc<MemoryBudget>, stats: Arc<Stats>) -> Arc<Self> {
        Self::within(Env::default(), partitions, budget, stats)
    }

    /// [`Maintenance::new`] with the given env.
    pub fn within(
        env: Env,
        partitions: Arc<PartitionTable>,
        budget: Arc<MemoryBudget>,
        stats: Arc<Stats>,
    ) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            in_flight: partitions.side_table(),
            rest_until_ns: partitions.side_table(),
            partitions,
            policy: RwLock::default(),
            applied_policies: Mutex::default(),
            protection: Mutex::default(),
            queue_evictions: Default::default(),
            evictable_counts: Mutex::default(),
            awaited_ranks: rank::AwaitedRanks::default(),
            prompt: AtomicBool::new(false),
            rng_seed: AtomicU64::new(0),
            compression: Mutex::default(),
            saved_bytes_max: AtomicU64::new(u64::MAX),
            futile_until_ns: AtomicU64::new(0),
            forecaster: Mutex::default(),
            sweep_due_ns: AtomicU64::new(0),
            pause: OnceLock::new(),
            release: OnceLock::new(),
            budget,
            stats,
            env,
            this: Weak::clone(this),
        })
    }

    /// From now on nothing is expired or evicted while CLIENT PAUSE holds writes.
    pub fn set_pause(&self, pause: &Arc<Pause>) {
        let _ = self.pause.set(Arc::clone(pause));
    }

    fn is_paused(&self) -> bool {
        self.pause.get().is_some_and(|pause| pause.holds(true))
    }

    /// Whether CLIENT PAUSE keeps keys from being evicted. A write from before the pause still gets the memory that it
    /// waits for.
    fn is_eviction_paused(&self) -> bool {
        self.is_paused() && !self.budget.is_waited_for((self.env.boot_ns)())
    }

    /// Sets the per-database quotas and policies. Call [`Maintenance::configure`] afterwards.
    pub fn set_quotas(&self, quotas: &[Quota]) {
        if !self.budget.database_quotas.set(quotas, self.partitions.capacity()) {
            return;
        }
        let all = Some(self.budget.database_quotas.all()).filter(|all| !all.is_empty());
        self.partitions.configure("quotas", move |state| state.database_quotas.clone_from(&all));
    }

    /// Sets the keys that are never evicted. The setting is read under a lock, so that an older value cannot overwrite
    /// a newer one.
    pub fn protect(&self, setting: impl FnOnce() -> String) {
        let mut protection = self.protection.lock();
        let text = setting();
        for (word, intent) in larder_config::protection::likely_mistakes(&text) {
            tracing::warn!("{}", larder_config::protection::describe_mistake(word, &intent));
        }
        match larder_config::protection::parse(&text) {
            Ok(rules) => *protection = ProtectionRules::new(rules),
            Err(error) => tracing::error!(%error, "the new value of maxmemory-protect is not applied"),
        }
        drop(protection);
        self.keep(self.budget.is_limited());
    }

    pub fn protection(&self) -> Option<Arc<ProtectionRules>> {
        self.protection.lock().clone()
    }

    /// Sets the limit (0: none), the policy, and how LFU counts.
    pub fn configure(&self, limit_bytes: usize, policy: EvictionPolicy, lfu: LfuParameters) {
        *self.policy.write() = (policy, lfu);
        self.budget.expect_compression(self.budget.compressor.mode() != CompressionMode::No);
        self.budget.set_evicts(!self.policies_in_turn().is_empty());
        // While there is a limit, the keyspaces must have an order of eviction, otherwise all writes would be refused.
        // So a limit is removed before the order is, and set after it.
        if limit_bytes == 0 {
            self.budget.set_limit_bytes(0);
        }
        self.keep(limit_bytes != 0 || self.budget.is_limited());
        self.budget.set_limit_bytes(limit_bytes);
        self.budget.request_eviction();
    }

    /// Makes the keyspaces maintain the order that the policy needs. Without a limit they skip the LRU order, which
    /// costs a loaded node about a tenth of its CPU time.
    fn keep(&self, limited: bool) {
        let (policy, lfu) = *self.policy.read();
        let needed = |policy: EvictionPolicy, limited: bool| {
            let is_idle = !limited && policy.order() == Some(EvictionOrder::Recency) && !policy.ignores_reads();
            if is_idle { EvictionPolicy::NoEviction } else { policy }
        };
        let quotas = self.budget.database_quotas.all();
        let own = quotas.iter().map(|DatabaseQuota { quota, .. }| {
            (quota.database, needed(quota.policy, limited || quota.limit_bytes != 0))
        });
        let mut applied_policies = self.applied_policies.lock();
        let (protection, queues) = (self.protection(), evicted_queues::SPARED_KEYS.clone());
        let wanted = (Policies { common: needed(policy, limited), own: own.collect(), protection, queues }, lfu);
        if *applied_policies != wanted {
            applied_policies.clone_from(&wanted);
            self.partitions.configure("policies", move |state| {
                state.keyspace.set_policies(&wanted.0);
                state.keyspace.set_lfu(lfu);
            });
        }
    }

    /// The limit; 0 where there is none.
    pub fn limit_bytes(&self) -> usize {
        self.budget.limit_bytes()
    }

    pub fn policy(&self) -> EvictionPolicy {
        self.policy.read().0
    }

    /// Bytes in use that count against the limit.
    pub fn used_bytes(&self) -> usize {
        self.budget.charged_bytes()
    }

    /// Decides on a write that may need memory. Evicts from solo partitions at once if necessary. Must be called
    /// without holding a partition's lock.
    #[inline]
    pub fn admit(&self) -> Admission {
        self.admit_bytes(0)
    }

    /// [`Maintenance::admit`] for a write of `bytes` to a solo partition.
    pub fn admit_long(&self, bytes: usize) -> Admission {
        let now_ns = (self.env.boot_ns)();
        if !could_keep(&self.budget, &[], bytes, now_ns) {
            return Admission::Refused;
        }
        let _demand = self.budget.demand(bytes, now_ns);
        self.admit_bytes(bytes)
    }

    #[inline]
    fn admit_bytes(&self, bytes: usize) -> Admission {
        LockRecord::assert_none();
        if !self.budget.fits_container(bytes) {
            return Admission::Refused;
        }
        if self.budget.shortfall_bytes() == 0 {
            return Admission::Admitted;
        }
        match self.evict() {
            EvictionProgress::Done => Admission::Admitted,
            _ if self.budget.has(bytes) => Admission::Admitted,
            EvictionProgress::Pending => Admission::Wait,
            EvictionProgress::Nothing if self.compress_until(|| self.budget.has(bytes)) => Admission::Admitted,
            EvictionProgress::Nothing => Admission::Refused,
        }
    }

    /// Decides on a write of `bytes` to a database, as far as that has a limit of its own. Evicts as
    /// [`Maintenance::admit`] does.
    #[inline]
    pub fn admit_to(&self, database: DatabaseNo, bytes: usize) -> Admission {
        if self.budget.database_quotas.has_limits() { self.admit_within(database, bytes) } else { Admission::Admitted }
    }

    fn admit_within(&self, database: DatabaseNo, bytes: usize) -> Admission {
        LockRecord::assert_none();
        let all = self.budget.database_quotas.all();
        let Some(own) = all.iter().find(|one| one.quota.database == database && one.quota.limit_bytes != 0) else {
            return Admission::Admitted;
        };
        let short = Shortage::Database(own, bytes);
        if self.shortfall_bytes(short, 0) == 0 {
            return Admission::Admitted;
        }
        match self.evict_from_lot(EvictionGroup::One(database), own.quota.policy, short) {
            EvictionProgress::Done => Admission::Admitted,
            _ if own.has(bytes) => Admission::Admitted,
            EvictionProgress::Pending => Admission::Wait,
            EvictionProgress::Nothing if self.compress_until(|| own.has(bytes)) => Admission::Admitted,
            EvictionProgress::Nothing => Admission::Refused,
        }
    }

    /// Whether `bytes` are more than a database may ever have.
    pub fn is_beyond_limit_of(&self, database: DatabaseNo, bytes: usize) -> bool {
        let is_beyond = |one: &DatabaseQuota| {
            one.quota.database == database && one.quota.limit_bytes != 0 && bytes > one.quota.limit_bytes
        };
        self.budget.database_quotas.has_limits() && self.budget.database_quotas.all().iter().any(is_beyond)
    }

    /// Whether a database is known to have free memory without eviction. Takes no partition's lock.
    #[inline]
    pub fn has_memory_in(&self, database: DatabaseNo) -> bool {
        !self.budget.database_quotas.has_limits()
            || self
                .budget
                .database_quotas
                .all()
                .iter()
                .all(|one| one.quota.database != database || self.shortfall_bytes(Shortage::Database(one, 0), 0) == 0)
    }

    /// Each quota with its used bytes.
    pub fn used_of_quotas(&self) -> Vec<(Quota, usize)> {
        self.budget.database_quotas.all().iter().map(|one| (one.quota, one.used_bytes())).collect()
    }

    /// Decides on a command that is queued for EXEC.
    pub fn admit_queued(&self) -> Admission {
        if self.budget.is_full_of_clients() { Admission::Refused } else { self.admit() }
    }

    /// Whether `bytes` are more than the whole limit, so that it is useless to evict for them.
    pub fn is_beyond_limit(&self, bytes: usize) -> bool {
        self.budget.is_beyond_limit(bytes)
    }

    /// The node's memory.
    pub fn budget(&self) -> &MemoryBudget {
        &self.budget
    }

    /// Whether there is free memory without eviction. Takes no partition's lock, so the caller may hold one.
    pub fn has_memory(&self) -> bool {
        self.budget.shortfall_bytes() == 0 && self.budget.fits_container(0)
    }

    /// Whether a partition has a REAP or EVICT entry in flight, or is left alone for a while since it refused one.
    fn is_busy(&self, index: usize) -> bool {
        let rest_until_ns = &self.rest_until_ns[index];
        let rests = |until_ns| (self.env.boot_ns)() < until_ns;
        match rest_until_ns.load(Ordering::Acquire) {
            0 => {}
            until_ns if rests(until_ns) => return true,
            _ => rest_until_ns.store(0, Ordering::Release),
        }
        self.in_flight[index].is_any()
    }

    /// Proposes the internal command `spec` for `keys`, one command per database. The partition counts as busy until
    /// the outcome is known. `next` is the rank of the item that will be evicted first after them.
    fn propose(
        &self,
        index: usize,
        spec: &'static CommandSpec,
        mut keys: Vec<(DatabaseNo, Vec<u8>)>,
        next: Option<Rank>,
        fence_token: Option<Arc<()>>,
    ) {
        let (mut out, mut count) = (BytesMut::new(), 0);
        each_database(&mut keys, |options, args| {
            encoded_batch::encode(&mut out, spec, options, args);
            count += 1;
        });
        let (done, outcome) = oneshot::channel();
        self.in_flight[index].begin((self.env.boot_ns)(), next);
        self.partitions[index].propose_first(SubBatch {
            encoded: out.freeze(),
            count,
            grows: false,
            scripts: false,
            watch: None,
            client: ClientId::NONE,
            reply_bytes_max: None,
            term_max: ANY_TERM,
            done,
        });
        let Some(this) = self.this.upgrade() else { return };
        (self.env.spawn)(Box::pin(async move {
            let outcome = outcome.await;
            drop(fence_token);
            let applied = matches!(outcome, Ok(SubBatchOutcome::Applied(_)));
            if let Ok(SubBatchOutcome::Applied(replies)) = outcome {
                for reply in 0..replies.len() {
                    // The reply has integers: the number of items removed and, for REAP, the number of fields removed
                    // from other items.
                    let mut removed = integers(replies.get(reply));
                    let mut count = |counter: &Counter| counter.add(removed.next().unwrap_or(0));
                    if is_eviction(spec) {
                        count(&this.stats.evicted_keys);
                    } else {
                        count(&this.stats.expired_keys);
                        count(&this.stats.expired_fields);
                    }
                }
            }
            if !applied && !planted(Bug::RefusedIsRetriedAtOnce) {
                // A leader that is partitioned, or is handing over, refuses at once: without a pause, this would be
                // proposed again and again.
                this.rest_until_ns[index].store((this.env.boot_ns)() + REFUSED_REST_NS, Ordering::Release);
            }
            this.in_flight[index].end();
            this.budget.request_eviction();
        }));
    }

    /// Sets whether items are removed within a few milliseconds of their deadline, for timely notifications, or within
    /// a tenth of a second.
    pub fn expire_promptly(&self, prompt: bool) {
        self.prompt.store(prompt, Ordering::Relaxed);
        self.budget.request_eviction();
    }

    /// Removes expired items and evicts, until dropped.
    pub async fn run(self: Arc<Self>) {
        loop {
            let (next_sweep, more) = (self.sweep(), self.run_pass());
            let pause = match (more, self.prompt.load(Ordering::Relaxed)) {
                // Connections are served in between.
                (true, _) => Duration::from_millis(1),
                (false, true) => PROMPT_PERIOD,
                (false, false) => (self.env.until_timer_tick)(POLL_PERIOD),
            };
            self.env.timeout(pause.min(next_sweep.unwrap_or(pause)), self.budget.eviction_requested()).await;
        }
    }

    /// Evicts a slice of the surplus that a lowered limit has left. Returns true if more is left, so that connections
    /// are served in between.
    fn shrink(&self) -> bool {
        let until_ns = (self.env.boot_ns)() + SHRINK_NS;
        while self.budget.lower_ceiling() {
            match self.evict() {
                EvictionProgress::Done if (self.env.boot_ns)() < until_ns => {}
                EvictionProgress::Done | EvictionProgress::Pending => return true,
                EvictionProgress::Nothing => self.budget.drop_ceiling(),
            }
        }
        false
    }

    /// Keeps single databases within their limits. Returns true if there is more to do.
    fn enforce_quotas(&self) -> bool {
        if !self.budget.database_quotas.has_limits() {
            return false;
        }
        let mut more = false;
        for own in self.budget.database_quotas.all().iter().filter(|own| own.quota.limit_bytes != 0) {
            let until_ns = (self.env.boot_ns)() + SHRINK_NS;
            while own.lower_ceiling(self.budget.is_alone()) {
                match self.evict_from_lot(
                    EvictionGroup::One(own.quota.database),
                    own.quota.policy,
                    Shortage::Database(own, 0),
                ) {
                    EvictionProgress::Done if (self.env.boot_ns)() < until_ns => continue,
                    EvictionProgress::Done | EvictionProgress::Pending => more = true,
                    EvictionProgress::Nothing => own.drop_ceiling(),
                }
                break;
            }
            more |= self.admit_to(own.quota.database, 0) == Admission::Wait;
        }
        more
    }

    /// Runs one pass of expiry and eviction. Returns true if there is more to do.
    pub fn run_pass(&self) -> bool {
        shedding::revoke_readers(self);
        let replicas = self.partitions.iter().filter(|partition| !partition.is_absent());
        let mut more = false;
        for mut state in replicas.filter_map(|partition| partition.enter()) {
            state.keyspace.free_returned_strings();
            more = more || state.keyspace.revisit_unprotected();
        }
        if self.is_eviction_paused() {
            return false;
        }
        more |= !self.is_paused() && self.remove_expired() | release::release_ttls(self);
        more |= self.enforce_quotas();
        if self.limit_bytes() > 0 {
            more |= self.shrink();
        } else if self.budget.is_limited() {
            // This node has no limit, but others do that have replicas of partitions led here. The order is then kept
            // until the settings change: this node may lead for such a node again in a moment.
            self.keep(true);
        }
        let is_pending = self.evict_for_all();
        more || is_pending || self.budget.is_waited_for((self.env.boot_ns)())
    }
}

/// The integers in a reply, whether it is one or an array of them.
fn integers(reply: &[u8]) -> impl Iterator<Item = u64> {
    let lines = reply.split(|byte| *byte == b'\n');
    lines.filter_map(|line| std::str::from_utf8(line.strip_prefix(b":")?).ok()?.trim_end().parse().ok())
}
