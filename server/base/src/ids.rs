//! Newtypes for the numbers and names of partitions, nodes, clients, databases and replicas.

use std::fmt;

/// A partition: a range of slots or some affinity groups, replicated by one Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub struct PartitionId(pub u16);

impl PartitionId {
    /// The partition of `slot` where there are `partitions` of them.
    pub fn of_slot(slot: u16, partitions: u16) -> Self {
        Self((u32::from(slot) * u32::from(partitions) / u32::from(larder_protocol::SLOTS)) as u16)
    }

    /// The first slot of this partition if there are `partitions` of them. For the id after the last one it is 16,384.
    pub fn first_slot(self, partitions: u16) -> u16 {
        (u32::from(self.0) * u32::from(larder_protocol::SLOTS)).div_ceil(u32::from(partitions)) as u16
    }

    /// Its position in tables.
    pub fn index(self) -> usize {
        usize::from(self.0)
    }
}

impl fmt::Display for PartitionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A node's number within its cluster, assigned by the metadata group and never reused; the first node is 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Default, serde::Serialize, serde::Deserialize)]
pub struct NodeNo(pub u32);

impl fmt::Display for NodeNo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The client connection that sent a command, unique in the cluster: its node's number in the upper 24 bits, and the
/// connection's local id below. CLIENT ID shows another number, whose upper bits count the nodes from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct ClientId(pub u64);

impl ClientId {
    /// No client, or an unknown one.
    pub const NONE: Self = Self(0);
    /// Bits of a connection's local id.
    pub const LOCAL_BITS: u32 = 40;

    /// The connection with the id `local` on `node`.
    #[inline]
    pub fn new(node: NodeNo, local: u64) -> Self {
        Self(u64::from(node.0) << Self::LOCAL_BITS | local)
    }

    /// The node that the client is connected to.
    #[inline]
    pub fn node(self) -> NodeNo {
        NodeNo((self.0 >> Self::LOCAL_BITS) as u32)
    }

    /// The connection's local id, if the client is connected to `node`.
    #[inline]
    pub fn local_on(self, node: NodeNo) -> Option<u64> {
        (self.node() == node).then_some(self.without_node().0)
    }

    /// The form for a request to another node, which knows the sender.
    #[inline]
    pub fn without_node(self) -> Self {
        Self(self.0 & ((1 << Self::LOCAL_BITS) - 1))
    }

    /// The inverse of [`ClientId::without_node`]. An id that has a node keeps it: its request was forwarded twice.
    #[inline]
    pub fn with_default_node(self, sender: NodeNo) -> Self {
        if self.node() == NodeNo(0) { Self::new(sender, self.0) } else { self }
    }
}

/// A user's number, fixed for the user's lifetime. A later user of the same name gets another one. 0 means no user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Default, serde::Serialize, serde::Deserialize)]
pub struct UserNo(pub u32);

/// A database of the keyspace, as SELECT names it. Its keys have nothing to do with those of the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct DatabaseNo(pub u16);

impl DatabaseNo {
    /// The one that is selected unless SELECT says otherwise.
    pub const FIRST: Self = Self(0);
}

impl fmt::Display for DatabaseNo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A number from a node's own sequence. It is fsynced before anything uses it, and never used again. Each start of the
/// node takes the next number, and so does a replica that begins later in a partition that the node held before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Default, serde::Serialize, serde::Deserialize)]
pub struct Incarnation(pub u32);

/// The 160-bit name of a node: 40 lower-case hex digits on the wire, as in Redis Cluster.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default, serde::Serialize, serde::Deserialize)]
pub struct NodeName(pub [u8; 20]);

impl fmt::Display for NodeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for NodeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The Raft id of one replica of a partition: a node and a number from its sequence. A replica whose log is gone gets a
/// new id, since it must not vote as its old self.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Default, serde::Serialize, serde::Deserialize)]
pub struct ReplicaId {
    /// The node that holds the replica.
    pub node: NodeNo,
    /// The incarnation of that node, or a later number of its sequence.
    pub incarnation: Incarnation,
}

impl ReplicaId {
    /// Both numbers in one, as openraft wants its node ids.
    pub fn pack(self) -> u64 {
        u64::from(self.node.0) << 32 | u64::from(self.incarnation.0)
    }

    /// The inverse of [`ReplicaId::pack`].
    pub fn unpack(raft_id: u64) -> Self {
        Self { node: NodeNo((raft_id >> 32) as u32), incarnation: Incarnation(raft_id as u32) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_id_keeps_its_first_node_when_it_is_forwarded() {
        let client = ClientId::new(NodeNo(3), 7);
        assert_eq!((client.0, client.node(), client.without_node().0), (3 << 40 | 7, NodeNo(3), 7));
        assert_eq!([2, 3].map(|node| client.local_on(NodeNo(node))), [None, Some(7)]);
        assert_eq!(client.without_node().with_default_node(NodeNo(3)), client);
        assert_eq!(client.with_default_node(NodeNo(2)), client);
    }

    #[test]
    fn partitions_cover_all_slots_in_order() {
        for partitions in [1, 3, 12, 24, 96] {
            for slot in 0..larder_protocol::SLOTS {
                let id = PartitionId::of_slot(slot, partitions);
                assert!(id.first_slot(partitions) <= slot && slot < PartitionId(id.0 + 1).first_slot(partitions));
            }
        }
    }
}
