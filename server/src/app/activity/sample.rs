//! Counts of commands over a period, which can be added up over periods and over nodes.

use larder_engine::spec::table;
use larder_telemetry::Stats;
use serde::{Deserialize, Serialize};

/// What one or more nodes have counted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Sample {
    pub commands: u64,
    pub hits: u64,
    pub misses: u64,
    /// The latency histogram: the upper bound in nanoseconds and the count of each non-empty bucket, in order.
    pub times: Vec<(u64, u64)>,
}

impl Sample {
    /// The counts since the node's start, or since CONFIG RESETSTAT.
    pub fn of(stats: &Stats) -> Self {
        let mut sample = Self {
            commands: stats.commands_processed.get(),
            hits: stats.keyspace_hits.get(),
            misses: stats.keyspace_misses.get(),
            times: Vec::new(),
        };
        for ordinal in 0..table::named().len() {
            stats.command(ordinal).times.filled().for_each(|(end_ns, calls)| sample.add_calls(end_ns, calls));
        }
        sample
    }

    fn bucket(&self, end_ns: u64) -> Result<usize, usize> {
        self.times.binary_search_by_key(&end_ns, |(end_ns, _)| *end_ns)
    }

    fn add_calls(&mut self, end_ns: u64, calls: u64) {
        match self.bucket(end_ns) {
            Ok(at) => self.times[at].1 = self.times[at].1.saturating_add(calls),
            Err(at) => self.times.insert(at, (end_ns, calls)),
        }
    }

    pub fn add(&mut self, other: &Self) {
        self.commands = self.commands.saturating_add(other.commands);
        self.hits = self.hits.saturating_add(other.hits);
        self.misses = self.misses.saturating_add(other.misses);
        other.times.iter().for_each(|(end_ns, calls)| self.add_calls(*end_ns, *calls));
    }

    /// What was counted after `earlier`. If the counters were reset in between, that is all of this sample.
    pub fn since(&self, earlier: &Self) -> Self {
        if self.commands < earlier.commands || self.hits < earlier.hits || self.misses < earlier.misses {
            return self.clone();
        }
        let before = |end_ns| earlier.bucket(end_ns).map_or(0, |at| earlier.times[at].1);
        let times = self.times.iter().map(|(end_ns, calls)| (*end_ns, calls.saturating_sub(before(*end_ns))));
        Self {
            commands: self.commands - earlier.commands,
            hits: self.hits - earlier.hits,
            misses: self.misses - earlier.misses,
            times: times.filter(|(_, calls)| *calls > 0).collect(),
        }
    }

    /// `None` without lookups.
    pub fn hit_ratio(&self) -> Option<f64> {
        let lookups = self.hits as f64 + self.misses as f64;
        (lookups > 0.0).then(|| (self.hits as f64 / lookups * 1e4).round() / 1e4)
    }

    /// The end of the bucket that holds the 99th percentile. `None` without commands.
    pub fn p99_us(&self) -> Option<f64> {
        let calls = self.times.iter().fold(0, |sum, (_, calls)| calls.saturating_add(sum));
        let mut rank = calls - calls / 100;
        let found = self.times.iter().find(|(_, calls)| {
            rank = rank.saturating_sub(*calls);
            rank == 0
        });
        found.map(|(end_ns, _)| *end_ns as f64 / 1000.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(times: &[(u64, u64)]) -> Sample {
        Sample { commands: times.iter().map(|(_, calls)| calls).sum(), times: times.to_vec(), ..Sample::default() }
    }

    #[test]
    fn the_p99_of_two_nodes_is_that_of_all_their_commands() {
        let (mut busy, slow) = (sample(&[(1000, 990)]), sample(&[(8_000_000, 10)]));
        assert_eq!((busy.p99_us(), slow.p99_us(), sample(&[]).p99_us()), (Some(1.0), Some(8000.0), None));
        busy.add(&slow);
        assert_eq!(busy.p99_us(), Some(1.0));
        busy.add(&sample(&[(2000, 1)]));
        assert_eq!(busy.p99_us(), Some(2.0));
    }

    #[test]
    fn a_reset_of_the_counters_gives_no_negative_difference() {
        let (earlier, later) = (sample(&[(1000, 5), (2000, 1)]), sample(&[(1000, 5), (2000, 3), (4000, 1)]));
        assert_eq!(later.since(&earlier), sample(&[(2000, 2), (4000, 1)]));
        assert_eq!(earlier.since(&later), earlier);
    }

    #[test]
    fn the_hit_ratio_needs_lookups() {
        let ratio = |hits, misses| Sample { hits, misses, ..Sample::default() }.hit_ratio();
        assert_eq!([ratio(0, 0), ratio(0, 2), ratio(3, 1)], [None, Some(0.0), Some(0.75)]);
    }
}
