//! Hot key detection: finds the most used of any number of keys, in bounded memory.
//!
//! This is the space-saving algorithm (Metwally, Agrawal, El Abbadi 2005), except that it evicts the lighter half at
//! once instead of one key for each new key. A new key starts with the highest count of any evicted key, and that
//! credit is not reported. So no key's use is overstated, and no key with more than 1 / [`KEPT`] of all uses is missed.
//!
//! Counts decay exponentially, to about a third after a minute. This is forward decay: instead of reducing all counts
//! periodically, later uses get a higher weight.

use super::KeyName;
use super::report::HotKey;
use std::collections::HashMap;

/// The number of keys that survive an eviction, which happens at twice this number.
pub(super) const KEPT: usize = 512;
/// The decay time constant: after this time, a use counts 1/e.
const DECAY_NS: f64 = 60e9;
/// The counts are rescaled after this many time constants, because the weights would overflow within hours.
const GROWTH_MAX: f64 = 100.0;
/// The minimum number of samples for reporting a key, unless every command was sampled.
const SAMPLES_MIN: u32 = 3;
/// The minimum fraction of all uses for a key to be hot.
const FRACTION_MIN: f64 = 0.001;
/// The minimum rate for a key to be hot. A single use drops below it after about a minute.
const PER_SECOND_MIN: f64 = 0.005;

struct KeyCounter {
    name: KeyName,
    /// An upper bound of the key's uses.
    uses: f64,
    /// The part of `uses` that was inherited from evicted keys.
    credit: f64,
    samples: u32,
    /// Whether every sample had weight 1, so that the count is exact.
    is_counted: bool,
}

#[derive(Default)]
pub(super) struct HeavyHitters {
    uses: HashMap<u64, KeyCounter>,
    /// The highest count of an evicted key.
    forgotten: f64,
    /// The uses of all keys.
    all: f64,
    began_ns: Option<u64>,
    /// The time at which a use has weight 1.
    unit_ns: u64,
}

impl HeavyHitters {
    /// Counts `uses` of the key with this hash. `now_ns` may come from any monotonic clock.
    pub fn add(&mut self, hash: u64, name: impl FnOnce() -> KeyName, uses: u32, now_ns: u64) {
        if self.began_ns.is_none() {
            (self.began_ns, self.unit_ns) = (Some(now_ns), now_ns);
        }
        let mut growth = self.age(now_ns);
        if growth > GROWTH_MAX {
            let factor = (-growth).exp();
            self.uses.values_mut().for_each(|one| (one.uses, one.credit) = (one.uses * factor, one.credit * factor));
            (self.forgotten, self.all) = (self.forgotten * factor, self.all * factor);
            (self.unit_ns, growth) = (now_ns, 0.0);
        }
        let forgotten = self.forgotten;
        let one = self.uses.entry(hash).or_insert_with(|| KeyCounter {
            name: name(),
            uses: forgotten,
            credit: forgotten,
            samples: 0,
            is_counted: true,
        });
        let uses_now = f64::from(uses) * growth.exp();
        self.all += uses_now;
        one.uses += uses_now;
        one.samples = one.samples.saturating_add(1);
        one.is_counted &= uses == 1;
        if self.uses.len() > 2 * KEPT {
            self.forget();
        }
    }

    fn age(&self, now_ns: u64) -> f64 {
        now_ns.saturating_sub(self.unit_ns) as f64 / DECAY_NS
    }

    fn forget(&mut self) {
        let mut all: Vec<f64> = self.uses.values().map(|one| one.uses).collect();
        let lesser = all.len() - KEPT - 1;
        self.forgotten = *all.select_nth_unstable_by(lesser, f64::total_cmp).1;
        self.uses.retain(|_, one| one.uses > self.forgotten);
    }

    /// The `count` most used keys, hottest first.
    pub fn top(&self, count: usize, now_ns: u64) -> Vec<HotKey> {
        let Some(began_ns) = self.began_ns else { return Vec::new() };
        // The count that a key would have if it had been used once per second since the start.
        let lasted = now_ns.saturating_sub(began_ns) as f64 / DECAY_NS;
        let second = (DECAY_NS / 1e9 * (1.0 - (-lasted).exp())).max(1.0) * self.age(now_ns).exp();
        let is_significant = |one: &&KeyCounter| {
            (one.is_counted || one.samples >= SAMPLES_MIN) && one.uses - one.credit >= FRACTION_MIN * self.all
        };
        let shown = |one: &KeyCounter| HotKey { name: one.name.clone(), per_second: (one.uses - one.credit) / second };
        let mut keys: Vec<HotKey> = self.uses.values().filter(is_significant).map(shown).collect();
        keys.retain(|key| key.per_second >= PER_SECOND_MIN);
        keys.sort_by(|one, other| other.per_second.total_cmp(&one.per_second).then_with(|| one.name.cmp(&other.name)));
        keys.truncate(count);
        keys
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn name(number: u64) -> KeyName {
        KeyName::new(0, format!("key{number}").as_bytes())
    }

    fn add(hitters: &mut HeavyHitters, number: u64, uses: u32, now_ns: u64) {
        hitters.add(number, || name(number), uses, now_ns);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        /// Compares with exact counts of all keys.
        #[test]
        fn none_is_overstated_and_none_that_is_used_much_is_missing(
            heavy in proptest::collection::vec((0u64..20, 1u32..50), 0..500),
            step in 1u64..7,
            light in 1000u64..6000,
        ) {
            let (mut hitters, mut counted) = (HeavyHitters::default(), HashMap::<u64, f64>::new());
            let mut heavy = heavy.into_iter();
            for number in 0..light {
                let mut add = |number, uses| {
                    add(&mut hitters, number, uses, 5);
                    *counted.entry(number).or_default() += f64::from(uses);
                };
                add(1000 + number, 1);
                if number % step == 0 && let Some((number, uses)) = heavy.next() {
                    add(number, uses);
                }
            }
            let all: f64 = counted.values().sum();
            prop_assert!(hitters.uses.len() <= 2 * KEPT);
            for (number, counted) in &counted {
                match hitters.uses.get(number) {
                    Some(one) => prop_assert!(one.uses >= *counted && one.uses - one.credit <= *counted),
                    None => prop_assert!(*counted <= all / KEPT as f64, "{} has {} of {}", number, counted, all),
                }
            }
        }
    }

    #[test]
    fn rates_are_those_of_the_last_minute() {
        const SECOND: u64 = 1_000_000_000;
        let mut hitters = HeavyHitters::default();
        // Runs for hours, so that the counts are rescaled on the way.
        for second in 0..3 * 3600 {
            add(&mut hitters, 1, 100, second * SECOND);
            add(&mut hitters, 1, 100, second * SECOND);
            add(&mut hitters, 2, 10, second * SECOND);
        }
        let now_ns = 3 * 3600 * SECOND;
        let top = hitters.top(10, now_ns);
        assert_eq!((top[0].name.clone(), top.len()), (name(1), 2));
        assert!((top[0].per_second - 200.0).abs() < 5.0 && (top[1].per_second - 10.0).abs() < 0.5, "{top:?}");
        assert!(hitters.top(10, now_ns + 180 * SECOND)[0].per_second < 12.0);
    }

    #[test]
    fn a_single_weighted_sample_is_not_reported() {
        let mut hitters = HeavyHitters::default();
        assert!(hitters.top(10, 0).is_empty());
        add(&mut hitters, 1, 500, 0);
        add(&mut hitters, 2, 1, 0);
        let top = hitters.top(10, 1000);
        assert_eq!((top.len(), top[0].name.clone()), (1, name(2)));
        // A single use among thousands is not reported either.
        add(&mut hitters, 1, 5000, 0);
        add(&mut hitters, 1, 5000, 0);
        assert_eq!(hitters.top(10, 1000)[0].name, name(1));
        assert_eq!(hitters.top(10, 1000).len(), 1);
    }
}
