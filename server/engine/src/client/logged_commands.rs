//! The logs of slow and large commands, for SLOWLOG and COMMANDLOG.
//!
//! A command enters the logs of the node that its client is connected to. On the client port the logs of all nodes are
//! one. Between nodes, the id of an entry is its time in microseconds, by which the logs are merged. Clients get
//! ids that count from 0, as in Redis: the node that they ask numbers the entries as it first sees them.

use crate::bus::request::Reason;
use bytes::Bytes;
use larder_config::{Settings, setting};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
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
    /// Identifies the log of one process: the id of its first entry. 0 from a node of version 0.5.
    #[serde(default)]
    pub(crate) origin: u64,
    /// The number of earlier entries of that log.
    #[serde(default)]
    pub(crate) position: u64,
}

/// One log of this node.
#[derive(Debug, Default)]
pub(crate) struct Log {
    origin: u64,
    last_id: u64,
    added: u64,
    /// The latest is last.
    entries: VecDeque<CommandLogEntry>,
}

impl Log {
    /// Adds an entry whose id is its time, and drops the oldest ones beyond `length_max`.
    pub fn add(&mut self, entry: CommandLogEntry, length_max: usize) {
        self.last_id = entry.id.max(self.last_id + 1);
        if self.added == 0 {
            self.origin = self.last_id;
        }
        let (id, origin, position) = (self.last_id, self.origin, self.added);
        self.entries.push_back(CommandLogEntry { id, origin, position, ..entry });
        self.added += 1;
        let surplus = self.entries.len().saturating_sub(length_max);
        self.entries.drain(..surplus);
    }
}

/// Most logs whose numbers a node remembers. Each restart of a peer begins a new one.
const ORIGINS_MAX: usize = 1024;

/// The ids of entries, by their time and client.
type Ids = BTreeMap<(u64, String), u64>;

/// The ids that this node has given to the entries of all nodes.
#[derive(Debug, Default)]
struct Numbering {
    next: u64,
    /// For each origin, how many of its entries are counted, and the ids of those that it still has.
    origins: BTreeMap<u64, (u64, Ids)>,
}

impl Numbering {
    /// Replaces the ids of entries that are sorted by time. Entries that were dropped unseen leave a gap, so the growth
    /// of the ids is the number of logged commands.
    fn number(&mut self, entries: &mut [CommandLogEntry]) {
        let mut seen = BTreeSet::new();
        for entry in &mut *entries {
            let (counted, ids) = self.origins.entry(entry.origin).or_default();
            if seen.insert(entry.origin) {
                *ids = ids.split_off(&(entry.id, String::new()));
            }
            entry.id = *ids.entry((entry.id, entry.client.clone())).or_insert_with(|| {
                self.next += entry.position.saturating_sub(*counted) + 1;
                *counted = (entry.position + 1).max(*counted);
                self.next - 1
            });
        }
        entries.sort_by_key(|entry| entry.id);
        if self.origins.len() > ORIGINS_MAX {
            self.origins.retain(|origin, _| seen.contains(origin));
        }
    }
}

/// The logs of a node's clients.
#[derive(Debug)]
pub struct CommandLogs {
    pub(crate) logs: [Mutex<Log>; 3],
    numberings: [Mutex<Numbering>; 3],
    /// Size thresholds for large requests and large replies.
    large_from: [AtomicUsize; 2],
}

impl Default for CommandLogs {
    fn default() -> Self {
        let large_from = [AtomicUsize::new(usize::MAX), AtomicUsize::new(usize::MAX)];
        Self { logs: Default::default(), numberings: Default::default(), large_from }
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
        serde_json::to_vec(&self.logs[reason as usize].lock().entries).unwrap_or_default().into()
    }

    /// Removes the entries of a log.
    pub fn clear(&self, reason: Reason) {
        self.logs[reason as usize].lock().entries.clear();
    }

    /// [`merge`], with the ids that clients get.
    pub fn numbered(&self, reason: Reason, replies: &[Bytes], length_max: usize) -> Vec<CommandLogEntry> {
        let mut all = merge(replies, usize::MAX);
        self.numberings[reason as usize].lock().number(&mut all);
        all.drain(..all.len().saturating_sub(length_max));
        all
    }
}

/// The latest `length_max` entries of several logs, the latest last.
pub fn merge(replies: &[Bytes], length_max: usize) -> Vec<CommandLogEntry> {
    let entries = |reply: &Bytes| serde_json::from_slice::<Vec<CommandLogEntry>>(reply).unwrap_or_default();
    let mut all: Vec<CommandLogEntry> = replies.iter().flat_map(entries).collect();
    all.sort_by(|one, other| (one.id, &one.client).cmp(&(other.id, &other.client)));
    all.drain(..all.len().saturating_sub(length_max));
    all
}
