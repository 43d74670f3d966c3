//! A replica discards its stale items only while a majority without it has later ones, and no generation begins with
//! what is left of it.

use super::{Event, Invariant, Scene};
use crate::simulation::runtime::current;
use larder_base::ids::{PartitionId, ReplicaId};
use larder_metadata::MetadataCommand;
use std::collections::{BTreeMap, BTreeSet};

/// How long a leader and its receiver may take to learn that another replica has ended.
const NOTICED_NS: u64 = 1_500_000_000;

/// A replica of a partition in a generation.
pub(super) type Replica = (PartitionId, u32, ReplicaId);

#[derive(Default)]
pub struct Discards {
    discarded: BTreeSet<Replica>,
    /// When each replica was last seen with items, and their last entry.
    seen: BTreeMap<Replica, (u64, u64)>,
}

/// The running replicas that have discarded their items.
pub(super) fn discarded(scene: &Scene<'_>) -> BTreeSet<Replica> {
    let limited = scene.nodes.iter().filter(|node| node.member.budget.limit_bytes() > 0);
    let groups = limited.flat_map(|node| node.member.replicas.groups()).filter(|group| group.has_discarded_items());
    groups.map(|group| (group.partition().id(), group.generation(), group.replica())).collect()
}

impl Invariant for Discards {
    fn name(&self) -> &'static str {
        "stale items are discarded safely"
    }

    fn on_event(&mut self, event: &Event<'_>) -> Result<(), String> {
        if let Event::Decided { command, response: Ok(_), .. } = event
            && let MetadataCommand::StartGeneration { partition, generation, survivor: Some(survivor), .. } = command
            && self.discarded.contains(&(PartitionId(*partition), generation - 1, *survivor))
        {
            return Err(format!("partition {partition} gets a new generation with {survivor:?}, which has no items"));
        }
        Ok(())
    }

    fn inspect(&mut self, scene: &Scene<'_>) -> Result<(), String> {
        let (now_ns, before) = (current().now_ns(), std::mem::replace(&mut self.discarded, discarded(scene)));
        let limited = scene.nodes.iter().filter(|node| node.member.budget.limit_bytes() > 0);
        let groups: Vec<_> = limited.flat_map(|node| node.member.replicas.groups()).collect();
        for group in groups.iter().filter(|group| !group.has_discarded_items()) {
            let replica = (group.partition().id(), group.generation(), group.replica());
            self.seen.extend(group.partition().last_applied().map(|last| (replica, (now_ns, last.index))));
        }
        for stale @ (id, generation, _) in self.discarded.difference(&before) {
            let own = self.seen.get(stale).map_or(0, |(_, index)| *index);
            let same = self.seen.iter().filter(|(other, _)| (other.0, other.1) == (*id, *generation));
            let later = same.filter(|(_, (at_ns, index))| *index > own && now_ns - at_ns < NOTICED_NS).count();
            let voters = groups.iter().filter(|it| it.partition().id() == *id).map(|it| it.voters().0.len());
            if later <= voters.filter(|count| *count > 0).min().unwrap_or(0) / 2 {
                return Err(format!("{stale:?} has discarded its items, but only {later} replicas have later ones"));
            }
        }
        Ok(())
    }
}
