//! Finishes the transactions that their coordinators have left behind.
//!
//! A timer never releases a lock. It only makes the partition's leader ask the coordinator, and then the commit
//! partition, whose log decides.

use super::{Applied, Fate, Resolver};
use crate::liveness::CHECK_PERIOD;
use futures::FutureExt;
use larder_base::ids::{ClientId, PartitionId};
use larder_base::planted::{Bug, planted};
use larder_keyspace::transactions::TransactionId;
use larder_replication::partition::Role;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

/// The age of a lock at which its coordinator is probed.
const LOCK_AGE_NS: u64 = 450_000_000;
/// The age at which a decision is dropped without its coordinator, which needs it only after a lost reply.
const DECISION_AGE_NS: u64 = 30_000_000_000;
/// The pause before the same record is handled again.
const REPEAT_NS: u64 = 950_000_000;

/// A record of a transaction in a partition.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Record {
    Lock { commit_partition: PartitionId },
    Decision,
}

/// What the last check of a replica has found.
#[derive(Clone, Default)]
struct Schedule {
    /// The boot time at which each record is due.
    due: BTreeMap<(TransactionId, Record), u64>,
    had_lease: bool,
}

impl Resolver {
    /// Resolves abandoned transactions in the partitions that this node leads, until the node shuts down.
    pub async fn recover_transactions(this: Weak<Self>) {
        let Some(env) = this.upgrade().map(|this| this.router.env) else { return };
        let mut schedules = Vec::new();
        loop {
            env.next_timer_tick(CHECK_PERIOD).await;
            let Some(this) = this.upgrade() else { return };
            schedules.resize(this.router.routes.partitions().len(), Schedule::default());
            for (index, schedule) in schedules.iter_mut().enumerate() {
                let partition = PartitionId(index as u16);
                this.check_records(partition, schedule);
                let applied = std::mem::take(&mut *this.applied[index].lock());
                if !applied.is_empty() {
                    this.router.detach(
                        this.router.insist(vec![this.forget_step(partition, &applied, true)]).map(drop).boxed(),
                    );
                }
            }
        }
    }

    /// Resolves a partition's overdue locks and decisions, if this node leads it. Followers track the due times too, so
    /// that a new leader need not wait again. To it, all locks are due: it has only just applied the last ones of its
    /// predecessor, which may have been their coordinator.
    fn check_records(self: &Arc<Self>, partition: PartitionId, schedule: &mut Schedule) {
        let has_lease = self.router.liveness.has_lease(self.router.partition(partition));
        let Some(state) = self.router.partition(partition).enter() else { return };
        let is_new_leader = !std::mem::replace(&mut schedule.had_lease, has_lease) && has_lease;
        let (all, now_ns) = (state.keyspace.transactions(), (self.router.env.boot_ns)());
        let locks = all.lock_ids().filter_map(|id| {
            Some(((id, Record::Lock { commit_partition: all.lock_of(id)?.commit_partition }), LOCK_AGE_NS))
        });
        let decision_age_ns = if planted(Bug::DecisionIsForgottenEarly) { 0 } else { DECISION_AGE_NS };
        let records = locks.chain(all.decision_ids().map(|id| ((id, Record::Decision), decision_age_ns)));
        let due = |(record, age_ns)| match record {
            (_, Record::Lock { .. }) if is_new_leader => (record, now_ns),
            _ => (record, schedule.due.get(&record).copied().unwrap_or(now_ns + age_ns)),
        };
        schedule.due = records.map(due).collect();
        let leads = matches!(state.role, Role::Solo | Role::Leader);
        drop(state);
        for (&(id, record), due_ns) in schedule.due.iter_mut().filter(|(_, due_ns)| leads && **due_ns <= now_ns) {
            *due_ns = now_ns + REPEAT_NS;
            let this = Arc::clone(self);
            (self.router.env.spawn)(Box::pin(async move {
                match record {
                    Record::Lock { commit_partition } => this.resolve_lock(partition, commit_partition, id).await,
                    Record::Decision => this.complete_decision(partition, id).await,
                }
            }));
        }
    }

    async fn resolve_lock(&self, partition: PartitionId, commit_partition: PartitionId, id: TransactionId) {
        if !self.router.liveness.is_coordinated(partition, id).await {
            let is_done = self.release(&[partition], commit_partition, id).await;
            self.router.stats.transactions_resolved.add(is_done.into());
        }
    }

    /// Applies or aborts a transaction in some partitions, as its commit partition says. Returns whether that is done.
    pub async fn release(&self, partitions: &[PartitionId], commit_partition: PartitionId, id: TransactionId) -> bool {
        let fate =
            if planted(Bug::LocksTimeOut) { Some(Fate::Aborted) } else { self.resolve(commit_partition, id).await };
        match fate {
            Some(Fate::Committed(mut decision)) => {
                decision.retain(|(participant, _)| partitions.contains(participant));
                self.apply_everywhere(id, decision, ClientId::NONE).await != Applied::NotEverywhere
            }
            Some(Fate::Aborted | Fate::Forgotten) => {
                let aborts = partitions.iter().map(|partition| self.abort_step(*partition, id));
                self.router.insist(aborts.collect()).await.iter().all(Option::is_some)
            }
            None => false,
        }
    }

    async fn complete_decision(&self, partition: PartitionId, id: TransactionId) {
        // The decision is read through the log: this replica's may be speculative.
        if let Some(Fate::Committed(decision)) = self.resolve(partition, id).await
            && self.apply_everywhere(id, decision, ClientId::NONE).await != Applied::NotEverywhere
        {
            self.router.insist(vec![self.forget_step(partition, &[id], planted(Bug::DecisionIsForgottenEarly))]).await;
        }
    }
}
