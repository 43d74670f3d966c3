//! Simulated clusters keep every invariant, and the same seed gives the same run.

#![allow(clippy::print_stdout)]

use cluster_tests::simulation::runner::Report;
use cluster_tests::simulation::{Fault, Kind, OUTAGES, runner, simulate};
use std::ops::Range;

/// The seeds that a test runs: those of the environment variable `name`, as A..B, or else `otherwise`.
fn seeds(name: &str, otherwise: Range<u64>) -> Range<u64> {
    let Ok(text) = std::env::var(name) else { return otherwise };
    let parse = |part: &str| part.parse().unwrap_or_else(|_| panic!("{name} is A..B"));
    let (from, to) = text.split_once("..").unwrap_or_else(|| panic!("{name} is A..B"));
    parse(from)..parse(to)
}

/// Runs seeds of a kind and fails with the first one that violates an invariant. `option` selects the kind on the
/// command line, for the message.
fn run(seeds: Range<u64>, kind: Kind<'_>, option: &str) -> Report {
    let threads = std::thread::available_parallelism().map_or(2, usize::from);
    let report = runner::run(seeds, kind, threads, None, 1);
    println!("{}{} seeds, {:.1} a second", report.counters, report.seeds, report.seeds_per_second());
    if let Some((seed, run)) = report.failed.first() {
        let violation = run.violation.as_ref().expect("it failed");
        panic!(
            "seed {seed}: {violation}\nreplay: cargo run --profile test -p cluster-tests -- simulate{option} --seeds {seed} \
             --trace"
        );
    }
    report
}

fn counted(report: &Report, text: &str) -> u64 {
    let counter = report.counters.all().into_iter().find(|(name, _)| *name == text);
    counter.unwrap_or_else(|| panic!("the simulation has no counter {text:?}")).1
}

#[test]
fn invariants_hold() {
    let report = run(seeds("LARDER_SEEDS", 0..700), Kind::Short(&[]), "");
    assert!(
        counted(&report, "commands answered") > 4 * counted(&report, "commands refused"),
        "the clusters served hardly more than they refused"
    );
    assert!(counted(&report, "transactions on several lists") > 1000, "hardly any transaction used several lists");
    assert!(counted(&report, "clusters with merged partitions") > 0, "no command needed keys of several partitions");
    assert!(counted(&report, "clusters that were split again") > 0, "no operator split them again");
}

#[test]
fn invariants_hold_through_long_absences() {
    let report = run(seeds("LARDER_LONG_SEEDS", 0..50), Kind::Long, " --long");
    assert!(
        counted(&report, "commands answered") > counted(&report, "commands refused"),
        "the clusters served less than they refused"
    );
    assert!(counted(&report, "nodes whose replicas were rebuilt") > 0, "no node was away for long");
}

#[test]
fn distributed_transactions_are_strictly_serializable() {
    let report = run(seeds("LARDER_SPREAD_SEEDS", 0..36), Kind::Spread(&[]), " --spread");
    let answered = counted(&report, "commands on groups of keys answered");
    assert!(answered > 10 * counted(&report, "commands on groups of keys refused"), "many commands were refused");
    assert!(answered > 1000 && counted(&report, "transactions on several lists") > 1000, "hardly any transactions");
    assert!(counted(&report, "clusters that were split again") > 0, "no operator merged and split the keys");
    assert_eq!(counted(&report, "histories that were not decided"), 0);
}

/// The seed draws the persistence mode.
#[test]
fn distributed_transactions_survive_restarts() {
    let faults = [Fault::FullStop, Fault::Shutdown, Fault::Kill, Fault::Reboot];
    let option = " --spread --faults full-stop,shutdown,kill,reboot";
    let report = run(seeds("LARDER_SPREAD_SEEDS", 0..5), Kind::Spread(&faults), option);
    for event in ["clean shutdowns", "transactions on several lists", "commands on groups of keys answered"] {
        assert!(counted(&report, event) > 10, "{event}");
    }
}

#[test]
fn keys_migrate_under_all_faults() {
    let restarts = [Fault::Migrations, Fault::FullStop, Fault::Shutdown, Fault::Kill, Fault::Reboot];
    for (faults, count) in [
        (&restarts[..1], 16),
        (&restarts, 2),
        (&[Fault::Migrations, Fault::PlannedOutage], 2),
        (&[Fault::Migrations, Fault::FullMemory], 8),
    ] {
        let option =
            format!(" --spread --faults {}", faults.iter().map(|fault| fault.name()).collect::<Vec<_>>().join(","));
        let report = run(seeds("LARDER_SPREAD_SEEDS", 0..count), Kind::Spread(faults), &option);
        assert!(
            counted(&report, "listings of all keys") > 0
                && (count < 10
                    || counted(&report, "keys that migrated") > 500 && counted(&report, "merges by load") > 0),
            "{faults:?}"
        );
    }
}

#[test]
fn a_large_cluster_survives_the_loss_of_a_zone() {
    let report = run(0..1, Kind::Zones(25), " --zones 25");
    assert_eq!(counted(&report, "completed rebalancings of zones"), 3);
    assert!(counted(&report, "commands answered") > 10 * counted(&report, "commands refused"));
}

#[test]
fn contended_transfers_survive_outages() {
    for (fault, count) in OUTAGES.into_iter().zip([12, 2, 4, 4]) {
        let option = format!(" --spread --faults {}", fault.name());
        let report = run(seeds("LARDER_SPREAD_SEEDS", 0..count), Kind::Spread(&[fault]), &option);
        assert!(counted(&report, "transfers between accounts") > 10 * count, "{fault:?}");
        assert_eq!(counted(&report, "coordinated checkpoints") > 0, fault == Fault::TotalOutage);
    }
}

#[test]
fn a_full_node_releases_its_locks() {
    let option = " --spread --faults full-memory";
    let report = run(seeds("LARDER_SPREAD_SEEDS", 0..2), Kind::Spread(&[Fault::FullMemory]), option);
    assert!(counted(&report, "times that memory was full") > 0);
}

/// All nodes write a WAL, and are repeatedly killed at once.
#[test]
fn acknowledged_writes_survive_power_cuts() {
    let faults = [Fault::PowerCut, Fault::Crash, Fault::Transfer];
    let option = " --faults power-cut,crash,transfer";
    let report = run(seeds("LARDER_POWER_SEEDS", 0..50), Kind::Short(&faults), option);
    let (cuts, losses) = (counted(&report, "power cuts"), counted(&report, "partitions that may lack writes"));
    assert!(cuts > 30 && losses == 0, "{cuts} power cuts, {losses} losses");
}

/// Power is cut at any moment, also during snapshot transfers; two nodes of three crash; a node comes back late; a disk
/// is full.
#[test]
fn acknowledged_writes_survive_any_crash() {
    let faults = [Fault::SuddenPowerCut, Fault::CrashTwo, Fault::CutOff, Fault::FullDisk, Fault::Stop];
    let option = " --faults sudden-power-cut,crash-two,cut-off,full-disk,stop";
    let report = run(seeds("LARDER_POWER_SEEDS", 0..50), Kind::Short(&faults), option);
    for fault in ["power cuts", "of them with a node that came back late", "full disks"] {
        assert!(counted(&report, fault) > 3, "{fault}");
    }
}

#[test]
fn acknowledged_writes_survive_a_bad_disk() {
    let report = run(seeds("LARDER_POWER_SEEDS", 0..30), Kind::Short(&[Fault::BadDisk]), " --faults bad-disk");
    assert!(counted(&report, "of them with torn, damaged, missing or old files") > 50);
}

/// The seed draws the persistence mode.
#[test]
fn a_majority_of_states_is_enough() {
    use Fault::{CutOff, FullStop, Join, Kill, KillBesideScript, Pause, Reboot, Shutdown};
    let faults = [Shutdown, FullStop, Kill, Reboot, Pause, CutOff, Join, KillBesideScript];
    let option = " --faults shutdown,full-stop,kill,reboot,pause,cut-off,join,kill-beside-script";
    let report = run(seeds("LARDER_RESTART_SEEDS", 0..80), Kind::Short(&faults), option);
    for event in ["clean shutdowns", "machines that lost power", "starts in which replicas kept their ids"] {
        assert!(counted(&report, event) > 50, "{event}");
    }
}

#[test]
fn a_disk_that_was_rolled_back_is_found_out() {
    let report = run(seeds("LARDER_RESTART_SEEDS", 0..20), Kind::Short(&[Fault::Rollback]), " --faults rollback");
    assert!(counted(&report, "disks rolled back") > 10);
}

#[test]
fn the_same_seed_is_the_same_run() {
    for (seed, kind) in [(3, Kind::Short(&[])), (42, Kind::Short(&[])), (3, Kind::Long), (3, Kind::Spread(&[]))] {
        let (first, second) = (simulate(seed, kind, true), simulate(seed, kind, true));
        if let Some(at) = first.trace.iter().zip(&second.trace).position(|(a, b)| a != b) {
            panic!(
                "seed {seed}, {kind:?}: runs diverge at event {at}: {:?} and {:?}",
                first.trace[at], second.trace[at]
            );
        }
        assert_eq!((first.trace.len(), first.digest), (second.trace.len(), second.digest), "seed {seed}, {kind:?}");
    }
}

#[test]
fn no_value_is_older_than_an_acknowledged_invalidation() {
    let restarts = [Fault::Leases, Fault::Kill, Fault::Reboot, Fault::Shutdown];
    let migrations = [Fault::Leases, Fault::Migrations];
    for (kind, count) in [
        (Kind::Short(&restarts[..1]), 12),
        (Kind::Spread(&restarts[..1]), 8),
        (Kind::Spread(&restarts), 2),
        (Kind::Spread(&migrations), 2),
    ] {
        let (Kind::Short(faults) | Kind::Spread(faults)) = kind else { continue };
        let spread = if matches!(kind, Kind::Spread(_)) { " --spread" } else { "" };
        let names: Vec<_> = faults.iter().map(|fault| fault.name()).collect();
        let report = run(seeds("LARDER_SEEDS", 0..count), kind, &format!("{spread} --faults {}", names.join(",")));
        assert!(counted(&report, "reads of values that were computed under a lease") > 100, "{kind:?}");
        assert!(counted(&report, "void tokens") > 10, "{kind:?}");
    }
}

#[test]
fn with_one_replica_a_lost_key_is_a_miss_and_never_stale() {
    let cuts = [Fault::OneReplica, Fault::CutOff, Fault::Pause, Fault::Join, Fault::Drain];
    let restarts = [Fault::OneReplica, Fault::Kill, Fault::Reboot, Fault::Shutdown, Fault::CutOff];
    for faults in [&cuts[..1], &cuts, &restarts] {
        let option = format!(" --faults {}", faults.iter().map(|fault| fault.name()).collect::<Vec<_>>().join(","));
        let report = run(seeds("LARDER_SEEDS", 0..25), Kind::Short(faults), &option);
        assert!(counted(&report, "partitions that may lack writes") > 5, "{option}");
    }
}
