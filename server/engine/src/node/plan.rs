//! The output of LARDER PLAN: what adding or draining a node would move.

use serde::{Deserialize, Serialize};
use std::fmt;

/// A hypothetical change of the cluster's nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// A node joins.
    Join {
        /// The bytes of memory that it offers; `None`: as many as the node that joined last.
        memory_bytes: Option<u64>,
        zone: Option<String>,
    },
    /// A node, which is given by a unique prefix of its name or by its client address, is drained.
    Drain { node: String },
}

/// The estimated effect of a change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// Replicas that would be made on other nodes.
    #[serde(rename = "copies")]
    pub replicas: usize,
    pub bytes: u64,
    /// The estimated duration.
    pub seconds: u64,
    /// Whether every node has memory for what it gets.
    #[serde(rename = "has_room")]
    pub has_memory: bool,
    /// The nodes that get or give replicas.
    pub nodes: Vec<PlannedNode>,
    /// What else the operator should know.
    pub notes: Vec<String>,
}

/// A node before and after the change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedNode {
    /// Its client address, or `new`.
    pub client: String,
    #[serde(rename = "copies")]
    pub replicas: usize,
    #[serde(rename = "copies_then")]
    pub replicas_then: usize,
    pub used_bytes: u64,
    pub used_bytes_then: u64,
    /// Its memory limit, or the memory of its machine; 0 if that is not known.
    #[serde(rename = "room_bytes")]
    pub budget_bytes: u64,
    /// Whether it evicts when full and enough can be evicted. If not, it refuses writes.
    pub evicts: bool,
}

impl PlannedNode {
    /// Whether it has memory for what it gets.
    pub fn has_memory(&self) -> bool {
        self.budget_bytes == 0 || self.used_bytes_then <= self.budget_bytes || self.used_bytes_then <= self.used_bytes
    }
}

/// Formats a size in binary units.
pub fn size(bytes: u64) -> String {
    let units = ["KiB", "MiB", "GiB", "TiB"];
    let mut amount = bytes as f64 / 1024.0;
    let mut unit = units[0];
    for larger in &units[1..] {
        if amount >= 1000.0 {
            (amount, unit) = (amount / 1024.0, larger);
        }
    }
    format!("{amount:.1} {unit}")
}

/// Formats a number of replicas.
pub fn replicas(count: usize) -> String {
    if count == 1 { "1 replica".to_owned() } else { format!("{count} replicas") }
}

/// Formats a duration.
pub fn time(seconds: u64) -> String {
    match seconds {
        0..=1 => "a second".to_owned(),
        2..=119 => format!("{seconds} seconds"),
        120..=7199 => format!("{} minutes", seconds.div_ceil(60)),
        _ => format!("{} hours", seconds.div_ceil(3600)),
    }
}

/// Formats the estimated end of rebalancing.
pub fn when(seconds_left: Option<u64>) -> String {
    seconds_left.map_or("once all receiving nodes are reachable".to_owned(), |left| format!("in about {}", time(left)))
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.replicas == 0 {
            writeln!(f, "nothing would move")?;
        } else {
            let (bytes, time) = (size(self.bytes), time(self.seconds));
            writeln!(f, "{} would move, {bytes}, in about {time}", replicas(self.replicas))?;
            writeln!(f)?;
            writeln!(f, "{:<22} {:>6} {:>6} {:>12} {:>12} {:>12}", "CLIENT", "COPIES", "THEN", "USED", "THEN", "ROOM")?;
            for node in &self.nodes {
                let room = if node.budget_bytes == 0 { "-".to_owned() } else { size(node.budget_bytes) };
                let (used, then) = (size(node.used_bytes), size(node.used_bytes_then));
                let PlannedNode { client, replicas, replicas_then, .. } = node;
                writeln!(f, "{client:<22} {replicas:>6} {replicas_then:>6} {used:>12} {then:>12} {room:>12}")?;
            }
        }
        self.notes.iter().try_for_each(|note| writeln!(f, "! {note}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_and_times_are_short() {
        assert_eq!([0, 1 << 19, 3 << 30, 5 << 40].map(size), ["0.0 KiB", "512.0 KiB", "3.0 GiB", "5.0 TiB"]);
        assert_eq!([0, 90, 121, 9000].map(time), ["a second", "90 seconds", "3 minutes", "3 hours"]);
    }
}
