//! Leases do not overlap: two replicas of a partition never serve lease reads at the same time. A leader has its lease
//! only after it has applied an entry of its own term, and so all that its predecessors have committed.

use super::{Invariant, Scene};
use crate::simulation::node::Node;
use crate::simulation::runtime::{MachineClock, current};
use larder_base::ids::PartitionId;
use larder_replication::partition::Role;

/// Whether a node may serve lease reads of the partition with this index.
pub(super) fn holds_lease(node: &Node, index: usize) -> bool {
    let partition = &node.member.routes.partitions().grow_to(index + 1)[index];
    let boot_ns = current().clock_of(node.pid, MachineClock::boot_ns);
    match partition.lock().role {
        Role::Solo => partition.has_node_lease(boot_ns),
        Role::Leader => partition.lease_holds(boot_ns),
        Role::Follower(_) | Role::Absent => false,
    }
}

pub struct Leases;

impl Invariant for Leases {
    fn name(&self) -> &'static str {
        "leases do not overlap"
    }

    fn inspect(&mut self, scene: &Scene<'_>) -> Result<(), String> {
        let Some(first) = scene.nodes.first() else { return Ok(()) };
        for index in 0..first.member.routes.partitions().len() {
            let mut holder = None;
            for node in scene.nodes.iter().filter(|node| holds_lease(node, index)) {
                if let Some(group) = node.member.replicas.group(PartitionId(index as u16)).filter(|group| group.leads())
                    && group.partition().last_applied().is_none_or(|id| id.leader_id.term < group.term())
                {
                    return Err(format!("partition {index}: {:?} holds one before its first entry", node.member.me));
                }
                if let Some(other) = holder.replace(node.member.me) {
                    return Err(format!("partition {index}: {other:?} and {:?} hold one", node.member.me));
                }
            }
        }
        Ok(())
    }
}
