//! A real cluster whose nodes are killed under a load with a checked history.

use cluster_tests::process::{Cluster, Load, every_slot_writable};
use std::time::{Duration, Instant};

/// Number of clients of a load.
const CLIENTS: u32 = 8;
/// Acknowledged operations in each phase of a test.
const PHASE: u64 = 2_000;
/// The promised upper bound after a crash; printed beside the measurement.
const FAILOVER_PROMISE: Duration = Duration::from_millis(1500);
/// The asserted upper bound: the promise, plus a margin for a machine that runs other tests at the same time.
const FAILOVER_LIMIT: Duration = Duration::from_secs(6);
/// The longest wait for rebalancing and for clean shutdowns.
const MOVE_LIMIT: Duration = Duration::from_secs(60);

#[test]
fn kill_9_of_the_foremost_leader_loses_nothing_and_it_comes_back() {
    let mut cluster = Cluster::start(3, &[]);
    let load = Load::start(cluster.addresses(), CLIENTS);
    load.progress(PHASE);

    let victim = cluster.foremost_leader();
    let killed = Instant::now();
    cluster[victim].kill();
    load.set_addresses(cluster.addresses());
    let survivor = cluster.addresses()[0];
    let took = every_slot_writable(survivor, killed, FAILOVER_LIMIT);
    eprintln!(
        "kill -9 of {}: every slot took writes again after {took:?} (promise: {FAILOVER_PROMISE:?})",
        cluster[victim].name()
    );
    load.progress(PHASE);

    cluster[victim].start_again();
    let ready = cluster[victim].wait_ready(MOVE_LIMIT);
    eprintln!("{} was a full member again after {ready:?}", cluster[victim].name());
    load.set_addresses(cluster.addresses());
    load.progress(PHASE);

    // A full member must be able to carry the cluster through the loss of another node.
    let second = (victim + 1) % 3;
    let killed = Instant::now();
    cluster[second].kill();
    load.set_addresses(cluster.addresses());
    let took = every_slot_writable(cluster[victim].address(), killed, FAILOVER_LIMIT);
    eprintln!("kill -9 of {}: every slot took writes again after {took:?}", cluster[second].name());
    load.progress(PHASE);

    let report = load.stop();
    eprintln!("{report}");
    report.verify(cluster[victim].address());
}
