//! Orders of the metadata leader to the nodes that hold replicas, mostly to a partition's leader.

use larder_base::ids::{NodeNo, PartitionId, ReplicaId};
use larder_metadata::MembershipId;
use larder_persist::checkpoint::Position;
use larder_replication::raft::ReplicaStatus;
use serde::{Deserialize, Serialize};

/// An order. It carries the metadata term, so that orders of a deposed leader are refused, and the partition's
/// generation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    pub partition: PartitionId,
    pub generation: u32,
    #[serde(rename = "directory_term")]
    pub metadata_term: u64,
    pub kind: OrderKind,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum OrderKind {
    /// Make these replicas the voters. The leader that executes the order must be one of them.
    Reshape {
        /// The membership that the change starts from: the last one that the metadata group has recorded as settled.
        expected: MembershipId,
        /// All voters of the new membership.
        target: Vec<ReplicaId>,
        /// Commit a membership even if these replicas are the voters already. Its new log id makes any change that an
        /// earlier order started fail.
        #[serde(rename = "anew")]
        force: bool,
    },
    /// Report the state of the replica's log. Every live replica is asked before a new generation starts.
    Report,
    /// Stop participating in this generation, then report. Nothing changes after that report, so a new generation may
    /// start from the replica with the most recent log, even if a majority of the group is alive.
    Seal,
    /// Report the log positions of all partitions that this node can load from disk. Requires
    /// [`Level::SAVED_ITEMS`](larder_base::feature_level::FeatureLevel::SAVED_ITEMS).
    #[serde(rename = "Saved")]
    DiskPositions,
    /// Hand leadership to this voter.
    Transfer { to: ReplicaId },
}

/// The outcome of an order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum OrderReply {
    /// The group's committed membership, with no change in progress. Either the order was executed, or it was refused
    /// because the group's membership is not the expected one.
    Settled { membership: MembershipId, voters: Vec<ReplicaId> },
    /// Answers `Report` and `Seal`.
    Report(ReplicaStatus),
    /// Answers `DiskPositions`; `None` while the node is still reading its disk.
    #[serde(rename = "Saved")]
    DiskPositions(Option<Vec<(PartitionId, Position)>>),
    /// This node does not lead the partition. Names the leader, if known.
    NotLeader(Option<NodeNo>),
    /// Still in progress, or failed halfway: repeat the order.
    Again(String),
    /// Permanently refused.
    Refused(String),
}
