//! A sample of simulated clusters. The suite `simulation` runs many more seeds.

use cluster_tests::simulation::{Coverage, Focus, Search};

#[test]
fn invariants_hold_for_a_sample_of_seeds() {
    let focus = Focus::default();
    let report = Search { threads: 1, ..Search::new(1000..1006, focus) }.run();
    if let Some((seed, violation)) = report.failed.first() {
        panic!("seed {seed}: {violation}\nreplay: {}", focus.replay_command(*seed));
    }
    assert_eq!(report.seeds, 6);
}

#[test]
fn seeds_draw_every_pair_that_has_no_conflict_and_no_other() {
    let mut coverage = Coverage::default();
    for seed in 0..40_000 {
        let factors = Focus::default().draw(seed);
        assert_eq!(factors.conflict(), None, "seed {seed}: {factors:?}");
        coverage.add(factors);
    }
    assert_eq!(coverage.missing_pairs().collect::<Vec<_>>(), []);
}
