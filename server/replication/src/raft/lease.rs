//! The leader's lease: until when it may answer reads without asking the other replicas.
//!
//! A quorum that acknowledged the leader at time t elects no other before t + `election_timeout_max`, by its own
//! clocks. Clocks are assumed to run at rates within 20 % of each other, so reads are safe until t + 0.8 x that
//! timeout. openraft knows t in monotonic time; the lease is measured in boot time, which counts suspension.

use super::group::Timing;
use super::machine::Machine;
use super::network::GroupRaft;
use super::types::GroupTypes;
use crate::partition::Partition;
use crate::partition::entry::LeaderId;
use larder_base::planted::{Bug, planted};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{AsyncRuntime, Instant};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// Computes the lease of one group, and knows when it must not be renewed.
#[derive(Debug, Default)]
pub(super) struct LeaseSampler {
    /// Number of membership changes in progress. While it is above zero, the lease is not renewed.
    held: AtomicUsize,
    /// The last term in which a transfer of leadership was requested. The lease is not renewed in it, or in an earlier
    /// one.
    barred_term: AtomicU64,
    /// Boot time of the machine's last suspension. Acknowledgements from before it do not count.
    jumped_ns: AtomicU64,
}

/// Keeps the lease from being renewed until dropped.
pub(super) struct LeaseHold<'a>(&'a LeaseSampler);

impl Drop for LeaseHold<'_> {
    fn drop(&mut self) {
        self.0.held.fetch_sub(1, Ordering::SeqCst);
    }
}

impl LeaseSampler {
    pub(super) fn hold(&self) -> LeaseHold<'_> {
        self.held.fetch_add(1, Ordering::SeqCst);
        LeaseHold(self)
    }

    pub(super) fn hold_until_term_changes(&self, term: u64) {
        self.barred_term.fetch_max(term, Ordering::SeqCst);
    }

    /// Whether a lease is forbidden in `term` now.
    pub(super) fn is_barred(&self, term: u64) -> bool {
        let barred = self.held.load(Ordering::SeqCst) > 0 || term <= self.barred_term.load(Ordering::SeqCst);
        barred && !planted(Bug::LeaseDuringTransfer)
    }

    /// The end of the lease in boot time, or 0 where there is none.
    pub(super) fn sample<RT: AsyncRuntime>(
        &self,
        raft: &GroupRaft<RT>,
        partition: &Partition,
        timing: Timing,
        boot_ns: u64,
        jumped: bool,
    ) -> u64 {
        if jumped && !planted(Bug::LeaseIgnoresSuspension) {
            self.jumped_ns.store(boot_ns, Ordering::Release);
        }
        let Ok(leader) = raft.as_leader() else { return 0 };
        let leader_id: LeaderId = *leader.leader_id();
        let applied = planted(Bug::LeaseBeforeOwnEntry) || applied_own_entry(partition, leader_id);
        if self.is_barred(leader_id.term) || !applied {
            return 0;
        }
        let span_ns = timing.election_ms.1 * if planted(Bug::LeaseTooLong) { 2_500_000 } else { 800_000 };
        let acked_ns = match leader.last_quorum_acked() {
            // The sole voter is its own quorum. openraft still reports when former voters last answered.
            _ if is_sole_voter::<RT>(raft, leader_id) => boot_ns,
            Some(at) => boot_ns.saturating_sub(at.elapsed().as_nanos() as u64),
            None => return 0,
        };
        if acked_ns <= self.jumped_ns.load(Ordering::Acquire) {
            return 0;
        }
        acked_ns + span_ns
    }
}

/// Whether the replica has applied an entry of its own leadership, and so everything that was committed before it.
fn applied_own_entry(partition: &Partition, leader_id: LeaderId) -> bool {
    partition.last_applied().is_some_and(|id| id.leader_id == leader_id)
}

/// Whether the leader is the only voter, by the membership in force and the committed one.
pub(super) fn is_sole_voter<RT: AsyncRuntime>(
    raft: &openraft::Raft<GroupTypes<RT>, Machine>,
    leader_id: LeaderId,
) -> bool {
    let metrics = raft.server_metrics();
    let metrics = metrics.borrow_watched();
    let effective = metrics.membership_config.membership();
    let committed = metrics.committed_membership_config.membership();
    let alone = |membership: &crate::partition::entry::Membership| membership.voter_ids().eq([leader_id.node_id]);
    alone(effective) && alone(committed)
}
