//! Counts the cross-slot commands of the last day, with an example. In single-partition mode, this shows an operator
//! which commands may become distributed transactions in sharded mode.

use super::example::{Example, LatestExample, newer};
use super::transactions::TransactionReport;
use serde::{Deserialize, Serialize};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

const HOUR_NS: u64 = 3_600_000_000_000;
const HOURS: u64 = 24;
/// The lower bits of an hour's counter are the count, the others the number of the hour.
const COUNT_BITS: u32 = 40;

/// A node's count, over the last 24 hours of its clock. The present hour counts as one.
#[derive(Debug, Default)]
pub struct SeveralSlots {
    hours: [AtomicU64; HOURS as usize],
    example: LatestExample,
}

/// The count of one node, or the sum of several.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeveralSlotsReport {
    pub commands: u64,
    /// The latest example, and its age.
    pub example: Option<(u64, Example)>,
    /// Missing from versions before 0.3.
    #[serde(default)]
    pub transactions: TransactionReport,
}

impl SeveralSlots {
    /// Counts a command. `keys` gives its database and some of its keys, if this one becomes the example.
    pub fn add<'a>(&self, now_ns: u64, command: &str, keys: impl FnOnce() -> (u16, Vec<&'a [u8]>)) {
        let hour = now_ns / HOUR_NS;
        let _ = self.hours[(hour % HOURS) as usize].try_update(Relaxed, Relaxed, |counter| {
            Some(if counter >> COUNT_BITS == hour { counter + 1 } else { hour << COUNT_BITS | 1 })
        });
        self.example.offer(now_ns, || {
            let (database, keys) = keys();
            Example::new(command, keys.into_iter().map(|key| (database, key)))
        });
    }

    pub fn report(&self, now_ns: u64) -> SeveralSlotsReport {
        let hour = now_ns / HOUR_NS;
        let counters = self.hours.iter().map(|counter| counter.load(Relaxed));
        let recent = counters.filter(|counter| (counter >> COUNT_BITS) + HOURS > hour);
        SeveralSlotsReport {
            commands: recent.map(|counter| counter & ((1 << COUNT_BITS) - 1)).sum(),
            example: self.example.get(now_ns).filter(|(seconds, _)| *seconds < HOURS * 3600),
            transactions: TransactionReport::default(),
        }
    }
}

impl SeveralSlotsReport {
    /// Merges another node's report into this one.
    pub fn add(&mut self, other: Self) {
        self.commands += other.commands;
        self.example = newer(self.example.take(), other.example);
        self.transactions.add(other.transactions);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::example::{EXAMPLE_PERIOD_NS, KEY_BYTES_MAX};

    #[test]
    fn the_last_day_counts() {
        let counted = SeveralSlots::default();
        assert_eq!(counted.report(5), SeveralSlotsReport::default());
        for hour in 0..100 {
            (0..=hour).for_each(|_| counted.add(hour * HOUR_NS, "rename", || (0, vec![])));
            let expected: u64 = (0..=hour).rev().take(24).map(|hour| hour + 1).sum();
            assert_eq!(counted.report(hour * HOUR_NS + 7).commands, expected, "{hour}");
        }
        let later = counted.report(122 * HOUR_NS);
        assert_eq!((later.commands, later.example.is_some()), (100, true));
        assert_eq!(counted.report(123 * HOUR_NS), SeveralSlotsReport::default());
    }

    #[test]
    fn the_latest_example_of_all_nodes_is_reported() {
        let nodes = [SeveralSlots::default(), SeveralSlots::default()];
        nodes[0].add(HOUR_NS, "sinter", || (3, vec![b"a", &[b'x'; 500]]));
        nodes[1].add(HOUR_NS + EXAMPLE_PERIOD_NS, "exec", || (0, vec![b"b"]));
        nodes[1].add(HOUR_NS + EXAMPLE_PERIOD_NS + 1, "rename", || panic!("there is a recent one"));
        let mut all = nodes[0].report(HOUR_NS + 9 * EXAMPLE_PERIOD_NS);
        let (seconds, example) = all.example.clone().unwrap();
        assert_eq!((seconds, &example.command[..], example.keys[1].key.len()), (9, "SINTER", KEY_BYTES_MAX));
        all.add(nodes[1].report(HOUR_NS + 9 * EXAMPLE_PERIOD_NS));
        assert_eq!((all.commands, &all.example.unwrap().1.command[..]), (3, "EXEC"));
    }
}
