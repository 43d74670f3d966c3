//! The faults of a run, one after another, as its plan lists them.

use super::cluster::Cluster;
use super::judge::Event;
use super::network::{NetworkConditions, below, chance};
use super::runtime::{ENV, MachineClock, Pid, Sim, current, ms, sleep, spawn_on};
use super::swarm::{Factors, factors};
use super::{
    absences, clocks, cluster_clients, full_cache, operator, outages, panics, power, pubsub, resizing, restarts,
    saved_keys, slowness, timed,
};
use larder_base::ids::{NodeNo, PartitionId};
use larder_base::topology::NodeState;
use larder_metadata::MetadataCommand;
use openraft::AsyncRuntime;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

factors! {
    /// A kind of fault. `swarm` says which features it needs, and what it cannot go with.
    Fault {
        /// A node is killed, and started again after a while.
        Crash: "crash", 65;
        /// Two nodes are killed at once.
        CrashTwo: "crash-two", 65;
        /// The coordinator of a transaction is killed between the commit and the release of the locks.
        CrashCoordinator: "crash-coordinator", 50;
        /// A process is stopped for a while; its clocks go on.
        Pause: "pause", 65;
        /// The coordinator of a transaction is paused while that holds locks. With migrations, keys then begin to move.
        PauseCoordinator: "pause-coordinator", 50;
        /// A node is paused between a request to its Raft group and the reply, and misses what follows the reply.
        PauseSender: "pause-sender", 50;
        /// A machine is suspended: monotonic time stands still, boot time goes on.
        Suspend: "suspend", 65;
        /// A process is paused repeatedly, briefly each time.
        Slow: "slow", 65;
        /// Messages from one node to another are dropped.
        CutOneWay: "cut-one-way", 65;
        /// Messages between two nodes are dropped in both directions.
        CutPair: "cut-pair", 65;
        /// A node is cut off from all others, one way or both.
        CutOff: "cut-off", 65;
        /// A leader is cut off while it has an entry in flight.
        CutLeader: "cut-leader", 65;
        /// A node is paused or cut off for longer than messages are kept for it, and may crash meanwhile.
        LongSilence: "long-silence", 20;
        /// A wall clock jumps.
        ClockJump: "clock-jump", 65;
        /// A machine's clocks run at another rate.
        ClockDrift: "clock-drift", 65;
        /// Leaders transfer their leadership.
        Transfer: "transfer", 65;
        /// A node transfers its leaderships, while it or another node hears nothing.
        DeafTransfer: "deaf-transfer", 65;
        /// Another node joins.
        Join: "join", 90;
        /// A node is drained.
        Drain: "drain", 90;
        /// Two nodes ask the metadata group for permission to stop, and are started again once they have stopped.
        Stop: "stop", 65;
        /// The metadata group gets another leader.
        MetadataElection: "directory-election", 65;
        /// Messages are delayed, lost and duplicated.
        Storm: "storm", 65;
        /// A node is killed and comes back at its address with an empty disk.
        LoseDisk: "lose-disk", 65;
        /// Nodes are killed and come back at other addresses: one, or all at once.
        Move: "move", 65;
        /// The disk of a node that is off is copied, and both machines are started.
        CopyDisk: "copy-disk", 65;
        /// All nodes are killed at once, when the cluster is at rest.
        PowerCut: "power-cut", 45;
        /// All nodes are killed at once, at any moment. One may come back so late that the others would continue
        /// without it.
        SuddenPowerCut: "sudden-power-cut", 35;
        /// A power cut, after which the files of one node are torn, damaged, missing or old.
        BadDisk: "bad-disk", 35;
        /// A power cut, after which the only intact disk with the last writes comes back late.
        LateDisk: "late-disk", 20;
        /// Two power cuts, of which the second strikes before replicas have saved the snapshots that they got.
        SecondPowerCut: "second-power-cut", 30;
        /// A node's disk is full for a while.
        FullDisk: "full-disk", 65;
        /// A node shuts down cleanly, whatever the others do, and is started again.
        Shutdown: "shutdown", 65;
        /// All nodes shut down cleanly, at about the same time.
        FullStop: "full-stop", 65;
        /// A node is killed, whatever the others do.
        Kill: "kill", 65;
        /// A leader is killed while it has an entry in flight.
        KillLeader: "kill-leader", 40;
        /// All nodes are killed but one that has missed the last writes.
        KillBesideLaggard: "kill-beside-laggard", 35;
        /// All nodes shut down cleanly, and are killed before their next checkpoint.
        KillAfterFullStop: "kill-after-full-stop", 25;
        /// One machine or all lose power, and with it what was not synced.
        Reboot: "reboot", 65;
        /// A node is killed, and its files are rolled back to a recent state.
        Rollback: "rollback", 20;
        /// All nodes are killed but one that has the effects of a script whose entry was lost.
        KillBesideScript: "kill-beside-script", 35;
        /// Handlers panic at a leader, a follower or all replicas: before, in the middle of or after their change.
        Panic: "panic", 110;
        /// A handler panics at all followers, and one of them takes over.
        FollowersPanic: "followers-panic", 25;
        /// A handler panics only when a restarted node executes its command again.
        ReplayPanic: "replay-panic", 35;
        /// A command panics inside the keyspace, which ends each process that executes it.
        FatalPanic: "fatal-panic", 35;
        /// Handlers panic at all replicas, or at all but one, while the keys are merged and split again.
        MergePanic: "merge-panic", 25;
        /// An operator merges the keys of all partitions, and splits them again.
        Merge: "merge", 70;
        /// An upgrade from the last release is finished, in either mode.
        FinishUpgrade: "finish-upgrade", 60;
        /// Values that cannot be evicted fill the memory for a while.
        FullMemory: "full-memory", 100;
        /// One node of a settled cluster is killed, paused or cut off for long.
        NodeOutage: "node-outage", 10;
        /// The same, just after a replica that may succeed it has restarted.
        OutageAfterRestart: "outage-after-restart", 10;
        /// Two nodes are paused for long, so that some partitions have no majority.
        MajorityOutage: "majority-outage", 10;
        /// All nodes of a settled cluster shut down cleanly.
        PlannedOutage: "planned-outage", 10;
        /// All nodes write a coordinated checkpoint, and then crash without a write-ahead log.
        TotalOutage: "total-outage", 10;
        /// Saved keys move with their replicas and between partitions, while nodes save, restart and crash.
        SavedKeys: "saved-keys", 25;
        /// One node of three is killed, and every partition must soon take writes again.
        Failover: "failover", 12;
        /// Nodes are away for a long time while others come and go.
        Absence: "absence", 35;
        /// One node of a full cache has trouble, which the clients of the others must not notice.
        FullCache: "full-cache", 25;
        /// Nodes fail while a replica has discarded its stale items for a snapshot.
        InterruptedResync: "interrupted-resync", 15;
        /// An operator cordons a node, and uncordons it after a while.
        Cordon: "cordon", 65;
        /// One node is short of CPU, has a lossy link or a slow disk, or is cordoned. The others must not be slowed.
        SlowNode: "slow-node", 12;
        /// All nodes are equally slow, or one is far away. None may be judged slow.
        EvenDelays: "even-delays", 5;
        /// Partitions lose their majority. Their commands must fail at once, and work soon after its return.
        LostMajority: "lost-majority", 10;
        /// Leaders and the mode change, and nodes join, restart and are drained, while cluster clients follow MOVED.
        PlannedChanges: "planned-changes", 10;
        /// Any number of wall clocks are far ahead or behind for a while, and are then corrected.
        WrongClocks: "wrong-clocks", 20;
        /// A script waits for a checkpoint, since one voter is away and the other two have just got snapshots.
        HeldScript: "held-script", 5;
        /// A full cache splits its one partition for a fourth and a fifth node, and merges again. Nodes may crash.
        Resize: "resize", 300;
    }
}

/// Restarts that ignore majorities.
pub const RESTART_FAULTS: &[Fault] = &[
    Fault::Shutdown,
    Fault::FullStop,
    Fault::Kill,
    Fault::KillLeader,
    Fault::KillBesideLaggard,
    Fault::KillAfterFullStop,
    Fault::Reboot,
    Fault::Rollback,
    Fault::KillBesideScript,
];

/// Faults that only a WAL lets a cluster survive.
pub const DISK_FAULTS: &[Fault] =
    &[Fault::PowerCut, Fault::SuddenPowerCut, Fault::SecondPowerCut, Fault::BadDisk, Fault::LateDisk, Fault::FullDisk];

pub const PANICS: &[Fault] = &[Fault::Panic, Fault::FollowersPanic, Fault::ReplayPanic, Fault::FatalPanic];

/// Scenarios that bring their own workload of contended transfers.
pub const OUTAGES: &[Fault] =
    &[Fault::NodeOutage, Fault::OutageAfterRestart, Fault::MajorityOutage, Fault::PlannedOutage, Fault::TotalOutage];

/// Kinds that are the only one of their run.
pub const SCENARIOS: &[Fault] = &[
    Fault::NodeOutage,
    Fault::OutageAfterRestart,
    Fault::MajorityOutage,
    Fault::PlannedOutage,
    Fault::TotalOutage,
    Fault::SavedKeys,
    Fault::Failover,
    Fault::Absence,
    Fault::FullCache,
    Fault::InterruptedResync,
    Fault::SlowNode,
    Fault::EvenDelays,
    Fault::LostMajority,
    Fault::PlannedChanges,
    Fault::WrongClocks,
    Fault::HeldScript,
    Fault::Resize,
];

/// Scenarios that bound how long commands take.
pub const DELAYS: &[Fault] = &[Fault::SlowNode, Fault::EvenDelays, Fault::LostMajority];

/// Scenarios that fill a larger memory with their own keys.
pub const FULL_CACHES: &[Fault] = &[Fault::FullCache, Fault::InterruptedResync, Fault::Resize];

/// The faults of a run.
#[derive(Debug, Clone)]
pub struct Plan {
    /// In the order in which they are injected.
    pub faults: Vec<Fault>,
    /// Longest pause between two faults.
    pub pause_ms_max: u64,
    /// Maximum number of machines: [`Fault::Join`] adds none beyond.
    pub machines_max: usize,
    /// Whether keys may migrate.
    pub migrates: bool,
    /// How the network behaves while there is no storm.
    pub conditions: NetworkConditions,
}

/// Injects the faults, and returns the kinds that have struck. One does not if the cluster could not survive it.
pub async fn run(cluster: &Arc<Cluster>, plan: &Plan) -> Factors {
    let (mut struck, recorded) = (Factors::default(), &cluster.network.counters.fault);
    for fault in &plan.faults {
        sleep(ms(below(plan.pause_ms_max + 1))).await;
        if cluster.network.judge.is_broken() {
            break;
        }
        let before = recorded.get();
        inject(cluster, *fault, plan).await;
        if recorded.get() > before {
            struck = struck.union(Factors::of(&[], &[*fault]));
        }
    }
    struck
}

/// Notes that a fault strikes. Every kind must call it.
pub(super) fn record_fault(cluster: &Cluster, what: impl AsRef<str>) {
    cluster.network.counters.fault.add(1);
    cluster.network.judge.on_event(&Event::Fault(what.as_ref()));
}

/// Whether every partition keeps a running majority if this node dies as well. The loss of a majority is left to
/// [`Fault::CrashTwo`], unless losses are tolerated.
fn tolerates_crash(cluster: &Cluster, no: NodeNo) -> bool {
    let state = cluster.metadata.latest_state();
    let nodes = cluster.network.nodes();
    state.tolerates_loss()
        || state.partitions.iter().zip(0..).all(|(record, id)| {
            let others = nodes.iter().filter(|node| node.member.me.node != no);
            let runs: BTreeSet<_> = others.map(|node| node.member.replicas.replica(PartitionId(id))).collect();
            [Some(&record.voters), record.planned.as_ref()].into_iter().flatten().all(|voters| {
                let left =
                    voters.iter().filter(|replica| runs.contains(replica) && !state.is_dead(record, **replica)).count();
                voters.len() >= 3 && left > voters.len() / 2
            })
        })
}

/// Whether the metadata group lists a node that does not run. One more loss could then cost the metadata group its
/// majority, without which it decides nothing.
fn is_being_replaced(cluster: &Cluster) -> bool {
    let state = cluster.metadata.latest_state();
    let running: BTreeSet<NodeNo> = cluster.running().into_iter().map(|(_, no)| no).collect();
    state.nodes.keys().any(|no| !running.contains(no))
}

/// Whether the metadata group keeps a majority if this node loses its log.
fn metadata_tolerates_loss_of(cluster: &Cluster, no: NodeNo) -> bool {
    let (voters, _) = cluster.metadata.members();
    2 * voters.iter().filter(|voter| **voter != no).count() > voters.len()
}

fn some_node(cluster: &Cluster) -> Option<(usize, NodeNo, Pid)> {
    let running = cluster.running();
    let (index, no) = *running.get(below(running.len() as u64) as usize)?;
    Some((index, no, cluster.pid(index)?))
}

async fn inject(cluster: &Arc<Cluster>, fault: Fault, plan: &Plan) {
    let Some((index, no, pid)) = some_node(cluster) else { return };
    match fault {
        Fault::Crash => crash_one(cluster, index, no),
        Fault::CrashTwo => crash_two(cluster, index, no).await,
        Fault::Pause => pause(cluster, no, pid),
        Fault::PauseCoordinator => timed::pause_coordinator(cluster, plan.migrates).await,
        Fault::PauseSender => timed::pause_sender(cluster).await,
        Fault::CrashCoordinator => timed::crash_coordinator(cluster).await,
        // A machine that is suspended already cannot be suspended again.
        Fault::Suspend if current().clock_of(pid, |clock, _| clock.suspended_at_ns.is_some()) => {}
        Fault::Suspend => suspend(cluster, no, pid),
        Fault::Slow => slow_down(cluster, no, pid),
        Fault::CutOneWay | Fault::CutPair | Fault::CutOff => cut(cluster, fault, no),
        Fault::CutLeader => timed::cut_off(cluster).await,
        Fault::LongSilence => pubsub::silence(cluster, index, no, pid).await,
        Fault::ClockJump => clocks::jump(cluster, no, pid),
        Fault::ClockDrift => clocks::drift(cluster, no, pid),
        Fault::Transfer => transfer(cluster),
        Fault::DeafTransfer => timed::transfer_deafly(cluster).await,
        Fault::Join => join(cluster, plan),
        Fault::Drain => drain(cluster, no),
        Fault::Stop => stop_two(cluster),
        Fault::MetadataElection => depose_metadata_leader(cluster),
        Fault::LoseDisk => lose_disk(cluster, index, no),
        Fault::Move => move_away(cluster, index),
        Fault::CopyDisk => copy_disk(cluster, index, no),
        Fault::PowerCut => power::cut_at_rest(cluster).await,
        Fault::SuddenPowerCut => power::cut_suddenly(cluster, plan.faults.contains(&Fault::Merge)).await,
        Fault::BadDisk => power::spoil_disk(cluster, index, no).await,
        Fault::LateDisk => power::delay_last_disk(cluster).await,
        Fault::HeldScript => power::hold_script(cluster).await,
        Fault::SecondPowerCut => power::cut_twice(cluster).await,
        Fault::FullDisk => power::fill_disk(cluster, index, no),
        Fault::Shutdown => restarts::restart(cluster, index, no, ms(0), restarts::downtime()),
        Fault::FullStop if chance(300) => timed::stop_all(cluster).await,
        Fault::FullStop => restarts::restart_all(cluster),
        Fault::Kill => restarts::kill(cluster, index, no),
        Fault::KillLeader => timed::kill(cluster).await,
        Fault::KillBesideLaggard => restarts::kill_beside_laggard(cluster, no).await,
        Fault::KillAfterFullStop => restarts::kill_after_full_stop(cluster).await,
        Fault::Reboot => restarts::reboot(cluster, index),
        Fault::Rollback => restarts::roll_back(cluster, index, no).await,
        Fault::KillBesideScript => restarts::kill_beside_script(cluster).await,
        Fault::Panic | Fault::FollowersPanic | Fault::ReplayPanic => panics::inject(cluster, fault).await,
        Fault::FatalPanic => panics::inject(cluster, fault).await,
        Fault::MergePanic => panics::during_merge(cluster).await,
        Fault::Merge => operator::merge_and_split(cluster),
        Fault::FinishUpgrade => super::upgrade::finish(cluster).await,
        Fault::FullMemory => operator::fill_memory(cluster).await,
        Fault::NodeOutage => outages::of_a_settled_node(cluster, index, no).await,
        Fault::OutageAfterRestart => outages::after_restart(cluster, index, no).await,
        Fault::MajorityOutage => outages::of_a_majority(cluster).await,
        Fault::PlannedOutage => outages::planned(cluster).await,
        Fault::TotalOutage => outages::total(cluster, index).await,
        Fault::SavedKeys => saved_keys::run(cluster, plan).await,
        Fault::Failover => outages::failover(cluster, index, no).await,
        Fault::Absence => absences::run(Arc::clone(cluster)).await,
        Fault::FullCache => full_cache::trouble_at_one_node(cluster, index, no).await,
        Fault::InterruptedResync => full_cache::interrupt_resync(cluster, index, no).await,
        Fault::Resize => resizing::run(cluster).await,
        Fault::Cordon => slowness::cordon_for_a_while(cluster, no),
        Fault::SlowNode => slowness::of_one_node(cluster, index, no).await,
        Fault::EvenDelays => slowness::even_delays(cluster, index, no).await,
        Fault::LostMajority => outages::fail_fast(cluster).await,
        Fault::PlannedChanges => cluster_clients::planned_changes(cluster).await,
        Fault::WrongClocks => clocks::wrong_for_a_while(cluster).await,
        Fault::Storm => storm(cluster, plan),
    }
}

fn depose_metadata_leader(cluster: &Cluster) {
    record_fault(cluster, "the metadata group gets another leader");
    cluster.metadata.depose(cluster.metadata.leader());
}

pub(super) fn crash_one(cluster: &Arc<Cluster>, index: usize, no: NodeNo) {
    if tolerates_crash(cluster, no) {
        cluster.network.counters.crash.add(1);
        crash(cluster, index, no, ms(below(1500)));
    }
}

async fn crash_two(cluster: &Arc<Cluster>, index: usize, no: NodeNo) {
    let Some((other, other_no, _)) = some_node(cluster).filter(|(other, ..)| *other != index) else { return };
    cluster.network.counters.crash_double.add(1);
    crash(cluster, index, no, ms(below(1500)));
    sleep(ms(below(50))).await;
    crash(cluster, other, other_no, ms(below(1500)));
}

pub(super) fn pause(cluster: &Cluster, no: NodeNo, pid: Pid) {
    cluster.network.counters.pause.add(1);
    let time = ms(50 + below(2500));
    record_fault(cluster, format!("node {no} is paused for {time:?}"));
    current().pause(pid);
    spawn_on(ENV, async move {
        sleep(time).await;
        current().resume(pid);
    });
}

fn suspend(cluster: &Cluster, no: NodeNo, pid: Pid) {
    cluster.network.counters.suspend.add(1);
    let time = ms(50 + below(2500));
    record_fault(cluster, format!("the machine of node {no} is suspended for {time:?}"));
    current().pause(pid);
    current().set_clock(pid, MachineClock::suspend);
    spawn_on(ENV, async move {
        sleep(time).await;
        current().set_clock(pid, MachineClock::resume);
        current().resume(pid);
    });
}

fn slow_down(cluster: &Cluster, no: NodeNo, pid: Pid) {
    cluster.network.counters.slow.add(1);
    record_fault(cluster, format!("node {no} is slow"));
    spawn_on(ENV, async move {
        for _ in 0..40 {
            current().pause(pid);
            sleep(ms(5 + below(40))).await;
            current().resume(pid);
            sleep(ms(1 + below(5))).await;
        }
    });
}

fn join(cluster: &Arc<Cluster>, plan: &Plan) {
    if cluster.machine_count() < plan.machines_max {
        cluster.network.counters.join.add(1);
        record_fault(cluster, "a machine joins");
        cluster.add_machine(MachineClock::default());
    }
}

fn lose_disk(cluster: &Arc<Cluster>, index: usize, no: NodeNo) {
    if tolerates_crash(cluster, no) && !is_being_replaced(cluster) && metadata_tolerates_loss_of(cluster, no) {
        cluster.network.counters.disk_lost.add(1);
        record_fault(cluster, format!("node {no} loses its disk"));
        crash(cluster, index, no, ms(below(1500)));
        cluster.lose_disk(index);
        cluster.network.judge.on_event(&Event::StateLost(no));
    }
}

fn move_away(cluster: &Arc<Cluster>, index: usize) {
    cluster.network.counters.moved.add(1);
    let all = chance(200);
    for (index, no) in cluster.running().into_iter().filter(|(other, _)| all || *other == index) {
        if all || tolerates_crash(cluster, no) {
            crash(cluster, index, no, ms(below(1500)));
            cluster.move_away(index);
        }
    }
}

fn copy_disk(cluster: &Arc<Cluster>, index: usize, no: NodeNo) {
    if tolerates_crash(cluster, no) {
        cluster.network.counters.disk_copied.add(1);
        crash(cluster, index, no, ms(below(1500)));
        let replica = cluster.copy_disk(index);
        record_fault(cluster, format!("the disk of node {no} is copied"));
        let cluster = Arc::clone(cluster);
        spawn_on(ENV, async move {
            sleep(ms(below(1500))).await;
            cluster.boot(replica);
        });
    }
}

fn storm(cluster: &Cluster, plan: &Plan) {
    cluster.network.counters.storm.add(1);
    record_fault(cluster, "a storm");
    let bad = NetworkConditions { delay_us_max: 8_000, late_permille: 60, lost_permille: 80, doubled_permille: 60 };
    cluster.network.set_conditions(bad);
    let (network, conditions) = (Arc::clone(&cluster.network), plan.conditions);
    spawn_on(ENV, async move {
        sleep(ms(200 + below(1500))).await;
        network.set_conditions(conditions);
    });
}

pub(super) fn crash(cluster: &Arc<Cluster>, index: usize, no: NodeNo, off: Duration) {
    record_fault(cluster, format!("node {no} is killed, and comes back after {off:?}"));
    cluster.kill(index);
    let cluster = Arc::clone(cluster);
    spawn_on(ENV, async move {
        sleep(off).await;
        cluster.boot(index);
    });
}

fn cut(cluster: &Arc<Cluster>, fault: Fault, no: NodeNo) {
    let others: Vec<NodeNo> = others(cluster, no).collect();
    let Some(other) = others.get(below(others.len() as u64) as usize).copied() else { return };
    let counters = &cluster.network.counters;
    let (counter, ways): (_, Vec<(NodeNo, NodeNo)>) = match fault {
        Fault::CutOneWay => (&counters.cut_one_way, vec![(no, other)]),
        Fault::CutPair => (&counters.cut_pair, vec![(no, other), (other, no)]),
        _ => {
            let (out, back) = [(true, true), (true, false), (false, true)][below(3) as usize];
            let out = others.iter().filter(|_| out).map(|other| (no, *other));
            let back = others.iter().filter(|_| back).map(|other| (*other, no));
            (&counters.cut_off, out.chain(back).collect())
        }
    };
    counter.add(1);
    cut_for(cluster, ways, ms(50 + below(3000)));
}

/// The running nodes except one.
pub(super) fn others(cluster: &Cluster, no: NodeNo) -> impl Iterator<Item = NodeNo> + use<> {
    cluster.running().into_iter().map(|(_, other)| other).filter(move |other| *other != no)
}

pub(super) fn both_ways(no: NodeNo, others: impl Iterator<Item = NodeNo>) -> Vec<(NodeNo, NodeNo)> {
    others.flat_map(|other| [(no, other), (other, no)]).collect()
}

pub(super) fn cut_for(cluster: &Cluster, ways: Vec<(NodeNo, NodeNo)>, time: Duration) {
    record_fault(cluster, format!("cut for {time:?}: {ways:?}"));
    ways.iter().for_each(|(from, to)| cluster.network.cut(*from, *to));
    let network = Arc::clone(&cluster.network);
    spawn_on(ENV, async move {
        sleep(time).await;
        ways.iter().for_each(|(from, to)| network.mend(*from, *to));
    });
}

pub(super) fn transfer(cluster: &Cluster) {
    for node in cluster.network.nodes() {
        if chance(500) {
            cluster.network.counters.transfer.add(1);
            record_fault(cluster, format!("node {} hands its leaderships over", node.member.me.node));
            spawn_on(node.pid, async move {
                node.member.replicas.hand_over().await;
            });
        }
    }
}

pub(super) fn drain(cluster: &Arc<Cluster>, no: NodeNo) {
    let state = cluster.metadata.latest_state();
    let up = state.nodes.values().filter(|node| node.state == NodeState::Up).count();
    if up < 4 || state.nodes.get(&no).is_none_or(|node| node.state != NodeState::Up) {
        return;
    }
    cluster.network.counters.drain.add(1);
    record_fault(cluster, format!("node {no} is drained"));
    let metadata = Arc::clone(&cluster.metadata);
    spawn_on(ENV, async move {
        let command = |state| MetadataCommand::SetNodeState { no, state };
        let _ = metadata.propose(None, command(NodeState::Draining)).await;
        if chance(300) {
            sleep(ms(below(1500))).await;
            // Refused if the node has left by now.
            let _ = metadata.propose(None, command(NodeState::Up)).await;
        }
    });
}

fn stop_two(cluster: &Arc<Cluster>) {
    record_fault(cluster, "two nodes ask for the stop permit");
    for (index, no) in cluster.running().into_iter().take(2) {
        let cluster = Arc::clone(cluster);
        cluster.stops.fetch_add(1, Ordering::Relaxed);
        spawn_on(ENV, async move {
            stop(Arc::clone(&cluster), index, no).await;
            cluster.stops.fetch_sub(1, Ordering::Relaxed);
        });
    }
}

/// Like `ClusterNode::prepare_stop`: the node asks for permission to stop, hands its leaderships over, and ends its
/// process. Then it is started again, as an orchestrator does in a rolling restart.
async fn stop(cluster: Arc<Cluster>, index: usize, no: NodeNo) {
    let Some(node) = cluster.node(index) else { return };
    let (asked, pid) = (Arc::clone(&cluster), node.pid);
    let (leave, granted) = tokio::sync::oneshot::channel();
    spawn_on(pid, async move {
        for _ in 0..30 {
            let state = asked.metadata.state(no);
            let settled = |other: &NodeNo| {
                let runs = asked.network.node(*other).map(|node| node.member.me.incarnation);
                let is_known =
                    runs.is_some_and(|runs| state.nodes.get(other).is_some_and(|node| node.incarnation == runs));
                is_known && state.is_settled(*other) && asked.network.is_linked(no, *other)
            };
            let unavailable: BTreeSet<NodeNo> =
                state.nodes.keys().copied().filter(|other| *other != no && !settled(other)).collect();
            let command = MetadataCommand::AcquireStop { replica: node.member.me, unavailable };
            if asked.metadata.propose(Some(no), command).await.is_ok() {
                for _ in 0..20 {
                    if node.member.replicas.hand_over().await {
                        break;
                    }
                    sleep(ms(50)).await;
                }
                let _ = leave.send(());
                return;
            }
            sleep(ms(100)).await;
        }
    });
    let granted = matches!(Sim::timeout(ms(8_000), granted).await, Ok(Ok(())));
    if granted && cluster.pid(index) == Some(pid) {
        cluster.network.counters.stop.add(1);
        cluster.network.judge.on_event(&Event::StopsWithPermit(no));
        restarts::shut_down(&cluster, index).await;
        sleep(ms(100 + below(500))).await;
        cluster.boot(index);
    }
}
