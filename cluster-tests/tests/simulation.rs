//! Simulated clusters keep every invariant, and the same seed gives the same run.

#![allow(clippy::print_stdout)]

use cluster_tests::simulation::{
    DISK_FAULTS, Factors, Fault, Feature, Focus, RESTART_FAULTS, Report, Search, simulate,
};
use std::ops::Range;

const SEEDS: Range<u64> = 0..200;

/// Runs seeds, and fails with the first one that violates an invariant.
fn run(seeds: Range<u64>, focus: Focus<'_>) -> Report {
    let report = Search::new(seeds, focus).run();
    if let Some((seed, violation)) = report.failed.first() {
        panic!("seed {seed}: {violation}\nreplay: {}", focus.replay_command(*seed));
    }
    report
}

fn counted(report: &Report, text: &str) -> u64 {
    let counter = report.counters.all().into_iter().find(|(name, _)| *name == text);
    counter.unwrap_or_else(|| panic!("the simulation has no counter {text:?}")).1
}

#[test]
fn invariants_hold_under_drawn_features_and_faults() {
    let mut report = run(SEEDS, Focus::default());
    // So few seeds seldom draw these.
    let stops = [Fault::FullStop, Fault::Shutdown, Fault::Kill, Fault::Reboot];
    report.take(run(0..6, Focus::on(&[Feature::Migrations, Feature::StringGroups, Feature::LowLoad], &stops)));
    report.take(run(0..12, Focus::on(&[], &[Fault::Absence])));
    report.take(run(0..8, Focus::on(&[Feature::Sharded, Feature::Lists, Feature::StringGroups], &[Fault::FullMemory])));
    report.take(run(0..4, Focus::on(&[Feature::Scripts, Feature::Json], &[Fault::Panic])));
    report.take(run(0..4, Focus::on(&[], &[Fault::FatalPanic])));
    report.take(run(0..2, Focus::on(&[Feature::Protection, Feature::Migrations], &[Fault::Crash, Fault::Transfer])));
    report.take(run(0..3, Focus::on(&[Feature::Mirror, Feature::Migrations], &[Fault::Crash, Fault::Transfer])));
    let searches = [Feature::Search, Feature::Migrations, Feature::LowLoad];
    report.take(run(0..3, Focus::on(&searches, &[Fault::Crash, Fault::Transfer, Fault::Merge])));
    println!("{}{}{} seeds in {:.0} s", report.counters, report.coverage, report.seeds, report.took.as_secs_f64());

    let features = |features: &[Feature]| Factors::of(features, &[]);
    for feature in Feature::ALL {
        assert!(report.coverage.runs_with(&[features(&[*feature])]) > 0, "no run had {feature:?}");
    }
    assert!(report.coverage.runs_with(&[features(&[Feature::MemoryLimit])]) >= 100, "too few runs with a limit");
    let restarts = Factors::of(&[], RESTART_FAULTS).union(Factors::of(&[], DISK_FAULTS));
    let transactions = features(&[Feature::Pairs, Feature::Lists, Feature::StringGroups, Feature::QueueGroups]);
    for sets in [[features(&[Feature::Migrations]), restarts], [transactions, Factors::of(&[], &[Fault::FullMemory])]] {
        assert!(report.coverage.runs_with(&sets) >= 5, "few runs with {sets:?}");
    }

    for (answered, refused) in [
        ("commands answered", "commands refused"),
        ("searches answered", "searches that failed"),
        ("commands on groups of keys answered", "commands on groups of keys refused"),
    ] {
        assert!(counted(&report, answered) > 4 * counted(&report, refused), "too many {refused}");
    }
    assert_eq!(counted(&report, "histories that were not decided"), 0);
    for (event, least) in [
        ("transactions on several lists", 1000),
        ("writes found at a mirror's target within its lag", 100),
        ("searches answered", 300),
        ("searches compared with the reads in their MULTI", 10),
        ("JSON commands answered", 1000),
        ("commands on Bloom filters answered", 1000),
        ("commands on memcached items answered", 1000),
        ("reads of values that were computed under a lease", 500),
        ("reads under a shared lock", 1000),
        ("void tokens", 100),
        ("keys blessed just before their eviction", 20),
        ("keys that migrated", 300),
        ("listings of all keys", 30),
        ("clusters with merged partitions", 3),
        ("clusters that were split again", 1),
        ("transfers between accounts", 20),
        ("nodes whose replicas were rebuilt", 1),
        ("starts in which replicas kept their ids", 30),
        ("new generations", 20),
        ("panics at leaders", 10),
        ("panics at followers", 10),
        ("panics at all replicas", 10),
        ("panics in replay", 1),
        ("processes ended by a panic", 2),
        ("partitions that may lack writes", 5),
    ] {
        assert!(counted(&report, event) >= least, "fewer than {least} {event}");
    }
}

#[test]
#[ignore = "runs in .ci/long"]
fn a_full_cache_serves_through_trouble_at_one_node() {
    run(0..8, Focus::on(&[Feature::LowLoad], &[Fault::FullCache]));
    let report = run(0..8, Focus::on(&[Feature::LowLoad], &[Fault::InterruptedResync]));
    assert!(counted(&report, "resyncs interrupted after stale items were discarded") >= 2);
}

#[test]
fn finishing_an_upgrade_converts_the_partitions() {
    let finish = [Fault::FinishUpgrade];
    let mut report = run(0..10, Focus::on(&[Feature::Pairs, Feature::Queues, Feature::Scripts], &finish));
    report.take(run(10..20, Focus::on(&[Feature::Wal, Feature::MemoryLimit, Feature::Tags], &finish)));
    assert!(counted(&report, "upgrades that were finished in single-partition mode") >= 10);
}

#[test]
fn a_full_cache_grows_and_shrinks() {
    let mut report = run(0..3, Focus::on(&[Feature::LowLoad], &[Fault::Resize]));
    report.take(run(3..6, Focus::on(&[Feature::LowLoad, Feature::Wal], &[Fault::Resize])));
    assert!(counted(&report, "joins and drains of a full cache") >= 12);
}

#[test]
#[ignore = "runs in .ci/long"]
fn time_returns_to_corrected_clocks() {
    let mut report = run(0..16, Focus::on(&[Feature::LowLoad, Feature::Wal], &[Fault::WrongClocks]));
    report.take(run(0..8, Focus::on(&[Feature::LowLoad, Feature::Migrations], &[Fault::WrongClocks])));
    assert!(counted(&report, "expiry times checked after a correction of clocks") > 1000);
}

#[test]
#[ignore = "runs in .ci/long"]
fn one_redirect_suffices_in_planned_changes() {
    let report = run(0..4, Focus::on(&[Feature::LowLoad], &[Fault::PlannedChanges]));
    assert!(counted(&report, "redirects that cluster clients have followed") > 100);
}

#[test]
#[ignore = "runs in .ci/long"]
fn a_slow_node_slows_nobody_else() {
    let mut report = run(0..3, Focus::on(&[Feature::LowLoad], &[Fault::SlowNode]));
    report.take(run(0..3, Focus::on(&[Feature::Sharded, Feature::Wal, Feature::LowLoad], &[Fault::SlowNode])));
    assert_eq!(counted(&report, "nodes that were avoided and got their work back"), 6);
    run(0..3, Focus::on(&[Feature::LowLoad], &[Fault::EvenDelays]));
}

#[test]
fn a_partition_without_a_majority_fails_at_once() {
    run(0..4, Focus::on(&[Feature::LowLoad], &[Fault::LostMajority]));
    run(0..4, Focus::on(&[Feature::Sharded, Feature::LowLoad], &[Fault::LostMajority]));
}

#[test]
fn a_script_commits_only_once_a_disk_has_it() {
    run(0..6, Focus::on(&[Feature::LowLoad], &[Fault::HeldScript]));
    // Its partition must not hold up the transactions of others meanwhile.
    run(0..6, Focus::on(&[Feature::Sharded, Feature::LowLoad], &[Fault::HeldScript]));
}

/// The time is checked in `outages::failover`.
#[test]
fn a_failover_takes_at_most_one_and_a_half_seconds() {
    let report = run(0..10, Focus::on(&[], &[Fault::Failover]));
    assert_eq!(counted(&report, "failovers"), 30);
    println!("a failover takes {} ms on average", counted(&report, "milliseconds that they took") / 30);
}

#[test]
#[ignore = "runs in .ci/long"]
fn a_large_cluster_survives_the_loss_of_a_zone() {
    let report = run(0..1, Focus::zones(25));
    assert_eq!(counted(&report, "completed rebalancings of zones"), 3);
    assert!(counted(&report, "commands answered") > 10 * counted(&report, "commands refused"));
}

#[test]
fn the_same_seed_is_the_same_run() {
    // The last one frees search indexes while memory is short.
    for seed in [0, 1, 2, 1_799_103_746_063] {
        let [first, second] = [(); 2].map(|()| simulate(seed, Focus::default(), None, true));
        if let Some((one, other)) = first.trace.iter().zip(&second.trace).find(|(one, other)| one != other) {
            panic!("seed {seed}: the runs diverge at {one:?} and {other:?}");
        }
        assert_eq!((first.trace.len(), first.digest), (second.trace.len(), second.digest), "seed {seed}");
    }
}
