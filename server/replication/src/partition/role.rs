//! The role of a replica.

use larder_base::ids::NodeNo;
use std::fmt;

/// This node's role for a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// This node has no replica.
    Absent,
    /// The only replica is here and there is no Raft group: reads and writes are applied at once, under the lock.
    Solo,
    /// This replica leads: reads are answered here under the lease, writes are proposed.
    Leader,
    /// Another replica leads, or none does; the leader's node if known.
    Follower(Option<NodeNo>),
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Absent => f.write_str("absent"),
            Self::Solo => f.write_str("solo"),
            Self::Leader => f.write_str("leader"),
            Self::Follower(None) => f.write_str("follower without a leader"),
            Self::Follower(Some(leader)) => write!(f, "follower of {leader}"),
        }
    }
}
