//! Tests the metadata file on disks that fail, and with power cuts that tear writes. What was acknowledged must be
//! there afterwards, and the file must open.
//!
//! The simulated disk keeps what was synced. From a moment that depends on the seed, every operation fails. Of what was
//! written since the last sync, any sectors may then be on the disk, whatever their order.

use super::disk::Disk;
use super::log::MetadataLog;
use super::types::{EncodedCommand, Entry, LogId, MetadataTypes, Vote};
use bytes::Bytes;
use larder_base::random::SplitMix;
use openraft::EntryPayload;
use openraft::impls::leader_id_adv::LeaderId;
use openraft::storage::{RaftLogReader, RaftLogStorage, RaftLogStorageExt};
use parking_lot::Mutex;
use redb::{BackendError, StorageBackend};
use std::sync::Arc;
use std::{fmt, io};

const SECTOR_BYTES: usize = 512;
const SEEDS: u64 = 150;

/// A change that may or may not have reached the disk.
enum Unsynced {
    Write { offset: usize, data: Vec<u8> },
    Length(usize),
}

#[derive(Default)]
struct Platter {
    /// What reads return.
    cached: Vec<u8>,
    /// What is certainly on the disk.
    synced: Vec<u8>,
    unsynced: Vec<Unsynced>,
    /// Operations until the disk fails.
    left: u64,
    /// Whether the disk is full at present, and how that shows.
    full: Full,
}

#[derive(Debug, Default, Clone, Copy, PartialEq)]
enum Full {
    #[default]
    No,
    /// Writes are refused.
    AtOnce,
    /// Writes are accepted but fail at the next sync, and reads go on returning them.
    Late,
}

/// A simulated disk. Clones share it.
#[derive(Clone, Default)]
struct FailingDisk(Arc<Mutex<Platter>>);

impl fmt::Debug for FailingDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FailingDisk")
    }
}

fn full() -> io::Error {
    io::Error::from_raw_os_error(rustix::io::Errno::NOSPC.raw_os_error())
}

fn failure() -> io::Error {
    io::Error::from_raw_os_error(rustix::io::Errno::IO.raw_os_error())
}

impl Platter {
    fn operate(&mut self) -> Result<(), BackendError> {
        self.left = self.left.checked_sub(1).ok_or_else(failure)?;
        Ok(())
    }
}

impl StorageBackend for FailingDisk {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.lock().cached.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let platter = self.0.lock();
        let from = offset as usize;
        out.copy_from_slice(platter.cached.get(from..from + out.len()).ok_or_else(failure)?);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let mut platter = self.0.lock();
        platter.operate()?;
        if platter.full == Full::AtOnce {
            return Err(full().into());
        }
        platter.cached.resize(len as usize, 0);
        platter.unsynced.push(Unsynced::Length(len as usize));
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let mut platter = self.0.lock();
        platter.operate()?;
        let is_full = platter.full != Full::No;
        for change in std::mem::take(&mut platter.unsynced) {
            match change {
                Unsynced::Length(length) => platter.synced.resize(length, 0),
                Unsynced::Write { .. } if is_full => {}
                Unsynced::Write { offset, data } => platter.synced[offset..offset + data.len()].copy_from_slice(&data),
            }
        }
        if is_full { Err(full().into()) } else { Ok(()) }
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let mut platter = self.0.lock();
        platter.operate()?;
        if platter.full == Full::AtOnce {
            return Err(full().into());
        }
        let from = offset as usize;
        platter.cached.get_mut(from..from + data.len()).ok_or_else(failure)?.copy_from_slice(data);
        platter.unsynced.push(Unsynced::Write { offset: from, data: data.to_vec() });
        Ok(())
    }
}

impl FailingDisk {
    fn failing_after(operations: u64) -> Self {
        let disk = Self::default();
        disk.0.lock().left = operations;
        disk
    }

    /// The disk after a power cut: each sector that was not synced is there or not, at random.
    fn after_a_power_cut(&self, rng: &mut SplitMix) -> Self {
        let platter = self.0.lock();
        let mut data = platter.synced.clone();
        for change in &platter.unsynced {
            match change {
                // The file system keeps changes of the length, in order.
                Unsynced::Length(length) => data.resize(*length, 0),
                Unsynced::Write { offset, data: written } => {
                    for (number, sector) in written.chunks(SECTOR_BYTES).enumerate() {
                        let from = offset + number * SECTOR_BYTES;
                        if rng.below(2) == 0 && data.len() >= from + sector.len() {
                            data[from..from + sector.len()].copy_from_slice(sector);
                        }
                    }
                }
            }
        }
        let next = Platter { cached: data.clone(), synced: data, unsynced: Vec::new(), left: u64::MAX, full: Full::No };
        Self(Arc::new(Mutex::new(next)))
    }
}

fn vote(term: u64) -> Vote {
    Vote::new(term, 1)
}

fn entry(index: u64, term: u64) -> Entry {
    let command = EncodedCommand(Bytes::from(format!("{term}-{index}").repeat(1 + (index as usize * 37) % 90)));
    let log_id = LogId::new(LeaderId { term, node_id: 1 }, index);
    openraft::impls::Entry { log_id, payload: EntryPayload::Normal(command) }
}

/// What must be on the disk, and what may be there.
#[derive(Default)]
struct Expected {
    vote: Option<Vote>,
    log: Vec<Entry>,
    /// What was requested last and has not been acknowledged.
    vote_asked: Option<Vote>,
    log_asked: Option<Vec<Entry>>,
}

/// Votes, appends and truncates until the disk fails.
async fn work(log: &mut MetadataLog, rng: &mut SplitMix) -> Expected {
    let mut expected = Expected::default();
    for term in 1..200 {
        match rng.below(5) {
            0 => {
                expected.vote_asked = Some(vote(term));
                if log.save_vote(&vote(term)).await.is_err() {
                    return expected;
                }
                expected.vote = expected.vote_asked.take();
            }
            1 if expected.log.len() > 2 => {
                let keep = expected.log.len() - 1 - rng.below(2);
                expected.log_asked = Some(expected.log[..keep].to_vec());
                if log.truncate_after(Some(expected.log[keep - 1].log_id)).await.is_err() {
                    return expected;
                }
                expected.log = expected.log_asked.take().expect("just set");
            }
            _ => {
                let first = expected.log.len() as u64;
                let new: Vec<Entry> = (first..=first + rng.below(3) as u64).map(|index| entry(index, term)).collect();
                expected.log_asked = Some(expected.log.iter().chain(&new).cloned().collect());
                if log.blocking_append(new).await.is_err() {
                    return expected;
                }
                expected.log = expected.log_asked.take().expect("just set");
            }
        }
    }
    expected
}

#[tokio::test]
async fn what_was_acknowledged_outlives_a_power_cut() {
    let mut failed = 0;
    for seed in 0..SEEDS {
        let mut rng = SplitMix::new(seed);
        let platter = FailingDisk::failing_after(20 + rng.below(400) as u64);
        let mut expected = Expected::default();
        // The very first commit may fail as well: then nothing was acknowledged.
        if let Ok((disk, closed)) = Disk::open_backend(platter.clone()) {
            let mut log = MetadataLog::new(disk);
            expected = work(&mut log, &mut rng).await;
            drop(log);
            closed.wait().await;
        }
        failed += u32::from(expected.log_asked.is_some() || expected.vote_asked.is_some());
        let after = platter.after_a_power_cut(&mut rng);
        let (disk, _closed) = Disk::open_backend(after).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        let mut log = MetadataLog::new(disk);
        let found = log.read_vote().await.unwrap();
        assert!(
            found == expected.vote || (expected.vote_asked.is_some() && found == expected.vote_asked),
            "seed {seed}: the vote is {found:?}, acknowledged was {:?}",
            expected.vote
        );
        let found = log.try_get_log_entries(0..u64::MAX).await.unwrap();
        assert!(
            found == expected.log || expected.log_asked.as_ref() == Some(&found),
            "seed {seed}: {} entries, {} were acknowledged",
            found.len(),
            expected.log.len()
        );
    }
    assert!(failed > SEEDS as u32 / 2, "the disk failed under load in {failed} of {SEEDS} runs only");
}

#[tokio::test]
async fn a_disk_that_fails_says_so_and_goes_on_saying_so() {
    let platter = FailingDisk::failing_after(u64::MAX);
    let (disk, _closed) = Disk::open_backend(platter.clone()).unwrap();
    let mut log: MetadataLog = MetadataLog::new(disk);
    log.save_vote(&vote(1)).await.unwrap();
    platter.0.lock().left = 0;
    assert!(log.save_vote(&vote(2)).await.is_err());
    assert!(log.blocking_append([entry(0, 2)]).await.is_err());
    // What is not on the disk must not be acted upon, even if the disk works again.
    platter.0.lock().left = u64::MAX;
    let after = RaftLogStorage::<MetadataTypes>::save_vote(&mut log, &vote(3)).await;
    let found = log.read_vote().await;
    assert!(after.is_err() || found.unwrap() == Some(vote(3)), "acknowledged, and not there");
}

/// The disk fills up at some point, and later has space again. All jobs then run in order, and none is acknowledged
/// earlier.
#[tokio::test]
async fn a_full_disk_is_waited_for() {
    for seed in 0..40 {
        let mut rng = SplitMix::new(seed);
        let platter = FailingDisk::failing_after(u64::MAX);
        let (disk, closed) = Disk::open_backend(platter.clone()).unwrap();
        let mut log = MetadataLog::new(disk.fork());
        log.save_vote(&vote(1)).await.unwrap();
        let entries: Vec<Entry> = (0..20 + rng.below(60) as u64).map(|index| entry(index, 1)).collect();
        let (before, after) = entries.split_at(entries.len() - 1 - rng.below(3));
        log.blocking_append(before.to_vec()).await.unwrap();
        platter.0.lock().full = if seed % 2 == 0 { Full::AtOnce } else { Full::Late };
        let mut other = log.clone();
        let later = after.to_vec();
        let writing = tokio::spawn(async move {
            other.blocking_append(later).await.unwrap();
            other.save_vote(&vote(2)).await.unwrap();
        });
        while disk.obstacle().is_none() {
            tokio::task::yield_now().await;
        }
        assert!(disk.obstacle().unwrap().contains("until there is room"));
        assert!(!writing.is_finished(), "seed {seed}: acknowledged without room");
        platter.0.lock().full = Full::No;
        writing.await.unwrap();
        assert_eq!(disk.obstacle(), None);
        assert_eq!(log.try_get_log_entries(0..u64::MAX).await.unwrap(), entries, "seed {seed}");
        drop((log, disk));
        closed.wait().await;
        // Acknowledged means on disk.
        let (disk, _closed) = Disk::open_backend(platter.after_a_power_cut(&mut rng)).unwrap();
        let mut log = MetadataLog::new(disk);
        assert_eq!(log.read_vote().await.unwrap(), Some(vote(2)), "seed {seed}");
        assert_eq!(log.try_get_log_entries(0..u64::MAX).await.unwrap(), entries, "seed {seed}");
    }
}

/// A node that has to stop does not wait for space.
#[tokio::test]
async fn a_full_disk_does_not_keep_a_node_from_stopping() {
    let platter = FailingDisk::failing_after(u64::MAX);
    let (disk, closed) = Disk::open_backend(platter.clone()).unwrap();
    let mut log = MetadataLog::new(disk.fork());
    platter.0.lock().full = Full::AtOnce;
    let writing = tokio::spawn(async move { log.save_vote(&vote(1)).await });
    while disk.obstacle().is_none() {
        tokio::task::yield_now().await;
    }
    drop(disk);
    assert_eq!(writing.await.unwrap().unwrap_err().kind(), io::ErrorKind::StorageFull);
    closed.wait().await;
}

/// Wherever bytes are damaged, the file either opens as it was, or there is an error that names it. There is no panic,
/// and never an older state.
#[tokio::test]
async fn damage_anywhere_is_an_error() {
    const SEED: u64 = 7;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("directory.redb");
    let (disk, closed) = Disk::open(dir.path()).unwrap();
    for number in 0..20 {
        disk.set("vote", vec![number; 200]).await.unwrap();
    }
    drop(disk);
    closed.wait().await;
    let whole = std::fs::read(&path).unwrap();
    let mut rng = SplitMix::new(SEED);
    for turn in 0..200 {
        let mut bytes = whole.clone();
        if turn % 4 == 0 {
            bytes.truncate(rng.below(whole.len()));
        } else {
            for _ in 0..1 << (turn % 9) {
                let at = rng.below(whole.len());
                bytes[at] = rng.below(256) as u8;
            }
        }
        let is_empty = bytes.is_empty();
        std::fs::write(&path, bytes).unwrap();
        match Disk::open(dir.path()) {
            Ok((disk, closed)) => {
                let vote = disk.get("vote").await.unwrap();
                assert_eq!(vote, (!is_empty).then(|| vec![19; 200]), "seed {SEED}, turn {turn}");
                drop(disk);
                closed.wait().await;
            }
            Err(error) => assert!(error.to_string().contains("directory.redb"), "seed {SEED}, turn {turn}: {error}"),
        }
    }
}
