//! The history of the whole cluster: the last hour in steps of ten seconds, and the last day in steps of five minutes.
//!
//! A step keeps counts and a histogram rather than rates and percentiles, so that nodes and steps can be added up.

use super::sample::Sample;
use larder_base::clock::UnixMs;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The length of an interval. Intervals are numbered from the Unix epoch, so that all nodes have the same.
pub(super) const INTERVAL_MS: u64 = 10_000;
const HOUR_INTERVALS: u64 = 360;
/// The intervals in a step of the day.
const STEP_INTERVALS: u64 = 30;
const DAY_STEPS: u64 = 288;
/// An interval is shown this long after its end, when the measurements of all nodes have arrived.
const SETTLING_MS: u64 = 4000;

/// What one node has measured in one interval.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Measurement {
    pub interval: u64,
    pub sample: Sample,
    pub used_bytes: u64,
}

/// The sum of some measurements.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Sum {
    measurements: u64,
    /// The number of intervals that they are from.
    intervals: u64,
    sample: Sample,
    used_bytes: u64,
}

impl Sum {
    fn add(&mut self, other: &Self) {
        self.measurements = self.measurements.saturating_add(other.measurements);
        self.intervals = self.intervals.saturating_add(other.intervals);
        self.used_bytes = self.used_bytes.saturating_add(other.used_bytes);
        self.sample.add(&other.sample);
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct History {
    /// By interval: the nodes that have contributed, and their sum. It begins with a whole step.
    recent: BTreeMap<u64, (Vec<u32>, Sum)>,
    /// By step, for the time before that.
    older: BTreeMap<u64, Sum>,
}

impl History {
    /// Adds a node's measurement, unless it has been added before.
    pub fn add(&mut self, node: u32, measurement: &Measurement) {
        let (nodes, sum) = self.recent.entry(measurement.interval).or_default();
        if !nodes.contains(&node) {
            let Measurement { sample, used_bytes, .. } = measurement.clone();
            sum.add(&Sum { measurements: 1, intervals: nodes.is_empty().into(), sample, used_bytes });
            nodes.push(node);
        }
    }

    /// Takes from another node's history the steps of which it knows more.
    pub fn merge(&mut self, other: Self, now_ms: UnixMs) {
        for (interval, theirs) in other.recent {
            if self.recent.get(&interval).is_none_or(|ours| ours.1.measurements < theirs.1.measurements) {
                self.recent.insert(interval, theirs);
            }
        }
        other.older.into_iter().for_each(|(step, sum)| self.keep_fuller(step, sum));
        self.age(now_ms);
    }

    fn keep_fuller(&mut self, step: u64, sum: Sum) {
        if self.older.get(&step).is_none_or(|ours| ours.measurements < sum.measurements) {
            self.older.insert(step, sum);
        }
    }

    /// Condenses what is older than an hour, and drops what is older than a day. What a wrong clock has put far into
    /// the future is dropped, too, so the size is bounded.
    pub fn age(&mut self, now_ms: UnixMs) {
        let now = now_ms.saturating_sub(SETTLING_MS) / INTERVAL_MS;
        let first_step = now.saturating_sub(HOUR_INTERVALS) / STEP_INTERVALS;
        while let Some(step) = self.recent.keys().next().map(|interval| interval / STEP_INTERVALS)
            && step < first_step
        {
            self.keep_fuller(step, self.sum_of_recent(step));
            self.recent.retain(|interval, _| interval / STEP_INTERVALS > step);
        }
        self.recent.retain(|interval, _| *interval < now + HOUR_INTERVALS);
        self.older.retain(|step, _| step.abs_diff(now / STEP_INTERVALS) <= DAY_STEPS);
    }

    fn sum_of_recent(&self, step: u64) -> Sum {
        self.sum_between(step * STEP_INTERVALS, (step + 1) * STEP_INTERVALS)
    }

    fn sum_between(&self, first: u64, end: u64) -> Sum {
        let mut all = Sum::default();
        self.recent.range(first..end).for_each(|(_, (_, sum))| all.add(sum));
        all
    }

    /// The number of measurements, by which nodes see which of them knows more.
    pub fn measurements(&self) -> u64 {
        let sums = self.recent.values().map(|(_, sum)| sum).chain(self.older.values());
        sums.fold(0, |all, sum| sum.measurements.saturating_add(all))
    }

    /// The series of `/history.json`.
    pub fn to_json(&self, now_ms: UnixMs) -> Value {
        let end = (now_ms.saturating_sub(SETTLING_MS) / INTERVAL_MS).max(DAY_STEPS * STEP_INTERVALS);
        let hour = (end - HOUR_INTERVALS..end).map(|interval| self.sum_between(interval, interval + 1));
        let steps_end = end.div_ceil(STEP_INTERVALS);
        let day = (steps_end - DAY_STEPS..steps_end).map(|step| match self.older.get(&step) {
            Some(sum) => sum.clone(),
            None => self.sum_between(step * STEP_INTERVALS, end.min((step + 1) * STEP_INTERVALS)),
        });
        json!({
            "now_ms": now_ms,
            "hour": series(end - HOUR_INTERVALS, INTERVAL_MS, &hour.collect::<Vec<_>>()),
            "day": series(steps_end - DAY_STEPS, STEP_INTERVALS * INTERVAL_MS, &day.collect::<Vec<_>>()),
        })
    }
}

/// Rates and memory are averages over the intervals that have data. A step without any is null.
fn series(first_step: u64, step_ms: u64, sums: &[Sum]) -> Value {
    let each = |figure: fn(&Sum) -> Value| -> Value {
        sums.iter().map(|sum| if sum.intervals == 0 { Value::Null } else { figure(sum) }).collect()
    };
    json!({
        "start_ms": first_step * step_ms,
        "step_ms": step_ms,
        "commands_per_second": each(|sum| {
            let seconds = sum.intervals as f64 * INTERVAL_MS as f64 / 1000.0;
            ((sum.sample.commands as f64 / seconds * 100.0).round() / 100.0).into()
        }),
        "p99_us": each(|sum| sum.sample.p99_us().into()),
        "hit_ratio": each(|sum| sum.sample.hit_ratio().into()),
        "used_bytes": each(|sum| (sum.used_bytes / sum.intervals).into()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first interval of a step.
    const START: u64 = 6_000_000 * STEP_INTERVALS;

    fn measured(interval: u64, commands: u64) -> Measurement {
        let sample = Sample { commands, hits: 3, misses: 1, times: vec![(2000, commands)] };
        Measurement { interval, sample, used_bytes: 1000 }
    }

    /// The time at which `interval` is the last that is shown.
    fn after(interval: u64) -> UnixMs {
        (interval + 1) * INTERVAL_MS + SETTLING_MS
    }

    fn last(shown: &Value, count: usize) -> Value {
        let all = shown.as_array().unwrap();
        all[all.len() - count..].into()
    }

    #[test]
    fn nodes_are_added_once_and_times_without_data_are_gaps() {
        let mut history = History::default();
        for (node, interval) in [(1, START), (2, START), (2, START), (1, START + 2), (1, START + 3)] {
            history.add(node, &measured(interval, 50));
        }
        let shown = history.to_json(after(START + 2));
        let (hour, day) = (&shown["hour"], &shown["day"]);
        assert_eq!(last(&hour["commands_per_second"], 4), json!([null, 10.0, null, 5.0]));
        assert_eq!(last(&hour["used_bytes"], 3), json!([2000, null, 1000]));
        assert_eq!(last(&hour["hit_ratio"], 2), json!([null, 0.75]));
        assert_eq!(hour["start_ms"], (START + 3 - HOUR_INTERVALS) * INTERVAL_MS);
        assert_eq!(last(&day["commands_per_second"], 2), json!([null, 7.5]));
        assert_eq!((last(&day["used_bytes"], 1), last(&day["p99_us"], 1)), (json!([1500]), json!([2.0])));
    }

    #[test]
    fn two_days_leave_one_day_in_bounded_memory() {
        let (mut history, end) = (History::default(), START + 2 * DAY_STEPS * STEP_INTERVALS);
        history.add(1, &measured(u64::MAX, 1));
        for interval in START..end {
            history.add(1, &measured(interval, 50));
            if interval % 7 == 0 {
                history.age(after(interval));
            }
        }
        assert!(history.recent.len() <= 400 && history.older.len() <= 288);
        let shown = history.to_json(after(end - 1));
        assert_eq!(shown["day"]["commands_per_second"], json!(vec![5.0; 288]));
        assert_eq!(shown["hour"]["commands_per_second"], json!(vec![5.0; 360]));
    }

    #[test]
    fn a_restarted_node_takes_over_the_history_and_counts_nothing_twice() {
        let (mut old, mut restarted, end) = (History::default(), History::default(), START + 1000);
        (START..end).for_each(|interval| [1, 2].into_iter().for_each(|node| old.add(node, &measured(interval, 50))));
        old.age(after(end));
        restarted.add(1, &measured(end - 1, 50));
        restarted.merge(serde_json::from_value(json!(old)).unwrap(), after(end));
        restarted.add(2, &measured(end - 1, 50));
        // A measurement that arrives after its step was condensed does not replace it.
        restarted.add(1, &measured(START, 50));
        restarted.age(after(end));
        assert_eq!(restarted, old);
    }
}
