//! Crash recovery: replays the write-ahead log on top of the last checkpoint.

use super::replay::{Replay, ReplayedReplica};
use crate::disks::own_checkpoint;
use crate::replicas::checkpoint::{SectionHeader, raft_state, write_replica};
use larder_base::disk::rename_durably;
use larder_base::env::Env;
use larder_base::ids::PartitionId;
use larder_keyspace::KeyspaceShape;
use larder_persist::checkpoint::{
    Adoption, CheckpointError, CheckpointFile, CheckpointWriter, FILE_NAME, Loader, Position, Section,
};
use larder_persist::wal::{Ending, Record, Segment, Wal, remove};
use larder_replication::partition::Role;
use parking_lot::Mutex;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::Instant;

/// The temporary name of the checkpoint that recovery writes.
const RECOVERED: &str = "items.recovered";
/// Values are compressed after this many bytes of the log.
const COMPRESSION_STEP_BYTES: usize = 256 * 1024;

/// What is needed to replay the log of earlier starts.
#[derive(Clone)]
pub(crate) struct Recovery {
    pub data_dir: PathBuf,
    pub cluster: [u8; 20],
    pub loader: Loader,
    pub log: Vec<Segment>,
    /// Whether the WAL has every acknowledged record, as far as is known before it is read.
    pub is_log_complete: bool,
    /// Whether parts of the WAL are missing that a crash cannot explain.
    pub is_log_missing: bool,
    /// Whether a WAL gap without a checkpoint means that the checkpoint is missing.
    pub needs_checkpoint: bool,
    pub is_clean_shutdown: bool,
    /// Whether replicas of this node keep their ids.
    pub resumes: bool,
    /// Whether no other node has the same items.
    pub is_alone: bool,
    /// Whether the replayed replicas may stay in memory, without a new checkpoint.
    pub may_stay_in_memory: bool,
    /// The WAL of this start.
    pub wal: Option<Arc<Wal>>,
    pub env: Env,
}

/// The result of the first pass over the WAL.
struct WalScan {
    /// Whether the WAL adds anything to the checkpoint.
    is_beyond: bool,
    /// Whether no acknowledged write can be missing.
    is_whole: bool,
    is_damaged: bool,
}

impl Recovery {
    /// Like [`run`](Self::run), but a WAL that cannot be replayed is set aside under other names.
    pub fn run_or_put_aside(&self) -> Result<Option<CheckpointFile>, CheckpointError> {
        self.run().inspect_err(|error| {
            if !error.is_transient() {
                let failed = self.log().try_for_each(Segment::put_aside);
                failed.unwrap_or_else(|error| tracing::error!(%error, "the write-ahead log cannot be put aside"));
            }
        })
    }

    /// The segments that are still there.
    fn log(&self) -> impl Iterator<Item = &Segment> {
        self.log.iter().filter(|segment| segment.path.exists())
    }

    /// Returns the checkpoint with the WAL replayed on top of it. `None` if nothing was ever stored.
    ///
    /// # Errors
    /// If a file cannot be read, or the new one not be written.
    pub fn run(&self) -> Result<Option<CheckpointFile>, CheckpointError> {
        let path = self.data_dir.join(FILE_NAME);
        let mut file = CheckpointFile::open(&path)?;
        match file.as_mut() {
            Some(backup) if self.is_alone && Adoption::of(&self.data_dir).is_of(backup, self.cluster) => backup.adopt(),
            Some(other) if other.cluster() != self.cluster => return Ok(file),
            _ => {}
        }
        file.iter_mut().filter(|_| !self.is_clean_shutdown).for_each(CheckpointFile::mark_outlived);
        let mut replay = Replay::new(self.env, self.loader.seed, self.loader.partitions, self.resumes);
        let scan = self.scan(file.as_ref(), &mut replay)?;
        file.iter_mut().for_each(|file| file.mark_logged(scan.is_whole, scan.is_damaged || self.is_log_missing));
        if !scan.is_beyond {
            if scan.is_damaged {
                self.log().try_for_each(Segment::put_aside)?;
            }
            return Ok(file);
        }
        let begun = Instant::now();
        // Held until the end, so that progress shows a single load.
        let _whole = self.loader.progress.begin(0);
        let (has_file, is_adopted) = (file.is_some(), file.as_ref().is_some_and(CheckpointFile::is_adopted));
        file.map_or(Ok(()), |file| self.load(&file, &mut replay))?;
        self.replay(&mut replay)?;
        let has_gap = replay.has_gap();
        if has_gap && self.is_alone && !has_file && self.needs_checkpoint {
            return Err(CheckpointError::Missing { path });
        }
        // No new checkpoint is needed: replaying the files on disk gives the same state again.
        let stays_in_memory = self.may_stay_in_memory && !is_adopted && replay.is_settled();
        let replicas = replay.end(self.is_alone).map_err(|error| self.damage(&error))?;
        let file = match stays_in_memory {
            true => Some(self.take(replicas, &scan)),
            false => {
                if !self.write(replicas, &scan)? || scan.is_damaged || has_gap && self.is_alone {
                    self.log().try_for_each(Segment::put_aside)?;
                }
                self.remove_log();
                CheckpointFile::open(&path)?
            }
        };
        let seconds = format!("{:.1}", begun.elapsed().as_secs_f64());
        match (has_gap, scan.is_whole) {
            (true, _) => tracing::warn!(
                seconds,
                "the write-ahead log depends on items that are not in the checkpoint: part of it cannot be replayed"
            ),
            (false, true) => tracing::info!(seconds, "replayed the write-ahead log: the items are complete again"),
            (false, false) => tracing::warn!(seconds, "replayed the write-ahead log, which may lack its last writes"),
        }
        Ok(file)
    }

    /// Removes the segments of earlier starts.
    pub fn remove_log(&self) {
        match &self.wal {
            Some(wal) => wal.forget(wal.first(), |_, _, _| false),
            None => remove(self.log().cloned()),
        }
    }

    fn damage(&self, reason: &impl ToString) -> CheckpointError {
        CheckpointError::Damaged { path: self.data_dir.join("changes.log"), reason: reason.to_string() }
    }

    /// The second pass: applies the records.
    fn replay(&self, replay: &mut Replay) -> Result<(), CheckpointError> {
        replay.begin_again().map_err(|error| self.damage(&error))?;
        let bytes = self.log().filter_map(|segment| fs::metadata(&segment.path).ok()).map(|file| file.len()).sum();
        let (progress, mut plain_bytes) = (self.loader.progress.begin(bytes), 0);
        for segment in self.log() {
            for record in segment.records()? {
                let record = record?;
                progress.add(record.body.len() as u64);
                plain_bytes += record.body.len();
                if let Some(compressor) =
                    self.loader.compressor.as_ref().filter(|_| plain_bytes > COMPRESSION_STEP_BYTES)
                {
                    compressor.follow_load(
                        &mut replay.partitions(),
                        std::mem::take(&mut plain_bytes),
                        (self.env.tick)(),
                    );
                }
                replay.replay_record(record).map_err(|error| CheckpointError::Damaged {
                    path: segment.path.clone(),
                    reason: error.to_string(),
                })?;
            }
        }
        Ok(())
    }

    /// Loads the file, on all cores. A backup is loaded in the same way as when the node was restored from it.
    fn load(&self, file: &CheckpointFile, replay: &mut Replay) -> Result<(), CheckpointError> {
        let initial = |id| Section::new(PartitionId(id), Position::default(), 0, KeyspaceShape::FIRST);
        let sections = match file.is_adopted() {
            true => (0..self.loader.partitions).map(initial).collect(),
            false => file.sections().to_vec(),
        };
        // In a simulation only this thread can read the clock.
        let tick = (self.env.tick)();
        let (sections, loaded) = (Mutex::new(sections.iter()), Mutex::new(Vec::new()));
        let next = || sections.lock().next();
        let work = || {
            while let Some(section) = next() {
                let shape = section.shape().ok_or_else(|| self.damage(&"a shape is unknown"));
                let items = shape.and_then(|shape| self.loader.load(file, section.partition, shape, tick));
                loaded.lock().push((section, items));
            }
        };
        thread::scope(|threads| {
            let others = larder_base::cpus::count() - 1;
            (0..others).for_each(|_| drop(threads.spawn(work)));
            work();
        });
        for (section, items) in loaded.into_inner() {
            let raft = raft_state(file, section)?;
            items?
                .into_iter()
                .zip([raft])
                .for_each(|((keyspace, clock), raft)| replay.begin(section, raft, keyspace, clock));
        }
        Ok(())
    }

    fn position(&self, replica: &ReplayedReplica, shape: KeyspaceShape, scan: &WalScan) -> Position {
        let (generation, applied) = replica.progress;
        Position {
            map_epoch: shape.map_epoch,
            generation,
            applied,
            saved_ms: self.env.unix_ms(),
            is_final: replica.is_final && replica.is_complete,
            is_logged: scan.is_whole && replica.is_complete && replica.is_logged,
            has_gap: !replica.is_complete || !replica.is_final && (scan.is_damaged || self.is_log_missing),
            ..Position::default()
        }
    }

    /// Wraps the replayed replicas as an in-memory checkpoint.
    fn take(&self, replicas: Vec<ReplayedReplica>, scan: &WalScan) -> CheckpointFile {
        let replicas = replicas.into_iter().map(|replica| {
            let mut state = replica.partition.lock();
            let shape = state.keyspace.shape();
            let section =
                Section::new(replica.partition.id(), self.position(&replica, shape, scan), state.clock, shape);
            (section, state.reset())
        });
        CheckpointFile::of_replicas(&self.data_dir.join(FILE_NAME), self.cluster, replicas.collect())
    }

    /// Writes the replayed replicas as a checkpoint, and returns whether it has all of them. A replica is skipped if
    /// its items have diverged from its log. One in the middle of a merge or split is written as it is: after a power
    /// cut, all replicas of its partition may be.
    fn write(&self, replicas: Vec<ReplayedReplica>, scan: &WalScan) -> Result<bool, CheckpointError> {
        // Use a separate name, since the node may concurrently checkpoint replicas that it has received from peers.
        let (path, checkpoint) = (self.data_dir.join(RECOVERED), self.data_dir.join(FILE_NAME));
        let mut writer = CheckpointWriter::create_with(&path, self.cluster, 0)?;
        writer.set_log_from(self.wal.as_ref().map_or(0, |wal| wal.first()));
        CheckpointFile::open(&checkpoint)?.into_iter().for_each(|file| writer.set_metadata(file.metadata().clone()));
        let mut has_all = true;
        for replica in replicas {
            let partition = &replica.partition;
            partition.lock().role = Role::Solo;
            let Ok((_, mut reader)) = partition.open_checkpoint_reader(true) else {
                let error = self.damage(&format!("the items of partition {} have diverged from it", partition.id()));
                if self.is_alone {
                    return Err(error);
                }
                tracing::error!(%error, "what this node had of a partition cannot be used");
                has_all = false;
                continue;
            };
            let position = self.position(&replica, reader.shape(), scan);
            let written = SectionHeader { id: partition.id(), position, raft: replica.raft.as_ref() };
            write_replica(&mut writer, written, &mut reader, |_, _| Ok(()))?;
        }
        if let Some(previous) = own_checkpoint(&self.data_dir, self.cluster)? {
            writer.retain(&previous, self.loader.partitions, |_| false)?;
        }
        writer.finish()?;
        // The WAL is removed next, so the rename must be durable first.
        rename_durably(&path, &checkpoint).map_err(|source| CheckpointError::Io { path, source })?;
        Ok(has_all)
    }

    /// The first pass: whether the log adds anything to the checkpoint, which entries were replaced, and how each
    /// segment ends.
    fn scan(&self, file: Option<&CheckpointFile>, replay: &mut Replay) -> Result<WalScan, CheckpointError> {
        let is_beyond = |record: &Record<Vec<u8>>| {
            let section = file.and_then(|file| file.section(record.partition));
            let position = section.map_or_else(Position::default, |section| section.position);
            match section.and_then(|section| section.raft) {
                Some(_) if position.is_final => false,
                // A vote counts, too.
                _ if self.resumes => record.generation >= position.generation,
                _ => Replay::is_beyond(record, (position.generation, position.applied)),
            }
        };
        let mut scan = WalScan { is_beyond: false, is_whole: self.is_log_complete, is_damaged: false };
        for segment in self.log() {
            let mut records = segment.records()?;
            for record in records.by_ref() {
                let record = record?;
                replay.scan_record(&record);
                scan.is_beyond = scan.is_beyond || is_beyond(&record);
            }
            let (file, at) = (segment.path.display(), records.at());
            match records.ending() {
                Ending::Clean => {}
                Ending::Torn { is_lossy } => {
                    tracing::warn!(%file, at, "the write-ahead log ends in a torn write, as after a crash: the rest of this file is skipped");
                    scan.is_whole &= !is_lossy;
                }
                Ending::Damaged if self.is_alone => {
                    let reason = match at {
                        0 => "its first bytes are not those of a log; without this file the node starts with what is older".into(),
                        at => format!("`truncate -s {at} {file}` leaves what comes before the damage"),
                    };
                    return Err(CheckpointError::Damaged { path: segment.path.clone(), reason });
                }
                Ending::Damaged => {
                    tracing::error!(%file, at, "the write-ahead log is damaged: what comes later in this file is lost");
                    (scan.is_whole, scan.is_damaged) = (false, true);
                }
            }
        }
        Ok(scan)
    }
}
