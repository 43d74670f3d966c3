//! Replaying the WAL of solo partitions yields the same items, whatever commands they ran.

use super::replay::Replay;
use larder_base::clock::{ms_of, tick, tick_of};
use larder_base::env::Env;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{DatabaseNo, Incarnation, NodeNo, PartitionId, ReplicaId};
use larder_base::map_epoch::PartitionMapEpoch;
use larder_commands::testing::encode_in;
use larder_engine::exec::encoded_batch::{self, BatchReader};
use larder_engine::exec::run::run_one;
use larder_engine::scripts::Scripts;
use larder_keyspace::{EvictionPolicy, HashSeed, KeyspaceShape, LfuParameters, Scope, ValueRef};
use larder_persist::wal::{SyncMode, Wal, segments};
use larder_protocol::{ReplyBuffer, slot_of};
use larder_replication::partition::maintenance::Maintenance;
use larder_replication::partition::{MemoryBudget, MergeOutcome, Partition, PartitionTable, Role};
use larder_replication::persistence_hooks::recorder::{Origin, Recorder};
use larder_telemetry::Stats;
use proptest::prelude::*;
use std::sync::Arc;

const SEED: HashSeed = HashSeed([5; 16]);
const PARTITIONS: u16 = 3;
const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

/// `K` stands for a key.
const COMMANDS: &[&[&str]] = &[
    &["set", "K", "text"],
    &["set", "K", "text", "px", "1"],
    &["set", "K", "text", "nx"],
    &["append", "K", "xyz"],
    &["incr", "K"],
    &["del", "K"],
    &["sadd", "K", "1", "2", "3", "x", "y", "z"],
    &["spop", "K"],
    &["spop", "K", "2"],
    &["rpush", "K", "1", "2"],
    &["xadd", "K", "*", "f", "v"],
    &["hset", "K", "f", "v", "g", "w"],
    &["hpexpire", "K", "1", "fields", "1", "f"],
    &["pexpire", "K", "2"],
    &["get", "K"],
    &["eval", "redis.call('set', KEYS[1], math.random()) return redis.call('time')", "1", "K"],
    &["eval", "redis.call('sadd', KEYS[1], tostring({}), 'm') redis.call('spop', KEYS[1])", "1", "K"],
    &["eval", "redis.call('append', KEYS[1], 'x') error('in the middle')", "1", "K"],
    &["flushdb"],
];

/// These need the keys of all partitions.
const MULTI_SLOT: &[&[&str]] = &[
    &["rename", "a", "b"],
    &["sunionstore", "c", "a", "b"],
    &["swapdb", "0", "1"],
    &["eval", "for _, key in ipairs(redis.call('keys', '*')) do redis.call('copy', key, 'all' .. key) end", "0"],
    &["eval", "return redis.call('set', 'f', tostring(redis.call('randomkey')))", "0"],
];

#[derive(Debug, Clone)]
enum Step {
    /// Commands under one hold of a lock: a key and a database, then what is done to it.
    Run(usize, u16, Vec<usize>),
    /// One that needs the keys of all partitions, unless these are spread.
    RunMerged(usize),
    /// Expired items are removed, and with true others are evicted.
    Tend(bool),
    MergeOrSplit,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let run = (0..KEYS.len(), 0u16..2, prop::collection::vec(0..COMMANDS.len(), 1..4));
    let step = prop_oneof![
        12 => run.prop_map(|(key, database, commands)| Step::Run(key, database, commands)),
        3 => (0..MULTI_SLOT.len()).prop_map(Step::RunMerged),
        2 => any::<bool>().prop_map(Step::Tend),
        1 => Just(Step::MergeOrSplit),
    ];
    prop::collection::vec(step, 1..40)
}

struct Node {
    partitions: Arc<[Arc<Partition>]>,
    maintenance: Arc<Maintenance>,
    map_epoch: PartitionMapEpoch,
    seed: u64,
}

impl Node {
    fn new(wal: &Arc<Wal>) -> Self {
        let partition = |id| Arc::new(Partition::new(PartitionId(id), SEED, Role::Solo));
        let partitions: Arc<[Arc<Partition>]> = (0..PARTITIONS).map(partition).collect();
        let me = ReplicaId { node: NodeNo(1), incarnation: Incarnation(1) };
        for partition in partitions.iter() {
            partition.set_siblings(&partitions);
            partition.set_scripts(&Arc::new(Scripts::default()));
            let recorder = Recorder::new(Arc::clone(wal), partition.id(), 1, me);
            let (first, log) = recorder.begin_solo(Origin::Empty(KeyspaceShape::FIRST));
            let mut state = partition.lock();
            (state.applied, state.solo_log, state.level) = (Some(first), Some(log), FeatureLevel::NEWEST);
        }
        let maintenance = Maintenance::new(
            PartitionTable::new(&partitions[..]),
            MemoryBudget::new(&PartitionTable::new(&partitions[..])),
            Arc::new(Stats::new(0)),
        );
        Self { partitions, maintenance, map_epoch: PartitionMapEpoch(0), seed: 0 }
    }

    fn run(&mut self, partition: PartitionId, database: u16, commands: &[Vec<&str>], scope: Scope) {
        let now = tick();
        let mut state = self.partitions[partition.index()].lock();
        for command in commands {
            self.seed += 1;
            let batch = encoded_batch::with_scope(&encode_in(DatabaseNo(database), command), scope).unwrap();
            let mut reader = BatchReader::new(&batch);
            let command = reader.next_command().unwrap().unwrap();
            let run = command.spec.handler.data().unwrap();
            let context = state.context(ms_of(now), now + self.seed % 5, command.options, self.seed);
            run_one(command.spec, run, context, command.args, &mut ReplyBuffer::default(), 10_000);
        }
    }

    fn step(&mut self, step: &Step) {
        match step {
            Step::Run(key, database, commands) => {
                let key = KEYS[*key];
                let own = PartitionId::of_slot(slot_of(key.as_bytes()), PARTITIONS);
                let partition = if self.map_epoch.is_single_partition() { PartitionId(0) } else { own };
                let with_key = |command: &[&'static str]| {
                    command.iter().map(|word| if *word == "K" { key } else { word }).collect()
                };
                let commands: Vec<_> = commands.iter().map(|at| with_key(COMMANDS[*at])).collect();
                self.run(partition, *database, &commands, Scope::Own);
            }
            Step::RunMerged(at) if self.map_epoch.is_single_partition() => {
                self.run(PartitionId(0), 0, &[MULTI_SLOT[*at].to_vec()], Scope::All);
            }
            Step::RunMerged(_) => {}
            Step::Tend(evicts) => {
                let limit_bytes = if *evicts { 1 } else { 0 };
                self.maintenance.configure(limit_bytes, EvictionPolicy::AllKeysLru, LfuParameters::default());
                self.maintenance.run_pass();
            }
            Step::MergeOrSplit => {
                self.map_epoch = self.map_epoch.towards(!self.map_epoch.is_single_partition());
                let outcome = Partition::merge_or_split_alone(&self.partitions, self.map_epoch, || {});
                assert!(matches!(outcome, MergeOutcome::Done));
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn the_log_leads_to_the_same_items(steps in steps()) {
        let dir = tempfile::tempdir().unwrap();
        let wal = Wal::open_after(&larder_persist::wal::WalSurvey::take(dir.path(), Some(0), None).unwrap(), SyncMode::Never, false).unwrap();
        let mut node = Node::new(&wal);
        steps.iter().for_each(|step| node.step(step));
        wal.write();
        let records: Vec<_> = segments(dir.path())
            .unwrap()
            .iter()
            .flat_map(|segment| segment.records().unwrap())
            .map(Result::unwrap)
            .collect();
        let mut replay = Replay::new(Env::default(), SEED, PARTITIONS, false);
        records.iter().for_each(|record| replay.scan_record(record));
        replay.begin_again().unwrap();
        records.into_iter().for_each(|record| replay.replay_record(record).unwrap());
        let ended = replay.end(true).unwrap().into_iter().map(|one| (one.partition, one.progress, one.is_complete));
let ended: Vec<_> = ended.collect();
        prop_assert_eq!(ended.len(), usize::from(PARTITIONS));
        for ((repeated, (_, applied), is_complete), partition) in ended.iter().zip(node.partitions.iter()) {
            let (ours, theirs) = (partition.lock(), repeated.lock());
            prop_assert!(is_complete);
            prop_assert_eq!(Some(applied.2), ours.applied.map(|id| id.index));
            prop_assert_eq!(ours.clock, theirs.clock);
            prop_assert_eq!(ours.keyspace.shape(), theirs.keyspace.shape());
            prop_assert_eq!(ours.keyspace.digest(), theirs.keyspace.digest(), "partition {}", partition.id());
        }
    }
}

#[test]
fn each_read_gets_a_new_seed() {
    let dir = tempfile::tempdir().unwrap();
    let wal = Wal::open_after(
        &larder_persist::wal::WalSurvey::take(dir.path(), Some(0), None).unwrap(),
        SyncMode::Never,
        false,
    )
    .unwrap();
    let mut node = Node::new(&wal);
    // Stores how many different members nine choices have led to.
    let script = "for i = 1, 99 do redis.call('sadd', KEYS[1], i) end local seen, count = {}, 0 for i = 1, 9 do \
                  local member = redis.call('srandmember', KEYS[1]) if not seen[member] then count = count + 1 end \
                  seen[member] = true end redis.call('set', KEYS[1], count)";
    node.run(PartitionId(0), 0, &[vec!["eval", script, "1", "a"]], Scope::Own);
    let mut state = node.partitions[0].lock();
    match state.keyspace.get(b"a", 0, None).unwrap().value {
        ValueRef::String(count) => assert!(count[0] > b'4', "{count:?}"),
        other => panic!("{other:?}"),
    }
    let mut seed = |seed| state.context(5_000, tick_of(5_000), encoded_batch::CommandOptions::default(), seed).seed;
    assert_ne!(seed(1), seed(2), "reads of a transaction have the same time");
}

/// Time keeps advancing when the wall clock is set back, and nothing confirms it.
#[test]
fn expiry_continues_when_the_wall_clock_is_set_back() {
    let dir = tempfile::tempdir().unwrap();
    let wal = Wal::open_after(
        &larder_persist::wal::WalSurvey::take(dir.path(), Some(0), None).unwrap(),
        SyncMode::Never,
        false,
    )
    .unwrap();
    let node = Node::new(&wal);
    let wall_ms = ms_of(tick());
    node.partitions[0].lock().clock = wall_ms + 3_600_000;
    node.maintenance.run_pass();
    let mut state = node.partitions[0].lock();
    let mut now = || state.context(wall_ms, tick_of(wall_ms), encoded_batch::CommandOptions::default(), 1).now;
    let first = now();
    assert!(first >= wall_ms + 3_600_000);
    while now() < first + 2 {
        std::hint::spin_loop();
    }
}
