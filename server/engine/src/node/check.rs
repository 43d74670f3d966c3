//! The result of comparing the replicas of a partition.

use serde::{Deserialize, Serialize};
use std::fmt;

/// What LARDER CHECK has found in one partition.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionCheck {
    pub partition: u16,
    /// A log index by which all steps of the comparison were applied; 0 if there was nothing to compare.
    pub index: u64,
    pub replicas: Vec<ReplicaCheck>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaCheck {
    pub node: u32,
    /// The node's client address.
    pub client: String,
    pub state: ReplicaState,
    /// 16 hexadecimal digits, unless the replica was not checked.
    pub digest: Option<String>,
    pub keys: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReplicaState {
    /// It has the digest that most replicas have, or in a tie of all replicas the leader's.
    Equal,
    /// It has another digest, or too few replicas were checked to tell which one is right.
    Differs,
    /// It differed, and is equal after a resync.
    Repaired,
    /// It does not answer, lags, or has got a snapshot during the comparison.
    Unchecked,
}

impl PartitionCheck {
    pub fn count(&self, state: ReplicaState) -> usize {
        self.replicas.iter().filter(|replica| replica.state == state).count()
    }

    /// Whether all replicas are known to be equal.
    pub fn has_passed(&self) -> bool {
        self.count(ReplicaState::Differs) + self.count(ReplicaState::Unchecked) == 0
    }
}

impl fmt::Display for PartitionCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "partition {}: ", self.partition)?;
        let equal = self.count(ReplicaState::Equal) + self.count(ReplicaState::Repaired);
        match self.replicas.iter().find(|replica| replica.state == ReplicaState::Equal) {
            Some(ReplicaCheck { digest: Some(digest), keys: Some(keys), .. }) => {
                let (all, index) = (self.replicas.len(), self.index);
                write!(f, "{equal} of {all} replicas are equal at index {index} (keys: {keys}, digest {digest})")?;
            }
            Some(_) => write!(f, "one replica, so nothing to compare")?,
            None if self.count(ReplicaState::Differs) > 0 => {
                write!(f, "the replicas differ, and too few could be checked to tell which is right")?;
            }
            None => write!(f, "no replica could be checked")?,
        }
        for ReplicaCheck { node, client, state, digest, keys } in &self.replicas {
            let finding = match (state, digest, keys) {
                (ReplicaState::Equal, ..) => continue,
                (ReplicaState::Differs, Some(digest), Some(keys)) => format!("differs (keys: {keys}, digest {digest})"),
                (ReplicaState::Differs, ..) => "differs".into(),
                (ReplicaState::Repaired, ..) => "differed, and was resynced".into(),
                (ReplicaState::Unchecked, ..) => {
                    "was not checked: it is unreachable, catching up or quarantined".into()
                }
            };
            write!(f, "\n  the replica on node {node} ({client}) {finding}")?;
        }
        Ok(())
    }
}
