//! The members of a group, in a form that is quick to query and to copy.
//!
//! openraft asks for a member's role some seventy times for each log entry, and its own type searches four B-trees for
//! that. Quorums and changes are still computed by that type.

use openraft::errors::MembershipError;
use openraft::membership::{NodeRef, NodeRole, RaftMembership, RaftMembershipEdit, RaftMembershipEditOps};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;

type Sets = openraft::Membership<u64, ()>;
type Change = openraft::ChangeMembers<u64, ()>;

/// Members are packed [`ReplicaId`](larder_base::ids::ReplicaId)s.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Membership(Arc<Members>);

#[derive(Debug, Default, PartialEq, Eq)]
struct Members {
    sets: Sets,
    /// In ascending order.
    voters: Vec<u64>,
}

impl Membership {
    /// `joint` has one set of voters, or two during a change. Those of `nodes` that are in neither are learners.
    pub fn new(joint: Vec<BTreeSet<u64>>, nodes: impl IntoIterator<Item = u64>) -> Self {
        Self::of(Sets::new_with_defaults(joint, nodes))
    }

    fn of(sets: Sets) -> Self {
        // openraft rejects a change to voters that are not members, and finds those by their lack of a role.
        let voters = sets.voter_ids().filter(|id| sets.get_node(id).is_some()).collect();
        Self(Arc::new(Members { sets, voters }))
    }

    pub fn joint_config(&self) -> &[BTreeSet<u64>] {
        self.0.sets.get_joint_config()
    }

    pub fn voter_ids(&self) -> impl Iterator<Item = u64> {
        self.0.voters.iter().copied()
    }

    /// Voters and learners, in ascending order.
    pub fn ids(&self) -> impl Iterator<Item = u64> {
        self.0.sets.nodes().map(|(id, ())| *id)
    }
}

impl fmt::Display for Membership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.sets.fmt(f)
    }
}

impl RaftMembership for Membership {
    type NodeId = u64;
    type Node = ();
    type QuorumSet = <Sets as RaftMembership>::QuorumSet;
    type Iter = <Sets as RaftMembership>::Iter;

    fn read_quorum_set(&self) -> Self::QuorumSet {
        self.0.sets.read_quorum_set()
    }

    fn write_quorum_set(&self) -> Self::QuorumSet {
        self.0.sets.write_quorum_set()
    }

    fn supports_direct_transition_to(&self, other: &Self) -> bool {
        self.0.sets.supports_direct_transition_to(&other.0.sets)
    }

    #[inline]
    fn get_node(&self, id: &u64) -> Option<NodeRef<'_, ()>> {
        if self.voter_ids().any(|voter| voter == *id) {
            let role = NodeRole::ReceiveLogs | NodeRole::Campaigner;
            return Some(NodeRef { node: &(), role, is_read_voter: true, is_write_voter: true });
        }
        RaftMembership::get_node(&self.0.sets, id)
    }

    fn node_ids(&self) -> Self::Iter {
        self.0.sets.node_ids()
    }

    fn joint_with(&self, goal: &Self) -> Self {
        Self::of(self.0.sets.joint_with(&goal.0.sets))
    }
}

impl RaftMembershipEdit<Membership> for Change {
    type Error = Infallible;

    fn apply(self, membership: &Membership, retain: bool) -> Result<Membership, MembershipError<u64, Infallible>> {
        RaftMembershipEdit::<Sets>::apply(self, &membership.0.sets, retain).map(Membership::of)
    }
}

impl RaftMembershipEditOps<Membership> for Change {
    fn add_learner(id: u64, (): ()) -> Self {
        Self::AddNodes(BTreeMap::from([(id, ())]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::btree_set;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn roles_are_those_of_openraft_throughout_a_change(
            [old, new, learners] in [btree_set(0..7u64, 1..4), btree_set(0..7u64, 1..4), btree_set(0..7u64, 0..6)],
        ) {
            let before = Membership::new(vec![old], learners);
            let after = Change::ReplaceAllVoters(new).apply(&before, false).unwrap_or_else(|_| before.clone());
            for membership in [before.joint_with(&after), before, after] {
                for id in 0..8 {
                    prop_assert_eq!(membership.get_node(&id), RaftMembership::get_node(&membership.0.sets, &id));
                }
            }
        }
    }
}
