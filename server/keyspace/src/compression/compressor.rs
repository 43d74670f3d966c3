//! The compressor of a node: it works through all its keyspaces in short passes.

use super::codec::Encoder;
use super::training::{DATABASE_BYTES_MIN, Sample, Trainer};
use crate::Keyspace;
use crate::storage::items::{Items, SCRATCH_BYTES_MAX};
use larder_base::clock::Tick;
use larder_base::ids::DatabaseNo;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// A sweep finds values that no queue has. It is repeated when this many times the items' memory has been written.
const SWEEP_TURNOVER: usize = 16;
/// The most passes after one step of a load.
const LOAD_PASSES_MAX: usize = 32;

/// The `compression` setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum CompressionMode {
    #[default]
    No,
    /// While memory is short.
    Auto,
    Always,
}

/// How short memory is.
#[derive(Debug, Clone, Default)]
pub struct Pressure {
    /// Whether all databases are to be compressed, or else which ones.
    pub is_short: bool,
    pub short_databases: Vec<DatabaseNo>,
    /// Whether values that become plain may stay so.
    pub is_ample: bool,
    /// The share of the memory limit that is free.
    pub free_share: f64,
    /// If not 0, a writer waits for this many bytes, and the pass ends when the sweep has saved them.
    pub needed_bytes: usize,
    /// Whether the keyspaces are being loaded, and so are only a part of the node's.
    pub is_load: bool,
}

impl Pressure {
    fn is_on(&self, database: DatabaseNo) -> bool {
        self.is_short || self.short_databases.contains(&database)
    }
}

/// Keyspaces that are locked one at a time.
pub trait Keyspaces {
    fn count(&self) -> usize;
    /// Calls `work` with one of them, unless it is unavailable.
    fn with(&mut self, index: usize, work: &mut dyn FnMut(&mut Keyspace));
}

impl Keyspaces for Keyspace {
    fn count(&self) -> usize {
        1
    }

    fn with(&mut self, _: usize, work: &mut dyn FnMut(&mut Keyspace)) {
        work(self);
    }
}

/// One database of one region, and its memory.
#[derive(Clone, Copy)]
struct Location {
    keyspace: usize,
    region: usize,
    database: DatabaseNo,
    bytes: usize,
    is_compressed: bool,
}

impl Location {
    fn with<R>(self, keyspaces: &mut dyn Keyspaces, work: impl FnOnce(&mut Items) -> R) -> Option<R> {
        let (mut work, mut result) = (Some(work), None);
        keyspaces.with(self.keyspace, &mut |keyspace| {
            if self.region < usize::from(keyspace.regions()) {
                result = work.take().and_then(|work| keyspace.region_mut(self.region).with_items(self.database, work));
            }
        });
        result
    }
}

/// What a pass has done.
#[derive(Debug, Clone, Copy, Default)]
pub struct PassOutcome {
    pub saved_bytes: usize,
    pub visited_items: usize,
    pub has_more: bool,
    /// The part of the savings that sweeps have made.
    pub swept_bytes: usize,
}

/// The compressed values of a node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CompressionStats {
    pub values: u64,
    pub saved_bytes: u64,
    pub dictionaries: u64,
    pub dictionary_bytes: u64,
}

#[derive(Default)]
pub struct Compressor {
    mode: Mutex<CompressionMode>,
    trainers: Mutex<BTreeMap<DatabaseNo, Trainer>>,
    /// The memory of all dictionaries and encoders.
    account: Arc<AtomicUsize>,
    loaded_bytes: AtomicUsize,
}

impl Compressor {
    pub fn new(mode: CompressionMode) -> Arc<Self> {
        Arc::new(Self { mode: Mutex::new(mode), ..Self::default() })
    }

    pub fn mode(&self) -> CompressionMode {
        *self.mode.lock()
    }

    pub fn set_mode(&self, mode: CompressionMode) {
        *self.mode.lock() = mode;
    }

    /// Whether a load must compress, if it leads to about `bytes` on a node with this limit (0: none).
    pub fn is_needed_for(&self, bytes: u64, limit_bytes: u64) -> bool {
        match self.mode() {
            CompressionMode::No => false,
            CompressionMode::Auto => limit_bytes > 0 && bytes > limit_bytes / 3 * 2,
            CompressionMode::Always => true,
        }
    }

    pub fn memory_bytes(&self) -> usize {
        self.account.load(Relaxed)
    }

    pub fn stats(&self) -> CompressionStats {
        let mut stats = CompressionStats { dictionary_bytes: self.memory_bytes() as u64, ..Default::default() };
        for dictionary in self.trainers.lock().values().flat_map(Trainer::dictionaries) {
            stats.dictionaries += 1;
            stats.values += dictionary.values.load(Relaxed) as u64;
            stats.saved_bytes += dictionary.saved_bytes.load(Relaxed) as u64;
        }
        stats
    }

    /// Makes up for `bytes` that were just loaded into keyspaces which serve no commands yet.
    pub fn follow_load(&self, keyspaces: &mut dyn Keyspaces, bytes: usize, now: Tick) {
        let (pressure, mut saved_bytes) = (Pressure { is_short: true, is_load: true, ..Pressure::default() }, 0);
        // A load has no clock. So that a failed training is repeated, each byte counts as a tick.
        let now = now + self.loaded_bytes.fetch_add(bytes, Relaxed) as Tick;
        for _ in 0..LOAD_PASSES_MAX {
            let outcome = self.pass(keyspaces, &pressure, now);
            saved_bytes += outcome.saved_bytes;
            if !outcome.has_more || saved_bytes >= bytes {
                break;
            }
        }
    }

    /// Trains at most one dictionary, and runs one job for each database of each region.
    pub fn pass(&self, keyspaces: &mut dyn Keyspaces, pressure: &Pressure, now: Tick) -> PassOutcome {
        let mut locations = Vec::new();
        for keyspace in 0..keyspaces.count() {
            keyspaces.with(keyspace, &mut |locked| {
                for (region, databases) in locked.all().map(|region| region.all_items()).enumerate() {
                    let used = databases.filter(|(_, items)| items.table.len() > 0 || items.heap.compression.is_some());
                    locations.extend(used.map(|(database, items)| Location {
                        keyspace,
                        region,
                        database,
                        bytes: items.content_bytes(),
                        is_compressed: items.heap.compression.is_some(),
                    }));
                }
            });
        }
        locations.sort_by_key(|location| location.database);
        let (mut outcome, mut may_train) = (PassOutcome::default(), true);
        for database in locations.chunk_by(|one, other| one.database == other.database) {
            let encoder = self.encoder_for(database, keyspaces, pressure, now, &mut may_train);
            for location in database.iter().filter(|location| encoder.is_some() || location.is_compressed) {
                let job = location.with(keyspaces, |items| {
                    self.configure(items, *location, encoder.as_ref(), pressure);
                    if pressure.needed_bytes > 0 && outcome.swept_bytes >= pressure.needed_bytes {
                        None
                    } else {
                        items.take_job(now)
                    }
                });
                let Some(mut job) = job.flatten() else { continue };
                job.run();
                outcome.has_more |= job.is_full();
                outcome.visited_items += job.visits;
                location.with(keyspaces, |items| items.install(job, &mut outcome));
            }
        }
        outcome
    }

    /// The encoder for the locations of one database, which is trained first if that is due.
    fn encoder_for(
        &self,
        locations: &[Location],
        keyspaces: &mut dyn Keyspaces,
        pressure: &Pressure,
        now: Tick,
        may_train: &mut bool,
    ) -> Option<Arc<Encoder>> {
        let (database, bytes) = (locations[0].database, locations.iter().map(|one| one.bytes).sum::<usize>());
        let mut trainers = self.trainers.lock();
        let trainer = trainers.entry(database).or_default();
        let current = trainer.encoder();
        // A load sees one partition at a time.
        let is_large = match pressure.is_load {
            true => trainer.note_loaded(bytes) >= DATABASE_BYTES_MIN / 2 && bytes >= DATABASE_BYTES_MIN / 8,
            false => bytes >= DATABASE_BYTES_MIN,
        };
        // A writer that waits for memory trains only if it cannot compress otherwise.
        let is_deferred = pressure.needed_bytes > 0 && current.is_some();
        let (encoder, sample) = if !pressure.is_on(database) {
            return current;
        } else if *may_train && is_large && !is_deferred && trainer.begin_training(now) {
            drop(trainers);
            *may_train = false;
            let mut sample = Sample::default();
            for location in locations {
                location.with(keyspaces, |items| sample.draw(items, location.bytes as f64 / bytes as f64));
            }
            if sample.is_empty() {
                self.trainers.lock().entry(database).or_default().note_empty_sample();
            }
            let Some(encoder) = sample.train(current.as_deref(), &self.account) else { return current };
            (Arc::new(encoder), Some(sample))
        } else if current.is_none() && self.mode() == CompressionMode::Always {
            drop(trainers);
            (Arc::new(Encoder::new(None, &self.account)), None)
        } else {
            return current;
        };
        self.trainers.lock().entry(database).or_default().adopt(&encoder, sample.as_ref());
        Some(encoder)
    }

    fn configure(&self, items: &mut Items, location: Location, encoder: Option<&Arc<Encoder>>, pressure: &Pressure) {
        let is_active = encoder.is_some() && pressure.is_on(location.database);
        if !is_active && items.heap.compression.as_ref().is_none_or(|state| state.values() == 0) {
            items.heap.compression = None;
            return;
        }
        let state = items.compression();
        let intake = std::mem::take(&mut state.intake);
        self.trainers.lock().entry(location.database).or_default().window.add(intake.plain, intake.stored);
        state.bytes_since_sweep += intake.plain;
        if let Some(encoder) = encoder.filter(|new| !state.encoder.as_ref().is_some_and(|old| Arc::ptr_eq(old, new))) {
            (state.encoder, state.needs_sweep, state.failures) = (Some(Arc::clone(encoder)), true, 0);
        }
        state.needs_sweep |=
            !is_active || state.bytes_since_sweep > SWEEP_TURNOVER * (location.bytes + state.saved_bytes());
        (state.is_active, state.is_ample) = (is_active, pressure.is_ample && !is_active);
        state.item_bytes = location.bytes;
        state.credit_bytes = (location.bytes as f64 * pressure.free_share / 2.0) as usize;
        if state.is_ample {
            (state.fresh, state.hot) = Default::default();
        }
        if state.buffer.capacity() > SCRATCH_BYTES_MAX {
            state.buffer = Vec::new();
        }
    }
}
