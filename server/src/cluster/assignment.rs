//! What the directory wants of one node for one partition.

use super::directory::DirectoryState;
use crate::ids::{CopyId, NodeNo, PartitionId};
use crate::layout::Layout;
use crate::level::Level;

/// What the directory records about one partition, as far as one node needs it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assignment {
    /// The partition's generation: it grows when the group is begun anew.
    pub generation: u32,
    /// The id of this node's copy, whether it exists already or not. It is that of an earlier start if the replica resumes.
    pub copy: CopyId,
    /// The cluster's level.
    pub level: Level,
    /// The voters, as last settled.
    pub voters: Vec<CopyId>,
    /// Whether so many of the voters are dead that the partition has to be begun anew.
    pub is_lost: bool,
    /// Whether the generation has too few voters yet to acknowledge a write.
    pub is_rebuilding: bool,
    /// Copies that may have become voters since, by a change that is under way.
    pub planned: Vec<CopyId>,
    /// The nodes that should hold copies.
    pub target: Vec<NodeNo>,
    /// The last layout that all partitions had, as far as the directory knows.
    pub layout: Layout,
}

impl Assignment {
    /// The assignments of all partitions, for the node that has started as `me`. The state must know of that start.
    pub fn all(state: &DirectoryState, me: CopyId) -> impl Iterator<Item = (PartitionId, Self)> {
        state.partitions.iter().enumerate().map(move |(index, record)| {
            let assignment = Self {
                generation: record.generation,
                copy: state.copy_on(record, me.node).unwrap_or(me),
                level: state.level,
                voters: record.voters.clone(),
                is_lost: state.has_lost_quorum(record, &record.voters),
                is_rebuilding: record.rebuilding,
                target: record.target.clone(),
                planned: record.planned.iter().flatten().copied().collect(),
                layout: state.keys.settled(),
            };
            (PartitionId(index as u16), assignment)
        })
    }
}
