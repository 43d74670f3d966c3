//! Group membership: the replicas, their progress, membership changes and leadership transfers.

use super::discard::lacks_items;
use super::{Group, learners};
use crate::partition::entry::LogId;
use crate::persistence_hooks::durable_quorum;
use larder_base::ids::{NodeNo, ReplicaId};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::Precondition;
use openraft::{AsyncRuntime, ChangeMembers, Instant};
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A membership change gives up waiting for a learner that has been silent for this long.
const STALL_MAX: Duration = Duration::from_secs(3);

/// How long a replica may take to become leader after a transfer. It normally needs a few milliseconds.
const TAKEOVER_MAX: Duration = Duration::from_millis(300);
const TAKEOVER_POLL_PERIOD: Duration = Duration::from_millis(5);

/// Why a membership change did not happen, or was not completed: then it can be repeated.
#[derive(Debug, thiserror::Error, Clone, PartialEq, Eq)]
pub enum MembershipError {
    /// Another replica leads.
    #[error("this replica does not lead the partition")]
    NotLeader,
    /// Another membership is in force than the change was to start from.
    #[error("another membership is in force")]
    Unexpected,
    /// A replica to be added did not catch up in time.
    #[error("a replica did not catch up in time")]
    Behind,
    /// Any other reason, as text.
    #[error("{0}")]
    Other(String),
}

/// A replica as its group's leader sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicaProgress {
    pub replica: ReplicaId,
    /// Whether it votes.
    pub voter: bool,
    /// Number of entries that it lacks.
    pub behind: u64,
    /// The last entry that it is known to have.
    pub matched: Option<u64>,
}

impl<RT: AsyncRuntime> Group<RT> {
    /// The voters of the membership in force, and whether a change is going on.
    pub fn voters(&self) -> (BTreeSet<ReplicaId>, bool) {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let changing = membership.joint_config().len() > 1
            || metrics.membership_config.log_id() != metrics.committed_membership_config.log_id();
        (membership.voter_ids().map(ReplicaId::unpack).collect(), changing)
    }

    /// The members that do not vote.
    pub fn learners(&self) -> BTreeSet<ReplicaId> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let is_learner = |id: &u64| !membership.joint_config().iter().any(|voters| voters.contains(id));
        membership.ids().filter(is_learner).map(ReplicaId::unpack).collect()
    }

    /// What the leader knows of each member; empty where this replica does not lead.
    pub fn progress(&self) -> Vec<ReplicaProgress> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let Some(replication) = &metrics.replication else { return Vec::new() };
        let voters: BTreeSet<u64> = metrics.membership_config.membership().voter_ids().collect();
        let last = metrics.last_log_index.unwrap_or(0);
        replication
            .iter()
            .map(|(id, matched)| ReplicaProgress {
                replica: ReplicaId::unpack(*id),
                voter: voters.contains(id),
                matched: matched.map(|id| id.index),
                behind: last.saturating_sub(matched.map_or(0, |id| id.index)),
            })
            .collect()
    }

    /// The committed membership: its log id, its voters. `None` while a change is in progress, or before this leader
    /// has committed an entry of its own term.
    pub fn settled(&self) -> Option<(LogId, BTreeSet<ReplicaId>)> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let committed = &metrics.committed_membership_config;
        let own = metrics.cluster_committed.is_some_and(|id| id.leader_id == metrics.vote.leader_id);
        let quiet = committed.membership().joint_config().len() == 1
            && committed.log_id() == metrics.membership_config.log_id();
        let id = (*committed.log_id())?;
        (own && quiet).then(|| (id, committed.membership().voter_ids().map(ReplicaId::unpack).collect()))
    }

    /// Makes `target`, which must include this leader, the voters. New replicas are added as learners and catch up
    /// first, then a joint change swaps the sets. This also completes a change that was left halfway. A change that
    /// still waits for learners is replaced by this one.
    ///
    /// `expected` is the term and index of the membership that the change starts from; if another one is in force,
    /// nothing is done. With `force`, the membership is written again even if it already equals `target`.
    pub async fn change_voters(
        &self,
        expected: (u64, u64),
        target: &BTreeSet<ReplicaId>,
        force: bool,
        timeout: Duration,
    ) -> Result<(), MembershipError> {
        let turn = self.reshapes.fetch_add(1, Ordering::AcqRel) + 1;
        learners::keep(self);
        let other = |error: &dyn std::fmt::Display| MembershipError::Other(error.to_string());
        if !self.leads() {
            return Err(MembershipError::NotLeader);
        }
        if !target.contains(&self.me) {
            return Err(MembershipError::Other("the leader is not among the voters asked for".into()));
        }
        let (voters, changing) = self.voters();
        if voters == *target && !changing && !force {
            return Ok(());
        }
        match self.settled() {
            Some((id, _)) if (id.leader_id.term, id.index) != expected => return Err(MembershipError::Unexpected),
            None if !changing => return Err(MembershipError::Other("the leader is new".into())),
            _ => {}
        }
        let added: BTreeSet<ReplicaId> = target.difference(&voters).copied().collect();
        let mut added_at = 0;
        for replica in &added {
            let entry = self.raft.add_learner(replica.pack(), (), false).await.map_err(|error| other(&error))?;
            added_at = entry.log_id.index;
        }
        // Do not wait for voters that stay: one of them may be unreachable, and a majority is enough.
        self.until_caught_up(&added, added_at, timeout).await?;
        let is_replaced = || self.reshapes.load(Ordering::Acquire) != turn;
        if voters != *target {
            durable_quorum::until_on_disks(self, target, &added, timeout, is_replaced).await?;
        }
        let _no_grants = self.retire_holders(target).await;
        if is_replaced() {
            return Err(MembershipError::Other("another change was ordered meanwhile".into()));
        }
        // A sole voter has its lease because no other replica can be elected, so the lease must end before that
        // changes. It stays in force while learners catch up, which may take long: without a lease, each read waits for
        // the other replicas.
        let _guard = self.sampler.hold();
        self.partition.set_lease(0);
        let ids: BTreeSet<u64> = target.iter().map(|replica| replica.pack()).collect();
        let membership_id = *self.raft.server_metrics().borrow_watched().membership_config.log_id();
        let precondition = Precondition::LastMembershipLogId { last_membership_log_id: membership_id };
        // Changes that were given up have left their learners behind.
        let stale = self.learners().difference(target).map(|replica| replica.pack()).collect();
        let changes =
            ChangeMembers::Batch(vec![ChangeMembers::RemoveNodes(stale), ChangeMembers::ReplaceAllVoters(ids)]);
        self.raft.change_membership_if(changes, false, [precondition]).await.map_err(|error| other(&error))?;
        Ok(())
    }

    /// Waits until learners have caught up, as long as they respond. Each must have the entry at `added_at`: a learner
    /// of a cancelled change may have been discarded since it last acknowledged, and would be a dead voter.
    async fn until_caught_up(
        &self,
        added: &BTreeSet<ReplicaId>,
        added_at: u64,
        timeout: Duration,
    ) -> Result<(), MembershipError> {
        let begun = RT::Instant::now();
        let mut last_progress = begun;
        let mut metrics = self.raft.data_metrics();
        loop {
            learners::keep(self);
            {
                let now = metrics.borrow_and_update();
                let last = now.last_log.map_or(0, |id| id.index);
                let caught_up = added.iter().all(|replica| {
                    let matched = now.replication.as_ref().and_then(|all| all.get(&replica.pack()).copied().flatten());
                    matched.is_some_and(|id| id.index >= added_at && id.index + 64 >= last)
                });
                if caught_up {
                    return Ok(());
                }
                if now.replication.is_none() {
                    return Err(MembershipError::NotLeader);
                }
            }
            if self.partition.has_open_reader() || added.iter().all(|replica| self.acknowledged(*replica)) {
                last_progress = RT::Instant::now();
            }
            if begun.elapsed() > timeout || last_progress.elapsed() > STALL_MAX {
                return Err(MembershipError::Behind);
            }
            if let Ok(Err(_)) = RT::timeout(STALL_MAX / 10, metrics.changed()).await {
                return Err(MembershipError::NotLeader);
            }
        }
    }

    /// Records what a follower has said in an acknowledgement.
    pub(in crate::raft) fn note_resyncing(&self, follower: ReplicaId, is_resyncing: bool) {
        let mut resyncing = self.resyncing.lock();
        if is_resyncing {
            resyncing.insert(follower);
        } else {
            resyncing.remove(&follower);
        }
    }

    /// Whether a follower has last said that it resyncs. Its log is current, but it could serve nothing as the leader.
    fn resyncs(&self, follower: ReplicaId) -> bool {
        self.resyncing.lock().contains(&follower)
    }

    fn best_follower(&self, among: &BTreeSet<ReplicaId>) -> Option<ReplicaId> {
        let usable = |one: &ReplicaProgress| {
            one.replica != self.me && among.contains(&one.replica) && self.is_responsive_and_current(one.replica)
        };
        let candidates = self.progress().into_iter().filter(usable).filter(|one| !self.resyncs(one.replica));
        let rank = |one: &ReplicaProgress| {
            (lacks_items(self, one.replica), self.host.avoided.contains(one.replica.node), one.behind)
        };
        candidates.min_by_key(rank).map(|one| one.replica)
    }

    /// Hands leadership to `to`, a voter. Returns when the transfer was requested, not when it has happened.
    pub async fn transfer(&self, to: ReplicaId) -> Result<(), MembershipError> {
        if !self.leads() {
            return Err(MembershipError::NotLeader);
        }
        if !self.voters().0.contains(&to) {
            return Err(MembershipError::Other(format!("the replica on node {} does not vote", to.node)));
        }
        // A transfer cannot be cancelled: writes are refused until the target takes over. So it goes only to a replica
        // that has responded just now.
        if !self.is_responsive_and_current(to) {
            return Err(MembershipError::Other(format!("node {} does not answer now", to.node)));
        }
        if self.resyncs(to) {
            return Err(MembershipError::Other(format!("node {} is resyncing", to.node)));
        }
        // There is no lease here from before the transfer is requested until the term changes, since the target may be
        // elected at once.
        let term = self.raft.server_metrics().borrow_watched().vote.leader_id.term;
        let _begun = self.inbox.handover.begin(term).await;
        self.sampler.hold_until_term_changes(term);
        self.partition.set_lease(0);
        self.raft.trigger().transfer_leader(to.pack()).await.map_err(|error| MembershipError::Other(error.to_string()))
    }

    /// [`Group::transfer`] with a fallback: if the target does not take over soon, because its node has just stopped
    /// answering, another voter does. The partition is unavailable in between.
    pub async fn transfer_or_pass_on(&self, to: ReplicaId) -> Result<(), MembershipError> {
        if lacks_items(self, to) && self.partition.footprint.settled_index().is_some() {
            return Err(MembershipError::Other(format!("node {} is resyncing", to.node)));
        }
        let term = self.term();
        self.transfer(to).await?;
        let since = RT::Instant::now();
        while self.leads() && self.term() == term {
            if since.elapsed() > TAKEOVER_MAX {
                tracing::info!(partition = self.partition.id().0, to = %to.node, "leadership was not taken over: it goes to another node");
                self.hand_over_avoiding(&[to.node].into()).await;
                break;
            }
            RT::sleep(TAKEOVER_POLL_PERIOD).await;
        }
        Ok(())
    }

    /// Whether a replica has acknowledged this leader within the last three heartbeat intervals.
    pub(in crate::raft) fn acknowledged(&self, replica: ReplicaId) -> bool {
        self.is_acknowledgement_recent(replica) == Some(true)
    }

    /// `None` if the replica has not acknowledged this leader at all, as just after an election.
    pub(super) fn is_acknowledgement_recent(&self, replica: ReplicaId) -> Option<bool> {
        Some(self.acknowledgement_age(replica)? < Duration::from_millis(3 * self.host.timing.heartbeat_ms))
    }

    pub(super) fn acknowledgement_age(&self, replica: ReplicaId) -> Option<Duration> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        Some(metrics.heartbeat.as_ref()?.get(&replica.pack()).copied().flatten()?.elapsed())
    }

    /// Whether a follower has acknowledged recently and lacks few entries.
    fn is_responsive_and_current(&self, replica: ReplicaId) -> bool {
        self.acknowledged(replica) && self.progress().iter().any(|one| one.replica == replica && one.behind <= 64)
    }

    /// Hands leadership to the voter that is most up to date. Returns false if there is no other voter that could take
    /// it.
    pub async fn hand_over(&self) -> bool {
        self.hand_over_avoiding(&BTreeSet::new()).await
    }

    /// Hands leadership to a voter that can serve at once, and whose node is not `unfit`, if there is one.
    pub async fn give_way(&self, unfit: &BTreeSet<NodeNo>) {
        let (mut voters, _) = self.voters();
        voters.retain(|replica| !unfit.contains(&replica.node) && !lacks_items(self, *replica));
        if let Some(heir) = self.best_follower(&voters) {
            let _ = self.transfer(heir).await;
        }
    }

    /// [`Group::hand_over`], but not to replicas on the nodes in `avoided`.
    pub async fn hand_over_avoiding(&self, avoided: &BTreeSet<NodeNo>) -> bool {
        let (mut voters, _) = self.voters();
        voters.retain(|replica| !avoided.contains(&replica.node));
        match self.best_follower(&voters) {
            Some(heir) => self.transfer(heir).await.is_ok(),
            None => false,
        }
    }
}
