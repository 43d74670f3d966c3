//! The replay against replicas that have applied the same entries.

use super::*;
use bytes::BytesMut;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{Incarnation, NodeNo, ReplicaId};
use larder_base::map_epoch::PartitionMapEpoch;
use larder_commands::testing::encode;
use larder_keyspace::{Extent, KeyspaceShape};
use larder_persist::wal::Wal;
use larder_replication::partition::entry::{Mutations, Payload};
use larder_replication::persistence_hooks::recorder::{Origin, Recorder, first_log_id};
use larder_replication::raft::codec::WriteMessage;
use proptest::prelude::*;

const SEED: HashSeed = HashSeed([5; 16]);
const ME: ReplicaId = ReplicaId { node: NodeNo(1), incarnation: Incarnation(3) };

fn entry(term: u64, index: u64, value: u8) -> Entry {
    let command = ["append", ["a", "b", "c"][usize::from(value % 3)], &value.to_string()];
    let (tick, seed, level) = (10_000, 0, FeatureLevel::FIRST);
    let mutations = Mutations { tick, seed, expects: None, limits: None, level, batches: vec![encode(&command)] };
    let log_id = LogId { leader_id: LeaderId { term, node_id: ME.pack() }, index };
    Entry { log_id, payload: Payload::Normal(Arc::new(mutations)) }
}

fn record(kind: RecordKind, index: u64, entry: Option<&Entry>) -> Record<Vec<u8>> {
    let mut body = BytesMut::new();
    entry.into_iter().for_each(|entry| body.put_entry(entry));
    Record { kind, partition: PartitionId(1), generation: 2, index, body: body.to_vec() }
}

/// How a generation begins, as it is written.
fn begin(origin: Origin) -> Record<Vec<u8>> {
    let dir = tempfile::tempdir().unwrap();
    let wal = Wal::open(dir.path(), larder_persist::wal::SyncMode::Never).unwrap();
    Recorder::new(Arc::clone(&wal), PartitionId(1), 2, ME).begin(origin);
    wal.rotate().unwrap();
    larder_persist::wal::segments(dir.path()).unwrap()[0].records().unwrap().next().unwrap().unwrap()
}

fn replay(base: Option<(Progress, Keyspace)>, records: &[Record<Vec<u8>>]) -> (u64, Progress, bool) {
    replay_behind(None, base, records)
}

fn replay_behind(
    speculative: Option<(u64, u64, u64)>,
    base: Option<(Progress, Keyspace)>,
    records: &[Record<Vec<u8>>],
) -> (u64, Progress, bool) {
    let ended = replayed(false, speculative, base, records);
    (ended.partition.lock().keyspace.digest(), ended.progress, ended.is_complete)
}

fn replayed(
    keeps_tails: bool,
    speculative: Option<(u64, u64, u64)>,
    base: Option<(Progress, Keyspace)>,
    records: &[Record<Vec<u8>>],
) -> ReplayedReplica {
    let mut replay = Replay::new(Env::default(), SEED, 3, keeps_tails);
    records.iter().for_each(|record| replay.scan_record(record));
    if let Some(((generation, applied), keyspace)) = base {
        let position = larder_persist::checkpoint::Position { generation, applied, ..Default::default() };
        let mut section = Section::new(PartitionId(1), position, 0, KeyspaceShape::FIRST);
        section.speculative = speculative;
        replay.begin(&section, None, keyspace, 0);
    }
    replay.begin_again().unwrap();
    records.iter().for_each(|record| replay.replay_record(record.clone()).unwrap());
    let mut ended = replay.end(false).unwrap();
    assert_eq!((ended.len(), ended[0].partition.id()), (1, PartitionId(1)));
    ended.remove(0)
}

#[test]
fn a_replica_resumes_with_its_vote_and_an_unapplied_tail() {
    let dir = tempfile::tempdir().unwrap();
    let wal = Wal::open(dir.path(), larder_persist::wal::SyncMode::Never).unwrap();
    let records = || {
        wal.rotate().unwrap();
        let segments = larder_persist::wal::segments(dir.path()).unwrap();
        segments.iter().flat_map(|segment| segment.records().unwrap()).map(Result::unwrap).collect::<Vec<_>>()
    };
    let recorder = |replica| Recorder::new(Arc::clone(&wal), PartitionId(1), 2, replica);
    let log: Vec<Entry> = (2..7).map(|index| entry(1, index, index as u8)).collect();
    let vote = Vote { leader_id: LeaderId { term: 4, node_id: 9 }, committed: false };
    let own = recorder(ME);
    own.begin(Origin::Empty(KeyspaceShape::FIRST));
    own.start(None, &StoredMembership::default(), true);
    own.append(log.iter().map(|entry| own.entry(entry)).collect(), Box::new(|| ()));
    own.commit(log[2].log_id);
    own.vote(&vote);
    let ended = replayed(true, None, None, &records());
    let raft = ended.raft.unwrap();
    assert_eq!((raft.replica, raft.vote, raft.tail(), &raft.entries), (ME, Some(vote), &log[3..], &log));
    let digest = ended.partition.lock().keyspace.digest();
    assert_eq!(digest, applied(&log[..3]).lock().keyspace.digest());
    // Its successor began empty, and may have voted without these entries.
    recorder(ReplicaId { incarnation: Incarnation(4), ..ME }).start(None, &StoredMembership::default(), false);
    let ended = replayed(true, None, None, &records());
    assert_eq!((ended.raft, ended.progress), (None, progress(2, Some(log[4].log_id))));
}

/// A replica that has applied these entries, as the naive model.
fn applied(entries: &[Entry]) -> Arc<Partition> {
    let partition = Arc::new(Partition::new(PartitionId(1), SEED, Role::Follower(None)));
    partition.lock().applied = Some(first_log_id(ME));
    assert!(partition.apply_rest(entries).unwrap());
    partition
}

proptest! {
    /// Whatever was truncated, and wherever the checkpoint was taken, the replica matches its final log.
    #[test]
    fn the_log_leads_to_what_the_replica_had(
        steps in prop::collection::vec((0u8..6, any::<u8>(), any::<prop::sample::Index>()), 1..40),
        saved in prop::option::of(any::<prop::sample::Index>()),
    ) {
        let (mut log, mut records) = (Vec::<Entry>::new(), vec![begin(Origin::Empty(KeyspaceShape::FIRST))]);
        let (mut term, mut committed) = (1, 0);
        for (kind, value, at) in steps {
            if kind == 0 && log.len() > committed {
                // Another leader truncates uncommitted entries.
                let keep = committed + at.index(log.len() - committed);
                log.truncate(keep);
                records.push(record(RecordKind::Truncate, keep as u64 + 1, None));
                term += 1;
            } else if kind == 1 {
                committed = log.len();
            } else {
                log.push(entry(term, log.len() as u64 + 2, value));
                records.push(record(RecordKind::Entry, log.len() as u64 + 1, log.last()));
            }
        }
        let expected = applied(&log);
        let last = progress(2, expected.last_applied());
        let digest = expected.lock().keyspace.digest();
        // A checkpoint contains only committed entries.
        let base = saved.map(|at| {
            let partition = applied(&log[..at.index(committed + 1)]);
            let progress = progress(2, partition.last_applied());
            let keyspace = std::mem::replace(&mut partition.lock().keyspace, Keyspace::new(SEED));
            (progress, keyspace)
        });
        prop_assert_eq!(replay(base, &records), (digest, last, true));
    }
}

/// A node may stop while a script's entry is in flight, with its effects already in the items.
#[test]
fn speculative_effects_are_not_replayed() {
    let log: Vec<Entry> = (2..5).map(|index| entry(1, index, index as u8)).collect();
    let mut speculative = log[1].clone();
    let Payload::Normal(mutations) = &mut speculative.payload else { unreachable!() };
    Arc::make_mut(mutations).seed = 77;
    let (saved, expected) = (applied(&log[..2]), applied(&log));
    let keyspace = std::mem::replace(&mut saved.lock().keyspace, Keyspace::new(SEED));
    let base = Some((progress(2, Some(log[0].log_id)), keyspace));
    let records = [&speculative, &log[2]].map(|entry| record(RecordKind::Entry, entry.log_id.index, Some(entry)));
    let digest = expected.lock().keyspace.digest();
    assert_eq!(
        replay_behind(Some((1, ME.pack(), 77)), base, &records),
        (digest, progress(2, expected.last_applied()), true)
    );
}

/// A leader ends with entries that no follower has. After its restart it gets the items of the next leader, whose log
/// is shorter.
#[test]
fn entries_of_an_earlier_start_are_not_mixed_with_those_that_replace_them() {
    let old: Vec<Entry> = (2..6).map(|index| entry(1, index, 0)).collect();
    let new: Vec<Entry> = [old[0].clone()].into_iter().chain((3..8).map(|index| entry(2, index, 1))).collect();
    let logged = |entry: &Entry| record(RecordKind::Entry, entry.log_id.index, Some(entry));
    let mut body = BytesMut::new();
    body.put_log_id(&new[1].log_id);
    let gap = Record { body: body.to_vec(), ..record(RecordKind::Gap, 3, None) };
    assert!(Replay::is_beyond(&gap, progress(2, Some(old[3].log_id))));
    assert!(!Replay::is_beyond(&gap, progress(2, Some(new[1].log_id))));
    let mut records = vec![begin(Origin::Empty(KeyspaceShape::FIRST))];
    records.extend(old.iter().map(logged).chain([gap]).chain(new[2..].iter().map(logged)));
    let outcome = |log: &[Entry], is_complete| {
        let partition = applied(log);
        let digest = partition.lock().keyspace.digest();
        (digest, progress(2, partition.last_applied()), is_complete)
    };
    assert_eq!(replay(None, &records), outcome(&old, false), "before the items that have come are saved");
    let keyspace = std::mem::replace(&mut applied(&new[..2]).lock().keyspace, Keyspace::new(SEED));
    let saved = (progress(2, Some(new[1].log_id)), keyspace);
    assert_eq!(replay(Some(saved), &records), outcome(&new, true));
}

#[test]
fn a_replica_is_followed_up_to_the_first_thing_that_is_missing() {
    let log: Vec<Entry> = (2..6).map(|index| entry(1, index, index as u8)).collect();
    let entries: Vec<_> = log.iter().map(|entry| record(RecordKind::Entry, entry.log_id.index, Some(entry))).collect();
    let begun = begin(Origin::Empty(KeyspaceShape::FIRST));
    let after = |count: usize| {
        let partition = applied(&log[..count]);
        let digest = partition.lock().keyspace.digest();
        (digest, progress(2, partition.last_applied()))
    };
    let (digest, last) = after(2);
    let gap = record(RecordKind::Gap, 9, None);
    for records in [
        vec![begun.clone(), entries[0].clone(), entries[1].clone(), entries[3].clone()],
        vec![begun.clone(), entries[0].clone(), entries[1].clone(), gap, entries[2].clone()],
    ] {
        assert_eq!(replay(None, &records), (digest, last, false));
    }
    // A generation that goes on from what this node had, and one that goes on from something else.
    let earlier = (1, (4, 2, 70));
    let base = || Some((earlier, Keyspace::new(SEED)));
    let (digest, last) = after(1);
    assert_eq!(replay(base(), &[begin(Origin::Earlier(earlier)), entries[0].clone()]), (digest, last, true));
    for origin in [Origin::Earlier((1, (4, 2, 71))), Origin::Elsewhere] {
        let (_, progress, is_complete) = replay(base(), &[begin(origin), entries[0].clone()]);
        assert_eq!((progress, is_complete), (earlier, false));
    }
}

/// The majority of the first partition is lost during a merge, and the node crashes before its next checkpoint.
#[test]
fn closed_keys_are_dropped_when_the_merged_partition_begins_empty() {
    let merged = PartitionMapEpoch(1);
    let mut closed = applied(&[entry(1, 2, 0)]).lock().reset();
    closed.close(merged);
    assert_eq!((closed.extent(), closed.total_len()), (Extent::Closed, 1));
    let begun = Record { partition: PartitionId(0), ..begin(Origin::Empty(KeyspaceShape::of(merged, true, 3))) };
    let mut replay = Replay::new(Env::default(), SEED, 3, false);
    replay.scan_record(&begun);
    let position = larder_persist::checkpoint::Position::default();
    replay.begin(&Section::new(PartitionId(1), position, 0, closed.shape()), None, closed, 0);
    replay.begin_again().unwrap();
    replay.replay_record(begun).unwrap();
    let ended = replay.end(false).unwrap();
    let extents: Vec<_> = ended.iter().map(|replica| replica.partition.lock().keyspace.extent()).collect();
    assert_eq!(extents, [Extent::All, Extent::Nothing]);
}

/// The power fails when one partition has been closed for a merge, while this node lags in another.
#[test]
fn only_a_single_node_completes_a_merge_that_the_first_partition_has_not_begun() {
    let (sharded, merged) =
        ([Extent::Own, Extent::Closed, Extent::Own], [Extent::All, Extent::Nothing, Extent::Nothing]);
    for (is_alone, expected) in [(false, sharded), (true, merged)] {
        let mut replay = Replay::new(Env::default(), SEED, 3, false);
        for id in (0..3).map(PartitionId) {
            let mut keyspace = Keyspace::new(SEED);
            if id == PartitionId(1) {
                keyspace.close(PartitionMapEpoch(1));
            }
            let position = larder_persist::checkpoint::Position::default();
            replay.begin(&Section::new(id, position, 0, keyspace.shape()), None, keyspace, 0);
        }
        replay.begin_again().unwrap();
        let ended = replay.end(is_alone).unwrap();
        let extents: Vec<_> = ended.iter().map(|replica| replica.partition.lock().keyspace.extent()).collect();
        assert_eq!(extents, expected);
    }
}
