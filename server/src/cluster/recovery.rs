//! Brings the file of saved items up to what the log on disk says, after a node has ended without saving.

use super::directory::Settings;
use super::keeping::write_view;
use crate::clock::Tick;
use crate::ids::PartitionId;
use crate::journal::{Journal, JournalError, Record, Segment, remove, segments};
use crate::keyspace::{HashSeed, Keyspace, Shape};
use crate::partition::Role;
use crate::raft::{Progress, Replay};
use crate::saves::{
    Adoption, FILE_NAME, Kept, Position, Progress as LoadProgress, SaveError, SaveFile, SaveWriter, Section,
};
use crate::world::World;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::Instant;

/// The name of the file while it is not in its place yet.
const RECOVERED: &str = "items.recovered";

/// What a node that starts has on its disk, and its new log of changes if `open_log` begins one.
///
/// # Errors
/// If a node that `is_alone` cannot have all of its items back, or if no log can be begun.
pub fn find(
    data_dir: &Path,
    membership: (&[u8; 20], &Settings),
    origin: (bool, bool),
    world: World,
    progress: &Arc<LoadProgress>,
    open_log: impl FnOnce(&Path) -> Result<Option<Arc<Journal>>, JournalError>,
) -> Result<(Kept, Option<Arc<Journal>>), SaveError> {
    let ((cluster, settings), (is_alone, is_member)) = (membership, origin);
    if !is_member {
        if ["dump.rdb", "appendonlydir"].iter().any(|name| data_dir.join(name).exists()) {
            tracing::warn!(
                "the data directory has files of Redis, which are not read: `larder import` takes them over"
            );
        }
        // It is not from this cluster.
        segments(data_dir)?.iter().try_for_each(Segment::put_aside)?;
    }
    let journal = open_log(data_dir)?;
    let recovery = Recovery {
        data_dir: data_dir.to_owned(),
        cluster: *cluster,
        partitions: settings.partitions,
        seed: HashSeed(settings.hash_seed),
        before: journal.as_ref().map_or(u64::MAX, |journal| journal.first()),
        expects_log: is_member && journal.is_some(),
        is_alone,
        world,
        progress: Arc::clone(progress),
    };
    let kept = match is_alone {
        true => {
            let file = recovery.run()?;
            if let Some(other) = file.as_ref().map(SaveFile::cluster).filter(|other| !is_member && other != cluster) {
                let noted = Adoption::of(data_dir).note(other);
                noted.map_err(|source| SaveError::Io { path: data_dir.to_owned(), source })?;
            }
            match file {
                Some(copies) if copies.is_in_memory() => {
                    let again = Recovery { is_alone: false, ..recovery };
                    Kept::of_repeated(copies, data_dir, Box::new(move || again.run_or_put_aside()))
                }
                file => Kept::of_alone(file, *cluster, !is_member)?,
            }
        }
        false => {
            let has_files = data_dir.join(FILE_NAME).exists() || !recovery.log()?.is_empty();
            Kept::find(data_dir, *cluster, has_files, Box::new(move || recovery.run_or_put_aside()))
        }
    };
    Ok((kept, journal))
}

/// What is needed to repeat the log of an earlier start.
#[derive(Clone)]
pub struct Recovery {
    pub data_dir: PathBuf,
    pub cluster: [u8; 20],
    pub partitions: u16,
    pub seed: HashSeed,
    /// The first file of the log that belongs to this start of the node.
    pub before: u64,
    /// Whether the node logs, and has run before.
    pub expects_log: bool,
    /// Whether no other node has the same items.
    pub is_alone: bool,
    pub world: World,
    pub progress: Arc<LoadProgress>,
}

/// What the log says beyond the file of saved items.
#[derive(Default)]
struct Beyond {
    /// Partitions with later changes.
    partitions: BTreeSet<PartitionId>,
    /// Whether nothing can be missing that was ever answered.
    is_whole: bool,
    is_damaged: bool,
}

impl Recovery {
    /// Like [`run`](Self::run). The log that leads to nothing is kept under other names.
    fn run_or_put_aside(&self) -> Result<Option<SaveFile>, SaveError> {
        self.run().inspect_err(|error| {
            if !error.may_pass() {
                let failed = self.log().and_then(|log| Ok(log.iter().try_for_each(Segment::put_aside)?));
                failed.unwrap_or_else(|error| tracing::error!(%error, "the log of changes cannot be put aside"));
            }
        })
    }

    /// The files of earlier starts.
    fn log(&self) -> Result<Vec<Segment>, SaveError> {
        Ok(segments(&self.data_dir)?.into_iter().filter(|segment| segment.number < self.before).collect())
    }

    /// Returns the file of saved items, with all changes that this node had been told of. `None` if nothing was ever saved.
    ///
    /// # Errors
    /// If a file cannot be read, or the new one not be written.
    pub fn run(&self) -> Result<Option<SaveFile>, SaveError> {
        let path = self.data_dir.join(FILE_NAME);
        let mut file = SaveFile::open(&path)?;
        if let Some(other) = file.as_mut().filter(|file| file.cluster() != self.cluster) {
            if !self.is_alone || !Adoption::of(&self.data_dir).is_of(other.cluster()) {
                return Ok(file);
            }
            other.adopt();
        }
        let log = self.log()?;
        if log.is_empty() {
            self.note_missing_log(file.as_mut());
            return Ok(file);
        }
        let mut replay = Replay::new(self.world, self.seed, self.partitions);
        let beyond = self.look(&log, file.as_ref(), &mut replay)?;
        if beyond.partitions.is_empty() {
            if let Some(file) = &mut file {
                file.mark_logged(beyond.is_whole, beyond.is_damaged);
            }
            return Ok(file);
        }
        let begun = Instant::now();
        let bytes = log.iter().filter_map(|segment| fs::metadata(&segment.path).ok()).map(|file| file.len()).sum();
        // Until the end, so that it counts as one load.
        let _whole = self.progress.begin(0);
        let has_file = file.is_some();
        let is_adopted = file.as_ref().is_some_and(SaveFile::is_adopted);
        match file {
            Some(file) if file.is_adopted() => self.load_adopted(file, &mut replay)?,
            Some(file) => self.load(&file, &mut replay)?,
            None => {}
        }
        replay.begin_again();
        let progress = self.progress.begin(bytes);
        for segment in &log {
            for record in segment.records()? {
                let record = record?;
                progress.add(record.body.len() as u64);
                replay
                    .repeat(record)
                    .map_err(|error| SaveError::Damaged { path: segment.path.clone(), reason: error.to_string() })?;
            }
        }
        let has_gap = replay.has_gap();
        if has_gap && self.is_alone && !has_file {
            return Err(SaveError::Missing { path });
        }
        let told = || {
            let seconds = format!("{:.1}", begun.elapsed().as_secs_f64());
            if has_gap {
                tracing::warn!(
                    seconds,
                    "the log of changes builds on items that are not saved here: part of it is of no use"
                );
            } else {
                tracing::info!(seconds, "the log of changes went on after the last save: the items are complete again");
            }
        };
        if self.is_alone && !is_adopted && replay.is_settled() {
            // What is on the disk leads to the same again, until it is saved.
            log.iter().try_for_each(Segment::sync)?;
            told();
            return Ok(Some(self.take(replay, beyond.is_whole)));
        }
        let is_written = self.write(replay, &beyond)?;
        if beyond.is_damaged || !is_written || has_gap && self.is_alone {
            log.iter().try_for_each(Segment::put_aside)?;
        } else {
            remove(log.into_iter());
        }
        told();
        SaveFile::open(&path)
    }

    /// A node that logs has a file of the log from its start on. Whether it logged before this start is not known.
    fn note_missing_log(&self, file: Option<&mut SaveFile>) {
        let has_all = file.as_ref().is_some_and(|file| file.sections().iter().all(|section| section.position.is_final));
        if self.expects_log && !has_all {
            file.into_iter().for_each(|file| file.mark_logged(false, true));
            tracing::warn!(
                directory = %self.data_dir.display(),
                "there is no changes.log.N, and the node has not saved at its end: what was written after its last save is not on this disk"
            );
        }
    }

    /// Loads the file, on all cores.
    fn load(&self, file: &SaveFile, replay: &mut Replay) -> Result<(), SaveError> {
        // Only this thread knows the time, where that is a simulated one.
        let tick = (self.world.tick)();
        let (sections, loaded) = (Mutex::new(file.sections().iter()), Mutex::new(Vec::new()));
        let next = || sections.lock().next();
        let work = || {
            while let Some(section) = next() {
                let items = self.load_one(file, section, tick);
                loaded.lock().push((section, items));
            }
        };
        thread::scope(|threads| {
            let others = thread::available_parallelism().map_or(0, |cores| cores.get() - 1);
            (0..others).for_each(|_| drop(threads.spawn(work)));
            work();
        });
        for (section, items) in loaded.into_inner() {
            let progress = (section.position.generation, section.position.applied);
            replay.begin(section.partition, progress, section.early, (items?, section.clock));
        }
        Ok(())
    }

    fn load_one(&self, file: &SaveFile, section: &Section, tick: Tick) -> Result<Keyspace, SaveError> {
        let progress = self.progress.begin(section.bytes);
        file.load(section, self.seed, tick, |bytes| progress.add(bytes))
    }

    /// Loads the backup that this node has begun with, as it did then.
    fn load_adopted(&self, file: SaveFile, replay: &mut Replay) -> Result<(), SaveError> {
        let kept = Kept::of_alone(Some(file), self.cluster, false)?;
        for id in (0..self.partitions).map(PartitionId) {
            if let Some(items) = kept.load(id, self.partitions, Shape::FIRST, self.seed, (self.world.tick)())? {
                replay.begin(id, (0, (0, 0, 0)), None, items);
            }
        }
        Ok(())
    }

    /// The copies as they are in memory.
    fn take(&self, replay: Replay, is_logged: bool) -> SaveFile {
        let copies = replay.end().into_iter().map(|(partition, (generation, applied), _)| {
            let mut state = partition.lock();
            let shape = state.keyspace.shape();
            let saved_ms = self.world.unix_ms();
            let position =
                Position { layout: shape.layout, generation, applied, saved_ms, is_logged, ..Position::default() };
            (Section::new(partition.id(), position, state.clock, shape), state.reset())
        });
        SaveFile::of_copies(&self.data_dir.join(FILE_NAME), self.cluster, copies.collect())
    }

    /// Returns whether the file has all copies. One may lack keys that were on their way to it, which other nodes have.
    fn write(&self, replay: Replay, beyond: &Beyond) -> Result<bool, SaveError> {
        // Under a name of its own, since the node may be saving what it has got from others.
        let path = self.data_dir.join(RECOVERED);
        let mut writer = SaveWriter::create_with(&path, self.cluster, 0)?;
        let mut has_all = true;
        for (partition, (generation, applied), is_complete) in replay.end() {
            // Nobody else uses it.
            partition.lock().role = Role::Solo;
            let Ok((_, mut view)) = partition.view_to_save(true) else {
                let reason = format!("it ends while keys come to partition {}", partition.id());
                let path = self.data_dir.join("changes.log");
                let error = SaveError::Damaged { path, reason };
                if self.is_alone {
                    return Err(error);
                }
                tracing::error!(%error, "what this node had of a partition cannot be used");
                has_all = false;
                continue;
            };
            let position = Position {
                layout: view.shape().layout,
                generation,
                applied,
                saved_ms: self.world.unix_ms(),
                is_final: false,
                is_logged: beyond.is_whole && is_complete,
                has_gap: !is_complete || beyond.is_damaged,
            };
            write_view(&mut writer, partition.id(), position, &mut view, |_, _| Ok(()))?;
        }
        writer.finish()?;
        let renamed = fs::rename(&path, self.data_dir.join(FILE_NAME));
        // The log is removed next: the new name has to be on the disk before.
        renamed
            .and_then(|()| File::open(&self.data_dir)?.sync_all())
            .map_err(|source| SaveError::Io { path, source })?;
        Ok(has_all)
    }

    /// Reads the log once: which partitions it takes further than the file, and which entries were taken back.
    fn look(&self, log: &[Segment], file: Option<&SaveFile>, replay: &mut Replay) -> Result<Beyond, SaveError> {
        let saved: BTreeMap<PartitionId, Progress> = file
            .into_iter()
            .flat_map(|file| file.sections())
            .map(|section| (section.partition, (section.position.generation, section.position.applied)))
            .collect();
        let is_beyond = |record: &Record<Vec<u8>>| {
            Replay::is_beyond(record, saved.get(&record.partition).copied().unwrap_or_default())
        };
        let mut beyond = Beyond { is_whole: true, ..Beyond::default() };
        for segment in log {
            let mut records = segment.records()?;
            for record in records.by_ref() {
                let record = record?;
                replay.look(&record);
                if is_beyond(&record) {
                    beyond.partitions.insert(record.partition);
                }
            }
            beyond.is_whole &= records.is_whole;
            if records.is_damaged {
                let at = records.at();
                if self.is_alone {
                    let reason = match at > 0 {
                        true => format!("`truncate -s {at}` leaves what comes before the damage"),
                        false => {
                            "its first bytes are not those of a log; without this file the node starts with what is \
                                  older"
                                .into()
                        }
                    };
                    return Err(SaveError::Damaged { path: segment.path.clone(), reason });
                }
                let file = segment.path.display();
                tracing::error!(%file, at, "the log of changes is damaged: what comes later in this file is lost");
                (beyond.is_whole, beyond.is_damaged) = (false, true);
            }
        }
        Ok(beyond)
    }
}
