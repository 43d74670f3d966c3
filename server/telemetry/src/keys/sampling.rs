//! Samples commands for the key statistics.
//!
//! At low rates every command is sampled; under load, one in hundreds. A sample is weighted by the number of commands
//! since the previous one, so sums stay right at any rate. The gaps between samples are random, so that periodic access
//! patterns are neither missed nor favoured.

/// Time in units of 100 ns, as in a command's context.
type Tick = u64;

const SECOND: Tick = 10_000_000;
/// The maximum average gap between samples, in commands.
const GAP_MAX: u32 = 4096;

/// The sampler of one partition, protected by the partition's lock.
#[derive(Debug)]
pub struct CommandSampler {
    /// The number of commands up to and including the next sample.
    left: u32,
    /// The length of the current gap: the initial value of `left`.
    drawn: u32,
    /// The average gap.
    gap: u32,
    /// The end of the present second.
    until: Tick,
    /// The numbers of commands and samples in that second.
    seen: u64,
    chosen: u32,
}

impl Default for CommandSampler {
    fn default() -> Self {
        Self { left: 1, drawn: 1, gap: 1, until: 0, seen: 0, chosen: 0 }
    }
}

impl CommandSampler {
    /// Counts a command and returns whether it is sampled. If so, the caller must call [`CommandSampler::choose`] next.
    #[inline]
    pub fn count(&mut self, tick: Tick) -> bool {
        self.left = self.left.saturating_sub(1);
        self.left == 0 || tick > self.until
    }

    /// How many commands at `tick` come before the next sample.
    #[inline]
    pub fn unsampled(&self, tick: Tick) -> u32 {
        if tick > self.until { 0 } else { self.left.saturating_sub(1) }
    }

    /// Counts commands that were not sampled.
    #[inline]
    pub fn skip(&mut self, commands: u32) {
        self.left = self.left.saturating_sub(commands).max(1);
    }

    /// Returns the sample's weight, the number of commands that it represents, and draws the next gap from `random`.
    /// Aims for at most about `a_second` samples per second.
    #[cold]
    pub fn choose(&mut self, tick: Tick, random: u64, a_second: u32) -> u32 {
        let weight = (self.drawn - self.left).max(1);
        self.seen += u64::from(weight);
        self.chosen += 1;
        // The second is also over if the clock has stepped back.
        if tick > self.until || self.until - tick > 3 * SECOND {
            let seconds = 1 + tick.saturating_sub(self.until) / SECOND;
            let gap = self.seen / seconds / u64::from(a_second.max(1));
            self.gap = gap.clamp(1, u64::from(GAP_MAX)) as u32;
            (self.seen, self.chosen, self.until) = (0, 0, tick + SECOND);
        } else if self.chosen > a_second {
            self.gap = (2 * self.gap).min(GAP_MAX);
            self.chosen /= 2;
        }
        self.drawn = 1 + ((random >> 32) % u64::from(2 * self.gap - 1)) as u32;
        self.left = self.drawn;
        weight
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs `rate` commands per second for `seconds`. Returns the number of samples and their total weight.
    fn run(sampling: &mut CommandSampler, from: Tick, rate: u64, seconds: u64) -> (u64, u64) {
        let (mut chosen, mut stands, mut random) = (0, 0, 1u64);
        for at in 0..rate * seconds {
            let tick = from + at * SECOND / rate;
            if sampling.count(tick) {
                random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                (chosen, stands) = (chosen + 1, stands + u64::from(sampling.choose(tick, random, 100)));
            }
        }
        (chosen, stands)
    }

    #[test]
    fn sample_weights_add_up_at_any_rate() {
        let mut sampling = CommandSampler::default();
        assert_eq!(run(&mut sampling, SECOND, 50, 10), (500, 500));
        let (chosen, stands) = run(&mut sampling, 20 * SECOND, 1_000_000, 5);
        assert!((300..2500).contains(&chosen), "{chosen}");
        assert!(stands.abs_diff(5_000_000) < 50_000, "{stands}");
        // After a burst, every command is sampled again within a second.
        let (chosen, stands) = run(&mut sampling, 100 * SECOND, 5, 10);
        assert!(chosen >= 40 && stands <= 5 * 10 + 20_000, "{chosen} {stands}");
    }

    #[test]
    fn periodic_patterns_are_sampled_without_bias() {
        let (mut sampling, mut first, mut all, mut random) = (CommandSampler::default(), 0u64, 0u64, 7u64);
        for at in 0..4_000_000u64 {
            let tick = SECOND + at;
            if sampling.count(tick) {
                random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                let weight = u64::from(sampling.choose(tick, random, 1000));
                all += weight;
                first += if at % 8 == 0 { weight } else { 0 };
            }
        }
        let share = first as f64 / all as f64;
        assert!((share - 0.125).abs() < 0.03, "{share}");
    }
}
