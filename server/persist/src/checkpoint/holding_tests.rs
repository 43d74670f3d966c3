//! A node's checkpoints keep the last saved state of each key, wherever it has migrated since.

use super::super::{CheckpointWriter, Loader, Position};
use super::*;
use bytes::BytesMut;
use larder_base::layout::Pattern;
use larder_base::map_epoch::PartitionMapEpoch;
use larder_keyspace::key_map::Ownership;
use larder_keyspace::{Deadline, Keyspace, KeyspaceShape};
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

const KEYS: u8 = 8;
/// Rules put the keys into added partitions, of which the node has the first two.
const INITIAL: u16 = 1;
const ADDED: Range<u16> = 1..5;
const HELD: Range<u16> = 1..3;

/// For each key its partition, and its value unless it is deleted.
type State = BTreeMap<u8, (u16, Option<Vec<u8>>)>;

fn save(path: &Path, version: u64, state: &State, is_released: bool) {
    let mut map = KeyMap { version, ..KeyMap::initial(INITIAL, HashSeed::default()) };
    map.changed_at = ADDED.map(|id| (PartitionId(id), version)).collect();
    map.layout.rules = state.iter().map(|(key, (id, _))| (Pattern::prefix(&[*key]), PartitionId(*id))).collect();
    let (map, mut writer) = (Arc::new(map), CheckpointWriter::create(path, [1; 20]).unwrap());
    for partition in HELD.map(PartitionId) {
        let mut keyspace = Keyspace::new(HashSeed::default());
        keyspace.set_ownership(Ownership { partition, map: Arc::clone(&map) });
        for (key, (_, value)) in state.iter().filter(|(_, (id, _))| *id == partition.0) {
            value.iter().for_each(|value| keyspace.set_string(&[*key], value, Deadline::Clear, None));
        }
        writer.begin(Section::new(partition, Position::default(), 0, KeyspaceShape::FIRST));
        keyspace.open_snapshot();
        let mut more = true;
        while more {
            // Values and the key map come in fragments.
            let mut part = BytesMut::new();
            more = keyspace.read_snapshot_part(40, &mut part);
            writer.frame(&part).unwrap();
        }
    }
    if let Some(previous) = CheckpointFile::open(path).unwrap() {
        writer.retain(&previous, INITIAL, |_| is_released).unwrap();
    }
    writer.finish().unwrap();
}

fn states() -> impl Strategy<Value = Vec<State>> {
    let value = proptest::option::of(vec(any::<u8>(), 0..100));
    let changes = btree_map(b'a'..b'a' + KEYS, (ADDED, value), 0..usize::from(KEYS));
    vec(changes, 1..5).prop_map(|all| {
        let mut state: State = (b'a'..b'a' + KEYS).map(|key| (key, (1, Some(vec![key])))).collect();
        all.into_iter().map(|changes| (state.extend(changes), state.clone()).1).collect()
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn a_key_has_the_state_of_the_last_checkpoint_that_owned_it(states in states()) {
        let dir = tempfile::tempdir().unwrap();
        let (path, mut model) = (dir.path().join("file"), BTreeMap::new());
        for (version, state) in (1..).zip(&states) {
            save(&path, version, state, false);
            model.extend(state.iter().filter(|(_, (id, _))| HELD.contains(id)).map(|(key, (_, value))| (*key, value.clone())));
        }
        let file = CheckpointFile::open(&path).unwrap().unwrap();
        let merged = KeyspaceShape::of(PartitionMapEpoch(1), true, INITIAL);
        let loader = Loader { partitions: INITIAL, ..Loader::default() };
        let (keyspace, _) = loader.load(&file, PartitionId(0), merged, 0).unwrap().unwrap();
        for key in b'a'..b'a' + KEYS {
            let expected = model.get(&key).cloned().flatten();
            // An exported string has its kind and its deadline first.
            prop_assert_eq!(keyspace.export(&[key]).map(|bytes| bytes[9..].to_vec()), expected);
        }
        save(&path, 9, &states[0], true);
        prop_assert!(CheckpointFile::open(&path).unwrap().unwrap().retained().is_empty());
    }
}
