//! The logs of slow and large commands, for SLOWLOG and COMMANDLOG.
//!
//! A command enters the logs of the node that its client is connected to. On the client port the logs of all nodes are
//! one. A single node numbers its entries from 0. In a cluster the id of an entry is its time in microseconds, so that
//! ids rise over all nodes and are the same whichever node is asked.

use crate::bus::request::Reason;
use bytes::Bytes;
use larder_config::{Settings, setting};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// An entry of a command log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandLogEntry {
    pub id: u64,
    pub unix_seconds: u64,
    /// The measured amount: microseconds or bytes. The serialized name dates from when only the slow log existed.
    #[serde(rename = "microseconds")]
    pub amount: u64,
    pub args: Vec<Vec<u8>>,
    pub(crate) client: String,
    pub(crate) name: Vec<u8>,
}

/// One log: the id of its next entry, and the entries, the latest last.
type Log = (u64, VecDeque<CommandLogEntry>);

/// The logs of a node's clients.
#[derive(Debug)]
pub struct CommandLogs {
    pub(crate) logs: [Mutex<Log>; 3],
    /// Size thresholds for large requests and large replies.
    large_from: [AtomicUsize; 2],
}

impl Default for CommandLogs {
    fn default() -> Self {
        Self { logs: Default::default(), large_from: [AtomicUsize::new(usize::MAX), AtomicUsize::new(usize::MAX)] }
    }
}

impl CommandLogs {
    /// Reads the size thresholds from the settings.
    pub fn configure(&self, settings: &Settings) {
        let from = [setting!("commandlog-request-larger-than"), setting!("commandlog-reply-larger-than")];
        for (threshold, name) in self.large_from.iter().zip(from) {
            // As in Valkey, the threshold is exclusive.
            let bytes = settings.get(name).parse::<i64>().ok().and_then(|bytes| usize::try_from(bytes).ok());
            threshold.store(bytes.map_or(usize::MAX, |bytes| bytes.saturating_add(1)), Relaxed);
        }
    }

    /// Size thresholds for large requests and large replies.
    #[inline]
    pub fn large_from(&self) -> [usize; 2] {
        self.large_from.each_ref().map(|bytes| bytes.load(Relaxed))
    }

    /// The entries of a log, in the form that [`merge`] takes.
    pub fn to_json(&self, reason: Reason) -> Bytes {
        serde_json::to_vec(&self.logs[reason as usize].lock().1).unwrap_or_default().into()
    }

    /// Removes the entries of a log.
    pub fn clear(&self, reason: Reason) {
        self.logs[reason as usize].lock().1.clear();
    }
}

/// The latest `length_max` entries of several logs, the latest last.
pub fn merge(replies: &[Bytes], length_max: usize) -> Vec<CommandLogEntry> {
    let entries = |reply: &Bytes| serde_json::from_slice::<Vec<CommandLogEntry>>(reply).unwrap_or_default();
    let mut all: Vec<CommandLogEntry> = replies.iter().flat_map(entries).collect();
    all.sort_by(|one, other| (one.id, &one.client).cmp(&(other.id, &other.client)));
    // Two nodes may have used the same id.
    let mut next = 0;
    for command in &mut all {
        command.id = command.id.max(next);
        next = command.id.saturating_add(1);
    }
    all.drain(..all.len().saturating_sub(length_max));
    all
}
