//! Removes the learners of membership changes that were given up.
//!
//! The metadata group records only voters, so nothing orders that. Such a learner's node has discarded its replica. The
//! leader would go on sending to it, and a sole voter would wait for a resync from it.

use super::Group;
use openraft::raft::Precondition;
use openraft::{AsyncRuntime, ChangeMembers};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// A learner is silent if it has not answered for this long.
const SILENCE: Duration = Duration::from_secs(5);
/// How long silent learners stay after a membership change has last waited for them. A change that is still wanted is
/// ordered again sooner.
const ABANDONED_AFTER_NS: u64 = 5_000_000_000;

/// Starts the wait of [`remove_abandoned`] anew.
pub(super) fn keep<RT: AsyncRuntime>(group: &Group<RT>) {
    group.learners_kept_ns.store((group.host.env.boot_ns)(), Relaxed);
}

/// Removes the silent learners, if this replica leads and no change has asked for them lately.
pub(super) fn remove_abandoned<RT: AsyncRuntime>(group: &Arc<Group<RT>>) {
    let mut silent = if group.leads() { group.learners() } else { BTreeSet::new() };
    silent.retain(|learner| group.acknowledgement_age(*learner).is_none_or(|age| age > SILENCE));
    if silent.is_empty() {
        return keep(group);
    }
    let is_due = (group.host.env.boot_ns)() > group.learners_kept_ns.load(Relaxed) + ABANDONED_AFTER_NS;
    let Some((settled, _)) = group.settled().filter(|_| is_due) else { return };
    keep(group);
    let group = Arc::clone(group);
    drop(RT::spawn(async move {
        let change = ChangeMembers::RemoveNodes(silent.iter().map(|learner| learner.pack()).collect());
        let precondition = Precondition::LastMembershipLogId { last_membership_log_id: Some(settled) };
        // After a failure they are still silent, and the removal is repeated.
        if group.raft.change_membership_if(change, false, [precondition]).await.is_ok() {
            larder_base::debug!(partition = group.partition.id().0, ?silent, "removed abandoned learners");
        }
    }));
}
