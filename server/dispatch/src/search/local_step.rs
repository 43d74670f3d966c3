//! Runs a search step on this node's replica: prepares it, lets its handler find the matches at one instant, and reads
//! their rows. The lock is held for one slice at a time.

use super::Searches;
use crate::batch::EncodedBatch;
use crate::replies::every_reply;
use bytes::{Bytes, BytesMut};
use larder_commands::search::failed;
use larder_commands::search::step::{Answer, HEADER_AT, Hold, REFERENCE_AT, SEARCH_STEP, Step, contain};
use larder_commands::search::task::{Loan, begin_budget, slice_cost};
use larder_engine::CommandError;
use larder_engine::exec::budget::request_bytes_max;
use larder_engine::exec::cost::OFFLOAD_COST;
use larder_engine::exec::encoded_batch::{BatchReader, CommandOptions, encode_words};
use larder_protocol::ReplyBuffer;
use larder_replication::partition::maintenance::Admission;
use larder_replication::partition::{Partition, PartitionState, Replies, Role, SubBatchOutcome};
use larder_search::index::{self, Progress};
use larder_search::results::{Advance, Task};
use std::sync::Arc;
use std::time::Duration;

/// During a migration, a step may look up the owner of each document, at this cost.
const OWNER_COST: u64 = 100;
/// The most that the handler may cost on a thread that serves connections.
const BEGIN_COST_MAX: u64 = 2 * OFFLOAD_COST;
/// The pause while keys are evicted for a build, or a build is left to the background task.
const BUILD_PAUSE: Duration = Duration::from_millis(2);

impl EncodedBatch {
    #[inline]
    pub(crate) fn is_search_step(&self) -> bool {
        self.bytes.starts_with(&SEARCH_STEP.id.to_le_bytes())
    }
}

pub(super) struct LocalStep<'a> {
    searches: &'a Searches,
    partition: &'a Partition,
    step: &'a Step<'a>,
    pub loan: Loan<'a>,
    repetitions: u32,
    /// Whether the handler may run on a thread that serves connections.
    pub is_cheap: bool,
}

impl<'a> LocalStep<'a> {
    pub fn new(
        searches: &'a Searches,
        partition: &'a Partition,
        step: &'a Step<'a>,
        header: &[u8],
    ) -> Result<Self, CommandError> {
        let router = &searches.router;
        let task = Task::new(Arc::clone(&step.request), header, request_bytes_max(router.node.settings().live()));
        let loan = Loan::new(&*router.node, task.map_err(failed)?, router.next_seed() | 1);
        Ok(Self { searches, partition, step, loan, repetitions: 0, is_cheap: false })
    }

    /// Does in slices the work that the handler would otherwise do without releasing the lock.
    pub async fn prepare(&mut self) -> Result<(), CommandError> {
        let (env, pacer) = (&self.searches.router.env, &self.searches.indexer.pacer);
        loop {
            self.step.left_ns(env)?;
            match pacer.run(env, async { self.prepare_slice() }).await.transpose()? {
                Some(Progress::Scanning) => {
                    while !pacer.run(env, async { contain(|| Ok(self.loan.lock().task.scan())) }).await? {
                        self.step.left_ns(env)?;
                    }
                }
                Some(Progress::Waiting) => (env.sleep)(BUILD_PAUSE).await,
                Some(Progress::Working | Progress::Building) => self.let_time_pass().await,
                Some(Progress::Ready) => return Ok(()),
                // The handler reports a busy script.
                None if Box::pin(self.searches.router.turn(self.partition)).await.is_err() => return Ok(()),
                None => {}
            }
        }
    }

    /// `None` while the partition is busy.
    fn prepare_slice(&mut self) -> Option<Result<Progress, CommandError>> {
        let (router, Step { record, request, .. }) = (&self.searches.router, self.step);
        let admission = router.memory.admit_index(record.database);
        let mut state = self.partition.enter()?;
        if !matches!(state.role, Role::Solo | Role::Leader) {
            return Some(Ok(Progress::Ready));
        }
        let mut lent = self.loan.lock();
        let lacks_build =
            || lent.task.needs_index() && !index::is_built(&state.keyspace, record, request.query().is_none());
        match admission {
            Admission::Refused if lacks_build() => {
                // The handler will see this, and answer accordingly.
                let mut paused = router.node.clients().searches.paused.write();
                paused.retain(|database| *database != record.database);
                paused.push(record.database);
                return Some(Ok(Progress::Ready));
            }
            Admission::Wait if lacks_build() => return Some(Ok(Progress::Waiting)),
            _ => {}
        }
        let progress =
            contain(|| self.step.read(&*router.node, self.hold(&mut state), |reader| lent.task.prepare(reader)));
        let is_migrating = state.keyspace.ownership().is_some_and(|own| !own.map.migrations.is_empty());
        let filtered = if is_migrating { state.keyspace.len_of(record.database) as u64 } else { 0 };
        let is_long = request.query().is_some_and(|query| query.is_long);
        lent.budget = if is_long { u64::MAX } else { begin_budget(&*router.node, self.repetitions) };
        self.is_cheap = lent.budget.saturating_add(lent.task.unsliced_cost() + filtered * OWNER_COST) <= BEGIN_COST_MAX;
        Some(progress)
    }

    fn hold<'b>(&self, state: &'b mut PartitionState) -> Hold<'b> {
        let router = &self.searches.router;
        let (now, budget) = (router.env.unix_ms().max(state.clock), slice_cost(&*router.node));
        Hold { keyspace: &mut state.keyspace, now, budget, only: None }
    }

    /// Sleeps in simulations only. Simulated time stands still during work, so no write would fall between two slices.
    async fn let_time_pass(&self) {
        let router = &self.searches.router;
        if router.node.clients().searches.slice_cost.get().is_some() {
            (router.env.sleep)(Duration::from_millis(1)).await;
        }
    }

    /// Whether the handler has run out of budget, so that the step must be prepared and run again.
    pub fn must_repeat(&mut self) -> bool {
        let must_repeat = self.loan.lock().advance.take_if(|advance| *advance == Advance::Unprepared).is_some();
        self.repetitions += u32::from(must_repeat);
        must_repeat
    }

    /// Adds the rows to the answer of a handler that has begun the task.
    pub async fn complete(self, answer: Answer) -> Result<Answer, CommandError> {
        if !answer.rows.as_ref().is_some_and(Bytes::is_empty) {
            return Ok(answer);
        }
        let (router, pacer) = (&self.searches.router, &self.searches.indexer.pacer);
        let mut advance = self.loan.lock().advance;
        while advance == Some(Advance::Reading) {
            self.step.left_ns(&router.env)?;
            if self.loan.lock().task.answer_cost() > OFFLOAD_COST / 8 {
                router.memory.note_large_search();
            }
            self.let_time_pass().await;
            let slice = async {
                let mut state = self.partition.enter()?;
                Some(contain(|| {
                    self.step.read(&*router.node, self.hold(&mut state), |it| self.loan.lock().task.advance(it))
                }))
            };
            match pacer.run(&router.env, slice).await {
                Some(next) => advance = Some(next?),
                None => drop(Box::pin(router.turn(self.partition)).await),
            }
        }
        if advance != Some(Advance::Answered) {
            return Ok(Answer::BEHIND);
        }
        let (cost, encode) = {
            let task = &mut self.loan.lock().task;
            (task.answer_cost(), task.take_answer())
        };
        let rows = self.searches.compute(cost, || Ok(encode().into())).await?;
        Ok(Answer { rows: Some(rows), ..answer })
    }
}

impl Searches {
    /// Runs a step that another node has sent.
    pub(crate) async fn serve(&self, partition: &Arc<Partition>, batch: &EncodedBatch) -> SubBatchOutcome {
        let (router, mut reader) = (&self.router, BatchReader::new(&batch.bytes));
        if let Ok(Some(command)) = reader.next_command()
            && let Ok(Some(step)) = Step::decode(&*router.node, command.args)
        {
            let (reference, header) = (&command.args[REFERENCE_AT], &command.args[HEADER_AT]);
            let outcome = self.serve_decoded(partition, batch, &step, reference, header, command.options).await;
            return outcome.unwrap_or_else(|error| SubBatchOutcome::Applied(every_reply(1, &format!("-{error}\r\n"))));
        }
        // The handler reports what cannot be decoded.
        router.run_in_turn(partition, batch, None, router.now()).await
    }

    async fn serve_decoded(
        &self,
        partition: &Arc<Partition>,
        batch: &EncodedBatch,
        step: &Step<'_>,
        reference: &[u8],
        header: &[u8],
        options: CommandOptions,
    ) -> Result<SubBatchOutcome, CommandError> {
        let (router, mut local) = (&self.router, LocalStep::new(self, partition, step, header)?);
        let replies = loop {
            local.prepare().await?;
            let mut bytes = BytesMut::new();
            step.with_words(&router.env, reference, header, local.loan.ticket, |words| {
                encode_words(&mut bytes, &SEARCH_STEP, options, words[1..].iter().copied());
            });
            let batch =
                EncodedBatch { bytes: bytes.freeze(), count: 1, needs_estimate: !local.is_cheap, ..batch.clone() };
            let run = async { router.run_in_turn(partition, &batch, None, router.now()).await };
            match self.indexer.pacer.run(&router.env, run).await {
                SubBatchOutcome::Applied(_) if local.must_repeat() => {}
                SubBatchOutcome::Applied(replies) if !replies.bytes.starts_with(b"-") => break replies,
                outcome => return Ok(outcome),
            }
        };
        let answer = local.complete(Answer::decode(&replies.bytes)?).await?;
        let cost = answer.rows.as_ref().map_or(0, |rows| rows.len() as u64 / 2);
        let write = move || {
            let mut reply = ReplyBuffer::default();
            answer.write(&mut reply);
            Ok(reply.take())
        };
        let bytes = self.compute(cost, write).await?;
        Ok(SubBatchOutcome::Applied(Replies { ends: [bytes.len() as u32].into_iter().collect(), bytes, ..replies }))
    }
}
