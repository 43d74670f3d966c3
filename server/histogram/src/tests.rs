use super::*;

/// The permille of each percentile, and its value.
fn percentiles(stats: &PercentileStats) -> [(usize, u64); 8] {
    let PercentileStats { samples: _, p0_1, p1, p5, p10, p50, p90, p99, p99_9 } = *stats;
    [(1, p0_1), (10, p1), (50, p5), (100, p10), (500, p50), (900, p90), (990, p99), (999, p99_9)]
}

#[test]
fn buckets_follow_each_other_without_gaps_up_to_the_largest_value() {
    let last = bucket_of(u64::MAX);
    assert_eq!(last, 251);
    let mut next = 0;
    for bucket in 0..=last {
        let (lowest, width) = (lowest_of(bucket), width_of(bucket));
        let highest = lowest + (width - 1);
        assert_eq!(lowest, next, "of bucket {bucket}");
        assert_eq!((bucket_of(lowest), bucket_of(highest)), (bucket, bucket));
        assert!(width == 1 || width <= lowest / 4, "bucket {bucket} is too wide");
        next = highest.wrapping_add(1);
    }
    assert_eq!(next, 0, "the last bucket ends with the largest value");
}

#[test]
fn percentiles_are_an_eighth_off_at_most() {
    // xorshift64: the same values in each run.
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let mut random = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state
    };
    for round in 0..500 {
        // Values of all magnitudes, up to a maximum that varies by round.
        let magnitudes = 1 + random() % 64;
        let mut values: Vec<u64> = (0..1 + random() % 3000).map(|_| random() >> (63 - random() % magnitudes)).collect();
        let mut histogram = Histogram::new();
        values.iter().for_each(|value| histogram.record(*value));
        values.sort_unstable();

        let stats = histogram.percentile_stats();
        assert_eq!(stats.samples, values.len() as u64);
        for (permille, reported) in percentiles(&stats) {
            let exact = values[(values.len() * permille).div_ceil(1000) - 1];
            assert!(reported.abs_diff(exact) <= exact / 8, "round {round}, {permille} ‰: {reported} for {exact}");
        }
    }
}

#[test]
fn an_empty_histogram_has_no_memory_and_only_zeros() {
    let mut histogram = Histogram::new();
    histogram.record_n(1000, 0);
    assert_eq!(histogram, Histogram::new());
    assert_eq!(histogram.counts.capacity(), 0);
    let stats = histogram.percentile_stats();
    assert_eq!(stats.samples, 0);
    assert!(percentiles(&stats).iter().all(|(_, value)| *value == 0));
}

#[test]
fn many_at_once_are_as_many_one_by_one() {
    let (mut one, mut other) = (Histogram::new(), Histogram::new());
    for value in [5, 700, 5, 5] {
        one.record(value);
    }
    other.record_n(700, 1);
    other.record_n(5, 3);
    assert_eq!(one, other);
    other.record(5);
    assert_ne!(one, other);
}

#[test]
fn counts_stop_at_their_maximum() {
    let mut histogram = Histogram::new();
    for value in [1, 1, 3] {
        histogram.record_n(value, u64::MAX);
    }
    let stats = histogram.percentile_stats();
    assert_eq!((stats.samples, stats.p50), (u64::MAX, 1));
}

#[test]
fn statistics_are_shown_in_one_line() {
    let mut histogram = Histogram::new();
    histogram.record_n(2, 99);
    histogram.record(6);
    assert_eq!(
        histogram.percentile_stats().to_string(),
        "[samples: 100, p0.1: 2, p1: 2, p5: 2, p10: 2, p50: 2, p90: 2, p99: 2, p99.9: 6]"
    );
}

#[test]
fn a_chart_has_a_bar_for_each_bucket_in_use() {
    let mut histogram = Histogram::new();
    histogram.record_n(3, 80);
    histogram.record(1001);
    let chart = AsciiChart::new().add("first", histogram).add("second", Histogram::new());
    let longest = "█".repeat(40);
    assert_eq!(chart.detailed().to_string(), format!("first\n           3 {longest} 80\n         896 █ 1\nsecond\n"));
}
