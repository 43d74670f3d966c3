//! A replica's status report, and sealing: stopping a live replica for good before a new generation starts (decision
//! 0019).

use super::Group;
use crate::partition::Role;
use crate::partition::entry::LogId;
use crate::partition::merge::ordered_epoch;
use crate::persistence_hooks::raft_state::divergence;
use crate::persistence_hooks::recorder::progress;
use larder_base::ids::ReplicaId;
use larder_base::map_epoch::PartitionMapEpoch;
use larder_base::planted::{Bug, planted};
use larder_keyspace::Extent;
use openraft::AsyncRuntime;
use openraft::async_runtime::watch::WatchReceiver;
use serde::{Deserialize, Serialize};
use std::sync::atomic::Ordering;

/// A replica's last entry, membership and role. The reports of all live replicas show whether the group can still make
/// progress, and which replica has every committed entry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaStatus {
    /// Its last entry: the term, the leader that made it, the index; zeros if it has none. The leader counts when
    /// entries are compared: two may have led in one term, the one with the greater id later.
    pub last: (u64, u64, u64),
    /// The voters of the last membership in its log, committed or not: two sets while a change is in progress, none if
    /// it has no membership.
    pub configs: Vec<Vec<ReplicaId>>,
    /// Whether it leads and that membership is committed. Then it can complete a change in progress even if no replica
    /// could be elected.
    pub leads_on: bool,
    /// Whether it was sealed.
    pub sealed: bool,
    /// The last entry that can be applied to its items, if they have the effects of a script whose entry was replaced.
    /// Zeros if it has discarded them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub diverged_at: Option<(u64, u64, u64)>,
    /// The first merge or split in its log that it has not applied, and the entry before. Applying it takes the
    /// siblings on its node, which may have lagged until their groups ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending_epoch: Option<(PartitionMapEpoch, (u64, u64, u64))>,
    /// Whether its keys are merged into the first partition, and have not come back.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_merged_away: bool,
    /// Whether it is quarantined, so that it may lack a write whose entry it has applied.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_quarantined: bool,
}

impl ReplicaStatus {
    /// The last entry that a generation would have if it began with this replica.
    pub fn usable(&self) -> (u64, u64, u64) {
        self.diverged_at.unwrap_or(self.last)
    }

    /// The report without the entries from a merge or split on, if that has `reached` other nodes but not this one.
    #[must_use]
    pub fn behind(&self, reached: PartitionMapEpoch) -> Self {
        let before = self.pending_epoch.filter(|(epoch, _)| *epoch <= reached).map(|(_, before)| before);
        Self { diverged_at: self.diverged_at.into_iter().chain(before).min(), ..self.clone() }
    }

    pub fn has_discarded_items(&self) -> bool {
        self.diverged_at == Some(Default::default())
    }
}

impl<RT: AsyncRuntime> Group<RT> {
    pub fn standing(&self) -> ReplicaStatus {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let membership = &metrics.membership_config;
        let configs = membership.membership().joint_config();
        let replicas =
            |config: &std::collections::BTreeSet<u64>| config.iter().copied().map(ReplicaId::unpack).collect();
        ReplicaStatus {
            last: self.last().map_or((0, 0, 0), |id| (id.leader_id.term, id.leader_id.node_id, id.index)),
            configs: configs.iter().map(replicas).collect(),
            leads_on: self.leads() && membership.log_id() == metrics.committed_membership_config.log_id(),
            sealed: self.is_sealed(),
            ..ReplicaStatus::default()
        }
    }

    /// [`Group::standing`], including whether the items have diverged from the log.
    pub async fn report(&self) -> ReplicaStatus {
        let mut state = self.partition.locked().await;
        // A new generation may follow, which knows nothing of this lease, and may begin with these items.
        state.read_lease.give_up();
        self.receiver.lock().forbid_discarding();
        if state.has_discarded_items() && !planted(Bug::DiscardedReplicaSurvives) {
            drop(state);
            return ReplicaStatus { diverged_at: Some(Default::default()), ..self.standing() };
        }
        let speculative =
            state.speculative_entry().filter(|_| !state.is_sole_replica() && !planted(Bug::DivergedSurvivorGoesOn));
        let tail = self.log.after(state.applied.map(|id| id.index));
        let (applied, shape, is_quarantined) = (state.applied, state.keyspace.shape(), state.panic_mark().is_some());
        drop(state);
        let before = |at: usize| progress(0, tail[..at].last().map(|entry| entry.log_id).or(applied)).1;
        let pending = |(at, entry)| Some((ordered_epoch(entry).filter(|it| *it > shape.map_epoch)?, before(at)));
        ReplicaStatus {
            diverged_at: divergence(speculative, &tail).map(before),
            pending_epoch: tail.iter().enumerate().find_map(pending),
            is_merged_away: shape.extent == Extent::Nothing,
            is_quarantined,
            ..self.standing()
        }
    }

    /// The last entry that this replica could begin a generation with.
    fn last(&self) -> Option<LogId> {
        let (purged, last) = self.log.ends();
        let applied = self.partition.last_applied();
        // A replica that was stopped while it received a snapshot may have compacted its log already, but not have the
        // snapshot's items.
        if self.is_sealed() && purged > applied { applied } else { last.max(applied) }
    }

    /// Whether this replica may need a new generation to go on: it is sealed, or finds no replica to resync from.
    pub fn has_stalled(&self) -> bool {
        self.is_sealed() || self.resync.has_stalled()
    }

    pub fn has_discarded_items(&self) -> bool {
        !self.partition.footprint.has_items()
            && self.partition.read_or_summary(|it| it.has_discarded_items(), |_| false)
    }

    /// Whether this replica has had items, and is getting new ones from another replica.
    pub fn is_resyncing(&self) -> bool {
        let is_receiving = self.receiver.lock().last_part_ns().is_some();
        self.resync.is_waiting() || self.has_discarded_items() || is_receiving && self.partition.footprint.has_items()
    }

    pub fn is_sealed(&self) -> bool {
        self.sealed.load(Ordering::SeqCst)
    }

    /// Takes this replica out of its group for good: from here on it neither votes nor accepts, acknowledges or answers
    /// anything in this generation. It keeps its log and items, since the next generation may begin with them. Returns
    /// false if it has not finished its last entries; then call it again.
    ///
    /// Must be called on the runtime that the group runs on, so that its observer does not see it half done.
    pub async fn seal(&self) -> bool {
        self.sealed.store(true, Ordering::SeqCst);
        if planted(Bug::SealIsForgotten) {
            return true;
        }
        self.stop().await;
        self.partition.locked().await.role = Role::Follower(None);
        self.until_machine_ends().await
    }
}
