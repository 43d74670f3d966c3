//! Failovers, and outages under contended transfers. Each strikes a settled cluster and overlaps no other fault, so
//! more is promised than under arbitrary faults.

use super::bank::Bank;
use super::client::PORT;
use super::cluster::Cluster;
use super::extras::ask_words;
use super::faults::{crash, record_fault};
use super::invariants::partition_of;
use super::network::below;
use super::node::Node;
use super::protected;
use super::restarts::shut_down;
use super::runtime::{Pid, current, ms, sleep, spawn_on};
use crate::process::Value;
use futures::FutureExt;
use futures::future::join_all;
use larder_base::ids::{NodeNo, PartitionId};
use larder_cluster::disks::CheckpointUrgency;
use larder_keyspace::transactions::LockMode;
use larder_replication::partition::Role;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// How long the failure of one node may hold up a client of another.
const LATENCY_MS_MAX: u64 = 3_000;
/// The promised failover time. Clients of transfers go on for this long after a failure.
const FAILOVER_MS: u64 = 1_500;
/// Longer than any lock may be held.
const OUTAGE_MS: u64 = 6_000;

/// Kills one node of three. A write to any partition, sent to either of the others at that moment, must be acknowledged
/// within the failover time, unless memory is full of keys that may not be evicted.
pub(super) async fn failover(cluster: &Arc<Cluster>, index: usize, no: NodeNo) {
    let (state, killed_ns) = (cluster.metadata.latest_state(), current().now_ns());
    let keys = (0..200).map(|number| format!("failover{number}"));
    let keys: BTreeMap<_, _> = keys.map(|key| (partition_of(&key, &state), key)).collect();
    record_fault(cluster, format!("node {no} is killed"));
    cluster.kill(index);
    let lines: Vec<_> =
        cluster.network.nodes().iter().flat_map(|node| keys.values().map(|key| (node.connect(PORT), key))).collect();
    let writes = lines.into_iter().map(|(mut line, key)| async move {
        let set = vec!["SET".into(), key.clone(), "1".into()];
        let (reply, _, returned_ns) = ask_words(cluster, &mut line, &[set], OUTAGE_MS).await;
        let took_ms = (returned_ns - killed_ns).div_ceil(1_000_000);
        let is_right = match reply.as_deref() {
            Some([Value::Error(error)]) => error.starts_with("OOM") && protected::lacks_victims(cluster),
            reply => matches!(reply, Some([Value::Simple(_)])),
        };
        if took_ms > FAILOVER_MS || !is_right {
            let what = format!("{took_ms} ms after node {no} was killed, SET {key} is answered {reply:?}");
            cluster.network.judge.report("a failover takes at most 1.5 s", what);
        }
        took_ms
    });
    let took_ms = join_all(writes).await.into_iter().max().unwrap_or(0);
    cluster.network.judge.note(|| format!("the failover took {took_ms} ms"));
    cluster.network.counters.failover.add(1);
    cluster.network.counters.failover_ms.add(took_ms);
    cluster.boot(index);
    if !cluster.until_up(3).await {
        cluster.network.judge.report("rebalancing terminates", format!("node {no} has not caught up"));
    }
}

/// [`of_one_node`], once the partitions that migrations add have settled. A replica proves that a write was lost only
/// if its record of outcomes is older than the write by a quarter of the failover time, for the drift of clocks.
pub(super) async fn of_a_settled_node(cluster: &Arc<Cluster>, index: usize, no: NodeNo) {
    let bank = Bank::open(cluster).await;
    let added = || {
        let state = cluster.metadata.latest_state();
        let records = state.partitions.iter().skip(state.initial_partitions().into());
        Vec::from_iter(records.map(|record| (record.voters.clone(), record.planned.clone())))
    };
    let mut known = Vec::new();
    while std::mem::replace(&mut known, added()) != known {
        sleep(ms(FAILOVER_MS / 3)).await;
    }
    of_one_node(cluster, bank, index, no).await;
}

/// Clients of the other nodes get every reply, and soon.
async fn of_one_node(cluster: &Arc<Cluster>, mut bank: Bank, index: usize, no: NodeNo) {
    let Some(pid) = cluster.pid(index) else { return };
    // These watch keys at the failing node, and go on when the keys have a new leader.
    cluster.network.nodes().iter().for_each(|node| (0..4).for_each(|_| bank.add_late_transaction(node, FAILOVER_MS)));
    // Contended transfers mostly wait. These are in every phase when their coordinator or a participant fails.
    for _ in 0..8 {
        for node in cluster.network.nodes() {
            let count = if node.member.me.node == no { 4 } else { 1 };
            (0..count).for_each(|_| bank.add_uncontended(&node, "early", 4));
        }
        sleep(ms(1)).await;
    }
    // These are on their way to the failing node, from nodes with and without a replica.
    cluster.network.nodes().iter().for_each(|node| (0..8).for_each(|_| bank.add_single_write(node)));
    sleep(Duration::from_micros(400)).await;
    let kind = below(3);
    match kind {
        0 => cluster.kill(index),
        1 => current().pause(pid),
        _ => cluster.network.isolate(no),
    }
    let what = format!("node {no} is {}", ["killed", "paused", "cut off"][kind as usize]);
    record_fault(cluster, &what);
    sleep(ms(FAILOVER_MS)).await;
    bank.stop();
    sleep(ms(below(FAILOVER_MS))).await;
    // A node that is paused during outcome recovery has no time left for it afterwards, and depends on RESOLVE.
    if kind == 2 && below(2) == 0 {
        record_fault(cluster, format!("node {no} is paused"));
        current().pause(pid);
    }
    sleep(ms(LATENCY_MS_MAX + below(OUTAGE_MS - FAILOVER_MS))).await;
    cluster.mend();
    for ledger in bank.audit(true).await.iter().filter(|ledger| ledger.node != no) {
        if ledger.first_error.is_some() || ledger.latency_ms_max > LATENCY_MS_MAX {
            cluster.network.judge.report("clients of healthy nodes are served", format!("{what}: {ledger:?}"));
        }
    }
}

/// Restarts a node, whose replicas then have no record of earlier requests. Then the leader of most of them fails.
pub(super) async fn after_restart(cluster: &Arc<Cluster>, index: usize, no: NodeNo) {
    let count = cluster.running().len();
    // The second time it leads little, so no election lets its replicas age.
    for _ in 0..2 {
        crash(cluster, index, no, ms(1));
        sleep(ms(100)).await;
        if !cluster.until_up(count).await {
            cluster.network.judge.report("rebalancing terminates", format!("node {no} has not caught up"));
        }
    }
    let Some(restarted) = cluster.node(index) else { return };
    let roles: Vec<Role> = restarted.member.routes.partitions().iter().map(|partition| partition.role()).collect();
    let led = |leader: NodeNo| roles.iter().filter(|role| **role == Role::Follower(Some(leader))).count();
    let others = cluster.running().into_iter().filter(|(_, other)| *other != no);
    if let Some((index, no)) = others.max_by_key(|(_, other)| led(*other)) {
        of_one_node(cluster, Bank::start(cluster), index, no).await;
    }
}

/// `invariants::locks` checks that partitions without a majority keep no keys locked in the others.
pub(super) async fn of_a_majority(cluster: &Arc<Cluster>) {
    let (mut bank, mut nodes) = (Bank::open(cluster).await, cluster.network.nodes());
    for _ in 0..2 {
        let node = nodes.swap_remove(below(nodes.len() as u64) as usize);
        record_fault(cluster, format!("node {} is paused", node.member.me.node));
        current().pause(node.pid);
    }
    sleep(ms(FAILOVER_MS)).await;
    bank.stop();
    nodes.iter().cycle().take(8).for_each(|node| bank.add_uncontended(node, "late", 1));
    sleep(ms(OUTAGE_MS - FAILOVER_MS)).await;
    for partition in nodes.iter().flat_map(|node| node.member.routes.partitions().iter()) {
        if partition.lock().keyspace.transactions().locked_keys().any(|key| key.starts_with(b"late")) {
            let what = format!("partition {} keeps a lock that was taken during the outage", partition.id());
            cluster.network.judge.report("transactions end", what);
        }
    }
    cluster.mend();
    bank.audit(true).await;
}

/// Pauses two voters of a partition. Five seconds later its commands fail at once, and so do pushes behind them. A
/// second after the voters are back, they work.
pub(super) async fn fail_fast(cluster: &Arc<Cluster>) {
    const PROMISE: &str = "what is known to be down fails at once";
    let (state, judge) = (cluster.metadata.latest_state(), &cluster.network.judge);
    let key_of = |number| format!("outage{number}");
    let voters = |key: &str| Vec::from_iter(state.partitions[partition_of(key, &state).index()].voters.clone());
    let (down, mut chosen) = (key_of(0), voters(&key_of(0)));
    chosen.swap_remove(below(3) as usize);
    let is_paused = |no| chosen.iter().any(|voter| voter.node == no);
    let up = (1..50).map(key_of).find(|key| voters(key).iter().filter(|voter| is_paused(voter.node)).count() < 2);
    let (paused, others): (Vec<_>, Vec<_>) =
        cluster.network.nodes().into_iter().partition(|node| is_paused(node.member.me.node));
    // Each command gets an error or none, as expected, and all take at most so long.
    let expect = async |node: &Arc<Node>, commands: &[&str], fails: bool, ms_max: u64| {
        let words = Vec::from_iter(commands.iter().map(|it| Vec::from_iter(it.split(' ').map(String::from))));
        let (replies, sent_ns, returned_ns) = ask_words(cluster, &mut node.connect(PORT), &words, OUTAGE_MS).await;
        let is_expected = |reply: &Value| matches!(reply, Value::Error(_)) == fails;
        let took_ms = (returned_ns - sent_ns) / 1_000_000;
        if took_ms > ms_max || !replies.as_ref().is_some_and(|replies| replies.iter().all(is_expected)) {
            let no = node.member.me.node;
            judge.report(PROMISE, format!("node {no} answers {commands:?} with {replies:?} after {took_ms} ms"));
        }
    };
    record_fault(cluster, format!("{chosen:?} are paused"));
    paused.iter().for_each(|node| current().pause(node.pid));
    sleep(ms(5_000)).await;
    let (get, set) = (format!("GET {down}"), format!("SET {down} 1"));
    let other = up.as_ref().unwrap_or(&down);
    // A transaction keeps its locks while its commit partition is down, and a script with KEYS locks all keys.
    let is_locked_by_outage = |key: &str| {
        let is_down =
            |id: PartitionId| state.partitions[id.index()].voters.iter().filter(|it| is_paused(it.node)).count() > 1;
        others.iter().any(|node| {
            let state = node.member.routes.partitions().by_id(partition_of(key, &state)).lock();
            let all = state.keyspace.transactions();
            all.holder(LockMode::Exclusive)
                .and_then(|id| all.lock_of(id))
                .is_some_and(|it| is_down(it.commit_partition))
        })
    };
    for node in &others {
        for commands in [
            &[get.as_str()][..],
            &[&set, &format!("RPUSH {{{other}}}jobs 1")],
            &[&format!("MSET {down} 1 {other} 1")],
            &[&format!("BLPOP {{{down}}}jobs 1")],
            &[&format!("EVAL return(redis.call('get',KEYS[1])) 1 {down}")],
            &["DBSIZE"],
        ] {
            expect(node, commands, true, 10).await;
        }
        if let Some(up) = up.as_ref().filter(|up| !is_locked_by_outage(up)) {
            expect(node, &[&format!("SET {up} 1")], false, LATENCY_MS_MAX).await;
        }
    }
    sleep(ms(below(3_000))).await;
    paused.iter().for_each(|node| current().resume(node.pid));
    // A node that was paused knows of no outage, and waits for the leader.
    let at_once = join_all(paused.iter().map(async |node| expect(node, &[&get], false, LATENCY_MS_MAX).await));
    let later = join_all(others.iter().map(async |node| {
        sleep(ms(1_000)).await;
        expect(node, &[&set, &get], false, FAILOVER_MS).await;
    }));
    futures::join!(at_once, later);
}

/// The checkpoints of a clean shutdown have the open transactions, which are completed after the restart.
pub(super) async fn planned(cluster: &Arc<Cluster>) {
    let bank = Bank::open(cluster).await;
    record_fault(cluster, "all nodes shut down");
    join_all(cluster.running().into_iter().map(|(index, _)| shut_down(cluster, index))).await;
    cluster.mend();
    bank.audit(true).await;
}

/// The transfers since the checkpoint are lost, but none is torn.
pub(super) async fn total(cluster: &Arc<Cluster>, coordinator: usize) {
    let bank = Bank::open(cluster).await;
    let (Some(node), (done, opened)) = (cluster.node(coordinator), oneshot::channel()) else { return };
    let all = Arc::clone(cluster);
    let open = move |barrier| {
        let each = all.running().into_iter().filter_map(|(index, _)| Some((index, all.node(index)?)));
        let cuts = join_all(each.map(|(index, node)| {
            on(node.pid, async move {
                sleep(ms(below(50))).await;
                Some((index, node.member.replicas.open_cut(barrier).await?))
            })
        }));
        cuts.map(|cuts| drop(done.send(cuts))).boxed()
    };
    let has_held =
        on(node.pid, async move { node.dispatcher.snapshots.with_barrier(Box::new(open)).await.then_some(()) })
            .await
            .is_some();
    let cuts = opened.await.ok().and_then(|cuts| cuts.into_iter().collect::<Option<Vec<_>>>());
    sleep(ms(below(100))).await;
    if let Some(cuts) = cuts.filter(|_| has_held) {
        let save = |(index, cut)| {
            let (node, disk) = cluster.node(index).zip(cluster.disk(index))?;
            let member = &node.member;
            let saved = member.replicas.save(disk.path(), &member.metadata.state(), CheckpointUrgency::Fast, Some(cut));
            Some((index, member.me.node, saved.expect("the disk works").is_coordinated))
        };
        let saved = Vec::from_iter(cuts.into_iter().filter_map(save));
        // A node gives its cut up if the old versions of changed keys outgrow their memory, and reports that.
        if saved.iter().all(|(.., is_coordinated)| *is_coordinated) {
            cluster.network.counters.coordinated_checkpoint.add(1);
            saved.into_iter().for_each(|(index, no, _)| crash(cluster, index, no, ms(1 + below(500))));
        }
    }
    bank.audit(false).await;
}

/// Runs a task in a node's process.
async fn on<T: Send + 'static>(pid: Pid, task: impl Future<Output = Option<T>> + Send + 'static) -> Option<T> {
    let (done, result) = oneshot::channel();
    spawn_on(pid, task.map(|result| drop(done.send(result))));
    result.await.ok()?
}
