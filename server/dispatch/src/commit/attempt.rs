//! One attempt of a distributed transaction: its locks, its commit, and what follows the commit.

use crate::Dispatcher;
use crate::busy::is_busy;
use crate::coordinator::{STEP_BYTES, Setback, own_keys, reply_at};
use crate::router::delivery::{Delivery, Failure, RoutedBatch};
use bytes::{Bytes, BytesMut};
use futures::FutureExt;
use futures::future::{BoxFuture, join_all, select_all};
use larder_base::byte_reader::ByteReader;
use larder_base::clock::UnixMs;
use larder_base::ids::{ClientId, DatabaseNo, PartitionId};
use larder_base::planted::{Bug, planted};
use larder_engine::CommandSpec;
use larder_engine::exec::encoded_batch::{self, CommandOptions};
use larder_engine::internal::transaction::read_set::ReadSet;
use larder_engine::internal::transaction::reads::string_of;
use larder_engine::internal::transaction::{
    ABORT, ABORTED, APPLY, COMMIT, FORGET, FORGOTTEN, Intent, PREPARE, PREPARE_GROWTH, RELEASED, RESOLVE, UNLOCKED,
    read_prepared,
};
use larder_keyspace::Scope;
use larder_keyspace::transactions::{self, Decision, LockMode, TransactionId};
use larder_replication::partition::{Replies, Role};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::Relaxed;

/// For how long after its COMMIT was sent an attempt still counts as active. Afterwards anyone may resolve it.
const COMMIT_GRACE_NS: u64 = 500_000_000;
/// How often an idempotent step is sent before it is left to recovery.
const TRIES_MAX: usize = 3;

/// The fate of a transaction, according to its commit partition.
pub enum Fate {
    Committed(Decision),
    Aborted,
    /// If it has committed, every participant has applied it.
    Forgotten,
}

/// What the participants have done with an APPLY.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Applied {
    /// Each had its lock, and has applied.
    Now,
    /// One had released its lock before.
    OrReleased,
    /// One has not answered.
    NotEverywhere,
}

/// An attempt. Dropping it releases its locks.
pub struct Attempt<'a> {
    dispatcher: &'a Dispatcher,
    pub id: TransactionId,
    pub intent: Intent,
    /// The partitions in which it may hold a lock.
    locked: BTreeSet<PartitionId>,
    /// Whether a COMMIT was sent whose outcome is not known.
    is_in_doubt: bool,
    /// The time from which it may no longer commit, because a key that it has seen has expired.
    pub deadline: UnixMs,
    /// What it has read in the commit partition without a lock, and whether its program there needs memory.
    pub read_set: Option<(ReadSet, bool)>,
    /// Whether the commit returns only after the participants have applied it.
    pub awaits_apply: bool,
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        let dispatcher = self.dispatcher;
        dispatcher.coordinator.active.lock().remove(&self.id.number);
        if self.is_in_doubt {
            let (locked, at, id) = (Vec::from_iter(self.locked.iter().copied()), self.intent.commit_partition, self.id);
            let Some(this) = dispatcher.this.upgrade() else { return };
            dispatcher.detach(async move { _ = this.release(&locked, at, id).await }.boxed());
        } else if !self.locked.is_empty() {
            let aborts = self.locked.iter().map(|partition| dispatcher.abort_step(*partition, self.id)).collect();
            dispatcher.detach(dispatcher.insist(aborts).map(drop).boxed());
        }
    }
}

impl<'a> Attempt<'a> {
    pub fn begin(dispatcher: &'a Dispatcher, intent: Intent) -> Self {
        let coordinator = &dispatcher.coordinator;
        let (node, number) = (dispatcher.routes.topology().me, coordinator.last_number.fetch_add(1, Relaxed) + 1);
        coordinator.active.lock().insert(number, u64::MAX);
        let id = TransactionId { node, incarnation: coordinator.incarnation, number };
        Self {
            dispatcher,
            id,
            intent,
            locked: BTreeSet::new(),
            is_in_doubt: false,
            deadline: UnixMs::MAX,
            read_set: None,
            awaits_apply: intent.mode == LockMode::Exclusive,
        }
    }

    pub fn has_locks(&self) -> bool {
        !self.locked.is_empty()
    }

    /// Appends a PREPARE.
    pub fn encode_prepare(
        &self,
        out: &mut BytesMut,
        (database, grows): (DatabaseNo, bool),
        program: &[u8],
        keys: &[Bytes],
    ) {
        let (id, intent) = (self.id.to_bytes(), self.intent.to_bytes());
        let words = [&id[..], &intent, program].into_iter().chain(keys.iter().map(|key| &key[..]));
        encoded_batch::encode_words(out, if grows { &PREPARE_GROWTH } else { &PREPARE }, own_keys(database), words);
    }

    /// Notes the deadline in the reply to a PREPARE, and returns the replies of its program.
    pub fn note_prepared(&mut self, reply: &Bytes) -> Result<Bytes, Setback> {
        let (deadline, replies) = read_prepared(reply).ok_or(Setback::Aborted)?;
        self.deadline = self.deadline.min(deadline);
        Ok(reply.slice_ref(replies))
    }

    /// Takes locks whose mode covers whole partitions.
    pub async fn lock_partitions(
        &mut self,
        partitions: &[PartitionId],
        growing: Option<DatabaseNo>,
    ) -> Result<(), Setback> {
        self.prepare_programs(partitions.iter().map(|partition| (*partition, Bytes::new())).collect(), growing).await
    }

    /// Sends each partition a PREPARE with its program. `growing` is the database that needs memory for them.
    pub async fn prepare_programs(
        &mut self,
        programs: Vec<(PartitionId, Bytes)>,
        growing: Option<DatabaseNo>,
    ) -> Result<(), Setback> {
        let requests = programs.into_iter().map(|(partition, program)| {
            let mut bytes = BytesMut::new();
            self.encode_prepare(&mut bytes, (growing.unwrap_or_default(), growing.is_some()), &program, &[]);
            (partition, bytes)
        });
        self.ask(requests.collect()).await.map(drop)
    }

    /// Sends sub-batches of PREPAREs and reads, given in the order of their partitions: one after the other if they may
    /// wait for locks, else in parallel.
    pub async fn ask(&mut self, requests: Vec<(PartitionId, BytesMut)>) -> Result<Vec<Replies>, Setback> {
        // Without a client there is no outcome recovery: aborting is quicker.
        let steps: Vec<RoutedBatch> = requests
            .into_iter()
            .map(|(partition, bytes)| self.brief_step(partition, bytes, ClientId::NONE))
            .collect::<Result<_, _>>()?;
        let mut all = Vec::with_capacity(steps.len());
        for together in steps.chunks(if self.intent.waits { 1 } else { steps.len().max(1) }) {
            let partitions = together.iter().map(|step| step.partition.id());
            let fresh: Vec<bool> = partitions.map(|partition| self.locked.insert(partition)).collect();
            let watchdog = async {
                if self.locked.len() == 1 || planted(Bug::LocksAwaitLeader) {
                    return std::future::pending().await;
                }
                select_all(together.iter().map(|step| self.dispatcher.until_leaderless(&step.partition).boxed()))
                    .await
                    .0
            };
            let now = self.dispatcher.now();
            let delivered = tokio::select! {
                biased;
                delivered = self.dispatcher.deliver_all(together, now) => delivered,
                partition = watchdog => return Err(Setback::HeldUp(partition)),
            };
            let mut setbacks = Vec::new();
            for ((step, is_fresh), delivery) in together.iter().zip(fresh).zip(delivered) {
                if is_fresh && matches!(delivery, Delivery::Failed(failure) if failure != Failure::Uncertain) {
                    self.locked.remove(&step.partition.id());
                }
                match judge(step.partition.id(), self.intent.waits, delivery) {
                    Ok(replies) => {
                        self.dispatcher.note_responsive(step.partition.id(), now.boot_ns);
                        all.push(replies);
                    }
                    Err(setback) => setbacks.push(setback),
                }
            }
            if let Some(setback) = setbacks.into_iter().min_by_key(|setback| matches!(setback, Setback::Conflict(_))) {
                return Err(setback);
            }
        }
        self.dispatcher.until_solo_logged(&steps).await;
        Ok(all)
    }

    /// A sub-batch that does not look long for a leader, since the attempt may hold locks.
    fn brief_step(&self, partition: PartitionId, bytes: BytesMut, client: ClientId) -> Result<RoutedBatch, Setback> {
        // The locks of the connection's previous transaction would be a conflict.
        self.dispatcher.flush_outbox(partition);
        let mut step = self.dispatcher.step(partition, bytes, client);
        step.batch.is_brief = true;
        if step.batch.denyoom && !self.dispatcher.has_memory_for(&step.partition, &step.batch) {
            return Err(Setback::Failed(Failure::OutOfMemory));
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
    ) -> Result<Option<Vec<Bytes>>, Setback> {
        let (dispatcher, at, id) = (self.dispatcher, self.intent.commit_partition, self.id);
        let others = self.locked.iter().filter(|partition| **partition != at);
        let decision: Decision =
            others.map(|partition| (*partition, programs.remove(partition).unwrap_or_default())).collect();
        let forgotten = std::mem::take(&mut *dispatcher.coordinator.applied[at.index()].lock());
        let own =
            (self.locked.contains(&at) || self.read_set.is_some()).then(|| programs.remove(&at).unwrap_or_default());
        let commit_at = usize::from(!forgotten.is_empty());
        let (mut bytes, steps) = self.encode_commit(&forgotten, &decision, own.as_deref());
        bytes.extend_from_slice(commands);
        let traced = if planted(Bug::UnansweredCommitIsAborted) { ClientId::NONE } else { client };
        let result = match self.brief_step(at, bytes, traced) {
            Ok(step) => self.send_commit(&step, commit_at).await,
            Err(setback) => Err(setback),
        };
        if result.is_err() {
            dispatcher.coordinator.applied[at.index()].lock().extend(forgotten);
        }
        let replies = result?.map(|all| (commit_at + steps..all.len()).map(|at| reply_at(&all, at)).collect());
        // Notifications and invalidations leave when a participant applies, and must not follow the client's reply.
        let notifies = dispatcher.partition(at).read_or_summary(|state| state.emits_events(), |_| true);
        let may_lose_decision = dispatcher.tolerates_loss() && !planted(Bug::DecisionIsTrusted);
        if !notifies && !self.awaits_apply && !may_lose_decision {
            dispatcher.apply_soon(id, at, decision);
            return Ok(replies);
        }
        let applied = dispatcher.apply_everywhere(id, decision, if notifies { client } else { ClientId::NONE }).await;
        // A commit partition that restarts empty loses its decisions and fences. A participant may then abort a
        // transaction that has committed, and keep its old values.
        let is_certain = !may_lose_decision || applied == Applied::Now;
        if applied != Applied::NotEverywhere {
            dispatcher.coordinator.applied[at.index()].lock().push(id);
        }
        if is_certain { Ok(replies) } else { Err(Setback::Failed(Failure::Uncertain)) }
    }

    /// Also returns the number of steps from the COMMIT on.
    fn encode_commit(&self, forgotten: &[TransactionId], decision: &Decision, own: Option<&[u8]>) -> (BytesMut, usize) {
        let (mut bytes, mut encoded) = (BytesMut::with_capacity(2 * STEP_BYTES), Vec::with_capacity(STEP_BYTES));
        let (read_set, grows) = self.read_set.as_ref().map_or((None, false), |(read, grows)| (Some(read), *grows));
        let options = own_keys(read_set.map_or(DatabaseNo::FIRST, |read| read.database));
        if !forgotten.is_empty() {
            encode_forget(&mut bytes, options, forgotten, true);
        }
        transactions::encode_decision(decision, &mut encoded);
        let intent = Intent { mode: LockMode::Keys, waits: self.intent.waits && own.is_none(), ..self.intent };
        let (id, intent, deadline) = (self.id.to_bytes(), intent.to_bytes(), self.deadline.to_le_bytes());
        let read = read_set.iter().flat_map(|read| [&read.encoded].into_iter().chain(&read.keys)).map(|word| &word[..]);
        encoded_batch::encode_words(
            &mut bytes,
            &COMMIT,
            options,
            [&id[..], &intent, &encoded, &deadline].into_iter().chain(read),
        );
        if grows {
            // APPLY never asks for memory, and no earlier PREPARE has done so here.
            self.encode_prepare(&mut bytes, (options.database, true), b"", &[]);
        }
        if let Some(program) = own {
            encoded_batch::encode_words(&mut bytes, &APPLY, options, [&id[..], program]);
        }
        (bytes, 1 + usize::from(grows) + usize::from(own.is_some()))
    }

    /// Sends the sub-batch whose command at `commit_at` is the COMMIT. From now on the locks are released only if the
    /// transaction is known not to have committed.
    async fn send_commit(&mut self, step: &RoutedBatch, commit_at: usize) -> Result<Option<Replies>, Setback> {
        let (dispatcher, at, now) = (self.dispatcher, self.intent.commit_partition, self.dispatcher.now());
        dispatcher.coordinator.active.lock().insert(self.id.number, now.boot_ns + COMMIT_GRACE_NS);
        self.is_in_doubt = true;
        let result = match dispatcher.deliver(step, now).await {
            Delivery::Applied(replies) if replies.get(commit_at) == b"+OK\r\n" => Ok(Some(replies)),
            Delivery::Applied(replies) if is_busy(&replies) => Err(Setback::Busy),
            Delivery::Applied(_) => Err(Setback::Aborted),
            Delivery::Failed(Failure::Uncertain) if planted(Bug::UnansweredCommitIsAborted) => Err(Setback::Aborted),
            Delivery::Failed(Failure::Uncertain) | Delivery::Dirty => match dispatcher.resolve(at, self.id).await {
                Some(Fate::Committed(_)) => Ok(None),
                Some(Fate::Aborted) => Err(Setback::Aborted),
                Some(Fate::Forgotten) | None => return Err(Setback::Failed(Failure::Uncertain)),
            },
            Delivery::Failed(failure) => Err(setback_of(at, self.intent.waits, failure)),
        };
        if result.is_ok() {
            dispatcher.note_responsive(at, now.boot_ns);
            dispatcher.until_solo_logged(std::slice::from_ref(step)).await;
            self.locked.clear();
        }
        self.is_in_doubt = false;
        result
    }
}

fn setback_of(partition: PartitionId, has_waited: bool, failure: Failure) -> Setback {
    match failure {
        Failure::Locked if !has_waited => Setback::Conflict(partition),
        Failure::Locked | Failure::Down | Failure::Uncertain => Setback::HeldUp(partition),
        Failure::KeysMoved => Setback::Aborted,
        failure => Setback::Failed(failure),
    }
}

/// The replies to a sub-batch of PREPAREs and reads, if all have succeeded.
fn judge(partition: PartitionId, has_waited: bool, delivery: Delivery) -> Result<Replies, Setback> {
    let replies = match delivery {
        Delivery::Applied(replies) if is_busy(&replies) => return Err(Setback::Busy),
        Delivery::Applied(replies) => replies,
        Delivery::Dirty => return Err(Setback::Aborted),
        Delivery::Failed(failure) => return Err(setback_of(partition, has_waited, failure)),
    };
    match (0..replies.len()).find_map(|at| replies.get(at).strip_prefix(b"-")) {
        None => Ok(replies),
        Some(error) if error.starts_with(UNLOCKED.as_bytes()) => Err(Setback::Aborted),
        Some(_) => Err(Setback::Failed(Failure::TooLarge)),
    }
}

fn encode_forget(out: &mut BytesMut, options: CommandOptions, ids: &[TransactionId], coordinator_knows: bool) {
    let ids: Vec<_> = ids.iter().map(|id| id.to_bytes()).collect();
    let knows: &[u8] = if coordinator_knows { b"1" } else { b"0" };
    encoded_batch::encode_words(out, &FORGET, options, [knows].into_iter().chain(ids.iter().map(|id| &id[..])));
}

/// The options of a step that a partition executes wherever its keys are.
pub fn no_keys() -> CommandOptions {
    CommandOptions { scope: Scope::Nothing, ..CommandOptions::default() }
}

impl Dispatcher {
    /// A command that a partition executes wherever its keys are.
    pub fn keyless_step(
        &self,
        partition: PartitionId,
        spec: &CommandSpec,
        words: &[&[u8]],
        client: ClientId,
    ) -> RoutedBatch {
        let mut bytes = BytesMut::new();
        encoded_batch::encode_words(&mut bytes, spec, no_keys(), words.iter().copied());
        self.step(partition, bytes, client)
    }

    pub fn abort_step(&self, partition: PartitionId, id: TransactionId) -> RoutedBatch {
        self.keyless_step(partition, &ABORT, &[&id.to_bytes()], ClientId::NONE)
    }

    pub fn forget_step(&self, partition: PartitionId, ids: &[TransactionId], coordinator_knows: bool) -> RoutedBatch {
        let mut bytes = BytesMut::new();
        encode_forget(&mut bytes, no_keys(), ids, coordinator_knows);
        self.step(partition, bytes, ClientId::NONE)
    }

    /// Sends APPLY to the participants.
    pub fn apply_everywhere(
        &self,
        id: TransactionId,
        decision: Decision,
        client: ClientId,
    ) -> BoxFuture<'static, Applied> {
        let step = |(partition, program): (_, Bytes)| {
            self.keyless_step(partition, &APPLY, &[&id.to_bytes(), &program], client)
        };
        let applying = self.insist(decision.into_iter().map(step).collect());
        let judge = |replies: &Option<Replies>| match replies {
            Some(replies) if replies.get(0) == RELEASED => Applied::OrReleased,
            Some(_) => Applied::Now,
            None => Applied::NotEverywhere,
        };
        applying.map(move |all| all.iter().map(judge).max().unwrap_or(Applied::Now)).boxed()
    }

    /// Asks the commit partition for the fate of a transaction, which is aborted if it is still open.
    pub async fn resolve(&self, commit_partition: PartitionId, id: TransactionId) -> Option<Fate> {
        let step = self.keyless_step(commit_partition, &RESOLVE, &[&id.to_bytes()], ClientId::NONE);
        match self.insist(vec![step]).await.pop()??.get(0) {
            ABORTED => Some(Fate::Aborted),
            FORGOTTEN => Some(Fate::Forgotten),
            reply => transactions::read_decision(&mut ByteReader::new(string_of(reply)?)).map(Fate::Committed),
        }
    }

    /// Sends idempotent steps at once, ahead of what this task sends next. The future repeats those whose outcome is
    /// unknown, and yields the replies of each that has succeeded.
    pub fn insist(&self, steps: Vec<RoutedBatch>) -> BoxFuture<'static, Vec<Option<Replies>>> {
        let (now, this) = (self.now(), self.this.upgrade());
        let sent: Vec<_> = steps.iter().map(|step| self.send(step, None, now)).collect();
        Box::pin(async move {
            let Some(this) = &this else { return vec![None; steps.len()] };
            let all = join_all(steps.iter().zip(sent).map(|(step, sent)| async move {
                let mut delivery = this.await_delivery(step, sent, now).await;
                for _ in 1..TRIES_MAX {
                    if matches!(delivery, Delivery::Failed(Failure::Uncertain)) {
                        delivery = this.deliver(step, this.now()).await;
                    }
                }
                match delivery {
                    Delivery::Applied(replies) if !replies.bytes.starts_with(b"-") => Some(replies),
                    _ => None,
                }
            }));
            let all = all.await;
            this.until_solo_logged(&steps).await;
            all
        })
    }

    /// Lets a task finish in the background, unless it is done at once.
    pub fn detach(&self, mut task: BoxFuture<'static, ()>) {
        if (&mut task).now_or_never().is_none() {
            (self.env.spawn)(task);
        }
    }

    /// A solo partition executes a step before it is in the write-ahead log. Other nodes must not act on it earlier.
    async fn until_solo_logged(&self, steps: &[RoutedBatch]) {
        let is_solo = |step: &RoutedBatch| step.partition.role() == Role::Solo;
        if self.routes.has_wal() && steps.iter().any(is_solo) && self.routes.topology().nodes.len() > 1 {
            self.routes.until_logged(true).await;
        }
    }
}
