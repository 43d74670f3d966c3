//! The invariants of a cluster, one per file.

mod any_keys;
mod cache_staleness;
mod connection_order;
mod digests;
mod discards;
mod durability;
mod expiry;
mod generations;
mod groups;
mod layouts;
mod leases;
mod linearizable;
pub mod locks;
mod lost_writes;
mod memory;
mod moves;
mod one_leader;
mod one_owner;
mod queues;
mod read_leases;
mod recency;
mod repairs;
mod serializable;
mod stale_values;
mod stops;
mod transactions;

use super::client::{Command, KeyKind};
use super::judge::{Event, Evidence, Scene};
use crate::linearizability::{Model, Operation, StringInput, StringOutput, Verdict, check};
use larder_base::ids::PartitionId;
use larder_metadata::MetadataState;
use larder_protocol::slot_of;
use std::collections::BTreeMap;

/// Fails if `operations` fit no order. A history that takes too long to check is only counted.
fn fits<M: Model>(
    model: &M,
    operations: &[Operation<M::Input, M::Output>],
    evidence: &Evidence<'_>,
) -> Result<(), String> {
    match check(model, operations) {
        Verdict::Linearizable => Ok(()),
        Verdict::Violation(example) => Err(example.to_string()),
        Verdict::Undecided => {
            evidence.counters.undecided.add(1);
            Ok(())
        }
    }
}

/// An invariant. `Err` describes the violation.
pub trait Invariant: Send {
    fn name(&self) -> &'static str;

    /// Called for every event.
    fn on_event(&mut self, _event: &Event<'_>) -> Result<(), String> {
        Ok(())
    }

    /// Called with the running nodes every few milliseconds.
    fn inspect(&mut self, _scene: &Scene<'_>) -> Result<(), String> {
        Ok(())
    }

    /// Called at the end of the run: the cluster is at rest, and every key has been read once more.
    fn finish(&mut self, _evidence: &Evidence<'_>) -> Result<(), String> {
        Ok(())
    }
}

pub fn all() -> Vec<Box<dyn Invariant>> {
    vec![
        Box::new(one_leader::OneLeader::default()),
        Box::new(leases::Leases),
        Box::new(read_leases::ReadLeases),
        Box::new(digests::Digests::default()),
        Box::new(discards::Discards::default()),
        Box::new(one_owner::OneOwner::default()),
        Box::new(generations::Generations::default()),
        Box::new(durability::Durability::default()),
        Box::new(stops::Stops::default()),
        Box::new(repairs::Repairs::default()),
        Box::new(memory::Memory::default()),
        Box::new(moves::Moves),
        Box::new(locks::Locks::default()),
        Box::new(lost_writes::LostWrites),
        Box::new(stale_values::StaleValues),
        Box::new(connection_order::ConnectionOrder),
        Box::new(linearizable::Linearizable),
        Box::new(transactions::Transactions),
        Box::new(serializable::Serializable),
        Box::new(groups::Groups),
        Box::new(any_keys::AnyKeys),
        Box::new(queues::Queues),
        Box::new(expiry::Expiry),
        Box::new(layouts::Layouts),
        Box::new(recency::Recency),
        Box::new(cache_staleness::CacheStaleness),
    ]
}

pub fn partition_of(key: &str, state: &MetadataState) -> PartitionId {
    let (tag, slot) = (larder_protocol::hash_tag(key.as_bytes()), slot_of(key.as_bytes()));
    state
        .plan
        .as_ref()
        .map_or(PartitionId::of_slot(slot, state.initial_partitions()), |plan| plan.layout.partition_of(tag, slot))
}

/// The partition that holds a key now: the first one, if partitions were merged.
pub fn holder_of(key: &str, state: &MetadataState) -> PartitionId {
    if state.keys.map_epoch.is_single_partition() { PartitionId(0) } else { partition_of(key, state) }
}

/// Whether the invariants cover a key. They do not once a majority of its partition's replicas was lost at once and for
/// good; the metadata group records such losses. With a WAL, they always do.
fn is_covered(key: &str, evidence: &Evidence<'_>) -> bool {
    if evidence.metadata.plan.is_some() {
        // The key may have been in any partition.
        return evidence.has_wal || evidence.metadata.partitions.iter().all(|record| record.losses == 0);
    }
    let partitions = [partition_of(key, evidence.metadata), holder_of(key, evidence.metadata)];
    let keeps = |id: &PartitionId| evidence.metadata.partition(*id).is_some_and(|record| record.losses == 0);
    evidence.has_wal || partitions.iter().all(keeps)
}

/// The commands of each key that the invariants cover.
fn by_key<'a>(evidence: &Evidence<'a>) -> BTreeMap<&'a str, Vec<&'a Command>> {
    let mut keys: BTreeMap<&str, Vec<&Command>> = BTreeMap::new();
    for command in evidence.commands {
        if is_covered(&command.key, evidence) {
            keys.entry(&command.key).or_default().push(command);
        }
    }
    keys
}

/// The commands as the checkers of histories expect them.
fn history(commands: &[&Command]) -> Vec<Operation<StringInput, StringOutput>> {
    let operation = |command: &&Command| Operation {
        client: command.connection as u32,
        input: command.input.clone(),
        outcome: command.outcome.clone(),
        invoked_ns: command.invoked_ns,
        returned_ns: command.returned_ns,
    };
    commands.iter().map(operation).collect()
}

/// The commands of each key whose value neither expires nor is evicted.
fn kept<'a>(evidence: &Evidence<'a>) -> impl Iterator<Item = (&'a str, Vec<&'a Command>)> {
    by_key(evidence).into_iter().filter(|(key, _)| KeyKind::of(key).is_kept())
}
