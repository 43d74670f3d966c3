//! Runs commands on keys of several partitions atomically, as a distributed transaction (decision 0039).
//!
//! ```text
//! each command divides by partition?
//!   yes --> partitioned:  only reads? validated reads, without locks; else PREPARE with dry runs, COMMIT, APPLY
//!   no ---> gather:       lock and fetch, run here and wait for each missing input, COMMIT, APPLY
//! ```
//! An [attempt](crate::commit::attempt) asks all partitions in parallel and never waits for a lock. After conflicts it
//! asks them in the order of their numbers, and may wait. It thus waits only at a partition above all those where it
//! holds locks, so there are no deadlocks. [Recovery](crate::commit::recovery) releases the locks of coordinators that
//! are gone.

pub(crate) mod delivery;
pub(crate) mod gather;
pub(crate) mod optimistic;
pub(crate) mod partitioned;
pub mod shared;
pub(crate) mod stats;
mod supply;
pub(crate) mod validated_read;
pub(crate) mod workspace;

use crate::batch::{Delivery, EncodedBatch, Failure, RoutedBatch};
use crate::commit::attempt::Attempt;
use crate::commit::{AbortReason, Resolver};
use crate::placement::KeyPlacement;
use crate::replies::busy;
use crate::router::Router;
use crate::sampling::sample_distributed;
use crate::watched_keys::{Name, Watch};
use crate::watches::Watches;
use bytes::Bytes;
use futures::future::BoxFuture;
use larder_base::ids::PartitionId;
use larder_base::limits::COORDINATOR_RUNS_MAX;
use larder_engine::client::PortKind;
use larder_engine::exec::encoded_batch;
use larder_engine::internal::transaction::Intent;
use larder_keyspace::HashSeed;
use larder_keyspace::key_map::KeyMap;
use larder_telemetry::{Example, TransactionCost};
use partitioned::Partitioned;
use std::collections::BTreeSet;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Semaphore;

/// How long a transaction is tried again after it was first held up by anything but a conflict.
const PATIENCE_NS: u64 = 5_000_000_000;
const RETRY_PAUSE: Duration = Duration::from_millis(5);
/// How long a conflict marks keys as contended, and the size of the hash table of those marks.
const CONTENDED_NS: u64 = 1_000_000_000;
const CONTENDED_BUCKETS: usize = 2048;
/// Of a transaction's keys in a partition, only the first few are marked or looked up.
const CONTENDED_KEYS: usize = 4;

/// Commands to run atomically.
#[derive(Clone, Copy)]
pub struct Request<'a> {
    pub batch: &'a EncodedBatch,
    /// The commands run only if these keys are unchanged.
    pub watches: &'a [Watch],
    /// On the cluster port, a script may use only the keys that this node leads.
    pub port: PortKind,
    /// Whether the replies may be long, so that partitions are read one after the other.
    pub is_expensive: bool,
    /// Whether the commands use keys of several slots together, for which a small cluster changes its mode.
    pub needs_several_slots: bool,
    /// Receives the transaction's cost, if it turns out to be expensive.
    pub expense: Option<&'a OnceLock<Box<Expense>>>,
}

/// What a transaction has cost, and two of its keys in different partitions.
pub type Expense = (TransactionCost, Example);

impl<'a> Request<'a> {
    pub fn new(batch: &'a EncodedBatch) -> Self {
        Self {
            batch,
            watches: &[],
            port: PortKind::Client,
            is_expensive: false,
            needs_several_slots: false,
            expense: None,
        }
    }
}

/// What the attempts of a transaction have learned.
pub struct AttemptHistory {
    /// The key map of the current attempt.
    map: Arc<KeyMap>,
    conflicts: u32,
    aborts: u32,
    /// How long the last [overdue](AbortReason::Overdue) attempt took.
    overdue_ns: u64,
    /// Whether partitions are locked one after the other.
    is_ordered: bool,
    /// Whether that is done from the start if the keys have lately been contended.
    may_queue: bool,
    /// Whether whole partitions are locked.
    is_exclusive: bool,
    /// Whether keys may be fetched before a script uses them.
    anticipates: bool,
    /// Whether locks were refused because a disk is full, and whether the commands need a log entry.
    is_disk_full: bool,
    needs_log: bool,
    /// Whether the commands are batched writes of a pipeline, so that none may fail because other replies are too long.
    is_shared: bool,
    /// Whether a read without locks was tried.
    has_read: bool,
    /// Whether memory is full, so that scripts must not store more.
    is_full: bool,
    /// Whether the commands take too long for a thread that serves connections.
    is_offloaded: bool,
    /// The boot time at which the current attempt began, and the bytes that it has moved.
    attempt_begun_ns: u64,
    moved_bytes: u64,
    /// The keys that the commands have declared, or fetched on demand.
    keys: BTreeSet<Name>,
}

impl AttemptHistory {
    fn new(map: Arc<KeyMap>) -> Self {
        Self {
            map,
            conflicts: 0,
            aborts: 0,
            overdue_ns: 0,
            is_ordered: false,
            may_queue: true,
            is_exclusive: false,
            anticipates: true,
            is_disk_full: false,
            needs_log: false,
            is_shared: false,
            has_read: false,
            is_full: false,
            is_offloaded: false,
            attempt_begun_ns: 0,
            moved_bytes: 0,
            keys: BTreeSet::new(),
        }
    }

    fn begin_attempt<'a>(&self, resolver: &'a Arc<Resolver>, intent: Intent) -> Attempt<'a> {
        let mut attempt = Attempt::begin(resolver, intent);
        attempt.patience.at_least = Duration::from_nanos(2 * self.overdue_ns);
        attempt
    }

    fn note_abort(&mut self, reason: AbortReason, router: &Router) {
        match reason {
            AbortReason::Aborted if router.routes.is_current(&self.map) => self.aborts += 1,
            AbortReason::Overdue => self.overdue_ns = router.now().boot_ns - self.attempt_begun_ns,
            _ => {}
        }
    }

    /// Whether the next attempt is aborted if a key expires under its locks. With skewed clocks, a key whose short TTL
    /// is always renewed would abort every one, so later attempts go by the clock of each partition.
    fn checks_expiry(&self) -> bool {
        self.aborts < 3
    }

    fn may_only_read(&self, Request { batch, watches, .. }: Request<'_>) -> bool {
        (!batch.writes || batch.scripts) && watches.is_empty() && !self.needs_log
    }

    /// Whether the next attempt needs memory.
    fn grows(&self, Request { batch, .. }: Request<'_>) -> bool {
        batch.denyoom || batch.scripts && batch.writes && !self.is_full
    }
}

/// Runs commands wherever their keys are.
pub struct Coordinator {
    router: Arc<Router>,
    resolver: Arc<Resolver>,
    placement: Arc<KeyPlacement>,
    watches: Arc<Watches>,
    /// Contention marks: by key hash, the boot time until which the key counts as contended.
    contended: Vec<AtomicU64>,
    /// Backoff state for optimistic attempts, by script hash or command id.
    backoffs: Vec<optimistic::Backoff>,
    scratch_pool: Arc<workspace::scratch::ScratchPool>,
    /// Limits concurrent coordinator-run transactions; further ones wait without holding locks. Transactions that may
    /// wait for locks use the second semaphore, so that a hot key does not stall the others.
    runs: [Semaphore; 2],
    hash_seed: HashSeed,
}

impl Coordinator {
    pub(crate) fn new(
        router: &Arc<Router>,
        resolver: &Arc<Resolver>,
        placement: &Arc<KeyPlacement>,
        watches: &Arc<Watches>,
    ) -> Self {
        Self {
            router: Arc::clone(router),
            resolver: Arc::clone(resolver),
            placement: Arc::clone(placement),
            watches: Arc::clone(watches),
            contended: (0..CONTENDED_BUCKETS).map(|_| AtomicU64::new(0)).collect(),
            backoffs: std::iter::repeat_with(Default::default).take(optimistic::KINDS).collect(),
            scratch_pool: Arc::default(),
            runs: [(); 2].map(|()| Semaphore::new(COORDINATOR_RUNS_MAX / 2)),
            hash_seed: router.routes.partitions()[0].seed(),
        }
    }

    fn marks<'a>(&'a self, keys: impl IntoIterator<Item = &'a Bytes>) -> impl Iterator<Item = &'a AtomicU64> {
        keys.into_iter()
            .take(CONTENDED_KEYS)
            .map(|key| &self.contended[self.hash_seed.hash(key) as usize % CONTENDED_BUCKETS])
    }

    /// Whether a transaction on some of these keys has lately met a lock.
    fn is_contended<'a>(&'a self, keys: impl IntoIterator<Item = &'a Bytes>, now_ns: u64) -> bool {
        self.marks(keys).any(|until_ns| now_ns < until_ns.load(Relaxed))
    }

    /// Runs commands atomically, wherever their keys are. The caller may drop this at any time.
    pub fn transact<'a>(&'a self, request: Request<'a>) -> BoxFuture<'a, Delivery> {
        Box::pin(async move {
            // A change of mode would end watches in several partitions.
            if request.needs_several_slots && request.watches.len() <= 1 && self.choose_single_partition().await {
                self.router.fetch_scripts(request.batch).await;
            }
            let mut history = AttemptHistory::new(self.router.routes.key_map());
            let mut split = Partitioned::of(&history.map, request);
            let (begun_ns, mut give_up_ns, mut is_retried) = (self.router.now().boot_ns, None, false);
            loop {
                if !self.router.routes.is_current(&history.map) {
                    history.map = self.router.routes.key_map();
                    split = Partitioned::of(&history.map, request);
                }
                if let Some(delivery) = self.deliver_to_one(request, &history.map, split.as_ref()).await {
                    return delivery;
                }
                if request.watches.iter().any(|watch| watch.has_moved(&history.map)) {
                    return Delivery::Dirty;
                }
                if let Some(failure) = self.probe_outage(split.as_ref()).await {
                    return Delivery::Failed(failure);
                }
                history.attempt_begun_ns = self.router.now().boot_ns;
                let result = match &split {
                    Some(split) => self.run_partitioned(split, request, &mut history).await,
                    None => Box::pin(self.run_gathered(request, &mut history)).await,
                };
                let reason = match result {
                    Ok((replies, has_locked)) => {
                        match has_locked {
                            true => self.count_commit(request, &history, is_retried, begun_ns),
                            false => _ = self.router.stats.distributed_reads.add(1),
                        }
                        let watched = request.watches.iter().flat_map(|watch| &watch.names);
                        sample_distributed(
                            &self.router,
                            &request.batch.bytes,
                            watched.chain(&history.keys).map(|(_, key)| &key[..]),
                        );
                        return Delivery::Applied(replies);
                    }
                    Err(AbortReason::Dirty) => return Delivery::Dirty,
                    Err(AbortReason::Busy) => return Delivery::Applied(busy(request.batch.count)),
                    // Locks need the log, so on a full disk, possibly read-only commands keep retrying without locks.
                    Err(AbortReason::Failed(Failure::DiskFull)) if history.may_only_read(request) => {
                        (history.is_disk_full, history.has_read) = (true, false);
                        AbortReason::Aborted
                    }
                    Err(AbortReason::Failed(failure)) => return Delivery::Failed(failure),
                    Err(reason) => reason,
                };
                history.note_abort(reason, &self.router);
                is_retried |= reason != AbortReason::Restart;
                if matches!(reason, AbortReason::HeldUp(_) | AbortReason::Aborted) {
                    let now_ns = self.router.now().boot_ns;
                    let is_down = |id| self.router.partition(id).availability.is_down();
                    let give_up_ns = *give_up_ns.get_or_insert(now_ns + PATIENCE_NS);
                    if matches!(reason, AbortReason::HeldUp(id) if is_down(id)) || now_ns >= give_up_ns {
                        return Delivery::Failed(Failure::Down);
                    }
                    self.pause_after(reason, give_up_ns).await;
                }
                if let Err(failure) = self.recover_from(reason, split.as_ref(), &mut history).await {
                    return Delivery::Failed(failure);
                }
            }
        })
    }

    /// Asks a partition that is known to be down before any lock is taken. Otherwise each command of an outage would
    /// lock and release its keys in the other partitions.
    async fn probe_outage(&self, split: Option<&Partitioned>) -> Option<Failure> {
        let id = split?.partitions().find(|id| self.router.partition(*id).availability.is_down())?;
        Box::pin(self.router.until_free(&[id], Some(split?.keys_in(id)))).await.err()
    }

    /// Chooses how commands on several slots run. Returns true if the cluster is in single-partition mode now, and
    /// false if they need distributed transactions.
    pub async fn choose_single_partition(&self) -> bool {
        // A change of mode needs every partition.
        let is_any_down = || self.router.routes.partitions().iter().any(|it| it.availability.is_down());
        self.placement.prefers_merge() && !is_any_down() && Box::pin(self.placement.merge_keys_without_waiting()).await
    }

    /// Delivers the commands as one sub-batch, if one partition has all their keys.
    async fn deliver_to_one(
        &self,
        request: Request<'_>,
        map: &KeyMap,
        split: Option<&Partitioned>,
    ) -> Option<Delivery> {
        let id = match map.is_single {
            true => PartitionId(0),
            false => split.filter(|_| request.watches.is_empty())?.only_partition()?,
        };
        let Ok(bytes) = encoded_batch::with_scope(&request.batch.bytes, map.scope()) else {
            return Some(Delivery::Failed(Failure::Down));
        };
        let (partition, batch) =
            (Arc::clone(self.router.partition(id)), EncodedBatch { bytes, keyed: true, ..request.batch.clone() });
        let (routed, now) = (RoutedBatch { partition, batch, port: PortKind::Client, whole: true }, self.router.now());
        Some(match request.watches {
            [] => self.deliver(&routed, now).await,
            [watch] => self.exec_watched(&routed, watch, now).await,
            // The mode has changed since the keys were watched in several partitions.
            _ => Delivery::Dirty,
        })
    }

    /// Pauses before the next attempt. It also waits for the voters of a new generation that has held up the last one,
    /// at most until `give_up_ns`: each attempt would lock the keys of the other partitions in vain.
    async fn pause_after(&self, reason: AbortReason, give_up_ns: u64) {
        let is_rebuilding = || matches!(reason, AbortReason::HeldUp(id) if self.router.partition(id).is_rebuilding());
        loop {
            (self.router.env.sleep)(RETRY_PAUSE).await;
            if !is_rebuilding() || self.router.now().boot_ns >= give_up_ns {
                return;
            }
        }
    }

    /// Prepares the next attempt. Holds no lock meanwhile, so a partition that is down stops no other keys.
    async fn recover_from(
        &self,
        reason: AbortReason,
        split: Option<&Partitioned>,
        history: &mut AttemptHistory,
    ) -> Result<(), Failure> {
        let (AbortReason::Conflict(id) | AbortReason::HeldUp(id)) = reason else { return Ok(()) };
        let keys: Vec<Bytes> = match split {
            Some(split) => split.keys_in(id).to_vec(),
            None => history
                .keys
                .iter()
                .filter(|(_, key)| history.map.partition_of(key) == id)
                .map(|(_, key)| key.clone())
                .collect(),
        };
        if let AbortReason::Conflict(_) = reason {
            self.router.stats.transaction_conflicts.add(1);
            let until_ns = self.router.now().boot_ns + CONTENDED_NS;
            self.marks(&keys).for_each(|mark| mark.store(until_ns, Relaxed));
            history.conflicts += 1;
            // A partitioned transaction first tries to commit where the contended key is, which then needs no lock.
            history.is_ordered |= split.is_none() || history.conflicts > 1;
            history.is_exclusive |= history.conflicts > gather::CONFLICTS_MAX;
            if history.is_ordered {
                return Ok(());
            }
        }
        self.router.until_free(&[id], Some(&keys)).await
    }
}
