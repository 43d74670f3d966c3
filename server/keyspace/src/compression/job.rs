//! Compression jobs: copies of plain values, which are compressed without the lock and installed if they are unchanged.

use super::PassOutcome;
use super::codec::{Encoder, looks_random};
use super::tiers::HOT_TICKS;
use crate::storage::items::Items;
use crate::storage::table::Found;
use larder_base::clock::Tick;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// A job is full with this many bytes or visited items. That bounds the time for which it holds the lock.
const JOB_BYTES: usize = 64 * 1024;
const JOB_VISITS: usize = 128;
/// How many values leave a full hot queue at each check although they are not cold. The hottest return first.
const HOT_TURNOVER: usize = 2;

struct Candidate {
    hash: u64,
    is_hash: bool,
    plain: Vec<u8>,
    stored: Option<Vec<u8>>,
}

pub(super) struct Job {
    encoder: Arc<Encoder>,
    candidates: Vec<Candidate>,
    bytes: usize,
    pub visits: usize,
    /// The first candidate that the sweep has found, and the bytes that it has added by decompressing values.
    first_swept: usize,
    inflated_bytes: usize,
}

impl Job {
    pub fn is_full(&self) -> bool {
        self.bytes >= JOB_BYTES || self.visits >= JOB_VISITS
    }

    pub fn run(&mut self) {
        for candidate in &mut self.candidates {
            candidate.stored = self.encoder.compress(&candidate.plain, candidate.is_hash);
        }
    }
}

impl Items {
    fn new_job(&self) -> Option<Job> {
        let encoder = self.heap.compression.as_ref()?.encoder.clone()?;
        Some(Job { encoder, candidates: Vec::new(), bytes: 0, visits: 0, first_swept: usize::MAX, inflated_bytes: 0 })
    }

    /// The next job, if there is work: values that are no longer fresh or hot, then those that the sweep finds.
    pub(super) fn take_job(&mut self, now: Tick) -> Option<Job> {
        let mut job = self.new_job()?;
        self.add_cooled(&mut job, now);
        // Half of a job is left to the sweep, which would starve under writes.
        let parts = if self.compresses() && (self.compression().sweep.is_some() || self.compression().needs_sweep) {
            2
        } else {
            1
        };
        while job.bytes < JOB_BYTES / parts && job.visits < JOB_VISITS / parts {
            let state = self.compression();
            let Some(hash) = state.fresh.hashes().next() else { break };
            if !state.has_backlog(1) && self.is_used_within(hash, now, HOT_TICKS) {
                break;
            }
            self.compression().fresh.pop();
            self.add_to_job(&mut job, hash);
        }
        if self.compresses() {
            job.first_swept = job.candidates.len();
            self.add_swept(&mut job);
        }
        (job.visits > 0).then_some(job)
    }

    fn is_used_within(&self, hash: u64, now: Tick, ticks: Tick) -> bool {
        self.find_by_hash(hash).is_some_and(|Found { at, .. }| now.abs_diff(self.heap.last_access(at)) < ticks)
    }

    fn add_cooled(&mut self, job: &mut Job, now: Tick) {
        let state = self.compression();
        if now.abs_diff(state.hot_checked) < HOT_TICKS / 12 {
            return;
        }
        state.hot_checked = now;
        let turnover = if state.is_hot_queue_full() { HOT_TURNOVER } else { 0 };
        let count = state.hot.hashes().len().min(JOB_VISITS / 2);
        for turn in 0..count {
            let Some(hash) = (!job.is_full()).then(|| self.compression().hot.pop()).flatten() else { break };
            let bytes = self.find_by_hash(hash).and_then(|Found { at, .. }| Some(self.candidate(at)?.0.len()));
            match bytes
                .filter(|_| turn >= turnover && (self.ignores_reads || self.is_used_within(hash, now, 10 * HOT_TICKS)))
            {
                Some(bytes) => self.compression().hot.push(hash, bytes),
                None => self.add_to_job(job, hash),
            }
        }
    }

    fn add_swept(&mut self, job: &mut Job) {
        let state = self.compression();
        if state.sweep.is_none() && std::mem::take(&mut state.needs_sweep) {
            (state.sweep, state.bytes_since_sweep) = (Some(0), 0);
        }
        let mut range = Vec::new();
        while !job.is_full()
            && let Some(from) = self.compression().sweep
        {
            range.clear();
            self.compression().sweep = self.collect(from, &mut range);
            for (hash, _) in &range {
                if job.is_full() {
                    self.compression().sweep = Some(*hash);
                    break;
                }
                self.add_to_job(job, *hash);
            }
        }
    }

    fn add_to_job(&mut self, job: &mut Job, hash: u64) {
        job.visits += 1;
        let Some(Found { place, mut at }) = self.find_by_hash(hash) else { return };
        if self.heap.compressed(at).is_some_and(|value| value.dictionary.is_obsolete.load(Relaxed))
            && self.compression().credit_bytes > 0
        {
            job.inflated_bytes += self.heap.item(at).saved_bytes();
            at = self.inflate(Found { place, at });
        }
        match self.candidate(at) {
            Some((plain, _)) if looks_random(plain) => self.count_attempt(plain.len(), None),
            Some((plain, is_hash)) => {
                job.bytes += plain.len();
                job.candidates.push(Candidate { hash, is_hash, plain: plain.to_vec(), stored: None });
            }
            None => {}
        }
    }

    fn count_attempt(&mut self, plain: usize, stored: Option<usize>) {
        let state = self.compression();
        state.intake.add(plain, stored.unwrap_or(plain));
        state.failures = if stored.is_some() { 0 } else { state.failures + 1 };
    }

    /// Stores the results of a job that has run.
    pub(super) fn install(&mut self, job: Job, outcome: &mut PassOutcome) {
        // The database may have been flushed, swapped or moved meanwhile.
        if !self.new_job().is_some_and(|own| Arc::ptr_eq(&own.encoder, &job.encoder)) {
            return;
        }
        let mut swept_bytes = 0;
        for (number, Candidate { hash, is_hash, plain, stored }) in job.candidates.into_iter().enumerate() {
            self.count_attempt(plain.len(), stored.as_ref().map(Vec::len));
            let Some((mut stored, found)) = stored.zip(self.find_by_hash(hash)) else { continue };
            if self.candidate(found.at) == Some((&plain, is_hash)) {
                outcome.saved_bytes += plain.len() - stored.len();
                swept_bytes += (plain.len() - stored.len()) * usize::from(number >= job.first_swept);
                self.store_compressed(found, &job.encoder.dictionary, &mut stored, plain.len());
            } else {
                self.enqueue(found.at);
            }
        }
        outcome.swept_bytes += swept_bytes.saturating_sub(job.inflated_bytes);
    }

    #[cold]
    pub(super) fn compress_oldest_fresh(&mut self) {
        let Some(mut job) = self.new_job() else {
            self.compression().fresh = Default::default();
            return;
        };

        while !job.is_full()
            && self.compression().has_backlog(2)
            && let Some(hash) = self.compression().fresh.pop()
        {
            self.add_to_job(&mut job, hash);
        }
        job.run();
        self.install(job, &mut PassOutcome::default());
    }
}
