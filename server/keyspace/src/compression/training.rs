//! Decides when a database gets a new dictionary, and trains it on a sample of recent values.

use super::codec::{Dictionary, Encoder, LEVEL, looks_random};
use super::fast_cover;
use super::state::Intake;
use crate::eviction::byte_sampler::ByteSampler;
use crate::storage::arena::Ref;
use crate::storage::items::Items;
use crate::storage::table::Found;
use larder_base::clock::{TICKS_PER_MS, Tick};
use std::collections::BTreeSet;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};

const DICTIONARY_BYTES: usize = 64 * 1024;
/// A smaller database would not save the memory of an encoder.
pub(super) const DATABASE_BYTES_MIN: usize = 2 << 20;
/// The most dictionaries of one database.
pub(super) const DICTIONARIES_MAX: usize = 8;
/// The limits of a sample: its bytes, the items drawn for it, and the bytes of one value.
const SAMPLE_BYTES: usize = 1 << 20;
const SAMPLE_DRAWS: usize = 4096;
const SAMPLE_VALUE_BYTES: usize = 32 * 1024;
/// The bytes of values over which the compression ratio is measured. They double with each useless training.
const WINDOW_BYTES: usize = 4 << 20;
const DOUBLINGS_MAX: u32 = 5;
/// Data may change its shape without changing the ratio, so a dictionary is also tried after this many windows.
const WINDOWS_MAX: u32 = 16;
/// The factor by which a ratio must differ to count as changed, or as better.
const SIGNIFICANT: f64 = 1.1;
/// The time between trainings while there is no dictionary. It doubles like the window.
const RETRY_TICKS: Tick = 125 * TICKS_PER_MS;

/// Values to train on, and others to judge the result by.
#[derive(Default)]
pub(super) struct Sample {
    bytes: Vec<u8>,
    lengths: Vec<usize>,
    held_out: Vec<Vec<u8>>,
}

impl Sample {
    /// Adds a share of the sample from `items`, preferring recent values.
    pub fn draw(&mut self, items: &mut Items, share: f64) {
        self.bytes.reserve_exact((SAMPLE_BYTES + SAMPLE_VALUE_BYTES).saturating_sub(self.bytes.len()));
        let draws = (SAMPLE_DRAWS as f64 * share).ceil() as usize;
        let end = (self.bytes.len() + (SAMPLE_BYTES as f64 * share) as usize).min(SAMPLE_BYTES);
        let fresh = items.heap.compression.iter().flat_map(|state| state.fresh.hashes().rev());
        let fresh: Vec<u64> = fresh.take(draws).collect();
        let (mut seen, mut buffer, mut by_bytes) = (BTreeSet::new(), Vec::new(), ByteSampler::default());
        for draw in 0..draws {
            let random = [items.next_random(), items.next_random()];
            let at: Option<Ref> = match fresh.get(draw) {
                _ if self.bytes.len() >= end => break,
                // While no value can be compressed, samples are frequent and must be cheap.
                _ if self.is_empty() && (draws / 8..draws / 8 * 7).contains(&draw) => continue,
                Some(hash) => items.find_by_hash(*hash).map(|Found { at, .. }| at),
                // Finds long values among many keys that cannot be compressed.
                None if draw > draws / 4 * 3 => by_bytes.draw(&items.heap, random[0]),
                None => random
                    .into_iter()
                    .filter_map(|one| items.table.sample(one))
                    .max_by_key(|at| items.heap.last_access(*at)),
            };
            let Some(at) = at.filter(|at| seen.insert(*at)) else { continue };
            if let Some(value) = items.heap.compressed(at) {
                value.decompress(&mut buffer);
                self.add(&buffer);
            } else if let Some((value, _)) = items.candidate(at).filter(|(value, _)| !looks_random(value)) {
                self.add(value);
            }
        }
    }

    pub fn is_empty(&self) -> bool {
        self.held_out.is_empty()
    }

    fn add(&mut self, value: &[u8]) {
        let value = &value[..value.len().min(SAMPLE_VALUE_BYTES)];
        if self.held_out.len() * 8 <= self.lengths.len() {
            self.held_out.push(value.to_vec());
        } else {
            self.bytes.extend_from_slice(value);
            self.lengths.push(value.len());
        }
    }

    fn ratio(&self, encoder: &Encoder) -> f64 {
        let mut intake = Intake::default();
        for value in &self.held_out {
            intake.add(value.len(), encoder.compress(value, false).map_or(value.len(), |stored| stored.len()));
        }
        intake.ratio()
    }

    /// Trains an encoder. `None` unless it is significantly better than `current`, or than no compression.
    pub fn train(&self, current: Option<&Encoder>, account: &Arc<AtomicUsize>) -> Option<Encoder> {
        self.held_out.first()?;
        let content = fast_cover::build(&self.bytes, &self.lengths, DICTIONARY_BYTES, LEVEL);
        let encoder = Encoder::new(content.as_deref(), account);
        (self.ratio(&encoder) > SIGNIFICANT * current.map_or(1.0, |current| self.ratio(current))).then_some(encoder)
    }
}

/// The dictionaries of one database on a node. Only its items keep them alive.
#[derive(Default)]
pub(super) struct Trainer {
    encoder: Weak<Encoder>,
    dictionaries: Vec<Weak<Dictionary>>,
    /// Whether the encoder comes from a sample.
    is_trained: bool,
    pub window: Intake,
    /// The windows since the last training, and the ratio of the first of them.
    windows: u32,
    baseline: f64,
    /// Trainings since the last useful one, and the time of the latest.
    attempts: u32,
    attempted: Tick,
    /// The bytes of the database in the partitions that were loaded before, and in the present one.
    loaded_bytes: (usize, usize),
}

impl Trainer {
    pub fn encoder(&self) -> Option<Arc<Encoder>> {
        self.encoder.upgrade().filter(|encoder| !encoder.dictionary.is_closed.load(Relaxed))
    }

    pub fn dictionaries(&self) -> impl Iterator<Item = Arc<Dictionary>> {
        self.dictionaries.iter().filter_map(Weak::upgrade)
    }

    /// Notes that the partition being loaded has `bytes` of the database. Returns the sum for all partitions so far.
    pub fn note_loaded(&mut self, bytes: usize) -> usize {
        let (before, last) = self.loaded_bytes;
        self.loaded_bytes = (if bytes < last { before + last } else { before }, bytes);
        self.loaded_bytes.0 + bytes
    }

    /// Whether to train now. If so, the attempt is counted.
    pub fn begin_training(&mut self, now: Tick) -> bool {
        let doublings = self.attempts.min(DOUBLINGS_MAX);
        let is_due = if !self.is_trained || self.encoder().is_none() {
            self.attempts == 0 || self.is_trained || now.abs_diff(self.attempted) > RETRY_TICKS << doublings
        } else if self.window.plain >= WINDOW_BYTES << doublings {
            let ratio = std::mem::take(&mut self.window).ratio();
            self.baseline = if self.windows == 0 && self.attempts > 0 { ratio } else { self.baseline };
            self.windows += 1;
            let has_changed = ratio.max(self.baseline) > SIGNIFICANT * ratio.min(self.baseline);
            (has_changed || self.windows >= WINDOWS_MAX) && self.dictionaries().count() < DICTIONARIES_MAX
        } else {
            false
        };
        if is_due {
            self.is_trained &= self.encoder().is_some();
            (self.attempts, self.attempted, self.windows) = (self.attempts.saturating_add(1), now, 0);
        }
        is_due
    }

    /// Notes a sample without values. It has cost no training, so the next one need not wait longer.
    pub fn note_empty_sample(&mut self) {
        if !self.is_trained {
            self.attempts = 1;
        }
    }

    /// Makes `encoder` the current one. If it takes the last place, the least useful dictionary becomes obsolete.
    pub fn adopt(&mut self, encoder: &Arc<Encoder>, sample: Option<&Sample>) {
        let mut dictionaries = std::mem::take(&mut self.dictionaries);
        dictionaries.retain(|dictionary| dictionary.strong_count() > 0);
        if dictionaries.len() + 1 >= DICTIONARIES_MAX {
            let least = dictionaries.iter().filter_map(Weak::upgrade).min_by_key(|one| one.saved_bytes.load(Relaxed));
            least.inspect(|dictionary| dictionary.is_obsolete.store(true, Relaxed));
        }
        dictionaries.push(Arc::downgrade(&encoder.dictionary));
        let (is_trained, baseline) = (sample.is_some(), sample.map_or(1.0, |sample| sample.ratio(encoder)));
        *self = Self { encoder: Arc::downgrade(encoder), dictionaries, is_trained, baseline, ..Self::default() };
    }
}
