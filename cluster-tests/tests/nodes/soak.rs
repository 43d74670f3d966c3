//! A short soak run, with each kind of fault once. `cargo run --release -p cluster-tests -- soak --operations N` runs
//! longer.

use cluster_tests::soak;

#[test]
fn a_short_soak_leaks_nothing() {
    let findings = soak::run(soak::ROUND_OPERATIONS, |round| eprintln!("{round}"));
    findings.check().unwrap();
}
