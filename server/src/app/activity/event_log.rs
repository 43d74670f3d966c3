//! The event log: a bounded set that nodes merge, so that it becomes the same everywhere.
//!
//! Several nodes observe most events, so that none is missed while a node is down. To make one entry of that, an event
//! is a change of a *subject*, such as the state of node 2, and its id is the subject with the number of the change. A
//! node that finds the change in its log already adds nothing. Of two entries with one id, the earlier one is kept.

use larder_base::clock::UnixMs;
use larder_engine::node::Event;
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;
use std::collections::BTreeMap;

const FREQUENT_KINDS: [&str; 4] = ["checkpoint", "setting", "panic", "memory"];
/// The entries that are kept of each of those, and of all other kinds. With one limit for all, frequent events would
/// displace the rare ones.
const ENTRIES_MAX: [usize; 5] = [200, 200, 200, 200, 600];

/// A change that this node has seen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Observation {
    pub subject: String,
    /// The new state of the subject. Only its hash is kept.
    pub state: String,
    pub kind: &'static str,
    pub is_warning: bool,
    pub node: Option<u32>,
    pub message: String,
}

impl Observation {
    pub fn new(kind: &'static str, subject: impl Into<String>, state: impl ToString, message: String) -> Self {
        Self { subject: subject.into(), state: state.to_string(), kind, is_warning: false, node: None, message }
    }

    pub fn about(self, node: u32) -> Self {
        Self { node: Some(node), ..self }
    }

    pub fn warning_if(self, is_warning: bool) -> Self {
        Self { is_warning, ..self }
    }
}

/// An event as nodes exchange it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Entry {
    subject: String,
    number: u64,
    state: u64,
    /// The version of the metadata in which the change was seen; 0 if it is not a change of the metadata.
    version: u64,
    event: Event,
}

impl Entry {
    /// Orders the entries that have one id.
    fn rank(&self) -> (u64, UnixMs, &str) {
        (self.version, self.event.time_ms, &self.event.message)
    }

    fn class(&self) -> usize {
        FREQUENT_KINDS.iter().position(|kind| *kind == self.event.kind).unwrap_or(FREQUENT_KINDS.len())
    }
}

#[derive(Debug, Default)]
pub(super) struct EventLog {
    /// By subject and number: the count of `arrivals` with which the entry came, and the entry.
    entries: BTreeMap<(String, u64), (u64, Entry)>,
    arrivals: u64,
}

fn hash(state: &str) -> u64 {
    SipHasher13::new().hash(state.as_bytes())
}

impl EventLog {
    fn latest(&self, subject: &str) -> Option<&Entry> {
        let mut changes = self.entries.range((subject.to_owned(), 0)..=(subject.to_owned(), u64::MAX));
        changes.next_back().map(|(_, (_, entry))| entry)
    }

    /// Whether the latest change of `subject` was to `state`.
    pub fn says(&self, subject: &str, state: &str) -> bool {
        self.latest(subject).is_some_and(|latest| latest.state == hash(state))
    }

    /// Adds an event, unless the log has it already, or one from a later `version` of the metadata.
    pub fn record(&mut self, observation: Observation, version: u64, time_ms: UnixMs) {
        let Observation { subject, state, kind, is_warning, node, message } = observation;
        let (latest, state) = (self.latest(&subject), hash(&state));
        if latest.is_some_and(|latest| latest.state == state || latest.version > version) {
            return;
        }
        let number = latest.map_or(1, |latest| latest.number.saturating_add(1));
        let severity = if is_warning { "warning" } else { "info" }.to_owned();
        let event =
            Event { id: format!("{subject}#{number}"), time_ms, kind: kind.to_owned(), severity, node, message };
        self.merge(vec![Entry { subject, number, state, version, event }]);
    }

    /// Adds entries of another node.
    pub fn merge(&mut self, entries: Vec<Entry>) {
        let before = self.arrivals;
        for entry in entries {
            let key = (entry.subject.clone(), entry.number);
            if self.entries.get(&key).is_none_or(|(_, ours)| entry.rank() < ours.rank()) {
                self.arrivals += 1;
                self.entries.insert(key, (self.arrivals, entry));
            }
        }
        if self.arrivals != before {
            self.trim();
        }
    }

    fn trim(&mut self) {
        let mut counts = [0; ENTRIES_MAX.len()];
        let is_surplus = |entry: &&Entry| {
            counts[entry.class()] += 1;
            counts[entry.class()] > ENTRIES_MAX[entry.class()]
        };
        let surplus = self.in_order().into_iter().rev().filter(is_surplus);
        for key in surplus.map(|entry| (entry.subject.clone(), entry.number)).collect::<Vec<_>>() {
            self.entries.remove(&key);
        }
    }

    fn in_order(&self) -> Vec<&Entry> {
        let mut entries: Vec<&Entry> = self.entries.values().map(|(_, entry)| entry).collect();
        entries.sort_by_key(|entry| (entry.event.time_ms, entry.version));
        entries
    }

    /// Counts the entries that were added or replaced.
    pub fn arrivals(&self) -> u64 {
        self.arrivals
    }

    /// The entries that came after that count was `arrivals`.
    pub fn since(&self, arrivals: u64) -> Vec<Entry> {
        self.entries.values().filter(|(arrival, _)| *arrival > arrivals).map(|(_, entry)| entry.clone()).collect()
    }

    /// Oldest first.
    pub fn events(&self) -> Vec<Event> {
        self.in_order().into_iter().map(|entry| entry.event.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(kind: &'static str, state: impl ToString) -> Observation {
        Observation::new(kind, kind, state.to_string(), state.to_string())
    }

    fn shown(log: &EventLog) -> Vec<String> {
        log.events().into_iter().map(|event| format!("{} at {}", event.message, event.time_ms)).collect()
    }

    #[test]
    fn a_change_that_several_nodes_see_is_one_event() {
        let [mut one, mut two, mut late] = [(); 3].map(|()| EventLog::default());
        for (version, state) in [(1, "draining"), (2, "up"), (3, "draining")] {
            one.record(change("drain", state), version, 10 * version + 1);
            two.record(change("drain", state), version, 10 * version);
        }
        let of_one = one.since(0);
        one.merge(two.since(0));
        two.merge(of_one);
        // This node hears of the events first, and then catches up with the metadata.
        late.merge(one.since(0));
        late.record(change("drain", "up"), 2, 50);
        late.record(change("drain", "draining"), 3, 51);
        for log in [&one, &two, &late] {
            assert_eq!(shown(log), ["draining at 10", "up at 20", "draining at 30"]);
        }
        assert!(two.since(3).is_empty() && one.since(3).len() == 3, "only what is new is passed on");
    }

    #[test]
    fn checkpoints_displace_only_older_checkpoints() {
        let mut log = EventLog::default();
        log.record(change("failover", "rare"), 0, 0);
        (1..=300).for_each(|count| log.record(change("checkpoint", count), 0, count));
        let shown = shown(&log);
        assert_eq!((shown.len(), &*shown[0], &*shown[1]), (201, "rare at 0", "101 at 101"));
    }
}
