//! Distributed transactions end. A lock is released within seconds if its leader reaches that of its commit partition,
//! whatever has happened to the coordinator or to other partitions. At rest, no lock and no decision is left. A
//! locked key does not migrate.

use super::leases::holds_lease;
use super::{Evidence, Invariant, Scene};
use crate::simulation::node::Node;
use crate::simulation::runtime::current;
use larder_base::ids::{NodeNo, PartitionId};
use larder_keyspace::transactions::TransactionId;
use larder_metadata::MetadataState;
use larder_replication::partition::Role;
use std::collections::BTreeMap;
use std::sync::Arc;

/// How long a lock may be held while nothing prevents its release.
const HELD_NS_MAX: u64 = 3_000_000_000;
/// Locks are examined once in this many inspections.
const PERIOD: u64 = 10;

#[derive(Default)]
pub struct Locks {
    checks: u64,
    /// Since when each lock could have been released, with the leaders of its partition and of its commit partition.
    since_ns: BTreeMap<(PartitionId, TransactionId, [NodeNo; 2]), u64>,
    /// The applied index of each partition's leader at the last examination, if it had further entries then.
    pending: BTreeMap<PartitionId, u64>,
}

impl Locks {
    /// The partitions whose leaders have committed none of their entries since the last call. A follower that answers
    /// heartbeats may still lack the checkpoint that it needs to acknowledge entries.
    fn stalled(&mut self, scene: &Scene<'_>) -> Vec<PartitionId> {
        let groups = scene.nodes.iter().flat_map(|node| node.member.replicas.groups()).filter(|group| group.leads());
        let pending = groups.filter_map(|group| {
            let applied = group.partition().last_applied()?.index;
            (group.standing().last.2 > applied).then(|| (group.partition().id(), applied))
        });
        let before = std::mem::replace(&mut self.pending, pending.collect());
        before.into_iter().filter(|(id, applied)| self.pending.get(id) == Some(applied)).map(|(id, _)| id).collect()
    }
}

impl Invariant for Locks {
    fn name(&self) -> &'static str {
        "transactions end"
    }

    fn inspect(&mut self, scene: &Scene<'_>) -> Result<(), String> {
        self.checks += 1;
        if !self.checks.is_multiple_of(PERIOD) {
            return Ok(());
        }
        let (before, now_ns) = (std::mem::take(&mut self.since_ns), current().now_ns());
        let stalled = self.stalled(scene);
        let leader_of = |id: PartitionId| {
            // A new generation takes no writes until it has enough replicas, and a quarantined leader answers none.
            let writes = |node: &&Arc<Node>| {
                let partition = node.member.routes.partitions().by_id(id);
                let is_rebuilding = partition.is_rebuilding();
                let state = partition.lock();
                // A full disk may lack the preallocated space in which a solo partition ends its writes.
                !is_rebuilding
                    && !stalled.contains(&id)
                    && state.panic_mark().is_none()
                    && !state.is_solo_on_full_disk()
            };
            scene.nodes.iter().find(|node| holds_lease(node, id.index())).filter(writes).map(|node| node.member.me.node)
        };
        for (node, partition) in
            scene.nodes.iter().flat_map(|node| std::iter::repeat(node).zip(node.member.routes.partitions().iter()))
        {
            let locks: Vec<_> = {
                let state = partition.lock();
                let all = state.keyspace.transactions();
                if let Some(key) = all.locked_keys().find(|key| !state.keyspace.owns(key)) {
                    return Err(format!("{} has left partition {} under a lock", key.escape_ascii(), partition.id()));
                }
                all.lock_ids().filter_map(|id| Some((id, all.lock_of(id)?.commit_partition))).collect()
            };
            let (here, at) = (node.member.me.node, partition.id());
            for (id, commit_partition) in locks.into_iter().filter(|_| leader_of(at) == Some(here)) {
                let is_in_touch =
                    |there: &NodeNo| scene.network.reaches(here, *there) && scene.network.reaches(*there, here);
                let Some(there) = leader_of(commit_partition).filter(is_in_touch) else { continue };
                let lock = (at, id, [here, there]);
                let since_ns = before.get(&lock).copied().unwrap_or(now_ns);
                if now_ns - since_ns > HELD_NS_MAX {
                    return Err(format!(
                        "partition {at} keeps the lock of {id:?}, although it reaches the commit partition, \
                         {commit_partition}"
                    ));
                }
                self.since_ns.insert(lock, since_ns);
            }
        }
        Ok(())
    }

    fn finish(&mut self, evidence: &Evidence<'_>) -> Result<(), String> {
        left_over(evidence.nodes, evidence.metadata, evidence.has_awaited_decisions).map_or(Ok(()), Err)
    }
}

/// Describes a lock that a leader still has, or else a decision if `with_decisions`. Followers have the same digest.
pub fn left_over(nodes: &[Arc<Node>], metadata: &MetadataState, with_decisions: bool) -> Option<String> {
    // A node that was removed while it was cut off does not know that.
    let members = nodes.iter().filter(|node| metadata.nodes.contains_key(&node.member.me.node));
    members.flat_map(|node| node.member.routes.partitions().iter()).find_map(|partition| {
        let state = partition.lock();
        let all = matches!(state.role, Role::Leader | Role::Solo).then(|| state.keyspace.transactions())?;
        let decision = all.decision_ids().next().filter(|_| with_decisions).map(|id| ("decision", id));
        let (record, id) = all.lock_ids().next().map(|id| ("lock", id)).or(decision)?;
        Some(format!("at rest, partition {} has the {record} of {id:?}", partition.id()))
    })
}
