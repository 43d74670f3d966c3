use std::fmt;

use crate::{Histogram, lowest_of};

/// The length of the longest bar, in characters.
const LONGEST: u128 = 40;

/// Histograms drawn as text, one below the other.
#[derive(Default)]
pub struct AsciiChart {
    histograms: Vec<(&'static str, Histogram)>,
}

impl AsciiChart {
    /// An empty chart.
    pub fn new() -> Self {
        Self::default()
    }

    /// Appends a histogram to the chart.
    pub fn add(mut self, name: &'static str, histogram: Histogram) -> Self {
        self.histograms.push((name, histogram));
        self
    }

    /// Formats each histogram as its name, then one line per non-empty bucket: the bucket's lower bound, a bar, and the
    /// count. Bars are relative to the largest count of their histogram.
    pub fn detailed(&self) -> impl fmt::Display {
        fmt::from_fn(|f| {
            for (name, histogram) in &self.histograms {
                writeln!(f, "{name}")?;
                let largest = histogram.counts.iter().copied().max().unwrap_or_default();
                for (bucket, &count) in histogram.counts.iter().enumerate().filter(|(_, count)| **count > 0) {
                    let length = (u128::from(count) * LONGEST).div_ceil(u128::from(largest));
                    writeln!(f, "{:>12} {} {count}", lowest_of(bucket), "█".repeat(length as usize))?;
                }
            }
            Ok(())
        })
    }
}
