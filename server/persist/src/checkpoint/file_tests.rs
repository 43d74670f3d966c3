//! Checkpoints read back, and damage in them is found.

use super::super::writer::{CheckpointWriter, SYNC_BYTES_GENTLE};
use super::*;
use std::fs;

pub(in crate::checkpoint) fn section(partition: u16, generation: u32) -> Section {
    let position = Position { generation, applied: (1, 1, u64::from(generation)), saved_ms: 7, ..Position::default() };
    Section::new(PartitionId(partition), position, 99, KeyspaceShape::FIRST)
}

fn write(path: &Path, frames: &[&[u8]]) {
    let mut writer = CheckpointWriter::create(path, [3; 20]).unwrap();
    for partition in 0..2 {
        writer.begin(section(partition, 5));
        frames.iter().for_each(|frame| writer.frame(frame).unwrap());
    }
    writer.finish().unwrap();
}

fn read(file: &CheckpointFile, partition: u16) -> Result<Vec<Vec<u8>>, String> {
    let section = file.section(PartitionId(partition)).unwrap();
    file.frames(section).unwrap().collect::<Result<_, _>>().map_err(|error| error.to_string())
}

#[test]
fn a_file_reads_back_and_replaces_the_one_before() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("items.saved");
    assert!(CheckpointFile::open(&path).unwrap().is_none());
    for frames in [&[&b"one"[..], b""][..], &[b"another"], &[]] {
        write(&path, frames);
        let file = CheckpointFile::open(&path).unwrap().unwrap();
        assert_eq!(file.cluster(), [3; 20]);
        for partition in 0..2 {
            assert_eq!(read(&file, partition).unwrap(), frames);
        }
        let mut copy = CheckpointWriter::create(&path, [3; 20]).unwrap();
        copy.copy(&file, &file.sections()[1]).unwrap();
        copy.finish().unwrap();
        assert_eq!(read(&CheckpointFile::open(&path).unwrap().unwrap(), 1).unwrap(), frames, "copied");
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "nothing is left beside it");
}

#[test]
fn a_file_that_is_written_gently_reads_back() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("items.saved");
    let frames: Vec<Vec<u8>> = (0..3).map(|byte| vec![byte; SYNC_BYTES_GENTLE as usize / 2]).collect();
    let mut writer = CheckpointWriter::create(&path, [3; 20]).unwrap();
    writer.be_gentle();
    writer.begin(section(0, 5));
    frames.iter().for_each(|frame| writer.frame(frame).unwrap());
    assert!(writer.synced > 0);
    writer.finish().unwrap();
    assert!(read(&CheckpointFile::open(&path).unwrap().unwrap(), 0).unwrap() == frames);
}

#[test]
fn an_unfinished_checkpoint_leaves_the_old_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("items.saved");
    write(&path, &[b"old"]);
    let mut writer = CheckpointWriter::create(&path, [3; 20]).unwrap();
    writer.begin(section(0, 6));
    writer.frame(b"new").unwrap();
    drop(writer);
    assert_eq!(read(&CheckpointFile::open(&path).unwrap().unwrap(), 0).unwrap(), [b"old"]);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
}

/// Whatever is cut off or changed, the file or the frame is refused; other frames can still be read.
#[test]
fn damage_is_found() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("items.saved");
    write(&path, &[&[7; 100], &[8; 50]]);
    let whole = fs::read(&path).unwrap();
    for length in 0..whole.len() {
        fs::write(&path, &whole[..length]).unwrap();
        let error = CheckpointFile::open(&path).unwrap_err().to_string();
        assert!(error.contains("items.saved is damaged"), "{error}");
    }
    let mut readable = 0;
    for at in 0..whole.len() {
        let mut bytes = whole.clone();
        bytes[at] ^= 0x10;
        fs::write(&path, &bytes).unwrap();
        if let Ok(Some(file)) = CheckpointFile::open(&path) {
            let read = [0, 1].map(|partition| read(&file, partition));
            assert!(read.iter().filter(|frames| frames.is_err()).count() == 1, "byte {at}");
            readable += 1;
        }
    }
    assert_eq!(readable, 2 * (2 * 12 + 150), "all frames but the index");
}

#[test]
fn the_first_format_is_read_and_copied() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("items.saved");
    let frame = |bytes: &[u8]| {
        [&(bytes.len() as u32).to_le_bytes()[..], &SipHasher13::new().hash(bytes).to_le_bytes(), bytes].concat()
    };
    let sections = vec![Section { offset: 8, bytes: 15, ..section(0, 5) }];
    let index = serde_json::to_vec(&Index { cluster: [3; 20], sections, ..Index::default() }).unwrap();
    let whole = [&b"LARDER\x01\0"[..], &frame(b"old"), &frame(&index), &23u64.to_le_bytes(), END].concat();
    fs::write(&path, whole).unwrap();
    let file = CheckpointFile::open(&path).unwrap().unwrap();
    let mut copy = CheckpointWriter::create(&path, [3; 20]).unwrap();
    copy.copy(&file, &file.sections()[0]).unwrap();
    copy.finish().unwrap();
    assert_eq!(read(&CheckpointFile::open(&path).unwrap().unwrap(), 0).unwrap(), [b"old"]);
}

#[test]
fn a_later_format_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("items.saved");
    write(&path, &[]);
    let mut bytes = fs::read(&path).unwrap();
    bytes[6] = 3;
    fs::write(&path, &bytes).unwrap();
    assert!(matches!(CheckpointFile::open(&path), Err(CheckpointError::Later { format: 3, .. })));
}

#[test]
fn later_generations_and_longer_logs_win() {
    let position = |generation, term, index| Position { generation, applied: (term, 1, index), ..Position::default() };
    let mut all = [position(2, 1, 1), position(1, 9, 9), position(1, 2, 30), position(1, 3, 4)];
    all.sort();
    assert_eq!(all, [position(1, 2, 30), position(1, 3, 4), position(1, 9, 9), position(2, 1, 1)]);
}
