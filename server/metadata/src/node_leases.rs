//! The rules for node leases, with which `on-partition-loss miss` tells a dead node from one that still serves.
//!
//! ```text
//! Held --Revoke--> Revoked --Forfeit--> Forfeited
//!   ^-----Hold--------'                     |
//!   '----------------Rejoin-----------------'        a restart also leads to Held
//! ```
//! A node names its *grantors*, and serves only while half of them have answered it lately. Grantors do not answer for
//! a revoked lease. So once enough of them have seen the revocation and not answered for a lease time, the node serves
//! nothing, and its replicas may count as dead.

use super::apply::stale;
use super::{Applied, MetadataResponse, MetadataState, PartitionRecord, Refused};
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{Incarnation, NodeNo, ReplicaId};
use larder_base::topology::NodeState;
use larder_config::{Values, setting};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum LeaseState {
    #[default]
    Held,
    Revoked,
    Forfeited,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeLease {
    /// Counts the changes.
    pub version: u64,
    pub state: LeaseState,
    /// Empty if the node serves without a lease. It then never forfeits its replicas.
    pub grantors: Vec<NodeNo>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseChange {
    /// By the node, which must obey both the old and the new grantors until it knows the outcome.
    Hold {
        grantors: Vec<NodeNo>,
    },
    Revoke,
    Forfeit,
    /// By the node, once it has discarded all its replicas. `number` is the next of its incarnation sequence.
    Rejoin {
        number: Incarnation,
    },
}

impl NodeLease {
    pub(super) fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// How many of these grantors must answer.
    pub fn quorum(grantors: &[NodeNo]) -> usize {
        grantors.len().div_ceil(2)
    }

    /// The lease of the node's next start. The grantors stay, but no change that was proposed before applies.
    pub(super) fn after_restart(&self, level: FeatureLevel) -> Self {
        let version = self.version + u64::from(level >= FeatureLevel::NODE_LEASES);
        Self { version, state: LeaseState::Held, grantors: self.grantors.clone() }
    }
}

/// Whether these settings have `on-partition-loss miss`.
pub fn wants_misses(settings: &Values) -> bool {
    settings.get(setting!("on-partition-loss").row().name).is_some_and(|value| value == "miss")
}

impl MetadataState {
    /// Whether the keys of a lost partition become misses.
    pub fn tolerates_loss(&self) -> bool {
        let is_split = || self.plan.as_ref().is_none_or(|plan| plan.is_reached) && !self.has_one_partition();
        self.prepares_for_loss() && (self.uses_switch() || is_split())
    }

    /// Whether `on-partition-loss miss` is in effect, or will be once the keys have migrated to a sharded layout.
    pub fn prepares_for_loss(&self) -> bool {
        self.loss_obstacle().is_none() && wants_misses(&self.shared_settings)
    }

    /// Whether a partition that has lost a migration gets the saved keys back from the checkpoints of their sources.
    pub fn restores_moved_keys(&self) -> bool {
        self.level >= FeatureLevel::SAVED_KEYS && !self.tolerates_loss()
    }

    /// Why `on-partition-loss miss` cannot take effect in this cluster, if it cannot.
    ///
    /// A partition that restarts empty has lost its key map, and would accept keys that have migrated away. So no
    /// key migrates in this mode, and nodes take the layout from the plan.
    pub fn loss_obstacle(&self) -> Option<&'static str> {
        match () {
            () if self.replicas() != 1 => Some("a cluster with --replicas 1"),
            () if self.level < FeatureLevel::NODE_LEASES => Some("the upgrade to be finished"),
            () if !self.affinity.rules.is_empty() => Some("a cluster without affinity rules"),
            () if !self.uses_switch() && self.stays_single_partition() => Some("a cluster whose keys may be sharded"),
            () if self.uses_switch() && self.plan.is_some() => Some("a cluster whose partitions have never split"),
            () => None,
        }
    }

    pub fn has_forfeited(&self, no: NodeNo) -> bool {
        self.nodes.get(&no).is_some_and(|node| node.lease.state == LeaseState::Forfeited)
    }

    /// Whether a partition restarts empty rather than from a state that may lack writes.
    pub fn prefers_empty(&self, record: &PartitionRecord) -> bool {
        self.tolerates_loss() && self.nodes.values().filter(|node| !node.state.is_gone()).count() > 1
            || record.replicas().any(|replica| self.has_forfeited(replica.node))
    }

    pub(super) fn change_lease(&mut self, no: NodeNo, expected: u64, change: LeaseChange) -> MetadataResponse {
        self.require(FeatureLevel::NODE_LEASES)?;
        let node = self.nodes.get(&no).ok_or(Refused::UnknownNode(no))?;
        if node.lease.version != expected {
            return Err(stale(expected, node.lease.version));
        }
        let (grantors, may_end) =
            (node.lease.grantors.clone(), self.tolerates_loss() && !node.lease.grantors.is_empty());
        let (state, grantors) = match (node.lease.state, change) {
            (LeaseState::Held | LeaseState::Revoked, LeaseChange::Hold { grantors }) => (LeaseState::Held, grantors),
            (LeaseState::Held, LeaseChange::Revoke) if may_end => (LeaseState::Revoked, grantors),
            (LeaseState::Revoked, LeaseChange::Forfeit) if may_end => {
                self.stop_permit.take_if(|holder| holder.node == no);
                (LeaseState::Forfeited, grantors)
            }
            (LeaseState::Forfeited, LeaseChange::Rejoin { number }) if number > self.last_number(node) => {
                self.drop_renewed(no);
                self.partitions
                    .iter_mut()
                    .for_each(|record| record.renewed.push(ReplicaId { node: no, incarnation: number }));
                (LeaseState::Held, grantors)
            }
            (state, change) => return Err(stale(format!("a lease that allows {change:?}"), format!("{state:?}"))),
        };
        self.nodes.entry(no).and_modify(|node| {
            node.away |= state == LeaseState::Forfeited && node.state == NodeState::Up;
            node.lease = NodeLease { version: expected + 1, state, grantors };
        });
        self.epoch += 1;
        Ok(Applied::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::super::apply_tests::{Command, created, nos, registration, replica};
    use super::*;
    use crate::MembershipId;

    const MEMBERSHIP: MembershipId = MembershipId { term: 1, index: 1 };

    /// Three nodes in this mode. Node 1 had the only replica of partition 0, and has restarted.
    fn after_a_restart(saved: bool) -> MetadataState {
        let mut state = created(1);
        let settings = [("on-partition-loss".into(), "miss".into())].into();
        let settle = Command::SettlePartition {
            partition: 0,
            generation: 1,
            membership: MEMBERSHIP,
            voters: vec![replica(1, 1)],
        };
        let start = Command::StartGeneration {
            partition: 0,
            generation: 2,
            survivor: None,
            planned_unseen: false,
            sealed: Vec::new(),
            abandoned: Vec::new(),
            saved,
            starts: Vec::new(),
            lossy: false,
            sound_progress: None,
            may_tear: false,
        };
        let commands = (1..=3).map(|name| Command::RegisterNode(registration(name, 1))).chain([
            Command::RaiseLevel { to: FeatureLevel::NEWEST },
            Command::SetClusterSettings { settings, only_new: false },
            settle,
            Command::RegisterNode(registration(1, 2)),
            start,
        ]);
        commands.for_each(|command| _ = state.apply(command).unwrap());
        state
    }

    #[test]
    fn a_partition_begins_empty_unless_at_the_disk_that_has_all_its_writes() {
        assert_eq!(after_a_restart(false).partitions[0].emptied, Some(2));
        for (voter, emptied) in [(replica(1, 2), None), (replica(2, 1), Some(2))] {
            let mut state = after_a_restart(true);
            assert_eq!(state.partitions[0].holders, nos(&[1]));
            let voters = vec![voter];
            state
                .apply(Command::SettlePartition { partition: 0, generation: 2, membership: MEMBERSHIP, voters })
                .unwrap();
            assert_eq!((state.partitions[0].emptied, state.partitions[0].losses), (emptied, emptied.map_or(0, |_| 1)));
        }
    }
}
