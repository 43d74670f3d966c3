//! The reference map of a search. Each partition answers for exactly the keys that this key map gives it, and only
//! while it still owns them all. So every key is judged once, by its owner.

use larder_base::byte_reader::ByteReader;
use larder_base::ids::PartitionId;
use larder_base::planted::{Bug, planted};
use larder_keyspace::key_map::{KeyMap, Ownership};
use std::sync::Arc;

/// What a step tells its partition of the reference map.
pub struct Reference<'a> {
    version: u64,
    last_change: u64,
    /// Whether no other partition has been asked yet, so that this one may replace the map.
    is_first: bool,
    /// The encoded map during a migration; otherwise empty.
    map: &'a [u8],
}

/// How the keys of a partition relate to the reference map.
pub(super) enum Verdict {
    Same,
    /// It has these keys, and perhaps others, which it must leave out.
    Gained(Ownership),
    /// It answers by this later map, which becomes the reference.
    Replaced(Arc<KeyMap>),
    /// Keys may have left, as this later map shows.
    Outdated(Arc<KeyMap>),
    /// It lacks a change, and awaits its repair.
    Behind,
}

impl<'a> Reference<'a> {
    pub fn encode(map: &KeyMap, partition: PartitionId, is_first: bool) -> Vec<u8> {
        if planted(Bug::SearchIgnoresMigration) {
            return Vec::new();
        }
        // The version does not matter while one partition holds all keys.
        let last_change = if map.is_single { 0 } else { map.last_change_of(partition) };
        let numbers = [map.version, last_change, is_first.into()].map(u64::to_le_bytes);
        [numbers.as_flattened(), &if map.migrations.is_empty() { Vec::new() } else { map.encode() }].concat()
    }

    pub(super) fn decode(bytes: &'a [u8]) -> Option<Self> {
        let mut it = ByteReader::new(bytes);
        Some(Self { version: it.u64()?, last_change: it.u64()?, is_first: it.u64()? != 0, map: it.rest() })
    }

    pub(super) fn judge(&self, own: Option<&Ownership>) -> Verdict {
        if own.map_or(0, Ownership::last_change) == self.last_change
            || self.version > 0 && self.last_change == 0 && own.is_some_and(Ownership::owns_all)
        {
            return Verdict::Same;
        }
        let Some(own) = own.filter(|own| own.map.version > self.version) else { return Verdict::Behind };
        match KeyMap::decode(self.map).filter(|map| has_only_gained(map, own)) {
            _ if self.is_first => Verdict::Replaced(Arc::clone(&own.map)),
            Some(map) => Verdict::Gained(Ownership { partition: own.partition, map: Arc::new(map) }),
            None => Verdict::Outdated(Arc::clone(&own.map)),
        }
    }
}

/// Whether the migration of the `earlier` map has merely advanced, and has taken no key from this partition since.
fn has_only_gained(earlier: &KeyMap, own: &Ownership) -> bool {
    let is_same = earlier.plan_version == own.map.plan_version && earlier.layouts().eq(own.map.layouts());
    own.map.migrations.last().filter(|_| is_same).is_some_and(|last| {
        last.cursor.0 < own.partition || earlier.transfers().iter().all(|(source, _)| *source != own.partition)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use larder_keyspace::HashSeed;
    use larder_keyspace::key_map::{END, Migration};

    /// The maps of a migration that splits partitions 0 and 1 of three into 3 and 4. All take part in every change.
    fn history() -> Vec<Arc<KeyMap>> {
        let first = KeyMap::initial(3, HashSeed::default());
        let (mut begun, mut layout) = (first.clone(), first.layout.clone());
        layout.slots.splits = vec![(2000, PartitionId(3)), (8000, PartitionId(4))];
        begun.migrations.push(Migration { layout: layout.clone(), cursor: (PartitionId(0), 0) });
        let cursors = [(0, 0), (0, END / 2), (0, END), (1, END / 2), (1, END)];
        let steps = cursors.map(|(source, position)| begun.advanced((PartitionId(source), position)));
        let maps = [first.clone()].into_iter().chain(steps).chain([KeyMap { layout, ..first }]);
        let changed_at = |version| (0..5).map(|id| (PartitionId(id), version)).collect();
        maps.zip(1..)
            .map(|(map, version)| Arc::new(KeyMap { version, changed_at: changed_at(version), ..map }))
            .collect()
    }

    #[test]
    fn a_merge_outdates_the_map_of_the_initial_partitions() {
        let (first, sharded) = (PartitionId(0), KeyMap::initial(3, HashSeed::default()));
        let merged = KeyMap { version: 9, changed_at: [(first, 9)].into(), ..KeyMap::initial(1, HashSeed::default()) };
        let (own, encoded) =
            (Ownership { partition: first, map: Arc::new(merged) }, Reference::encode(&sharded, first, false));
        assert!(matches!(Reference::decode(&encoded).unwrap().judge(Some(&own)), Verdict::Outdated(_)));
    }

    #[test]
    fn a_partition_answers_only_while_it_owns_all_keys_of_the_reference_map() {
        let history = history();
        for (reference, map) in history.iter().flat_map(|one| history.iter().map(move |other| (one, other))) {
            for partition in (0..5).map(PartitionId) {
                let (own, encoded) =
                    (Ownership { partition, map: Arc::clone(map) }, Reference::encode(reference, partition, false));
                let mut keys =
                    (0..500_u32).map(u32::to_le_bytes).filter(|key| reference.partition_of(key) == partition);
                match Reference::decode(&encoded).unwrap().judge(Some(&own)) {
                    Verdict::Same => assert_eq!(map, reference),
                    Verdict::Behind => assert!(map.version < reference.version),
                    Verdict::Gained(only) => assert!(only.map == *reference && keys.all(|key| own.owns(&key))),
                    // Within a migration, only the loss of keys restarts a round.
                    Verdict::Outdated(_) => {
                        assert!(map.is_settled() || reference.is_settled() || !keys.all(|key| own.owns(&key)));
                    }
                    Verdict::Replaced(_) => panic!("others may have answered"),
                }
            }
        }
    }
}
