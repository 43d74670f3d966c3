//! The assignment of a partition to a node: the part of the metadata state that drives the node's replica.

use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{NodeNo, PartitionId, ReplicaId};
use larder_base::map_epoch::PartitionMapEpoch;
use larder_metadata::MetadataState;

/// One partition's metadata, from the point of view of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assignment {
    /// The partition's generation. It increases each time the Raft group is recreated.
    pub generation: u32,
    /// The id of this node's replica, whether or not it exists yet. A resumed replica has the id of an earlier
    /// incarnation.
    pub replica: ReplicaId,
    /// The cluster's feature level.
    pub level: FeatureLevel,
    /// The voters of the last recorded membership.
    pub voters: Vec<ReplicaId>,
    /// Whether a majority of the voters is dead, so that the partition needs a new generation.
    pub is_lost: bool,
    /// Whether the generation has too few voters yet to acknowledge a write.
    pub is_rebuilding: bool,
    /// See [`MetadataState::is_new_partition`].
    pub is_new: bool,
    /// Whether this node has lost its lease, and with it all its replicas.
    pub is_forfeited: bool,
    /// Whether this is an added partition in single-partition mode. If a checkpoint is from before the merge, the first
    /// partition loads all its keys.
    pub is_emptied_by_mode: bool,
    /// Whether the partition may have lost keys that had migrated to it, which are then restored.
    pub may_lack_moved_keys: bool,
    /// Items of generations before this one must not be used.
    pub emptied: Option<u32>,
    /// Tagged items of generations before this one must not be used.
    pub last_loss: Option<u32>,
    /// The planned voters of a membership change in progress. They may be voters already.
    pub planned: Vec<ReplicaId>,
    /// The nodes that should hold replicas.
    pub target: Vec<NodeNo>,
    /// The latest partition map epoch that all partitions are known to have reached.
    pub map_epoch: PartitionMapEpoch,
    /// The epoch of a merge or split that is under way.
    pub next_epoch: Option<PartitionMapEpoch>,
}

impl Assignment {
    /// Whether this node's replica is the only voter.
    pub fn is_sole_voter(&self) -> bool {
        self.voters == [self.replica]
    }

    /// Whether this node's replica votes, or is planned to.
    pub fn may_vote(&self) -> bool {
        self.voters.contains(&self.replica) || self.planned.contains(&self.replica)
    }

    /// Whether invalidations have skipped this generation while its only replica was stopped. It must not serve again.
    pub fn has_missed_invalidations(&self) -> bool {
        self.last_loss > Some(self.generation)
    }

    /// Whether this node should hold a replica.
    pub fn is_wanted(&self) -> bool {
        !self.is_forfeited && (self.target.contains(&self.replica.node) || self.may_vote())
    }

    /// Whether this node has no replica, and none is to be expected. A partition that has lost its majority may begin
    /// its next generation from the disk of any former voter, wherever it should go afterwards.
    pub fn has_left(&self) -> bool {
        let may_begin_here = self.is_lost && self.voters.iter().any(|voter| voter.node == self.replica.node);
        !self.is_wanted() && (self.is_forfeited || !may_begin_here)
    }

    /// Returns the assignments of all partitions for the incarnation `me`, which must be registered in `state`.
    pub fn all(state: &MetadataState, me: ReplicaId) -> impl Iterator<Item = (PartitionId, Self)> {
        state.partitions.iter().enumerate().map(move |(index, record)| {
            let assignment = Self {
                generation: record.generation,
                replica: state.replica_on(record, me.node).unwrap_or(me),
                level: state.level,
                voters: record.voters.clone(),
                is_lost: state.has_lost_quorum(record, &record.voters),
                is_rebuilding: record.rebuilding,
                is_forfeited: state.has_forfeited(me.node),
                is_emptied_by_mode: index >= state.initial_partitions().into()
                    && state.keys.settled().is_single_partition(),
                may_lack_moved_keys: state.restores_moved_keys() && state.plan.is_some() && record.last_loss.is_some(),
                emptied: record.emptied,
                last_loss: record.last_loss,
                is_new: state.is_new_partition(PartitionId(index as u16)),
                target: record.target.clone(),
                planned: record.planned.iter().flatten().copied().collect(),
                map_epoch: state.keys.settled(),
                next_epoch: state.keys.under_way.then_some(state.keys.map_epoch),
            };
            (PartitionId(index as u16), assignment)
        })
    }
}
