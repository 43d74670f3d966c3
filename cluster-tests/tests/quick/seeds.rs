//! A sample of simulated clusters. The long suite `simulation` runs many more seeds.

use cluster_tests::simulation::{Focus, Search};

#[test]
fn invariants_hold_for_a_sample_of_seeds() {
    let focus = Focus::default();
    let report = Search { threads: 1, ..Search::new(1000..1006, focus) }.run();
    if let Some((seed, violation)) = report.failed.first() {
        panic!("seed {seed}: {violation}\nreplay: {}", focus.replay_command(*seed));
    }
    assert_eq!(report.seeds, 6);
}
