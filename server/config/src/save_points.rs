//! The schedule of automatic checkpoints: the setting `save`.

/// Pairs of seconds and changes. A checkpoint is due when both numbers of a pair are reached since the last one.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SavePoints(Vec<(u64, u64)>);

impl SavePoints {
    /// Parses `60 1000 3600 1`; `None` if the text is invalid. An empty list disables checkpoints.
    pub fn parse(text: &str) -> Option<Self> {
        let numbers: Option<Vec<u64>> = text.split_whitespace().map(|word| word.parse().ok()).collect();
        let numbers = numbers.filter(|numbers| numbers.len().is_multiple_of(2))?;
        let pairs: Vec<(u64, u64)> = numbers.chunks(2).map(|pair| (pair[0], pair[1])).collect();
        pairs.iter().all(|(seconds, _)| *seconds > 0).then_some(Self(pairs))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a checkpoint is due after `seconds` and `changes`.
    pub fn is_due(&self, seconds: u64, changes: u64) -> bool {
        changes > 0 && self.0.iter().any(|(after, least)| seconds >= *after && changes >= *least)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_point_that_is_reached_counts() {
        let points = SavePoints::parse("3600 1 300 100 60 10000").unwrap();
        for (seconds, changes, due) in [
            (59, 1 << 40, false),
            (60, 9_999, false),
            (60, 10_000, true),
            (300, 100, true),
            (3600, 1, true),
            (7200, 0, false),
        ] {
            assert_eq!(points.is_due(seconds, changes), due, "{changes} changes in {seconds} s");
        }
        assert!(SavePoints::parse("").unwrap().is_empty() && !SavePoints::default().is_due(u64::MAX, u64::MAX));
        for wrong in ["60", "0 1", "60 -1", "a b", "60 1 60"] {
            assert_eq!(SavePoints::parse(wrong), None, "{wrong}");
        }
    }
}
