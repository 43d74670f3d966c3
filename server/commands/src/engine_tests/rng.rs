//! Tests of [`larder_engine::exec::rng`].

use crate::testing::Bench;
use larder_engine::exec::rng::*;
use std::collections::HashSet;

#[test]
fn distinct_numbers_are_distinct_and_all_come() {
    let mut bench = Bench::new();
    let mut rng = SeededRng::new(&bench.context());
    for (count, bound) in [(1, 100), (20, 100), (80, 100), (99, 100)] {
        let mut seen = HashSet::new();
        for _ in 0..200 {
            let chosen = rng.distinct(count, bound);
            let different: HashSet<_> = chosen.iter().copied().collect();
            assert_eq!((chosen.len(), different.len()), (count, count));
            assert!(chosen.iter().all(|number| *number < bound));
            seen.extend(different);
        }
        assert!(seen.len() > bound * 3 / 4, "{} of {bound}", seen.len());
    }
}
