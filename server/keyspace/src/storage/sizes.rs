//! A cache of each region's memory usage. Only regions that may have changed are measured again.

/// The memory usage of each region when it was last measured.
#[derive(Default)]
pub(crate) struct RegionSizes {
    bytes: Vec<usize>,
    sum: usize,
    /// A dirty bit for each region, at its index modulo 64.
    changed: u64,
}

impl RegionSizes {
    #[inline]
    pub fn note(&mut self, place: usize) {
        self.changed |= 1 << (place % 64);
    }

    pub fn note_all(&mut self) {
        self.changed = u64::MAX;
    }

    /// The total memory usage of `regions` regions. `measure` returns that of one region.
    pub fn sum(&mut self, regions: usize, measure: impl Fn(usize) -> usize) -> usize {
        if self.bytes.len() != regions {
            *self = Self { bytes: vec![0; regions], sum: 0, changed: u64::MAX };
        }
        while self.changed != 0 {
            let bit = self.changed.trailing_zeros() as usize;
            self.changed &= self.changed - 1;
            for place in (bit..regions).step_by(64) {
                let now = measure(place);
                self.sum = self.sum - std::mem::replace(&mut self.bytes[place], now) + now;
            }
        }
        self.sum
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regions_are_measured_again_after_a_change() {
        let mut held: Vec<usize> = (0..150).collect();
        let mut sizes = RegionSizes::default();
        let all = |held: &[usize]| held.iter().sum::<usize>();
        assert_eq!(sizes.sum(150, |place| held[place]), all(&held));
        held[70] = 1_000;
        held[149] = 0;
        sizes.note(70);
        sizes.note(149);
        assert_eq!(sizes.sum(150, |place| held[place]), all(&held));
        assert_eq!(sizes.sum(150, |_| panic!("nothing has changed")), all(&held));
        sizes.note_all();
        assert_eq!(sizes.sum(150, |_| 2), 300);
        assert_eq!(sizes.sum(3, |_| 2), 6, "other regions");
    }
}
