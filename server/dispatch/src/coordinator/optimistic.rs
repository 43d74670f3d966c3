//! Optimistic attempts: a coordinator-run transaction reads the keys of its commit partition from the local replica,
//! and locks only the others. That saves a sub-batch, if the COMMIT finds the [`ReadSet`] unchanged.
//!
//! Until then the values may be stale, so the commands get one short run. If that lacks anything, or the COMMIT fails,
//! the transaction begins again with locks, and so do the next ones of its kind.

use super::supply::{Demand, Item, Locking, Source};
use super::workspace::Workspace;
use super::{AttemptHistory, Coordinator, Request};
use crate::commit::AbortReason;
use larder_base::ids::PartitionId;
use larder_engine::exec::encoded_batch::BatchReader;
use larder_engine::internal::transaction::Intent;
use larder_engine::internal::transaction::read_set::ReadSet;
use larder_keyspace::Scope;
use larder_keyspace::transactions::LockMode;
use larder_replication::partition::{Replies, Role};
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::Relaxed;

/// Maximum keys of an optimistic attempt. With more, saving one sub-batch gains little.
const KEYS_MAX: usize = 16;
/// The size of the table of [`Backoff`]s.
pub const KINDS: usize = 256;

/// Exponential backoff for one kind of transaction: a script, or a command. If all optimistic attempts fail, one
/// transaction in 256 makes one. Updates may race, which only shifts the next attempt.
#[derive(Default)]
pub struct Backoff {
    penalty: AtomicU8,
    skips_left: AtomicU8,
}

impl Backoff {
    fn allows(&self) -> bool {
        self.skips_left.try_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_err()
    }

    fn note(&self, has_succeeded: bool) {
        let penalty = self.penalty.load(Relaxed);
        if !has_succeeded {
            self.penalty.store(penalty.saturating_mul(2) | 1, Relaxed);
            self.skips_left.store(self.penalty.load(Relaxed), Relaxed);
        } else if penalty > 0 {
            self.penalty.store(penalty - 1, Relaxed);
        }
    }
}

impl Coordinator {
    /// Makes an optimistic attempt, if the transaction is suited to one.
    pub(crate) async fn try_optimistic(
        &self,
        request: Request<'_>,
        history: &AttemptHistory,
    ) -> Option<Result<Replies, AbortReason>> {
        if !(2..=KEYS_MAX).contains(&history.keys.len()) || self.has_contended_key(history) {
            return None;
        }
        let backoff = self.backoff_of(request).filter(|backoff| backoff.allows())?;
        let (partition, read_set) = self.read_locally(history)?;
        let result = self.run_optimistic(request, history, partition, read_set).await;
        backoff.note(result.is_ok());
        Some(result)
    }

    fn backoff_of(&self, request: Request<'_>) -> Option<&Backoff> {
        let mut reader = BatchReader::new(&request.batch.bytes);
        let command = reader.next_command().ok()??;
        let script = command.args.get(1).filter(|_| command.spec.runs_scripts);
        let kind = script.map_or(command.spec.id.into(), |script| self.hash_seed.hash(script));
        Some(&self.backoffs[kind as usize % KINDS])
    }

    /// Reads the keys of one of several partitions. A leader is preferred, since a follower applies writes later.
    fn read_locally(&self, history: &AttemptHistory) -> Option<(PartitionId, ReadSet)> {
        let (database, _) = history.keys.first().filter(|(first, _)| history.keys.iter().all(|(it, _)| it == first))?;
        let located = || history.keys.iter().map(|(_, key)| (history.map.partition_of(key), key));
        let now = self.router.now();
        let replicas =
            located().filter(|(id, _)| self.router.liveness.is_responsive(*id, now.boot_ns)).filter_map(|(id, _)| {
                match self.router.partition(id).role() {
                    role @ (Role::Leader | Role::Follower(_)) => Some((role == Role::Leader, id)),
                    // A solo partition gains nothing: its local PREPARE is just a function call.
                    Role::Solo | Role::Absent => None,
                }
            });
        let (leads, chosen) = replicas.max()?;
        let keys: Vec<_> = located().filter(|(id, _)| *id == chosen).map(|(_, key)| key.clone()).collect();
        if keys.len() == history.keys.len() {
            return None;
        }
        let mut state = self.router.partition(chosen).enter().filter(|state| state.keyspace.serves(Scope::OwnOnly))?;
        let clock = if leads { state.clock.max(now.wall()) } else { state.clock };
        let read_set = ReadSet::read(&mut state.keyspace, clock, *database, keys)?;
        (read_set.deadline > now.wall()).then_some((chosen, read_set))
    }

    async fn run_optimistic(
        &self,
        request: Request<'_>,
        history: &AttemptHistory,
        commit_partition: PartitionId,
        read_set: ReadSet,
    ) -> Result<Replies, AbortReason> {
        let intent = Intent { commit_partition, waits: false, mode: LockMode::Keys, writes: true };
        let (attempt, grows) = (history.begin_attempt(&self.resolver, intent), history.grows(request));
        let (mut locking, mut workspace) =
            (Locking { attempt, grows, locks_keys: true }, Workspace::new(self.setup(request, history)));
        let others: Vec<_> = history.keys.iter().filter(|(_, key)| !read_set.keys.contains(key)).collect();
        (locking.attempt.deadline, locking.attempt.no_touch) = (read_set.deadline, workspace.setup.defers_accesses);
        let mut supply = locking.supply(Demand::of(&history.map, others.into_iter())?).await?;
        supply.conditions.push((commit_partition, read_set.conditions));
        for (key, exported) in read_set.items() {
            let item = exported.map_or(Item::Absent, Item::Exported);
            supply.items.push(((read_set.database, key.clone()), item, read_set.deadline));
        }
        workspace.inputs.absorb(supply);
        let mut attempt = locking.attempt;
        if workspace.inputs.fix_time() >= Some(attempt.deadline) {
            return Err(AbortReason::Restart);
        }
        // Use a throwaway history: a run on possibly stale values must not influence the next attempt.
        let mut unused = AttemptHistory::new(std::sync::Arc::clone(&history.map));
        let mut outcome =
            self.run_workspace(workspace, Source::Nowhere, &mut unused).await.or(Err(AbortReason::Restart))?;
        if outcome.is_discarded {
            return Ok(outcome.replies);
        }
        if outcome.programs.values().any(|program| program.len() > super::gather::DECIDED_BYTES_MAX) {
            return Err(AbortReason::Restart);
        }
        attempt.read_set = Some((read_set, grows));
        match attempt.commit(std::mem::take(&mut outcome.programs), &outcome.messages, request.batch.client).await {
            Ok(_) => {
                self.conclude_run(&outcome);
                Ok(outcome.replies)
            }
            Err(AbortReason::Aborted) => Err(AbortReason::Outdated),
            Err(reason) => Err(reason),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_become_rare_while_they_fail_and_resume_afterwards() {
        let backoff = Backoff::default();
        let attempts = |succeed| (0..10_000).filter(|_| backoff.allows()).inspect(|_| backoff.note(succeed)).count();
        assert!((1..50).contains(&attempts(false)));
        assert!(attempts(true) > 9_700);
        backoff.note(false);
        assert_eq!(attempts(true), 9_999);
    }
}
