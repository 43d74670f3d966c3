//! A partition gets a new generation only after a proven loss: a replica that is merely unreachable is not lost. Either
//! a majority of the voters is proven dead, by a later incarnation of their nodes or by an operator; or a change of
//! voters is under way and a majority of the planned voters is dead. During such a change every living replica must
//! have been sealed first. So must those of a partition whose living replicas have all diverged from the log.
//!
//! No surviving data is discarded: no living replica has applied more than the survivor from which the generation
//! starts. And while a majority of the voters lives, the survivor has all that a leader committed with them.

use super::{Event, Invariant, Scene};
use crate::simulation::node::Node;
use larder_base::ids::{PartitionId, ReplicaId};
use larder_metadata::{MetadataCommand, MetadataState, PartitionRecord};
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

/// Identifies an entry: its term, the leader that made it, its index.
type EntryId = (u64, u64, u64);

#[derive(Default)]
pub struct Generations {
    before: Option<Arc<MetadataState>>,
    /// As of the last inspection.
    nodes: Vec<Weak<Node>>,
    /// By partition and generation: the last entry that a leader has applied, except what only the planned voters
    /// committed.
    committed: BTreeMap<(PartitionId, u32), EntryId>,
}

fn is_proven_dead(state: &MetadataState, record: &PartitionRecord, replica: ReplicaId) -> bool {
    let own = record.renewed.iter().find(|other| other.node == replica.node);
    state.nodes.get(&replica.node).is_none_or(|node| {
        let current = own.map_or(node.incarnation, |own| own.incarnation);
        current > replica.incarnation || node.state.is_gone() || state.has_forfeited(node.no)
    })
}

fn has_majority(state: &MetadataState, record: &PartitionRecord, voters: &[ReplicaId]) -> bool {
    voters.iter().filter(|replica| !is_proven_dead(state, record, **replica)).count() > voters.len() / 2
}

/// The last entry that the node has applied to its replica of a partition, if that is of this generation.
fn applied(node: &Node, partition: PartitionId, generation: u32) -> EntryId {
    let group = node.member.replicas.group(partition).filter(|group| group.generation() == generation);
    let id = group.filter(|group| !group.has_discarded_items()).and_then(|group| group.partition().lock().applied());
    id.map_or((0, 0, 0), |id| (id.leader_id.term, id.leader_id.node_id, id.index))
}

impl Generations {
    fn check(&self, before: &MetadataState, id: PartitionId, survivor: Option<ReplicaId>) -> Result<(), String> {
        let record = &before.partitions[id.index()];
        let voters_live = has_majority(before, record, &record.voters);
        let nodes: Vec<Arc<Node>> = self.nodes.iter().filter_map(Weak::upgrade).collect();
        let may_act = |replica: ReplicaId| {
            record.replicas().any(|one| one == replica) && !is_proven_dead(before, record, replica)
        };
        let living = || nodes.iter().filter(|node| may_act(node.member.replicas.replica(id)));
        let group =
            |node: &Node| node.member.replicas.group(id).filter(|group| group.generation() == record.generation);
        let has_quorum =
            voters_live && record.planned.as_ref().is_none_or(|planned| has_majority(before, record, planned));
        let has_diverged = |node: &Arc<Node>| node.member.routes.partitions().by_id(id).lock().has_uncommitted();
        let is_empty = |node: &Node| applied(node, id, record.generation) == EntryId::default();
        if has_quorum && !(living().any(has_diverged) && living().all(|it| has_diverged(it) || is_empty(it))) {
            let voters = &record.voters;
            let living: Vec<_> = voters.iter().filter(|replica| !is_proven_dead(before, record, **replica)).collect();
            return Err(format!("partition {id} gets a new generation while {living:?} of {voters:?} may live"));
        }
        if (has_quorum || record.planned.is_some())
            && let Some(node) = living().find(|node| group(node).is_some_and(|it| it.is_running()))
        {
            return Err(format!(
                "partition {id} gets a new generation while the replica of {:?} takes part in it",
                node.member.me
            ));
        }
        let survivor_node = nodes.iter().find(|node| Some(node.member.replicas.replica(id)) == survivor);
        let Some(survivor_group) = survivor_node.and_then(|node| group(node)) else { return Ok(()) };
        let most = living().map(|node| applied(node, id, record.generation)).max();
        let committed = self.committed.get(&(id, record.generation)).copied().filter(|_| voters_live);
        let last = survivor_group.standing().last;
        match most.max(committed) {
            Some(more) if more > last => Err(format!(
                "partition {id} gets a new generation with {survivor:?}, whose last entry is {last:?}, not {more:?}"
            )),
            _ => Ok(()),
        }
    }
}

impl Invariant for Generations {
    fn name(&self) -> &'static str {
        "only a proven loss begins a generation"
    }

    fn on_event(&mut self, event: &Event<'_>) -> Result<(), String> {
        let Event::Decided { command, response, state } = event else { return Ok(()) };
        let before = self.before.replace(Arc::clone(state));
        match (command, response, before) {
            (MetadataCommand::StartGeneration { partition, survivor, .. }, Ok(_), Some(before)) => {
                self.check(&before, PartitionId(*partition), *survivor)
            }
            _ => Ok(()),
        }
    }

    fn inspect(&mut self, scene: &Scene<'_>) -> Result<(), String> {
        self.nodes = scene.nodes.iter().map(Arc::downgrade).collect();
        let Some(state) = &self.before else { return Ok(()) };
        for node in scene.nodes {
            for group in node.member.replicas.groups().into_iter().filter(|group| group.leads()) {
                let (id, generation) = (group.partition().id(), group.generation());
                let planned = state.partition(id).and_then(|record| record.planned.clone());
                // The planned voters have taken over: the recorded ones have no part in what is committed now.
                if planned.is_some_and(|planned| group.standing().configs == [planned]) {
                    continue;
                }
                let most = self.committed.entry((id, generation)).or_default();
                *most = (*most).max(applied(node, id, generation));
            }
        }
        Ok(())
    }
}
