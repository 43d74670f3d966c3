//! Tests the WAL against real files.

use super::*;
use crate::wal::RecordKind;

fn record(partition: u16, index: u64) -> Record<Vec<u8>> {
    let (kind, partition) = (RecordKind::Entry, PartitionId(partition));
    Record { kind, partition, generation: 1, index, body: vec![7; 100] }
}

/// Partitions and indexes that are on disk.
fn records(directory: &Path) -> Vec<(u16, u64)> {
    let records = segments(directory).unwrap().into_iter().flat_map(|segment| segment.records().unwrap());
    records.map(Result::unwrap).map(|record| (record.partition.0, record.index)).collect()
}

fn written(directory: &Path) -> Vec<u64> {
    records(directory).into_iter().map(|(_, index)| index).collect()
}

fn append(wal: &Wal, partition: u16, index: u64) {
    let (sender, done) = mpsc::channel();
    wal.append([record(partition, index)], Some(Box::new(move || sender.send(()).unwrap())));
    done.recv().unwrap();
}

#[test]
fn acknowledged_records_are_in_the_file_in_any_mode() {
    for mode in [SyncMode::Always, SyncMode::EverySecond, SyncMode::Never] {
        let dir = tempfile::tempdir().unwrap();
        let wal = Wal::open(dir.path(), mode).unwrap();
        for index in 0..20 {
            append(&wal, 0, index);
            assert_eq!(written(dir.path()).last(), Some(&index), "{mode:?}");
        }
    }
}

#[test]
fn only_checkpointed_segments_are_removed() {
    let dir = tempfile::tempdir().unwrap();
    let wal = Wal::open(dir.path(), SyncMode::EverySecond).unwrap();
    append(&wal, 0, 1);
    append(&wal, 1, 5);
    let next = wal.rotate().unwrap();
    append(&wal, 0, 2);
    // Partition 1 was not saved as far as that.
    wal.forget(next, |id, _, index| id.0 == 0 || index < 5);
    assert_eq!(written(dir.path()), [1, 5, 2]);
    wal.forget(next, |_, _, index| index <= 5);
    assert_eq!(written(dir.path()), [2], "what came later stays");
    assert_eq!(wal.bytes(), segments(dir.path()).unwrap()[0].path.metadata().unwrap().len());
    // The next start goes on behind it.
    let again = Wal::open(dir.path(), SyncMode::EverySecond).unwrap();
    assert!(again.first() > next);
    append(&again, 0, 3);
    assert_eq!(written(dir.path()), [2, 3]);
    let next = again.rotate().unwrap();
    again.forget(next, |_, _, _| true);
    assert_eq!(written(dir.path()), [0; 0]);
}

#[test]
fn gaps_stay_open_until_a_checkpoint_covers_them() {
    let dir = tempfile::tempdir().unwrap();
    let wal = Wal::open(dir.path(), SyncMode::Never).unwrap();
    let id = PartitionId(2);
    assert!(!wal.has_gaps());
    wal.note_gap(id);
    let seen = wal.gaps_of(id);
    wal.note_gap(id);
    wal.close_gaps(id, seen);
    assert!(wal.has_gaps(), "one came while items were saved");
    wal.close_gaps(id, wal.gaps_of(id));
    assert!(!wal.has_gaps());
}
