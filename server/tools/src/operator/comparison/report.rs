//! The result of a comparison, as text and as JSON. It names keys, and never contains a value.

use super::features::Unsupported;
use super::recheck::Kind;
use crate::say;
use serde::Serialize;
use serde_json::json;
use std::collections::BTreeMap;
use std::fmt::Display;

/// Names that are kept for each kind of difference.
const NAMES_MAX: usize = 100;

#[derive(Default, Serialize)]
pub(super) struct Findings(BTreeMap<Kind, Tally>);

#[derive(Default, Serialize)]
struct Tally {
    count: usize,
    names: Vec<String>,
}

/// The sampled calls of one command.
#[derive(Default, Serialize)]
pub(super) struct Replies {
    pub compared: usize,
    pub differences: Findings,
}

#[derive(Default, Serialize)]
pub(super) struct Report {
    pub source: String,
    pub target: String,
    /// Keys that either side has, and those of them that have tags.
    pub keys: u64,
    pub omitted: u64,
    pub differences: Findings,
    pub functions: Findings,
    pub indexes: Findings,
    pub ttls_on_hold: bool,
    /// Whether a mismatching key changed while it was rechecked.
    pub saw_writes: bool,
    /// Why the last unreadable key could not be read.
    pub read_error: Option<String>,
    /// Counts at the end of a copy, under the same JSON names as in an import by PSYNC.
    #[serde(flatten)]
    pub copy: BTreeMap<&'static str, u64>,
    pub unsupported: Option<Unsupported>,
    /// What would limit a mirror to the other server.
    pub way_back: Vec<String>,
    pub reads: Option<BTreeMap<String, Replies>>,
}

impl Findings {
    pub fn add(&mut self, kind: Kind, name: &dyn Display) {
        let tally = self.0.entry(kind).or_default();
        tally.count += 1;
        if tally.names.len() < NAMES_MAX {
            tally.names.push(name.to_string());
        }
    }

    /// The number of differences, excluding undecided (`Changing`) ones.
    pub fn total(&self) -> usize {
        self.0.iter().filter(|(kind, _)| **kind != Kind::Changing).map(|(_, tally)| tally.count).sum()
    }

    fn print(&self, what: &str, target: &str) {
        for (kind, Tally { count, names }) in &self.0 {
            let how = match kind {
                Kind::Missing => &format!("missing at {target}"),
                Kind::Extra => &format!("extra at {target}"),
                Kind::Value => "with different content",
                Kind::Ttl => "with different TTLs",
                Kind::Tagged => "with tags on one side only",
                Kind::Unreadable => "that cannot be read",
                Kind::Changing => "that change too fast to be compared",
            };
            say(format_args!("{what} {how}: {count}\n  {}", names.join("\n  ")));
            if *count > names.len() {
                say(format_args!("  and {} more", count - names.len()));
            }
        }
    }
}

impl Report {
    fn findings(&self) -> impl Iterator<Item = &Findings> {
        let replies = self.reads.iter().flatten().map(|(_, replies)| &replies.differences);
        [&self.differences, &self.functions, &self.indexes].into_iter().chain(replies)
    }

    /// The number of keys, libraries, indexes and replies that differ.
    pub fn different(&self) -> usize {
        self.findings().map(Findings::total).sum()
    }

    /// Whether everything was seen equal.
    pub fn is_equal(&self) -> bool {
        self.findings().all(|findings| findings.0.is_empty())
    }

    pub fn print(&self, json: bool) {
        if json {
            let mut object = json!(self);
            object["different"] = self.different().into();
            object["equal"] = self.is_equal().into();
            return say(object);
        }
        self.differences.print("keys", &self.target);
        self.read_error.iter().for_each(|reason| say(format_args!("a read failed: {reason}")));
        self.functions.print("function libraries", &self.target);
        self.indexes.print("search indexes", &self.target);
        self.unsupported.iter().for_each(Unsupported::print);
        self.way_back.iter().for_each(|obstacle| say(format_args!("for a way back: {obstacle}")));
        for (command, Replies { compared, differences }) in self.reads.iter().flatten() {
            say(format_args!("replies to {command} compared: {compared}"));
            differences.print(&format!("replies to {command}"), &self.target);
        }
        if self.reads.as_ref().is_some_and(BTreeMap::is_empty) {
            say(format_args!("{} received no read that can be compared", self.source));
        }
        if self.omitted > 0 {
            say(format_args!("keys that a mirror omits, for their tags or by --protected-only: {}", self.omitted));
        }
        if self.ttls_on_hold {
            say("TTLs are on hold until an import finishes");
        }
        let verdict = match self.findings().filter_map(|all| all.0.get(&Kind::Changing)).map(|one| one.count).sum() {
            0 if self.is_equal() => "; both sides are equal",
            0usize => "",
            undecided => &format!("; undecided: {undecided}"),
        };
        say(format_args!("keys compared: {}; differences: {}{verdict}", self.keys, self.different()));
    }
}
