//! Every slot has exactly one owner in an epoch: nodes that know the same epoch of the metadata state name the same
//! replicas for it.

use super::{Event, Invariant, Scene};
use larder_base::ids::NodeNo;
use larder_metadata::MetadataState;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub struct OneOwner {
    /// The voters of every partition, by epoch.
    epochs: BTreeMap<u64, Vec<Vec<NodeNo>>>,
    checks: u64,
}

fn voters(state: &MetadataState) -> Vec<Vec<NodeNo>> {
    state.partitions.iter().map(|record| record.voters.iter().map(|replica| replica.node).collect()).collect()
}

impl OneOwner {
    fn check(&mut self, state: &MetadataState) -> Result<(), String> {
        let now = voters(state);
        for partition in &now {
            let distinct: BTreeSet<_> = partition.iter().collect();
            if distinct.len() != partition.len() {
                return Err(format!("epoch {}: two voters of one partition on one node: {partition:?}", state.epoch));
            }
        }
        let known = self.epochs.entry(state.epoch).or_insert_with(|| now.clone());
        if *known != now {
            return Err(format!("epoch {} is {known:?} and {now:?}", state.epoch));
        }
        Ok(())
    }
}

impl Invariant for OneOwner {
    fn name(&self) -> &'static str {
        "one owner a slot and epoch"
    }

    fn on_event(&mut self, event: &Event<'_>) -> Result<(), String> {
        match event {
            Event::Decided { state, .. } => self.check(state),
            _ => Ok(()),
        }
    }

    fn inspect(&mut self, scene: &Scene<'_>) -> Result<(), String> {
        self.checks += 1;
        if !self.checks.is_multiple_of(20) {
            return Ok(());
        }
        for node in scene.nodes {
            self.check(&node.member.metadata.state())?;
            let topology = node.member.routes.topology();
            if topology.slots.partitions().any(|id| id.index() >= topology.owners.len()) {
                return Err(format!(
                    "node {} shows owners of {} partitions",
                    node.member.me.node,
                    topology.owners.len()
                ));
            }
        }
        Ok(())
    }
}
