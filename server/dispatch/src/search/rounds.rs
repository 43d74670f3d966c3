//! The rounds of a search. In each, every partition answers once, under one [reference map](Reference).

use super::local_step::LocalStep;
use super::{BYTE_COST, RETRY_PAUSE, SearchError, Searches, reply_of, scope_of};
use crate::batch::{Delivery, RoutedBatch};
use crate::local_check::{WholePartition, check_local};
use bytes::Bytes;
use futures::StreamExt;
use futures::future::{BoxFuture, join_all};
use futures::stream::FuturesUnordered;
use larder_base::ids::PartitionId;
use larder_base::planted::{Bug, planted};
use larder_commands::search::reference::Reference;
use larder_commands::search::step::{Answer, SEARCH_STEP, Step, contain};
use larder_commands::search::{Access, failed};
use larder_engine::exec::cost::Cost;
use larder_engine::exec::encoded_batch::CommandOptions;
use larder_engine::{CommandError, CommandSpec};
use larder_keyspace::key_map::{KeyMap, Ownership};
use larder_search::results::Search;
use std::sync::Arc;
use std::time::Duration;

/// Answers are awaited for TIMEOUT plus TIMEOUT divided by this. With the default, a partition without a leader thus
/// gives CLUSTERDOWN, as for any read.
const GRACE_DIVISOR: u32 = 16;
/// A longer wait counts as endless, and sets no timer.
const TIMER_MAX: Duration = Duration::from_secs(86_400);

/// The state of a round.
struct Round {
    search: Search,
    map: Arc<KeyMap>,
    /// False once a partition could not answer under `map`.
    is_valid: bool,
}

impl Round {
    fn header(&self, id: PartitionId) -> Vec<u8> {
        self.search.header(&|key| self.map.is_single || self.map.partition_of(key) == id)
    }
}

/// `None` if a planted bug leaves the partition out.
fn answer_of(delivery: Delivery) -> Result<Option<Answer>, SearchError> {
    match reply_of(delivery) {
        Err(_) if planted(Bug::SearchIsPartial) => Ok(None),
        Err(error) => Err(error),
        Ok(Some(reply)) => Ok(Some(Answer::decode(&reply)?)),
        Ok(None) => Ok(Some(Answer::BEHIND)),
    }
}

impl Searches {
    /// Runs all rounds. `None` if the index is gone, or its alias has moved.
    pub(super) async fn ask_partitions(&self, step: &Step<'_>, search: Search) -> Result<Option<Search>, SearchError> {
        let rounds = Box::pin(self.run_rounds(step, search));
        let Some(timeout) = step.request.timeout().filter(|timeout| *timeout < TIMER_MAX) else { return rounds.await };
        let result = self.router.env.timeout(timeout + timeout / GRACE_DIVISOR, rounds).await;
        result.ok_or_else(|| failed(larder_search::Error::timeout()))?
    }

    async fn run_rounds(&self, step: &Step<'_>, mut search: Search) -> Result<Option<Search>, SearchError> {
        let (routes, node) = (&self.router.routes, &self.router.node);
        loop {
            let round = self.run_round(step, Round { search, map: routes.key_map(), is_valid: true }).await?;
            search = round.search;
            if round.is_valid {
                if !search.end_round() {
                    return Ok(Some(search));
                }
                continue;
            }
            if step.is_outdated(&node.search_catalog()) {
                return Ok(None);
            }
            search.restart_round();
            if routes.is_current(&round.map) {
                (self.router.env.sleep)(RETRY_PAUSE).await;
            }
        }
    }

    async fn run_round(&self, step: &Step<'_>, mut round: Round) -> Result<Round, SearchError> {
        if round.map.is_single {
            return self.ask(step, round, PartitionId(0), true).await;
        }
        // The source of a migration keeps losing keys, so only its own map is recent enough for it.
        let source = round.map.transfers().first().map(|(source, _)| *source);
        if let Some(source) = source {
            round = self.ask(step, round, source, true).await?;
        }
        let (router, now, mut local, mut remote) =
            (&self.router, self.router.now(), Vec::new(), FuturesUnordered::new());
        for id in round.map.partitions().into_iter().filter(|id| round.is_valid && Some(*id) != source) {
            if router.partition(id).leads() {
                local.push(id);
            } else {
                let routed = self.encode(step, &round.map, id, false, &round.header(id), 0);
                let sent = router.send(&routed, None, now);
                remote.push(async move { router.await_delivery(&routed, sent, now).await });
            }
        }
        // One after another, since each answer lowers the distance up to which the next has to look.
        while round.is_valid
            && let Some(id) = local.pop()
        {
            round = self.ask(step, round, id, false).await?;
        }
        while (round.is_valid || round.search.keeps_answers())
            && let Some(delivery) = remote.next().await
        {
            round = self.absorb(round, answer_of(delivery)?).await?;
        }
        debug_assert!(!round.is_valid || local.is_empty() && remote.is_empty(), "a search leaves out a partition");
        Ok(round)
    }

    fn encode(
        &self,
        step: &Step<'_>,
        map: &KeyMap,
        id: PartitionId,
        is_first: bool,
        header: &[u8],
        ticket: u64,
    ) -> RoutedBatch {
        let mut routed =
            step.with_words(&self.router.env, &Reference::encode(map, id, is_first), header, ticket, |words| {
                self.read_step(map, id, step.record.database, &SEARCH_STEP, &words[1..])
            });
        routed.batch.is_brief = planted(Bug::SearchIsPartial);
        routed
    }

    /// Asks one partition, wherever it is led, and waits for its answer.
    async fn ask(&self, step: &Step<'_>, round: Round, id: PartitionId, is_first: bool) -> Result<Round, SearchError> {
        let (header, env) = (round.header(id), &self.router.env);
        let mut local = LocalStep::new(self, self.router.partition(id), step, &header)?;
        let answer = loop {
            local.prepare().await?;
            let direct = async { local.is_cheap.then(|| self.begin_directly(step, &round.map, id, &local)).flatten() };
            let answer = match self.indexer.pacer.run(env, direct).await.transpose()? {
                Some(has_begun) => Some(Answer { map: None, rows: has_begun.then(Bytes::new) }),
                None => {
                    let mut routed = self.encode(step, &round.map, id, is_first, &header, local.loan.ticket);
                    routed.batch.needs_estimate = !local.is_cheap;
                    answer_of(self.indexer.pacer.run(env, self.deliver(routed)).await)?
                }
            };
            if !local.must_repeat() || answer.as_ref().is_some_and(|answer| answer.rows.is_some()) {
                break answer;
            }
        };
        let Some(answer) = answer else { return Ok(round) };
        self.absorb(round, Some(local.complete(answer).await?)).await
    }

    /// Starts a local partition's task without encoding and delivering a step, which would cost more than a selective
    /// search itself. `None` if the partition is busy, has locks or another key map, or cannot answer locally.
    fn begin_directly(
        &self,
        step: &Step<'_>,
        map: &KeyMap,
        id: PartitionId,
        local: &LocalStep<'_>,
    ) -> Option<Result<bool, CommandError>> {
        let (partition, now, scope) = (self.router.partition(id), self.router.now(), scope_of(map));
        let mut state = partition.enter()?;
        check_local(&mut state, partition, &WholePartition { scope, writes: false }, now.boot_ns).ok()?;
        let last_change = state.keyspace.ownership().map_or(0, Ownership::last_change);
        if state.keyspace.transactions().has_locks() || !map.is_single && last_change != map.last_change_of(id) {
            return None;
        }
        let options = CommandOptions { database: step.record.database, scope, ..Default::default() };
        let mut context = state.context(now.wall(), now.tick, options, self.router.next_seed());
        Some(contain(|| step.begin_task(&*self.router.node, &mut context, &mut local.loan.lock(), None)))
    }

    fn deliver(&self, routed: RoutedBatch) -> BoxFuture<'_, Delivery> {
        Box::pin(async move { self.router.deliver(&routed, self.router.now()).await })
    }

    /// Has the leaders build what a search in a transaction will need, before that takes its locks. Errors are left to
    /// the search itself.
    pub fn build_ahead<'a>(&'a self, spec: &'a CommandSpec, access: Access<'a>) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let Ok(step) = contain(|| Step::begin(spec, &access, access.args)) else { return };
            let map = self.router.routes.key_map();
            let partitions = map.partitions().into_iter().filter(|id| map.holder(*id) == *id);
            let (step, map) = (&step, &map);
            let build = |id| async move {
                match self.router.partition(id) {
                    partition if partition.leads() => {
                        if let Ok(mut local) = LocalStep::new(self, partition, step, &[]) {
                            _ = local.prepare().await;
                        }
                    }
                    _ => drop(self.deliver(self.encode(step, map, id, false, &[], 0)).await),
                }
            };
            join_all(partitions.map(build)).await;
        })
    }

    async fn absorb(&self, mut round: Round, answer: Option<Answer>) -> Result<Round, SearchError> {
        let Some(Answer { map, rows }) = answer else { return Ok(round) };
        map.iter().for_each(|map| self.router.routes.observe_key_map(map));
        let Some(rows) = rows else { return Ok(Round { is_valid: false, ..round }) };
        round.map = map.unwrap_or(round.map);
        let cost = rows.len() as Cost * BYTE_COST;
        Ok(self.compute(cost, move || round.search.absorb(rows).map(|()| round).map_err(failed)).await?)
    }
}
