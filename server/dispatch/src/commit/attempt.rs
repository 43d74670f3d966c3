//! One attempt of a distributed transaction: its locks, its commit, and what follows the commit.

use super::{AbortReason, Applied, Fate, Resolver, STEP_BYTES, encode_forget};
use crate::batch::{Delivery, Failure, RoutedBatch, own_keys};
use crate::clock::ClockReading;
use crate::replies::{is_busy, reply_at};
use bytes::{Bytes, BytesMut};
use futures::FutureExt;
use futures::future::select_all;
use larder_base::clock::UnixMs;
use larder_base::ids::{ClientId, DatabaseNo, PartitionId};
use larder_base::planted::{Bug, planted};
use larder_engine::exec::encoded_batch;
use larder_engine::internal::transaction::read_set::ReadSet;
use larder_engine::internal::transaction::{APPLY, COMMIT, Intent, PREPARE, PREPARE_GROWTH, UNLOCKED, read_prepared};
use larder_keyspace::transactions::{self, Decision, LockMode, TransactionId};
use larder_peer::transfer_time;
use larder_replication::partition::Replies;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

/// For how long after its COMMIT was sent an attempt still counts as active. Afterwards anyone may resolve it.
const COMMIT_GRACE_NS: u64 = 500_000_000;

/// How long an attempt keeps its locks for a PREPARE, besides the time that its bytes take. That may be waiting for
/// memory, or for a checkpoint.
const PREPARE_WAIT: Duration = Duration::from_millis(1500);
const DOUBLINGS_MAX: u32 = 6;

/// How that wait is extended after earlier attempts. A slow link, overload and a long queue for a lock look the same as
/// these waits, and must not abort every attempt.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Patience {
    pub at_least: Duration,
    /// How often the time for the bytes is doubled.
    pub doublings: u32,
}

impl Patience {
    fn wait_for(self, bytes: usize) -> Duration {
        self.at_least.max(PREPARE_WAIT + transfer_time(bytes) * (1 << self.doublings.min(DOUBLINGS_MAX)))
    }
}

/// An attempt. Dropping it releases its locks.
pub(crate) struct Attempt<'a> {
    resolver: &'a Arc<Resolver>,
    pub id: TransactionId,
    pub intent: Intent,
    /// The partitions in which the attempt may hold a lock.
    locked: BTreeSet<PartitionId>,
    /// Whether a COMMIT was sent whose outcome is not known.
    is_in_doubt: bool,
    /// The earliest expiry time of the keys seen. From then on, the attempt may not commit.
    pub deadline: UnixMs,
    /// The values read without locks in the commit partition, and whether the program there needs memory.
    pub read_set: Option<(ReadSet, bool)>,
    /// Whether fetching or validating a key leaves its access time unchanged.
    pub no_touch: bool,
    /// Whether the commit returns only after the participants have applied it.
    pub awaits_apply: bool,
    /// How long locks are kept while a PREPARE is unanswered.
    pub patience: Patience,
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        self.release();
    }
}

impl<'a> Attempt<'a> {
    /// Ends the attempt. Recovery releases a lock that is granted afterwards, unless this is called again.
    fn release(&self) {
        let resolver = self.resolver;
        resolver.router.liveness.end_attempt(self.id);
        if self.is_in_doubt {
            let (locked, at, id) = (Vec::from_iter(self.locked.iter().copied()), self.intent.commit_partition, self.id);
            let this = Arc::clone(resolver);
            resolver.router.detach(async move { _ = this.release(&locked, at, id).await }.boxed());
        } else if !self.locked.is_empty() {
            let aborts = self.locked.iter().map(|partition| resolver.abort_step(*partition, self.id)).collect();
            resolver.router.detach(resolver.router.insist(aborts).map(drop).boxed());
        }
    }

    pub fn begin(resolver: &'a Arc<Resolver>, intent: Intent) -> Self {
        Self {
            resolver,
            id: resolver.router.liveness.begin_attempt(),
            intent,
            locked: BTreeSet::new(),
            is_in_doubt: false,
            deadline: UnixMs::MAX,
            read_set: None,
            no_touch: false,
            awaits_apply: intent.mode == LockMode::Exclusive,
            patience: Patience::default(),
        }
    }

    pub fn has_locks(&self) -> bool {
        !self.locked.is_empty()
    }

    /// Whether waiting for a lock in `partition` keeps the lock order, which excludes deadlocks.
    fn may_wait_at(&self, partition: PartitionId) -> bool {
        self.locked.last().is_none_or(|last| *last <= partition)
    }

    /// Appends a PREPARE.
    pub(crate) fn encode_prepare(
        &self,
        out: &mut BytesMut,
        database: DatabaseNo,
        grows: bool,
        program: &[u8],
        keys: &[Bytes],
    ) {
        let (id, intent) = (self.id.to_bytes(), self.intent.to_bytes());
        let words = [&id[..], &intent, program].into_iter().chain(keys.iter().map(|key| &key[..]));
        encoded_batch::encode_words(out, if grows { &PREPARE_GROWTH } else { &PREPARE }, own_keys(database), words);
    }

    /// Notes the deadline in the reply to a PREPARE, and returns the replies of its program.
    pub(crate) fn note_prepared(&mut self, reply: &Bytes) -> Result<Bytes, AbortReason> {
        let (deadline, replies) = read_prepared(reply).ok_or(AbortReason::Aborted)?;
        self.deadline = self.deadline.min(deadline);
        Ok(reply.slice_ref(replies))
    }

    /// Takes locks whose mode covers whole partitions.
    pub(crate) async fn lock_partitions(
        &mut self,
        partitions: &[PartitionId],
        growing: Option<DatabaseNo>,
    ) -> Result<(), AbortReason> {
        self.prepare_programs(partitions.iter().map(|partition| (*partition, Bytes::new())).collect(), growing).await
    }

    /// Sends each partition a PREPARE with its program. `growing` is the database that needs memory for them.
    pub(crate) async fn prepare_programs(
        &mut self,
        programs: Vec<(PartitionId, Bytes)>,
        growing: Option<DatabaseNo>,
    ) -> Result<(), AbortReason> {
        let requests = programs.into_iter().map(|(partition, program)| {
            let mut bytes = BytesMut::new();
            self.encode_prepare(&mut bytes, growing.unwrap_or_default(), growing.is_some(), &program, &[]);
            (partition, bytes)
        });
        self.ask(requests.collect()).await.map(drop)
    }

    /// Sends sub-batches of PREPAREs and reads, given in the order of their partitions: one after the other if they may
    /// wait for locks, else in parallel.
    pub async fn ask(&mut self, requests: Vec<(PartitionId, BytesMut)>) -> Result<Vec<Replies>, AbortReason> {
        let all = self.ask_each(requests).await?;
        let reasons = all.iter().filter_map(|result| result.as_ref().err());
        match reasons.min_by_key(|reason| matches!(reason, AbortReason::Conflict(_))) {
            Some(reason) => Err(*reason),
            None => all.into_iter().collect(),
        }
    }

    /// Like [`Attempt::ask`], with a result for each partition. When asked in order, it stops at the first failure.
    pub async fn ask_each(
        &mut self,
        requests: Vec<(PartitionId, BytesMut)>,
    ) -> Result<Vec<Result<Replies, AbortReason>>, AbortReason> {
        // Without a client there is no outcome recovery: aborting is quicker.
        let steps: Vec<RoutedBatch> = requests
            .into_iter()
            .map(|(partition, bytes)| self.brief_step(partition, bytes, ClientId::NONE))
            .collect::<Result<_, _>>()?;
        let mut all = Vec::with_capacity(steps.len());
        for together in steps.chunks(if self.intent.waits { 1 } else { steps.len().max(1) }) {
            debug_assert!(
                !self.intent.waits || self.may_wait_at(together[0].partition.id()),
                "a PREPARE waits below a partition where its transaction holds locks"
            );
            let partitions = together.iter().map(|step| step.partition.id());
            let fresh: Vec<bool> = partitions.map(|partition| self.locked.insert(partition)).collect();
            let now = self.resolver.router.now();
            let delivered =
                self.deliver_prepares(together, now, self.locked.len() > 1 || fresh.contains(&false)).await?;
            for ((step, is_fresh), delivery) in together.iter().zip(fresh).zip(delivered) {
                if is_fresh && matches!(delivery, Delivery::Failed(failure) if failure != Failure::Uncertain) {
                    self.locked.remove(&step.partition.id());
                }
                all.push(judge(step.partition.id(), self.intent.waits, delivery).inspect(|_| {
                    self.resolver.router.liveness.note_responsive(step.partition.id(), now.boot_ns);
                }));
            }
            if all.iter().any(Result::is_err) {
                break;
            }
        }
        // A refusal must not wait for a full disk, while the attempt holds locks elsewhere.
        let granted = steps.into_iter().zip(&all).filter_map(|(step, result)| result.is_ok().then_some(step));
        let granted = Vec::from_iter(granted);
        self.resolver.router.until_solo_logged(&granted).await;
        Ok(all)
    }

    /// Delivers `steps`, unless that keeps others waiting for too long because the attempt `may_hold_locks`.
    async fn deliver_prepares(
        &self,
        steps: &[RoutedBatch],
        now: ClockReading,
        may_hold_locks: bool,
    ) -> Result<Vec<Delivery>, AbortReason> {
        let router = &self.resolver.router;
        let mut delivery = pin!(async {
            tokio::select! {
                biased;
                delivered = router.deliver_all(steps, now) => Ok(delivered),
                partition = self.until_leaderless(steps) => Err(AbortReason::HeldUp(partition)),
            }
        });
        if !may_hold_locks || planted(Bug::LocksAwaitLeader) {
            return delivery.await;
        }
        let wait = self.patience.wait_for(steps.iter().map(|step| step.batch.bytes.len()).sum());
        tokio::select! {
            biased;
            delivered = &mut delivery => return delivered,
            () = async { (router.env.sleep)(wait).await } => self.release(),
        }
        // Only the leader can tell whether there will be memory, and its evictions make room for the next attempt.
        let is_refused = delivery.await?.iter().any(|it| matches!(it, Delivery::Failed(Failure::OutOfMemory)));
        Err(if is_refused { AbortReason::Failed(Failure::OutOfMemory) } else { AbortReason::Overdue })
    }

    /// Resolves with a partition of `steps` that has no leader, if the attempt holds locks in other partitions.
    async fn until_leaderless(&self, steps: &[RoutedBatch]) -> PartitionId {
        if self.locked.len() == 1 || planted(Bug::LocksAwaitLeader) {
            return std::future::pending().await;
        }
        let liveness = &self.resolver.router.liveness;
        select_all(steps.iter().map(|step| liveness.until_leaderless(&step.partition).boxed())).await.0
    }

    /// A sub-batch that does not look long for a leader, since the attempt may hold locks.
    fn brief_step(
        &self,
        partition: PartitionId,
        bytes: BytesMut,
        client: ClientId,
    ) -> Result<RoutedBatch, AbortReason> {
        // Send pending APPLY steps first, or the locks of the connection's previous transaction would conflict.
        self.resolver.flush_outbox(partition);
        let mut step = self.resolver.router.step(partition, bytes, client);
        step.batch.is_brief = true;
        if step.batch.denyoom && !self.resolver.router.has_memory_for(&step.partition, &step.batch) {
            return Err(AbortReason::Failed(Failure::OutOfMemory));
        }
        Ok(step)
    }

    /// Commits. Each partition with a lock then runs what it has prepared, and its entry of `programs`. `commands` run
    /// in the commit partition, at the commit. Returns their replies, unless these were lost.
    pub async fn commit(
        mut self,
        mut programs: BTreeMap<PartitionId, Bytes>,
        commands: &[u8],
        client: ClientId,
    ) -> Result<Option<Vec<Bytes>>, AbortReason> {
        let (resolver, at, id) = (self.resolver, self.intent.commit_partition, self.id);
        let others = self.locked.iter().filter(|partition| **partition != at);
        let decision: Decision =
            others.map(|partition| (*partition, programs.remove(partition).unwrap_or_default())).collect();
        let forgotten = std::mem::take(&mut *resolver.applied[at.index()].lock());
        let own =
            (self.locked.contains(&at) || self.read_set.is_some()).then(|| programs.remove(&at).unwrap_or_default());
        let commit_at = usize::from(!forgotten.is_empty());
        let (mut bytes, steps) = self.encode_commit(&forgotten, &decision, own.as_deref());
        bytes.extend_from_slice(commands);
        let traced = if planted(Bug::UnansweredCommitIsAborted) { ClientId::NONE } else { client };
        let result = match self.brief_step(at, bytes, traced) {
            Ok(step) => self.send_commit(&step, commit_at).await,
            Err(reason) => Err(reason),
        };
        debug_assert!(result.is_err() || !self.has_locks(), "dropping the attempt would abort a committed transaction");
        debug_assert!(
            !self.is_in_doubt || matches!(result, Err(AbortReason::Failed(Failure::Uncertain))),
            "a transaction that may have committed counts as aborted"
        );
        if result.is_err() {
            resolver.applied[at.index()].lock().extend(forgotten);
        }
        let replies = result?.map(|all| (commit_at + steps..all.len()).map(|at| reply_at(&all, at)).collect());
        // Notifications and invalidations leave when a participant applies, and must not follow the client's reply.
        let notifies = resolver.router.partition(at).read_or_summary(|state| state.emits_events(), |_| true);
        let may_lose_decision = resolver.router.tolerates_loss() && !planted(Bug::DecisionIsTrusted);
        if !notifies && !self.awaits_apply && !may_lose_decision {
            resolver.apply_soon(id, at, decision);
            return Ok(replies);
        }
        let applied = resolver.apply_everywhere(id, decision, if notifies { client } else { ClientId::NONE }).await;
        // A commit partition that restarts empty loses its decisions and fences. A participant may then abort a
        // transaction that has committed, and keep its old values.
        let is_certain = !may_lose_decision || applied == Applied::Now;
        if applied != Applied::NotEverywhere {
            resolver.applied[at.index()].lock().push(id);
        }
        if is_certain { Ok(replies) } else { Err(AbortReason::Failed(Failure::Uncertain)) }
    }

    /// Encodes the commit sub-batch. Also returns its number of steps from the COMMIT on.
    fn encode_commit(&self, forgotten: &[TransactionId], decision: &Decision, own: Option<&[u8]>) -> (BytesMut, usize) {
        let (mut bytes, mut encoded) = (BytesMut::with_capacity(2 * STEP_BYTES), Vec::with_capacity(STEP_BYTES));
        let (read_set, grows) = self.read_set.as_ref().map_or((None, false), |(read, grows)| (Some(read), *grows));
        let options = own_keys(read_set.map_or(DatabaseNo::FIRST, |read| read.database));
        if !forgotten.is_empty() {
            encode_forget(&mut bytes, options, forgotten, true);
        }
        transactions::encode_decision(decision, &mut encoded);
        let intent = Intent { mode: LockMode::Keys, waits: self.intent.waits && own.is_none(), ..self.intent };
        debug_assert!(
            !intent.waits || self.may_wait_at(intent.commit_partition),
            "a COMMIT waits below a partition where its transaction holds locks"
        );
        let (id, intent, deadline) = (self.id.to_bytes(), intent.to_bytes(), self.deadline.to_le_bytes());
        let read = read_set.iter().flat_map(|read| [&read.encoded].into_iter().chain(&read.keys)).map(|word| &word[..]);
        encoded_batch::encode_words(
            &mut bytes,
            &COMMIT,
            encoded_batch::CommandOptions { no_touch: self.no_touch, ..options },
            [&id[..], &intent, &encoded, &deadline].into_iter().chain(read),
        );
        if grows {
            // APPLY never asks for memory, and no earlier PREPARE has done so here.
            self.encode_prepare(&mut bytes, options.database, true, b"", &[]);
        }
        if let Some(program) = own {
            encoded_batch::encode_words(&mut bytes, &APPLY, options, [&id[..], program]);
        }
        (bytes, 1 + usize::from(grows) + usize::from(own.is_some()))
    }

    /// Sends the sub-batch whose command at `commit_at` is the COMMIT. From now on the locks are released only if the
    /// transaction is known not to have committed.
    async fn send_commit(&mut self, step: &RoutedBatch, commit_at: usize) -> Result<Option<Replies>, AbortReason> {
        let (resolver, at, now) = (self.resolver, self.intent.commit_partition, self.resolver.router.now());
        resolver.router.liveness.limit_attempt(self.id, now.boot_ns + COMMIT_GRACE_NS);
        self.is_in_doubt = true;
        let result = match resolver.router.deliver(step, now).await {
            Delivery::Applied(replies) if replies.get(commit_at) == b"+OK\r\n" => Ok(Some(replies)),
            Delivery::Applied(replies) if is_busy(&replies) => Err(AbortReason::Busy),
            Delivery::Applied(_) => Err(AbortReason::Aborted),
            Delivery::Failed(Failure::Uncertain) if planted(Bug::UnansweredCommitIsAborted) => {
                Err(AbortReason::Aborted)
            }
            Delivery::Failed(Failure::Uncertain) | Delivery::Dirty => match resolver.resolve(at, self.id).await {
                Some(Fate::Committed(_)) => Ok(None),
                Some(Fate::Aborted) => Err(AbortReason::Aborted),
                Some(Fate::Forgotten) | None => return Err(AbortReason::Failed(Failure::Uncertain)),
            },
            Delivery::Failed(failure) => Err(reason_of(at, self.intent.waits, failure)),
        };
        if result.is_ok() {
            resolver.router.liveness.note_responsive(at, now.boot_ns);
            resolver.router.until_solo_logged(std::slice::from_ref(step)).await;
            self.locked.clear();
        }
        self.is_in_doubt = false;
        result
    }
}

fn reason_of(partition: PartitionId, has_waited: bool, failure: Failure) -> AbortReason {
    match failure {
        Failure::Locked if !has_waited => AbortReason::Conflict(partition),
        Failure::Locked | Failure::Down | Failure::Uncertain => AbortReason::HeldUp(partition),
        Failure::KeysMoved => AbortReason::Aborted,
        failure => AbortReason::Failed(failure),
    }
}

/// The replies to a sub-batch of PREPAREs and reads, if all have succeeded.
fn judge(partition: PartitionId, has_waited: bool, delivery: Delivery) -> Result<Replies, AbortReason> {
    let replies = match delivery {
        Delivery::Applied(replies) if is_busy(&replies) => return Err(AbortReason::Busy),
        Delivery::Applied(replies) => replies,
        Delivery::Dirty => return Err(AbortReason::Aborted),
        Delivery::Failed(failure) => return Err(reason_of(partition, has_waited, failure)),
    };
    match (0..replies.len()).find_map(|at| replies.get(at).strip_prefix(b"-")) {
        None => Ok(replies),
        Some(error) if error.starts_with(UNLOCKED.as_bytes()) => Err(AbortReason::Aborted),
        Some(_) => Err(AbortReason::Failed(Failure::TooLarge)),
    }
}
