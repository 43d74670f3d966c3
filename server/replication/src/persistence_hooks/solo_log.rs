//! The log of a solo partition.
//!
//! ```text
//! lock taken -> commands run and record their effects -> lock released: one entry -> WAL -> replies are sent
//! ```
//! Its entries are those that a Raft group would have written. So WAL replay has a single path
//! (`larder_cluster::replicas::recovery::replay`), and a group that the partition later becomes continues the same log.
//! The changes of one lock hold form one entry, so a transaction is logged completely or not at all.

use crate::partition::PartitionState;
use crate::partition::entry::LogId;
use larder_base::clock::{Tick, UnixMs, ms_of, tick_of};
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::DatabaseNo;
use larder_base::map_epoch::PartitionMapEpoch;
use larder_engine::CommandSpec;
use larder_engine::exec::effects::Effects;
use larder_engine::exec::encoded_batch::CommandOptions;
use larder_engine::internal::merge::MERGE_OR_SPLIT;
use larder_keyspace::Scope;
use larder_keyspace::collections::limits::Limits;
use larder_protocol::Args;

/// Writes the entries of one partition to the WAL.
pub trait EntryWriter: Send + Sync {
    fn write(&mut self, entry: &SoloEntry<'_>);

    /// The partition's generation, to which the entries belong.
    fn generation(&self) -> u32;

    fn is_disk_full(&self) -> bool;

    /// Whether `bytes` can be logged without waiting for disk space.
    fn has_space_for(&self, bytes: usize) -> bool;
}

/// The solo counterpart of [`Mutations`](crate::partition::entry::Mutations). It holds one encoded batch.
pub struct SoloEntry<'a> {
    pub log_id: LogId,
    pub tick: Tick,
    pub seed: u64,
    pub expects: Option<LogId>,
    pub limits: &'a Limits,
    pub level: FeatureLevel,
    pub batch: &'a [u8],
}

/// The effects of a solo partition's current lock hold, and the writer that logs them.
pub struct SoloLog {
    writer: Box<dyn EntryWriter>,
    pub(crate) effects: Effects,
    /// The last entry.
    last: LogId,
    /// The time of the next entry. All of its commands use it, as they will on replay.
    now: UnixMs,
    tick: Tick,
}

/// The RNG seed of an entry. It is derived from logged fields, so it is not stored.
#[inline]
pub(crate) fn seed_of_entry(tick: Tick, index: u64) -> u64 {
    tick.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ index.rotate_left(32)
}

impl SoloLog {
    /// A log that continues after the entry `last`.
    pub fn new(writer: Box<dyn EntryWriter>, last: LogId) -> Box<Self> {
        Box::new(Self { writer, effects: Effects::new(0), last, now: 0, tick: 0 })
    }

    pub fn generation(&self) -> u32 {
        self.writer.generation()
    }

    /// Prepares for a command that may write. Returns the time at which to execute it.
    #[inline]
    pub(crate) fn prepare(&mut self, now: UnixMs, tick: Tick, options: CommandOptions) -> UnixMs {
        if self.effects.is_empty() {
            self.now = now;
            self.tick = if ms_of(tick) == now { tick } else { tick_of(now) };
            self.effects.begin_entry(seed_of_entry(self.tick, self.last.index + 1));
        }
        self.effects.prepare(options);
        self.now
    }
}

impl PartitionState {
    /// Whether this is a solo partition that logs what it changes.
    #[inline]
    pub fn logs_alone(&self) -> bool {
        self.solo_log.is_some()
    }

    /// Whether this is a solo partition whose changes would have to wait for disk space.
    #[inline]
    pub fn is_solo_on_full_disk(&self) -> bool {
        self.solo_log.as_ref().is_some_and(|log| log.writer.is_disk_full())
    }

    /// Whether a solo partition can log `bytes` without waiting for disk space.
    pub fn solo_log_has_space_for(&self, bytes: usize) -> bool {
        self.solo_log.as_ref().is_none_or(|log| log.writer.has_space_for(bytes))
    }

    /// Logs the effects of the current lock hold.
    #[inline]
    pub(crate) fn log_changes(&mut self) {
        if self.solo_log.as_ref().is_some_and(|log| !log.effects.is_empty()) {
            self.write_entry(None);
        }
    }

    fn write_entry(&mut self, expects: Option<LogId>) {
        let Some(log) = &mut self.solo_log else { return };
        let log_id = LogId { index: log.last.index + 1, ..log.last };
        log.writer.write(&SoloEntry {
            log_id,
            tick: log.tick,
            seed: log.effects.entry_seed(),
            expects,
            limits: self.keyspace.limits(),
            level: self.level,
            batch: log.effects.batch(),
        });
        log.effects.begin_entry(0);
        self.clock = self.clock.max(log.now);
        log.last = log_id;
        self.applied = Some(log_id);
    }

    /// Logs maintenance done at `now` as the command `spec` with these keys.
    pub fn note_maintenance(&mut self, spec: &'static CommandSpec, now: UnixMs, mut keys: Vec<(DatabaseNo, Vec<u8>)>) {
        let Some(log) = &mut self.solo_log else { return };
        let now = now.max(self.clock);
        each_database(&mut keys, |options, args| {
            log.prepare(now, tick_of(now), options);
            log.effects.note_prepared(spec, args);
        });
    }

    /// Logs a merge or a split.
    pub(crate) fn log_epoch_change(&mut self, map_epoch: PartitionMapEpoch) {
        self.log_changes();
        let Some(log) = &mut self.solo_log else { return };
        let digits = map_epoch.0.to_string();
        let options = CommandOptions { scope: Scope::Nothing, ..CommandOptions::default() };
        log.prepare(self.clock, tick_of(self.clock), options);
        log.effects.note_prepared(&MERGE_OR_SPLIT, Args::new(digits.as_bytes(), &[(0, 0), (0, digits.len() as u32)]));
        // As in a group: such an entry names the one before it.
        self.write_entry(self.applied);
    }
}

/// Calls `each` with the keys of every database, as the arguments of a command that has no name.
pub(crate) fn each_database(keys: &mut [(DatabaseNo, Vec<u8>)], mut each: impl FnMut(CommandOptions, Args<'_>)) {
    keys.sort_by_key(|(database, _)| *database);
    for keys in keys.chunk_by(|(one, _), (other, _)| one == other) {
        let (mut buffer, mut ranges) = (Vec::new(), vec![(0, 0)]);
        for (_, key) in keys {
            let start = buffer.len() as u32;
            buffer.extend_from_slice(key);
            ranges.push((start, buffer.len() as u32));
        }
        each(CommandOptions { database: keys[0].0, ..CommandOptions::default() }, Args::new(&buffer, &ranges));
    }
}
