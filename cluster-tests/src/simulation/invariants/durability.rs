//! One rule for all persistence modes. While a majority of a partition's replicas has its state, in memory or durably
//! on disk, the partition goes on in its generation, and no loss is counted. The other invariants hold for every
//! partition without a counted loss, so a loss that is not counted breaks one of those.
//!
//! Which states outlive their process is decided by the faults ([`Event::Ended`], [`Event::StateLost`]), not by what
//! nodes claim.

use super::{Event, Evidence, Invariant, Scene, discards};
use crate::linearizability::{Outcome, StringInput, StringOutput};
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{PartitionId, ReplicaId};
use larder_base::topology::NodeState;
use larder_keyspace::KeyspaceShape;
use larder_metadata::{Applied, MetadataCommand, MetadataState};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

#[derive(Default)]
pub struct Durability {
    state: Option<Arc<MetadataState>>,
    /// The replicas whose state was whole on disk when their process ended last, with partition and generation.
    on_disk: BTreeSet<(PartitionId, u32, ReplicaId)>,
    /// The running replicas that have discarded their items.
    discarded: BTreeSet<discards::Replica>,
    /// Generations that started in a cluster of several nodes, and the items that their only voter had when it was
    /// first seen.
    rebuilt: BTreeMap<(PartitionId, u32), Option<(KeyspaceShape, u64)>>,
}

impl Durability {
    fn check_generation(&self, before: &MetadataState, id: PartitionId, is_counted: bool) -> Result<(), String> {
        let record = &before.partitions[id.index()];
        let is_member =
            |replica: &ReplicaId| before.nodes.get(&replica.node).is_some_and(|it| it.state != NodeState::Down);
        let has_state = |replica: &&ReplicaId| {
            !before.is_dead(record, **replica) && !self.discarded.contains(&(id, record.generation, **replica))
                || is_member(replica) && self.on_disk.contains(&(id, record.generation, **replica))
        };
        let has_majority = |voters: &Vec<ReplicaId>| voters.iter().filter(has_state).count() > voters.len() / 2;
        // A sole voter has no Raft state to resume with.
        if has_majority(&record.voters)
            && record.planned.as_ref().is_none_or(has_majority)
            && (is_counted || record.voters.len() > 1)
        {
            return Err(format!(
                "partition {id} has a new generation (loss counted: {is_counted}), but a majority has state: {record:?}"
            ));
        }
        Ok(())
    }
}

impl Invariant for Durability {
    fn name(&self) -> &'static str {
        "a majority of states is enough"
    }

    fn on_event(&mut self, event: &Event<'_>) -> Result<(), String> {
        match event {
            Event::Ended(replicas) => {
                for (replica, is_whole) in *replicas {
                    _ = if *is_whole { self.on_disk.insert(*replica) } else { self.on_disk.remove(replica) };
                }
            }
            Event::StateLost(no) => self.on_disk.retain(|(.., replica)| replica.node != *no),
            Event::Decided { command, response, state } => {
                let before = self.state.replace(Arc::clone(state));
                let up = state.nodes.values().filter(|node| node.state == NodeState::Up).count();
                match (command, response, before) {
                    (MetadataCommand::RenewReplicas { over, lost, .. }, Ok(_), _) => {
                        // These replicas have stopped while their process keeps running.
                        let ended = |id: PartitionId, replica| over.contains(&(id.0, replica)) && !lost.contains(&id.0);
                        self.on_disk.retain(|(id, _, replica)| !ended(*id, *replica));
                    }
                    (
                        MetadataCommand::StartGeneration { partition, generation, sealed, .. },
                        Ok(Applied::GenerationStarted { loss_possible }),
                        Some(before),
                    ) if state.level >= FeatureLevel::RESUMED_REPLICAS && !state.tolerates_loss() => {
                        // Then all replicas have diverged from the log, which `generations` checks.
                        let has_stalled =
                            !sealed.is_empty() && !before.may_be_stuck(&before.partitions[usize::from(*partition)]);
                        if !has_stalled {
                            self.check_generation(&before, PartitionId(*partition), *loss_possible)?;
                        }
                        self.rebuilt.insert((PartitionId(*partition), *generation), None);
                    }
                    _ => {}
                }
                self.rebuilt.retain(|_, _| up > 1 && state.replicas() > 1);
            }
            _ => {}
        }
        Ok(())
    }

    fn inspect(&mut self, scene: &Scene<'_>) -> Result<(), String> {
        self.discarded = discards::discarded(scene);
        for node in scene.nodes {
            if let Some(id) = node.member.replicas.diverged().get() {
                return Err(format!("the leader of partition {id} lacks what {:?} has committed", node.member.me));
            }
            for group in node.member.replicas.groups() {
                let key = (group.partition().id(), group.generation());
                let Some(first) = self.rebuilt.get_mut(&key).filter(|_| group.leads()) else { continue };
                if group.voters().0.len() > 1 {
                    self.rebuilt.remove(&key);
                    continue;
                }
                let state = group.partition().lock();
                let (shape, digest) = (state.keyspace.shape(), state.keyspace.digest());
                if first.replace((shape, digest)).is_some_and(|before| before.0 == shape && before.1 != digest) {
                    return Err(format!("partition {} takes writes with one replica", key.0));
                }
            }
        }
        Ok(())
    }

    /// A counted loss excuses writes that are missing, but none that has taken effect twice.
    fn finish(&mut self, evidence: &Evidence<'_>) -> Result<(), String> {
        let appends = evidence.commands.iter().filter(|command| matches!(command.input, StringInput::Append(_)));
        let logs: BTreeSet<&str> = appends.map(|command| command.key.as_str()).collect();
        for read in
            evidence.commands.iter().filter(|it| it.connection == evidence.last_connection && logs.contains(&*it.key))
        {
            let Outcome::Ok(StringOutput::Value(Some(value))) = &read.outcome else { continue };
            let mut tokens = BTreeSet::new();
            if let Some(token) = value.split_inclusive(|byte| *byte == b';').find(|token| !tokens.insert(*token)) {
                return Err(format!("{}: {} was appended twice", read.key, token.escape_ascii()));
            }
        }
        Ok(())
    }
}
