//! Items are found in a checkpoint however keys were spread, and damaged files are put aside.

use super::super::{CheckpointWriter, RaftPart};
use super::*;
use bytes::BytesMut;
use larder_base::ids::ReplicaId;
use larder_base::map_epoch::PartitionMapEpoch;
use larder_keyspace::{Deadline, HashSeed};
use larder_protocol::slot_of;

const SEED: HashSeed = HashSeed([4; 16]);
const PARTITIONS: u16 = 3;

fn loader(partitions: u16) -> Loader {
    Loader { partitions, seed: SEED, ..Loader::default() }
}

fn find(directory: &Path, cluster: [u8; 20]) -> StartupCheckpoint {
    let path = directory.join(FILE_NAME);
    StartupCheckpoint::find(directory, cluster, Box::new(move || CheckpointFile::open(&path)))
        .with_loader(loader(PARTITIONS))
}

fn key(number: u32) -> Vec<u8> {
    format!("key:{number}").into_bytes()
}

/// A file with 300 keys, saved when they were spread or together.
fn saved(directory: &Path, merged: bool) -> StartupCheckpoint {
    saved_at(directory, [u32::from(merged); PARTITIONS as usize])
}

/// The same, with an epoch for each partition.
fn saved_at(directory: &Path, epochs: [u32; PARTITIONS as usize]) -> StartupCheckpoint {
    let mut writer = CheckpointWriter::create(&directory.join(FILE_NAME), [1; 20]).unwrap();
    for (partition, map_epoch) in (0..PARTITIONS).map(PartitionId).zip(epochs.map(PartitionMapEpoch)) {
        let shape = KeyspaceShape::of(map_epoch, partition.0 == 0, PARTITIONS);
        let mut keyspace = Keyspace::of_shape(SEED, shape);
        let belongs = |key: &[u8]| match shape.extent {
            Extent::All => true,
            Extent::Own => PartitionId::of_slot(slot_of(key), PARTITIONS) == partition,
            _ => false,
        };
        for key in (0..300).map(key).filter(|key| belongs(key)) {
            keyspace.set_string(&key, &key, Deadline::At(1 << 40), Some(5));
        }
        let position = Position { map_epoch, generation: 1, ..Position::default() };
        writer.begin(Section::new(partition, position, 70 + u64::from(partition.0), shape));
        keyspace.open_snapshot();
        let mut more = true;
        while more {
            let mut part = BytesMut::new();
            more = keyspace.read_snapshot_part(500, &mut part);
            writer.frame(&part).unwrap();
        }
    }
    writer.finish().unwrap();
    find(directory, [1; 20])
}

#[test]
fn items_are_found_however_keys_were_spread() {
    for (was_merged, is_merged) in [(false, false), (false, true), (true, false), (true, true)] {
        let dir = tempfile::tempdir().unwrap();
        let checkpoint = saved(dir.path(), was_merged);
        let mut found = 0;
        for partition in (0..PARTITIONS).map(PartitionId) {
            let shape = KeyspaceShape::of(PartitionMapEpoch(2 + u32::from(is_merged)), partition.0 == 0, PARTITIONS);
            let Some((mut keyspace, clock)) = checkpoint.load(partition, shape, 9).unwrap() else {
                assert_eq!(shape.extent, Extent::Nothing);
                continue;
            };
            assert!(keyspace.shape() == shape && clock >= 70);
            keyspace.check_invariants();
            let here = (0..300).map(key).filter(|key| keyspace.peek(key, 0).is_some());
            assert!(here.clone().all(|key| is_merged || PartitionId::of_slot(slot_of(&key), PARTITIONS) == partition));
            assert_eq!(here.count(), keyspace.len());
            found += keyspace.len();
        }
        assert_eq!(found, 300, "together before: {was_merged}, now: {is_merged}");
        assert_eq!(checkpoint.loading(), None);
    }
}

#[test]
fn damaged_partitions_are_not_offered_and_the_file_is_kept() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(FILE_NAME);
    drop(saved(dir.path(), false));
    let section = CheckpointFile::open(&path).unwrap().unwrap().sections()[1].clone();
    let mut bytes = fs::read(&path).unwrap();
    bytes[section.offset as usize + 40] ^= 1;
    fs::write(&path, bytes).unwrap();
    let checkpoint = Arc::new(find(dir.path(), [1; 20]));
    assert_eq!(checkpoint.positions(|work| work()), None, "they are looked at first");
    let offered: Vec<u16> = checkpoint.positions(|_| {}).unwrap().iter().map(|(partition, _)| partition.0).collect();
    assert_eq!(offered, [0, 2]);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
}

#[test]
fn a_merged_partition_is_not_offered_if_the_file_lacks_its_keys() {
    let rows = [([1, 1, 1], &[0, 1, 2][..]), ([0, 1, 0], &[0, 2]), ([2, 1, 2], &[0, 2]), ([1, 3, 3], &[0, 1, 2])];
    for (epochs, expected) in rows {
        let dir = tempfile::tempdir().unwrap();
        let checkpoint = Arc::new(saved_at(dir.path(), epochs));
        assert_eq!(checkpoint.positions(|work| work()), None);
        let offered = checkpoint.positions(|_| {}).unwrap();
        assert_eq!(Vec::from_iter(offered.iter().map(|(partition, _)| partition.0)), expected);
    }
}

#[test]
fn a_log_whose_end_cannot_be_applied_has_a_gap() {
    for is_all_usable in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = CheckpointWriter::create(&dir.path().join(FILE_NAME), [1; 20]).unwrap();
        writer.begin(Section::new(PartitionId(0), Position::default(), 0, KeyspaceShape::FIRST));
        let part = RaftPart { replica: ReplicaId::unpack(1), usable: (1, 1, 7), is_all_usable, bytes: 0 };
        writer.raft(part, [BytesMut::from("log")].into_iter()).unwrap();
        writer.finish().unwrap();
        let checkpoint = Arc::new(find(dir.path(), [1; 20]));
        assert_eq!(checkpoint.positions(|work| work()), None);
        let (_, position) = checkpoint.positions(|_| {}).unwrap()[0];
        assert_eq!((position.applied, position.has_gap), ((1, 1, 7), !is_all_usable));
    }
}

/// A checkpoint that is briefly unreadable may be the newest in the cluster.
#[test]
fn a_disk_that_fails_is_tried_again_and_nothing_is_put_aside() {
    let dir = tempfile::tempdir().unwrap();
    drop(saved(dir.path(), false));
    let (path, is_healthy) = (dir.path().join(FILE_NAME), Arc::new(AtomicBool::new(false)));
    let (file, disk) = (path.clone(), Arc::clone(&is_healthy));
    let open = move || match disk.load(Ordering::Relaxed) {
        true => CheckpointFile::open(&file),
        false => Err(CheckpointError::NoSpace { path: file.clone(), left_mib: 1 }),
    };
    let checkpoint = Arc::new(StartupCheckpoint::find(dir.path(), [1; 20], Box::new(open)));
    assert_eq!(checkpoint.positions(|work| work()), None);
    assert!(checkpoint.section(PartitionId(0)).is_err());
    is_healthy.store(true, Ordering::Relaxed);
    assert!(checkpoint.section(PartitionId(0)).is_err(), "not again at once");
    checkpoint.unopened.lock().as_mut().unwrap().failed_ms = Some(1);
    assert_eq!(checkpoint.positions(|work| work()), None, "it is being read");
    assert_eq!(checkpoint.positions(|_| {}).unwrap().len(), 3);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}

#[test]
fn a_wall_clock_that_steps_back_does_not_delay_the_next_attempt() {
    let dir = tempfile::tempdir().unwrap();
    drop(saved(dir.path(), false));
    let checkpoint = find(dir.path(), [1; 20]);
    checkpoint.unopened.lock().as_mut().unwrap().failed_ms = Some(clock::unix_ms() + 3_600_000);
    assert!(checkpoint.section(PartitionId(0)).is_ok());
}

#[test]
fn a_newer_checkpoint_cancels_the_replay_of_the_older() {
    let dir = tempfile::tempdir().unwrap();
    let checkpoint = StartupCheckpoint::find(dir.path(), [1; 20], Box::new(|| unreachable!("nobody needs it")));
    let failed = checkpoint.replace(|| Err(CheckpointError::NoSpace { path: PathBuf::new(), left_mib: 1 }));
    assert!(failed.is_err() && checkpoint.is_unopened.load(Ordering::Relaxed));
    checkpoint.replace(|| Ok(None)).unwrap();
    assert_eq!(Arc::new(checkpoint).positions(|_| {}), Some(Vec::new()));
}

#[test]
fn a_backup_begins_a_new_cluster_of_any_shape() {
    for (was_merged, partitions) in [(false, 3), (false, 5), (true, 5)] {
        let dir = tempfile::tempdir().unwrap();
        drop(saved(dir.path(), was_merged));
        let file = || CheckpointFile::open(&dir.path().join(FILE_NAME)).unwrap();
        assert!(StartupCheckpoint::of_single_node(file(), [2; 20], false).is_err());
        let checkpoint =
            StartupCheckpoint::of_single_node(file(), [2; 20], true).unwrap().with_loader(loader(partitions));
        let load = |partition| checkpoint.load(PartitionId(partition), KeyspaceShape::FIRST, 9).unwrap().unwrap().0;
        assert_eq!((0..partitions).map(|partition| load(partition).len()).sum::<usize>(), 300);
        assert!(checkpoint.is_adopted());
    }
}

#[test]
fn files_of_other_clusters_and_other_files_are_put_aside() {
    let dir = tempfile::tempdir().unwrap();
    drop(saved(dir.path(), false));
    let other = Arc::new(find(dir.path(), [2; 20]));
    assert_eq!(other.positions(|work| work()), None);
    assert_eq!(other.positions(|_| {}), Some(Vec::new()));
    assert!(!dir.path().join(FILE_NAME).exists());
    fs::write(dir.path().join(FILE_NAME), "what is this").unwrap();
    assert!(find(dir.path(), [1; 20]).section(PartitionId(0)).unwrap().is_none());
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "both are still there");
}
