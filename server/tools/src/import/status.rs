//! Replication progress of an import.

use super::link::ReplicationOffset;
use super::{ImportStats, LoadProgress};
use crate::endpoint::origin::{Primaries, Primary};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The progress of a follower, for `larder import` and INFO.
#[derive(Default)]
pub struct Status(Mutex<State>);

#[derive(Default)]
struct State {
    phase: Phase,
    /// Why no full sync is running.
    trouble: Option<String>,
    primaries: Option<Primaries>,
    streams: Vec<Arc<Stream>>,
    /// Number of writes that could not be applied, and the last of them with its reason.
    refused: u64,
    last_refused: String,
    /// Keys and function libraries that could not be copied.
    uncopied: u64,
    /// Describes the data outside keys that was left out.
    left_out: Option<String>,
    /// Whether an earlier full sync has completed.
    has_items: bool,
    psync_refusal: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Phase {
    /// Waits for the server's answer, or until it has written its items.
    #[default]
    Waiting,
    /// Snapshot bytes received, and the total if known.
    Receiving(u64, Option<u64>),
    Storing(LoadProgress),
    Following,
}

/// The replication stream of one primary.
pub struct Stream {
    pub primary: Arc<Primary>,
    /// The replication id of the offsets.
    pub(super) history: Mutex<String>,
    /// Replication offsets: received and applied.
    pub received: AtomicU64,
    pub repeated: AtomicU64,
    /// The current connection error, if any.
    pub(super) trouble: Mutex<Option<String>>,
}

impl Stream {
    pub(super) fn new(primary: Arc<Primary>, ReplicationOffset { history, offset }: ReplicationOffset) -> Self {
        let history = Mutex::new(history);
        Self { primary, history, received: offset.into(), repeated: offset.into(), trouble: Mutex::default() }
    }
}

impl Status {
    pub fn phase(&self) -> Phase {
        self.0.lock().phase.clone()
    }

    pub(super) fn set_phase(&self, phase: Phase) {
        self.0.lock().phase = phase;
    }

    /// The current error of the full sync or of any primary's stream.
    pub fn trouble(&self) -> Option<String> {
        let state = self.0.lock();
        let of_stream = |stream: &Arc<Stream>| {
            let trouble = stream.trouble.lock().clone()?;
            Some(if state.streams.len() > 1 {
                format!("{}: {trouble}", stream.primary.server().address)
            } else {
                trouble
            })
        };
        state.trouble.clone().or_else(|| state.streams.iter().find_map(of_stream))
    }

    pub(super) fn set_trouble(&self, trouble: Option<String>) {
        self.0.lock().trouble = trouble;
    }

    /// Records that a new full sync starts because of `trouble`.
    pub fn begin_again(&self, trouble: String) {
        let mut state = self.0.lock();
        (state.phase, state.trouble) = (Phase::Waiting, Some(trouble));
        state.streams.iter().for_each(|stream| *stream.trouble.lock() = None);
    }

    /// Records that the snapshots of these primaries have arrived.
    pub(super) fn begin_full_sync(&self, primaries: Primaries, streams: Vec<Arc<Stream>>) {
        let mut state = self.0.lock();
        (state.primaries, state.streams, state.trouble) = (Some(primaries), streams, None);
        (state.refused, state.uncopied, state.left_out) = (0, 0, None);
    }

    /// Records that the snapshots are stored, except for what `stats` has as failed or left out.
    pub(super) fn end_full_sync(&self, stats: &ImportStats) {
        let mut state = self.0.lock();
        (state.uncopied, state.left_out) = (stats.failed + stats.libraries_failed, stats.left_out_reason());
        (state.phase, state.has_items) = (Phase::Following, true);
    }

    pub(super) fn note_psync_refusal(&self, reply: &str) {
        self.0.lock().psync_refusal = Some(reply.to_owned());
    }

    /// The source's reply, if it has refused PSYNC before anything here was deleted or put on hold.
    pub fn psync_refusal(&self) -> Option<String> {
        let state = self.0.lock();
        state.psync_refusal.clone().filter(|_| state.primaries.is_none())
    }

    pub(super) fn has_items(&self) -> bool {
        self.0.lock().has_items
    }

    pub(super) fn note_refused(&self, mut writes: Vec<String>) {
        let mut state = self.0.lock();
        state.refused += writes.len() as u64;
        if let Some(last) = writes.pop() {
            state.last_refused = last;
        }
    }

    /// How many writes could not be applied.
    pub fn refused(&self) -> u64 {
        self.0.lock().refused
    }

    /// Describes the data that could not be replicated, if any.
    pub fn missing(&self) -> Option<String> {
        let state = self.0.lock();
        let State { refused, uncopied, last_refused, .. } = &*state;
        let refused =
            (*refused > 0).then(|| format!("writes that could not be applied: {refused}, the last one {last_refused}"));
        let uncopied =
            (*uncopied > 0).then(|| format!("keys and functions that could not be copied: {uncopied}; see the log"));
        let all: Vec<String> = refused.into_iter().chain(uncopied).chain(state.left_out.clone()).collect();
        (!all.is_empty()).then(|| all.join("; "))
    }

    /// The primaries of the last full sync.
    pub fn primaries(&self) -> Option<Primaries> {
        self.0.lock().primaries.clone()
    }

    pub fn streams(&self) -> Vec<Arc<Stream>> {
        self.0.lock().streams.clone()
    }

    /// The offset up to which writes have arrived; of several primaries, the sum.
    pub fn received(&self) -> u64 {
        self.0.lock().streams.iter().map(|stream| stream.received.load(Ordering::Relaxed)).sum()
    }

    /// The offset up to which writes were applied; of several primaries, the sum.
    pub fn repeated(&self) -> u64 {
        self.0.lock().streams.iter().map(|stream| stream.repeated.load(Ordering::Relaxed)).sum()
    }
}
