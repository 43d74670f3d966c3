//! The cluster as clients may see it: one immutable picture per change. CLUSTER SLOTS, SHARDS, NODES, MOVED and the
//! dashboard are all made from it, so that they never disagree.

use crate::ids::{Incarnation, NodeName, NodeNo, PartitionId};
use crate::layout::SlotMap;
use crate::shards::{FormerMasters, Shards};
use std::fmt;

/// The default distance of the peer port from the client port.
pub const PEER_PORT_OFFSET: u16 = 10_000;
/// What a joining node asks at the address that it was given. The line end makes every Redis server answer.
pub const PEER_PORT_QUESTION: &[u8; 32] = b" which port is for your peers?\r\n";
/// How a client port begins its answer. The port follows.
pub const PEER_PORT_ANSWER: &str = "-PEERPORT ";
/// What members tell a node that the cluster has forgotten. It reports that as the reason why it is not ready.
pub const NOT_MEMBER: &str =
    "this node has left the cluster or was removed from it: empty its data directory to join as a new node";

/// A host (name or address, without brackets) and a port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
pub struct HostPort {
    pub host: String,
    pub port: u16,
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

impl HostPort {
    /// As Redis writes it in redirections: `host:port` without brackets, even for IPv6.
    pub fn unbracketed(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }
}

/// The stages of a node's life.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum NodeState {
    /// Registered, holds nothing yet.
    Joining,
    /// A full member.
    Up,
    /// Being emptied; will leave.
    Draining,
    /// Declared dead by an operator.
    Down,
    /// Empty and gone, or about to stop.
    Left,
}

impl NodeState {
    /// Whether the node no longer belongs to the cluster: it was declared dead, or has left.
    pub fn is_gone(self) -> bool {
        matches!(self, Self::Down | Self::Left)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeInfo {
    pub no: NodeNo,
    /// Its 40-digit name.
    pub name: NodeName,
    pub incarnation: Incarnation,
    /// The version of its program.
    pub version: String,
    /// Advertised client address.
    pub client: HostPort,
    /// Advertised cluster address.
    pub cluster: HostPort,
    /// Advertised address of its replica port, if it has one.
    pub replica: Option<HostPort>,
    /// Advertised peer address.
    pub peer: HostPort,
    pub state: NodeState,
    /// Its zone, if it has one.
    pub zone: Option<String>,
    /// Whether this node has a link to it now (itself: always).
    pub connected: bool,
}

impl NodeInfo {
    /// Whether the node seems to work, as seen from this one.
    pub fn is_healthy(&self) -> bool {
        self.connected && self.state != NodeState::Down
    }
}

/// The leader and the replicas of a partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Owners {
    /// The last known leader.
    pub leader: Option<NodeNo>,
    /// The nodes that hold voting replicas, the leader among them.
    pub replicas: Vec<NodeNo>,
}

/// The cluster at one moment.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Topology {
    /// Grows with every change of placement or nodes.
    pub epoch: u64,
    /// This node.
    pub me: NodeNo,
    /// All nodes that have not left, by number.
    pub nodes: Vec<NodeInfo>,
    /// By partition.
    pub owners: Vec<Owners>,
    pub slots: SlotMap,
    /// Whether the first partition has the keys of all slots.
    pub is_single_log: bool,
    /// What cluster clients are shown. Every shown range has a master here.
    pub shards: Shards,
    /// The masters of the last minute, the oldest first.
    pub former: Vec<FormerMasters>,
}

impl Topology {
    pub fn partitions(&self) -> u16 {
        self.owners.len() as u16
    }

    /// By how much a node stretches the interval of a message that it repeats to all others, so that it sends no more
    /// of them in a large cluster than in a small one.
    pub fn broadcast_slowdown(&self) -> u32 {
        (self.nodes.len() as u32 / 4).max(1)
    }

    pub fn partition_of(&self, slot: u16) -> PartitionId {
        self.slots.partition_of(slot)
    }

    /// Whether a partition takes writes, as far as this node can see: its leader is known and works, and so do more
    /// than half of its replicas. These are counted because a leader that has lost its majority still reports itself as
    /// the leader.
    pub fn is_served(&self, owners: &Owners) -> bool {
        let works = |no: NodeNo| self.node(no).is_some_and(NodeInfo::is_healthy);
        let working = owners.replicas.iter().filter(|no| works(**no)).count();
        owners.leader.is_some_and(works) && working * 2 > owners.replicas.len()
    }

    pub fn node(&self, no: NodeNo) -> Option<&NodeInfo> {
        self.nodes.iter().find(|node| node.no == no)
    }
}

/// Why an operator's input identifies no single node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NoSuchNode {
    Unknown,
    /// It is a prefix of the ids of this many nodes.
    SeveralIds(usize),
}

/// Finds the node that `word` names by its number, or else by a beginning of its id. `names` returns both for a node.
///
/// # Errors
/// If no node is meant, or more than one could be.
pub fn find_node<'a, T>(nodes: &'a [T], word: &str, names: impl Fn(&T) -> (u32, String)) -> Result<&'a T, NoSuchNode> {
    /// A number below this is never taken for the beginning of an id: it may be that of a node that has left.
    const NUMBERS: u32 = 1000;
    let word = word.to_ascii_lowercase();
    let number = word.parse::<u32>().ok().filter(|number| *number != 0 && number.to_string() == word);
    let by_id: Vec<&T> = nodes.iter().filter(|node| !word.is_empty() && names(node).1.starts_with(&word)).collect();
    match (nodes.iter().find(|node| Some(names(node).0) == number), &by_id[..]) {
        (Some(node), _) => Ok(node),
        (None, _) if number.is_some_and(|number| number < NUMBERS) => Err(NoSuchNode::Unknown),
        (None, []) => Err(NoSuchNode::Unknown),
        (None, [node]) => Ok(*node),
        (None, _) => Err(NoSuchNode::SeveralIds(by_id.len())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_never_names_another_node() {
        let nodes = [(1, "3abc"), (2, "2def"), (3, "4000"), (5, "3a00")];
        let find = |word| find_node(&nodes, word, |(no, id)| (*no, (*id).to_owned())).map(|(no, _)| *no);
        assert_eq!(["1", "2", "5", "3AB", "4000"].map(find), [1, 2, 5, 1, 3].map(Ok));
        assert_eq!(find("3"), Ok(3));
        assert_eq!(find("3a"), Err(NoSuchNode::SeveralIds(2)));
        assert_eq!(["4", "40", "0", "+1", ""].map(find), [Err(NoSuchNode::Unknown); 5]);
    }
}
