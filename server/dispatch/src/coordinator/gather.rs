//! Coordinator-run transactions: scripts, and commands whose values flow between partitions.
//!
//! The coordinator locks the declared keys, fetches their values, and runs the commands in a [`Workspace`]. Where that
//! lacks an input, it waits until the coordinator has [supplied](super::supply) it. Then its writes are committed.

use super::supply::{Demand, Locking, Source, TOO_LARGE, Validating};
use super::workspace::{Outcome, Setup, Stop, Workspace, accesses};
use super::{AttemptHistory, Coordinator, Request};
use crate::batch::Failure;
use crate::commit::AbortReason;
use crate::key_positions;
use bytes::Bytes;
use futures::FutureExt;
use larder_base::clock::UnixMs;
use larder_base::ids::PartitionId;
use larder_engine::client::PortKind;
use larder_engine::exec::budget::request_bytes_max;
use larder_engine::exec::encoded_batch::BatchReader;
use larder_engine::internal::transaction::{Intent, claims};
use larder_engine::scripts::limits::WaitClock;
use larder_engine::spec::key_positions::can_find_keys;
use larder_keyspace::transactions::LockMode;
use larder_replication::partition::Replies;
use std::sync::Arc;
use tokio::sync::{mpsc, oneshot};

/// After more conflicts than this, a transaction locks whole partitions, where it cannot meet another one.
pub(crate) const CONFLICTS_MAX: u32 = 4;
/// Maximum size of a program that is copied into the decision. A longer one is prepared, which reserves its memory.
pub(crate) const DECIDED_BYTES_MAX: usize = 64 * 1024;

impl Coordinator {
    /// Makes one attempt. Also returns whether it has taken locks.
    pub(crate) async fn run_gathered(
        &self,
        request: Request<'_>,
        history: &mut AttemptHistory,
    ) -> Result<(Replies, bool), AbortReason> {
        if !history.has_read {
            declare(request, history);
        }
        let may_wait = history.is_ordered || history.is_exclusive || self.has_contended_key(history);
        let _permit = self.runs[usize::from(may_wait)].acquire().await;
        match self.gather(request, history).await {
            // A script still runs when memory is full, since it may free memory.
            Err(AbortReason::Failed(Failure::OutOfMemory)) if !request.batch.denyoom && !history.is_full => {
                history.is_full = true;
                Err(AbortReason::Restart)
            }
            result => result,
        }
    }

    async fn gather(&self, request: Request<'_>, history: &mut AttemptHistory) -> Result<(Replies, bool), AbortReason> {
        if !std::mem::replace(&mut history.has_read, true) {
            self.router.fetch_scripts(request.batch).await;
            if !request.watches.is_empty() || history.is_exclusive {
                history.needs_log = true;
            } else if !request.batch.writes || history.is_disk_full {
                return Ok((self.gather_unlocked(request, history).await?, false));
            } else if let Some(result) = self.try_optimistic(request, history).await {
                return Ok((result?, true));
            }
        }
        Box::pin(self.gather_locked(request, history)).await
    }

    pub(crate) fn has_contended_key(&self, history: &AttemptHistory) -> bool {
        let now_ns = self.router.now().boot_ns;
        history.keys.iter().take(16).any(|(_, key)| self.is_contended([key], now_ns))
    }

    /// Runs read-only commands on validated reads, without locks. Restarts the transaction if they write or publish.
    async fn gather_unlocked(
        &self,
        request: Request<'_>,
        history: &mut AttemptHistory,
    ) -> Result<Replies, AbortReason> {
        let mut workspace = Workspace::new(self.setup(request, history));
        let mut validating = Validating::new(workspace.setup.defers_accesses);
        let demand = Demand::of(&history.map, history.keys.iter())?;
        workspace.inputs.absorb(validating.supply(self, demand, history).await?);
        let outcome = self.run_workspace(workspace, Source::Validating(&mut validating), history).await?;
        if !outcome.programs.is_empty() || !outcome.messages.is_empty() {
            history.needs_log = true;
            return Err(AbortReason::Restart);
        }
        self.conclude_run(&outcome);
        Ok(outcome.replies)
    }

    async fn gather_locked(
        &self,
        request: Request<'_>,
        history: &mut AttemptHistory,
    ) -> Result<(Replies, bool), AbortReason> {
        let mut setup = self.setup(request, history);
        let (writes, grows) = (request.batch.writes, history.grows(request));
        let first = history.keys.first().map(|(_, key)| history.map.partition_of(key));
        let commit_partition = first.or(setup.partitions.first().copied()).unwrap_or(PartitionId(0));
        let waits = history.is_ordered || self.has_contended_key(history);
        let mode = if history.is_exclusive { LockMode::Exclusive } else { LockMode::Keys };
        let mut attempt = history.begin_attempt(&self.resolver, Intent { commit_partition, waits, mode, writes });
        attempt.no_touch = setup.defers_accesses;
        let (growing, known_keys) = (grows.then(|| setup.first_database()), history.keys.len());
        if history.is_exclusive {
            self.router.until_free(&setup.partitions, None).await.map_err(AbortReason::Failed)?;
            if writes {
                Box::pin(self.placement.until_repaired()).await.map_err(AbortReason::Failed)?;
            }
            attempt.lock_partitions(&setup.partitions, growing).await?;
            // No key can migrate now, but some may have done so.
            if request.port == PortKind::Client {
                history.map = self.router.current_key_map().await.map_err(|_| AbortReason::Aborted)?;
                if usize::from(history.map.partition_count()) > setup.partitions.len()
                    || request.watches.iter().any(|watch| watch.has_moved(&history.map))
                {
                    return Err(AbortReason::Restart);
                }
                setup.map = Arc::clone(&history.map);
            }
            attempt.intent.waits = false;
        }
        let mut demand = Demand::of(&history.map, history.keys.iter())?;
        setup.partitions.iter().filter(|_| history.is_exclusive).for_each(|partition| demand.conditions(*partition));
        // Prepare the initial keys even under partition locks, since they include the watched keys.
        let (mut workspace, mut locking) = (Workspace::new(setup), Locking { attempt, grows, locks_keys: true });
        workspace.inputs.absorb(locking.supply(demand).await?);
        (locking.attempt.intent.waits, locking.locks_keys) = (false, !history.is_exclusive);
        self.watches.check_watches(request.watches, locking.attempt.id).await?;
        // Only a key's own partition may expire it: that partition's clock may be behind, or the key may be watched.
        if history.checks_expiry() && workspace.inputs.fix_time() >= Some(locking.attempt.deadline) {
            return Err(AbortReason::Aborted);
        }
        let mut outcome = self.run_workspace(workspace, Source::Locking(&mut locking), history).await?;
        let mut attempt = locking.attempt;
        history.moved_bytes = outcome.moved_bytes;
        let has_locked = attempt.has_locks() && !outcome.is_discarded;
        if has_locked || !outcome.messages.is_empty() {
            // Nothing can be evicted under partition locks, so do not wait for memory there.
            let long = outcome.programs.extract_if(.., |_, program| program.len() > DECIDED_BYTES_MAX).collect();
            attempt.prepare_programs(long, growing.filter(|_| !history.is_exclusive)).await?;
            // The transaction's time is that of its first round, so expiry matters only if it locked keys later.
            attempt.deadline = match history.keys.len() > known_keys && history.checks_expiry() {
                true => attempt.deadline.min(outcome.deadline),
                false => UnixMs::MAX,
            };
            // Even without writes: the commit proves that no lock was released in between.
            attempt.commit(std::mem::take(&mut outcome.programs), &outcome.messages, request.batch.client).await?;
        }
        self.conclude_run(&outcome);
        Ok((outcome.replies, has_locked))
    }

    /// Records a successful run in the statistics, and updates the access times of its keys.
    pub(super) fn conclude_run(&self, outcome: &Outcome) {
        self.count_run(outcome);
        outcome.accesses.publish(&self.router);
    }

    pub(super) fn setup(&self, request: Request<'_>, history: &AttemptHistory) -> Setup {
        let all = &self.router.routes.partitions()[..history.map.partition_count().into()];
        let (is_node_wide, topology) = (request.port.is_cluster(), self.router.routes.topology());
        let own = first_key(&request.batch.bytes);
        let in_scope = all.iter().filter(|partition| {
            !is_node_wide
                || topology.answers_for(request.port.endpoint(topology.me), partition.id())
                || own.as_ref().is_some_and(|key| history.map.may_hold_tag_of(partition.id(), key))
        });
        let (live, commands) = (self.router.node.settings().live(), Setup::commands_of(&request.batch.bytes));
        Setup {
            defers_accesses: accesses::are_deferred(&commands),
            commands,
            scripts: Arc::clone(&self.router.node.clients().scripts),
            scratch_pool: Arc::clone(&self.scratch_pool),
            client: request.batch.client,
            env: self.router.env,
            waits: Arc::new(WaitClock::new(self.router.env.boot_ns)),
            hash_seed: all[0].seed(),
            seed: self.router.next_seed(),
            level: self.router.node.level(),
            held_ttls: !request.batch.writes && self.router.node.clients().following.may_hold_ttls(),
            map: Arc::clone(&history.map),
            partitions: in_scope.map(|partition| partition.id()).collect(),
            is_node_wide,
            is_exclusive: history.is_exclusive,
            anticipates: history.anticipates,
            notifies: live.key_events().has_events(),
            is_full: history.is_full,
            bytes_max: request_bytes_max(live),
        }
    }

    /// Runs the commands, and serves their fetch requests. If they take long, they restart on another thread, with the
    /// inputs fetched so far.
    pub(super) async fn run_workspace(
        &self,
        mut workspace: Box<Workspace>,
        mut source: Source<'_, '_>,
        history: &mut AttemptHistory,
    ) -> Result<Outcome, AbortReason> {
        let tick = self.router.now().tick;
        loop {
            let (is_offloaded, (supplier, mut demands)) = (history.is_offloaded, mpsc::unbounded_channel());
            let run = async move { (workspace.run(tick, supplier, is_offloaded).await, workspace) };
            let mut running = if is_offloaded {
                let (done, ran) = oneshot::channel();
                (self.router.env.work_in_steps)(Box::pin(async move { drop(done.send(run.await)) }));
                ran.map(Result::ok).boxed()
            } else {
                run.map(Some).boxed()
            };
            let ended = loop {
                tokio::select! {
                    biased;
                    ended = &mut running => break ended.ok_or(AbortReason::Failed(Failure::Down))?,
                    Some((demand, reply)) = demands.recv() => {
                        drop(reply.send(Box::pin(source.supply(self, demand, history)).await?));
                    }
                }
            };
            workspace = ended.1;
            match ended.0 {
                Ok(outcome) => return Ok(outcome),
                Err(Stop::NeedsThread) => history.is_offloaded = true,
                Err(Stop::NeedsExclusive) => (history.is_exclusive, history.needs_log) = (true, true),
                Err(Stop::TooLarge) => return Err(TOO_LARGE),
                Err(Stop::Cancelled) => return Err(AbortReason::Aborted),
            }
            if history.is_exclusive != workspace.setup.is_exclusive || matches!(source, Source::Nowhere) {
                return Err(AbortReason::Restart);
            }
        }
    }
}

/// The first key that a batch declares.
fn first_key(batch: &Bytes) -> Option<Bytes> {
    let mut reader = BatchReader::new(batch);
    let command = reader.next_command().ok()??;
    let at = key_positions(command.spec.keys, command.args).next()?;
    command.args.get(at).filter(|_| can_find_keys(command.spec.keys, command.args)).map(|key| batch.slice_ref(key))
}

/// Notes the keys that are known before the commands run.
fn declare(request: Request<'_>, history: &mut AttemptHistory) {
    let batch = &request.batch.bytes;
    let mut reader = BatchReader::new(batch);
    while let Ok(Some(command)) = reader.next_command() {
        let (spec, args) = (command.spec, command.args);
        history.is_exclusive |= claims::is_everywhere(spec);
        if can_find_keys(spec.keys, args) {
            let keys = key_positions(spec.keys, args).filter_map(|at| args.get(at));
            history.keys.extend(keys.map(|key| (command.options.database, batch.slice_ref(key))));
        }
    }
    history.keys.extend(request.watches.iter().flat_map(|watch| watch.names.iter().cloned()));
}
