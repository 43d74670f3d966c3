//! LARDER AFFINITY, and its list of rules. The dispatcher executes it.

use super::{ADMIN, LARDER_ROW, size};
use larder_engine::{CommandSpec, Control, Handler};
use larder_protocol::{Arity, Flags};
use serde::{Deserialize, Serialize};
use std::fmt;

pub(super) static AFFINITY: CommandSpec = CommandSpec {
    name: "affinity",
    arity: Arity::AtLeast(3),
    since: "0.3.0",
    usage: "<LIST [JSON] | ADD group pattern [pattern ...] | DROP pattern [pattern ...]>",
    flags: ADMIN.union(Flags::NO_MULTI),
    summary: "List, add or drop the rules that keep keys in one partition. A pattern is a key, or a prefix followed by *. Keys migrate in the background.",
    handler: Handler::Control(Control::Affinity),
    ..LARDER_ROW
};

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RuleList {
    pub rules: Vec<RuleStatus>,
    /// What an operator may want to know besides.
    pub notes: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleStatus {
    pub group: String,
    pub pattern: String,
    /// pending, migrating, active, or unused while one partition can hold all keys.
    pub state: String,
    pub partition: Option<u16>,
    /// The number of the node that leads it.
    pub leader: Option<u32>,
    /// Estimated if a partition has many keys, and unknown while one is unavailable.
    pub keys: Option<u64>,
    pub bytes: Option<u64>,
    pub learned: bool,
    pub reason: String,
}

impl fmt::Display for RuleList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fn known(value: Option<impl ToString>) -> String {
            value.map_or_else(|| "-".to_owned(), |value| value.to_string())
        }
        let header =
            ["GROUP", "PATTERN", "STATE", "PARTITION", "LEADER", "KEYS", "MEMORY", "REASON"].map(str::to_owned);
        let rows = self.rules.iter().cloned().map(|it| {
            let (partition, leader, memory) = (known(it.partition), known(it.leader), known(it.bytes.map(size)));
            [it.group, it.pattern, it.state, partition, leader, known(it.keys), memory, it.reason]
        });
        let rows: Vec<[String; 8]> = [header].into_iter().filter(|_| !self.rules.is_empty()).chain(rows).collect();
        let widths: [usize; 7] = std::array::from_fn(|at| rows.iter().map(|row| row[at].len()).max().unwrap_or(0));
        for [cells @ .., reason] in &rows {
            cells.iter().zip(widths).try_for_each(|(cell, width)| write!(f, "{cell:width$}  "))?;
            writeln!(f, "{reason}")?;
        }
        if rows.is_empty() {
            writeln!(f, "no affinity rules")?;
        }
        self.notes.iter().try_for_each(|note| writeln!(f, "note: {note}"))
    }
}
