//! The hits that recent reads would have had with other amounts of memory: the miss-ratio curve.

use serde::{Deserialize, Serialize};

/// Counts of reads, in which older ones weigh less.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HitForecast {
    pub reads: u64,
    pub hits: u64,
    /// Whether the policy is `allkeys-auto`.
    pub is_auto: bool,
    /// In ascending order of memory.
    pub points: Vec<HitForecastPoint>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HitForecastPoint {
    /// In relation to the present limit.
    pub memory_percent: u64,
    pub lru_hits: u64,
    pub auto_hits: u64,
}

impl HitForecast {
    /// The forecast of a cluster, from those of its nodes.
    pub fn sum<'a>(mut all: impl Iterator<Item = &'a Self>) -> Option<Self> {
        let mut sum = all.next()?.clone();
        for one in all {
            (sum.reads, sum.hits) = (sum.reads.saturating_add(one.reads), sum.hits.saturating_add(one.hits));
            for (total, point) in sum.points.iter_mut().zip(&one.points) {
                total.lru_hits = total.lru_hits.saturating_add(point.lru_hits);
                total.auto_hits = total.auto_hits.saturating_add(point.auto_hits);
            }
        }
        Some(sum)
    }

    /// A number of hits as a percentage of the reads.
    pub fn percent(&self, hits: u64) -> f64 {
        100.0 * hits as f64 / self.reads.max(1) as f64
    }

    /// The hit ratio in percent with this much memory, under the present policy. Other policies than `allkeys-auto` are
    /// taken to gain or lose as much as LRU.
    pub fn percent_at(&self, memory_percent: u64) -> f64 {
        let of = |point: &HitForecastPoint| self.percent(if self.is_auto { point.auto_hits } else { point.lru_hits });
        let at = |wanted: u64| match self.points.windows(2).find(|pair| wanted <= pair[1].memory_percent) {
            Some([low, high]) => {
                let span = high.memory_percent.saturating_sub(low.memory_percent).max(1);
                of(low) + (of(high) - of(low)) * wanted.saturating_sub(low.memory_percent) as f64 / span as f64
            }
            _ => self.points.last().map_or(0.0, of),
        };
        (self.percent(self.hits) + at(memory_percent) - at(100)).clamp(0.0, 100.0)
    }

    /// The hit ratio in percent under `allkeys-auto`, with the present memory.
    pub fn auto_percent(&self) -> f64 {
        self.percent(
            self.points.iter().find(|point| point.memory_percent == 100).map_or(self.hits, |point| point.auto_hits),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_weighted_by_their_reads_and_sizes_are_interpolated() {
        let node = |reads, hits: [u64; 3]| {
            let point =
                |(memory_percent, lru_hits)| HitForecastPoint { memory_percent, lru_hits, auto_hits: lru_hits + 10 };
            HitForecast {
                reads,
                hits: hits[1],
                is_auto: false,
                points: [50, 100, 200].into_iter().zip(hits).map(point).collect(),
            }
        };
        let sum = HitForecast::sum([node(100, [10, 20, 80]), node(300, [150, 180, 200])].iter()).unwrap();
        assert_eq!([50, 100, 150, 900].map(|memory| sum.percent_at(memory)), [40.0, 50.0, 60.0, 70.0]);
        assert_eq!(sum.auto_percent(), 55.0);
    }
}
