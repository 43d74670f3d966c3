use super::training::DICTIONARIES_MAX;
use super::*;
use crate::{Deadline, EvictionPolicy, HashSeed, Keyspace, SnapshotLoader, ValueRef};
use bytes::BytesMut;
use larder_base::clock::{TICKS_PER_MS, Tick};
use larder_base::ids::DatabaseNo;
use larder_base::random::mix;
use std::ops::Range;
use std::sync::Arc;

struct Node {
    keyspace: Keyspace,
    compressor: Arc<Compressor>,
    now: Tick,
}

/// About 1 KB whose field names depend on `shape`, so that it compresses well only with a dictionary for these.
fn record(shape: u64, number: u64) -> Vec<u8> {
    (0..40)
        .flat_map(|field| {
            format!("\"{:x}\":{},", mix(shape * 100 + field + 1), mix(number * 40 + field) % 999).into_bytes()
        })
        .collect()
}

impl Node {
    fn new(mode: CompressionMode) -> Self {
        let mut keyspace = Keyspace::new(HashSeed::default());
        keyspace.set_policy(EvictionPolicy::AllKeysLru);
        Self { keyspace, compressor: Compressor::new(mode), now: 1 << 40 }
    }

    fn filled() -> Self {
        let mut node = Self::new(CompressionMode::Auto);
        node.write(0, 0..3000);
        node.settle();
        node
    }

    fn write(&mut self, shape: u64, numbers: Range<u64>) {
        numbers.for_each(|number| self.set(&number.to_le_bytes(), &record(shape, number)));
    }

    fn set(&mut self, key: &[u8], value: &[u8]) {
        self.keyspace.set_string(key, value, Deadline::Clear, Some(self.now));
    }

    /// Lets a minute pass, and the compressor finish.
    fn settle(&mut self) {
        self.now += 60_000 * TICKS_PER_MS;
        let pressure = Pressure { is_short: true, free_share: 0.1, ..Pressure::default() };
        while self.compressor.pass(&mut self.keyspace, &pressure, self.now).visited_items > 0 {}
    }

    fn saved(&self, number: u64) -> usize {
        self.keyspace.peek(&number.to_le_bytes(), 0).unwrap().saved_bytes()
    }
}

#[test]
fn compression_saves_memory_and_changes_nothing_else() {
    let mut node = Node::new(CompressionMode::Auto);
    node.write(0, 0..3000);
    let visible =
        |keyspace: &mut Keyspace| (keyspace.digest(), keyspace.own.recency_order(), keyspace.item_bytes(&[0; 8]));
    let (before, bytes) = (visible(&mut node.keyspace), node.keyspace.memory_bytes());
    node.settle();
    assert!(before == visible(&mut node.keyspace));
    assert!(node.keyspace.memory_bytes() < bytes / 3);
    assert_eq!(node.compressor.stats().values, 3000);
    node.keyspace.check_invariants();
}

#[test]
fn all_lengths_of_keys_and_values_survive_snapshots_under_removal() {
    let mut node = Node::new(CompressionMode::Always);
    let text: Vec<u8> = (0..700).flat_map(|number| record(number / 8, number)).collect();
    let mut keys = Vec::new();
    for (number, value_bytes) in (0..).zip([63, 64, 255, 256, 1024, 16_384, 65_792, 131_073, 524_288, 524_289]) {
        for key_bytes in [1, 300, 20_000] {
            keys.push((vec![number; key_bytes], value_bytes));
            node.set(&vec![number; key_bytes], &text[..value_bytes]);
        }
    }
    let digest = node.keyspace.digest();
    node.settle();
    assert!(node.compressor.stats().values >= 21);
    node.keyspace.open_snapshot();
    let (mut loader, mut more) = (SnapshotLoader::new(HashSeed::default()), true);
    while more {
        let mut part = BytesMut::new();
        more = node.keyspace.read_snapshot_part(5000, &mut part);
        loader.load(&part, node.now).unwrap();
        if let Some((key, bytes)) = keys.pop() {
            assert!(node.keyspace.get(&key, 0, None).unwrap().value == ValueRef::String(&text[..bytes]));
            node.keyspace.remove(&key);
            node.keyspace.check_invariants();
        }
    }
    assert_eq!(loader.finish().unwrap().digest(), digest);
}

#[test]
fn a_value_stays_fetched_when_it_is_compressed() {
    let (mut node, keys) = (Node::new(CompressionMode::Auto), [7, 8].map(u64::to_le_bytes));
    node.write(0, 0..3000);
    let digest = node.keyspace.digest();
    node.keyspace.mark_fetched(node.keyspace.hash(&keys[0]), &keys[0]);
    node.settle();
    assert!(node.saved(7) > 0 && node.keyspace.digest() == digest);
    assert_eq!(keys.map(|key| node.keyspace.client_data_and_fetched(node.keyspace.hash(&key), &key).1), [true, false]);
}

#[test]
fn hot_values_become_plain_until_they_cool() {
    let mut node = Node::filled();
    for number in (0..3000u64).chain([7; 100]) {
        node.keyspace.get(&number.to_le_bytes(), 0, Some(node.now));
    }
    assert_eq!((node.saved(7), node.compressor.stats().values), (0, 2999));
    node.settle();
    assert!(node.saved(7) > 0);
}

#[test]
fn reads_edits_and_writes_keep_most_values_compressed_without_the_background() {
    let mut node = Node::filled();
    for key in (0..3000u64).map(u64::to_le_bytes) {
        (0..10).for_each(|_| _ = node.keyspace.get(&key, 0, Some(node.now)));
        node.keyspace.edit_string(&key, 1000, Some(node.now), |value| value[0] = b'x');
    }
    node.write(0, 3000..6000);
    assert!(node.compressor.stats().values > 5800);
    node.keyspace.check_invariants();
}

#[test]
fn a_value_that_changes_while_its_job_runs_keeps_the_change() {
    let mut node = Node::filled();
    node.set(b"key", &record(0, 1));
    let mut job = node.keyspace.own.items.take_job(2 * node.now).unwrap();
    job.run();
    node.set(b"key", &record(0, 2));
    node.keyspace.own.items.install(job, &mut PassOutcome::default());
    assert_eq!(node.keyspace.get(b"key", 0, None).unwrap().value, ValueRef::String(&record(0, 2)));
}

#[test]
fn dictionaries_follow_the_data_and_are_bounded() {
    let (mut node, mut next) = (Node::filled(), 3000);
    for shape in 1..=DICTIONARIES_MAX as u64 + 2 {
        let is_learned = (0..100).any(|_| {
            node.write(shape, next..next + 1000);
            next += 1000;
            node.settle();
            assert!(node.compressor.stats().dictionaries <= DICTIONARIES_MAX as u64);
            node.saved(next - 1) > 600
        });
        assert!(is_learned, "shape {shape}");
    }
    node.keyspace.check_invariants();
}

#[test]
fn a_dictionary_serves_one_database_and_ends_with_its_flush() {
    let mut node = Node::filled();
    let flushed = node.keyspace.clear();
    for database in [0, 1] {
        node.keyspace.select(DatabaseNo(database));
        node.write(0, 0..10);
        node.settle();
        assert_eq!(node.saved(0), 0);
    }
    drop(flushed);
    assert_eq!(node.compressor.stats(), CompressionStats::default());
}

#[test]
fn random_values_get_no_dictionary() {
    let mut node = Node::new(CompressionMode::Auto);
    for number in 0..3000u64 {
        node.set(
            &number.to_le_bytes(),
            &Vec::from_iter((0..128).flat_map(|word| mix(number << 8 | word).to_le_bytes())),
        );
    }
    (0..10).for_each(|_| node.settle());
    assert!(node.keyspace.own.items.heap.compression.is_none());
    // Those attempts do not delay the dictionary for values that compress.
    node.write(0, 3000..6000);
    let pressure = Pressure { is_short: true, ..Pressure::default() };
    node.compressor.pass(&mut node.keyspace, &pressure, node.now + 300 * TICKS_PER_MS);
    assert_eq!(node.compressor.stats().dictionaries, 1);
}
