//! Replicas that have applied the same entry hold the same items.

use super::{Invariant, Scene};
use larder_base::ids::{PartitionId, ReplicaId};
use std::collections::BTreeMap;

/// Digests are compared once in this many inspections.
const PERIOD: u64 = 10;

/// Partition, generation, log index and extent.
type LogPosition = (PartitionId, u32, u64, u8);

#[derive(Default)]
pub struct Digests {
    checks: u64,
    /// The entry's term, the digest after it, and the replica that first had it. During a merge, each node moves the
    /// keys between partitions at a different moment.
    seen: BTreeMap<LogPosition, (u64, u64, ReplicaId)>,
}

impl Invariant for Digests {
    fn name(&self) -> &'static str {
        "replicas are identical"
    }

    fn inspect(&mut self, scene: &Scene<'_>) -> Result<(), String> {
        self.checks += 1;
        if !self.checks.is_multiple_of(PERIOD) {
            return Ok(());
        }
        for node in scene.nodes {
            for group in node.member.replicas.groups() {
                let id = group.partition().id();
                let state = group.partition().lock();
                let Some(applied) = state.applied().filter(|_| !state.has_uncommitted()) else { continue };
                let here = (applied.leader_id.term, state.keyspace.digest(), node.member.me);
                let extent = state.keyspace.extent() as u8;
                drop(state);
                let at = (id, group.generation(), applied.index, extent);
                let known = *self.seen.entry(at).or_insert(here);
                if (known.0, known.1) != (here.0, here.1) {
                    return Err(format!(
                        "partition {id}, entry {}: {:?} has {:x} of term {}, {:?} has {:x} of term {}",
                        applied.index, known.2, known.1, known.0, here.2, here.1, here.0
                    ));
                }
            }
        }
        Ok(())
    }
}
