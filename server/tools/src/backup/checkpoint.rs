//! Reads the keys of a node's checkpoint. One partition is in memory at a time.

use super::archive::{ArchiveRecord, ArchiveRecords, ArchivedKey};
use larder_base::clock;
use larder_base::ids::{DatabaseNo, PartitionId};
use larder_commands::generic::dump::payload;
use larder_keyspace::{Extent, Keyspace, KeyspaceShape};
use larder_persist::checkpoint::{CheckpointFile, Loader};
use larder_protocol::{SLOTS, slot_of};
use std::collections::BTreeMap;

/// All keys in their latest state, also those that have expired.
pub(super) fn entries(file: &CheckpointFile) -> ArchiveRecords<'_> {
    let holdings = match file.verified_holdings() {
        Ok(holdings) => holdings,
        Err(error) => return Box::new(std::iter::once(Err(error.to_string()))),
    };
    Box::new((0..holdings.len()).flat_map(move |at| -> ArchiveRecords<'static> {
        let (holding, later) = (holdings[at].clone(), holdings[..at].to_vec());
        let shape = holding.section.shape().unwrap_or(KeyspaceShape::FIRST);
        match Loader::default().load_whole(file, &holding.section, shape, clock::tick()) {
            Ok((keyspace, _)) => {
                let all = keys(keyspace, (!holding.is_retained).then(|| holding.partition()));
                let latest = all.filter(move |key| holding.is_latest(&key.name, &later));
                Box::new(latest.map(|key| Ok(ArchiveRecord::ArchivedKey(key))))
            }
            Err(error) => Box::new(std::iter::once(Err(error.to_string()))),
        }
    }))
}

pub(super) fn keys(mut keyspace: Keyspace, partition: Option<PartitionId>) -> impl Iterator<Item = ArchivedKey> {
    let mut databases: Vec<DatabaseNo> = keyspace.stats(0).into_iter().map(|(database, _)| database).collect();
    let mut position = 0;
    let step = move || {
        let (database, mut found) = (*databases.last()?, Vec::new());
        keyspace.select(database);
        position = keyspace.scan(position, 1, 0, &mut |name, item| {
            let (database, payload) = (u64::from(database.0), payload(item.read(&mut Vec::new()).value).into());
            let (name, expiry_ms, is_blessed) = (name.to_vec(), item.deadline, keyspace.is_blessed(name));
            found.push(ArchivedKey { database, name, expiry_ms, payload, flags: 0, is_blessed, partition });
        });
        found.iter_mut().for_each(|key| key.flags = keyspace.client_data(keyspace.hash(&key.name), &key.name).flags);
        if position == 0 {
            databases.pop();
        }
        Some(found)
    };
    std::iter::from_fn(step).flatten()
}

/// Determines whether a checkpoint has all partitions. Unless it has a key map, their number is inferred from the keys'
/// slots.
#[derive(Default)]
pub(super) struct Coverage {
    /// The lowest and the highest slot among the keys of each partition.
    slots: BTreeMap<PartitionId, (u16, u16)>,
}

impl Coverage {
    pub fn add(&mut self, key: &ArchivedKey) {
        let Some(partition) = key.partition else { return };
        let slot = slot_of(&key.name);
        let (lowest, highest) = self.slots.entry(partition).or_insert((slot, slot));
        (*lowest, *highest) = (slot.min(*lowest), slot.max(*highest));
    }

    /// The partitions whose keys the file has; `None` if it has all partitions.
    pub fn only_partitions(&self, file: &CheckpointFile) -> Option<Vec<u16>> {
        let sections = file.sections();
        if sections.iter().any(|section| section.extent() == Some(Extent::All)) {
            return None;
        }
        // A partition that is in the middle of a merge or split still has its own keys.
        let own = sections.iter().filter(|section| section.extent().is_some_and(|extent| extent != Extent::Nothing));
        let mut partitions: Vec<u16> = own.map(|section| section.partition.0).collect();
        partitions.sort_unstable();
        let count = u16::try_from(partitions.len()).unwrap_or(SLOTS).min(SLOTS);
        // If the last partitions are missing, the keys' slots do not match a cluster of `count` partitions.
        let fits = |(partition, (lowest, highest)): (&PartitionId, &(u16, u16))| {
            [*lowest, *highest].into_iter().all(|slot| PartitionId::of_slot(slot, count) == *partition)
        };
        let first = file.holdings(None).into_iter().find(|it| it.partition() == PartitionId(0));
        let is_complete = match first.and_then(|it| it.map) {
            Some(map) => map.partitions().iter().all(|id| partitions.contains(&id.0)),
            None => count > 0 && partitions.iter().copied().eq(0..count) && self.slots.iter().all(fits),
        };
        (!is_complete).then_some(partitions)
    }
}
