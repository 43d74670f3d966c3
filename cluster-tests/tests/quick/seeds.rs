//! A sample of simulated clusters. The long suite `simulation` runs many more seeds.

use cluster_tests::simulation::{Kind, runner};

#[test]
fn invariants_hold_for_a_sample_of_seeds() {
    let report = runner::run(700..740, Kind::Short(&[]), 1, None, 1);
    if let Some((seed, run)) = report.failed.first() {
        let violation = run.violation.as_ref().expect("it failed");
        panic!(
            "seed {seed}: {violation}\nreplay: cargo run --profile test -p cluster-tests -- simulate --seeds {seed} --trace"
        );
    }
    assert_eq!(report.seeds, 40);
}
