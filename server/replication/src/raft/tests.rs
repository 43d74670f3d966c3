//! Groups of three replicas in one process, over channels in the place of sockets.

use super::SnapshotThrottle;
use super::codec::Reader;
use super::network::Kind;
use super::runtime::AlignedTickRuntime;
use super::*;
use crate::partition::entry::Membership;
use crate::partition::maintenance::Maintenance;
use crate::partition::testing::{encode, partition};
use crate::partition::{ANY_TERM, MemoryBudget, Partition, PartitionTable, Role, SubBatch, SubBatchOutcome};
use bytes::Bytes;
use futures::future::BoxFuture;
use larder_base::clock;
use larder_base::env::Env;
use larder_base::ids::{ClientId, Incarnation, NodeNo, ReplicaId};
use larder_engine::spec::table;
use larder_telemetry::Stats;
use openraft::RaftSnapshotBuilder;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, oneshot};

pub(super) type TokioGroup = Group<AlignedTickRuntime>;

/// Delivers at once to the groups that are attached.
#[derive(Default)]
pub(super) struct Wire {
    pub(super) groups: Mutex<BTreeMap<NodeNo, Arc<TokioGroup>>>,
    /// By how much acknowledgements of entries are delayed.
    lag_ms: AtomicU64,
    late: Mutex<BTreeMap<NodeNo, Arc<Late>>>,
    /// A node that gets long messages only after 100 ms, but heartbeats at once.
    pub(super) narrow: Mutex<Option<NodeNo>>,
}

/// The requests to one replica whose answers are late.
#[derive(Default)]
struct Late {
    now: AtomicU64,
    most: AtomicU64,
}

impl Late {
    fn one_more(self: &Arc<Self>) -> impl Drop + use<> {
        struct Counted(Arc<Late>);
        impl Drop for Counted {
            fn drop(&mut self) {
                self.0.now.fetch_sub(1, Ordering::Relaxed);
            }
        }
        self.most.fetch_max(self.now.fetch_add(1, Ordering::Relaxed) + 1, Ordering::Relaxed);
        Counted(Arc::clone(self))
    }
}

struct Port(Weak<Wire>);

impl GroupRpc for Port {
    fn call(&self, to: NodeNo, body: Bytes, timeout: Duration) -> BoxFuture<'static, Result<Bytes, PeerUnreachable>> {
        let wire = self.0.upgrade();
        let lag_ms = wire.as_ref().map_or(0, |wire| wire.lag_ms.load(Ordering::Relaxed));
        let is_late = body.len() > 10_000 && wire.as_ref().is_some_and(|wire| *wire.narrow.lock() == Some(to));
        let late = wire.as_ref().map(|wire| Arc::clone(wire.late.lock().entry(to).or_default()));
        let group = wire.and_then(|wire| wire.groups.lock().get(&to).cloned());
        Box::pin(async move {
            let group = group.ok_or_else(|| PeerUnreachable("dead".into()))?;
            if is_late {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            let mut reader = Reader(body);
            let (_, generation, from, to, kind) = read_address(&mut reader).expect("our own messages decode");
            if (group.generation(), group.replica()) != (generation, to) {
                return Ok(refusal());
            }
            let answer = tokio::time::timeout(timeout, group.handle(kind, from, reader)).await;
            if kind == Kind::Append as u8 && lag_ms > 0 {
                let _counted = late.as_ref().map(|late| late.one_more());
                tokio::time::sleep(Duration::from_millis(lag_ms)).await;
            }
            answer.map_err(|_| PeerUnreachable("timeout".into()))
        })
    }
}

pub(super) fn replica(node: u32, incarnation: u32) -> ReplicaId {
    ReplicaId { node: NodeNo(node), incarnation: Incarnation(incarnation) }
}

pub(super) fn host(wire: &Arc<Wire>, partition: &Arc<Partition>) -> Arc<GroupHost> {
    let budget = MemoryBudget::new(&PartitionTable::new(std::slice::from_ref(partition)));
    // A limit so high that nothing is evicted. Without one, followers would not be notified of reads.
    budget.set_limit_bytes(1 << 40);
    Arc::new(GroupHost {
        throttle: SnapshotThrottle::default(),
        wal: OnceLock::new(),
        full_disks: Default::default(),
        follower_reads: Default::default(),
        avoided: Default::default(),
        diverged: Default::default(),
        env: Env::default(),
        roles_changed: Notify::new(),
        rpc: Arc::new(Port(Arc::downgrade(wire))),
        timing: Timing::default(),
        snapshot_permits: Arc::new(Semaphore::new(1)),
        budget,
    })
}

pub(super) async fn start(wire: &Arc<Wire>, me: ReplicaId, partition: Arc<Partition>, how: Start) -> Arc<TokioGroup> {
    let group = Group::start(host(wire, &partition), partition, 1, me, how).await.expect("a replica starts");
    wire.groups.lock().insert(me.node, Arc::clone(&group));
    let sampled = Arc::clone(&group);
    tokio::spawn(async move {
        while sampled.is_running() {
            tokio::time::sleep(Duration::from_millis(10)).await;
            sampled.sample_lease(clock::boot_ns(), false);
        }
    });
    group
}

/// A group of three replicas.
async fn three_replicas(wire: &Arc<Wire>) -> Vec<Arc<TokioGroup>> {
    let mut groups = Vec::new();
    for node in 1..=3 {
        groups.push(start(wire, replica(node, 1), partition(Role::Absent), Start::Empty).await);
    }
    let voters = BTreeSet::from([1, 2, 3].map(|node| replica(node, 1).pack()));
    groups[0].raft().initialize(Membership::new(vec![voters], [])).await.unwrap();
    groups
}

pub(super) async fn propose(partition: &Partition, command: &[&str]) -> SubBatchOutcome {
    let (done, outcome) = oneshot::channel();
    partition.propose(SubBatch {
        encoded: encode(command),
        count: 1,
        grows: true,
        scripts: false,
        watch: None,
        client: ClientId::NONE,
        reply_bytes_max: None,
        term_max: ANY_TERM,
        done,
    });
    outcome.await.unwrap_or(SubBatchOutcome::Uncertain)
}

pub(super) async fn until<T>(mut condition: impl FnMut() -> Option<T>) -> T {
    loop {
        if let Some(value) = condition() {
            return value;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

fn value(partition: &Partition, key: &str) -> Option<Vec<u8>> {
    let mut state = partition.lock();
    state.keyspace.get(key.as_bytes(), 0, None).map(|item| match item.value {
        larder_keyspace::ValueRef::String(value) => value.to_vec(),
        other => panic!("{key} holds {other:?}"),
    })
}

async fn write(groups: &[Arc<TokioGroup>], key: &str, text: &str) -> Arc<TokioGroup> {
    loop {
        for group in groups.iter().filter(|group| group.leads()) {
            if let SubBatchOutcome::Applied(replies) = propose(group.partition(), &["set", key, text]).await {
                assert_eq!(replies.get(0), b"+OK\r\n");
                return Arc::clone(group);
            }
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn an_acknowledged_write_is_on_every_replica_and_survives_its_leader() {
    let wire = Arc::new(Wire::default());
    let mut groups = three_replicas(&wire).await;
    let leader = write(&groups, "a", "1").await;
    until(|| leader.partition().lease_holds(clock::boot_ns()).then_some(())).await;
    assert_eq!(leader.partition().lock().role, Role::Leader);
    for group in &groups {
        until(|| (value(group.partition(), "a") == Some(b"1".to_vec())).then_some(())).await;
    }
    wire.groups.lock().remove(&leader.replica().node);
    leader.stop().await;
    assert!(!leader.partition().lease_holds(clock::boot_ns()));
    groups.retain(|group| group.replica() != leader.replica());
    let next = write(&groups, "b", "2").await;
    assert_eq!(value(next.partition(), "a"), Some(b"1".to_vec()));
    for group in groups {
        group.stop().await;
    }
}

#[tokio::test]
async fn a_replica_that_has_discarded_its_items_resyncs_when_entries_come() {
    let wire = Arc::new(Wire::default());
    let groups = three_replicas(&wire).await;
    write(&groups, "before", "1").await;
    let stale = groups.iter().find(|group| !group.leads()).unwrap().partition();
    until(|| value(stale, "before")).await;
    drop(stale.lock().discard_items(u64::MAX));
    write(&groups, "after", "2").await;
    while value(stale, "after").is_none() {
        futures::future::join_all(groups.iter().map(|group| group.run_housekeeping())).await;
        tokio::task::yield_now().await;
    }
    assert_eq!(value(stale, "before").as_deref(), Some(&b"1"[..]));
    assert!(!stale.lock().has_discarded_items());
    futures::future::join_all(groups.iter().map(|group| group.stop())).await;
}

#[tokio::test]
async fn writes_do_not_wait_for_the_resync_of_a_leader() {
    let wire = Arc::new(Wire::default());
    let groups = three_replicas(&wire).await;
    let leader = write(&groups, "before", "1").await;
    let _no_snapshot = Arc::clone(&leader.host.snapshot_permits).try_acquire_owned().unwrap();
    drop(leader.partition().lock().discard_items(u64::MAX));
    // The proposer takes long writes out of the inbox, and keeps each for an entry of its own. However far high latency
    // has widened the window, the last one does not fit into it.
    let long_bytes = leader.host.budget.entry_bytes_max();
    let set = |key: &'static str, bytes: usize| {
        let partition = Arc::clone(leader.partition());
        async move { propose(&partition, &["set", key, &"2".repeat(bytes)]).await }
    };
    let long = futures::future::join_all((0..in_flight::ENTRIES_MAX).map(|_| set("long", long_bytes)));
    let early = tokio::spawn(futures::future::join(set("appended", 1), long));
    until(|| leader.resync.is_waiting().then_some(())).await;
    let (queued, ()) = tokio::join!(biased; set("queued", 1), leader.run_housekeeping());
    assert!(matches!(queued, SubBatchOutcome::Refused(_)), "{queued:?}");
    let early = early.await.unwrap();
    assert!(
        matches!((&early.0, &early.1[..]), (SubBatchOutcome::Uncertain, [.., SubBatchOutcome::Refused(_)])),
        "{early:?}"
    );
    assert!(leader.resync.is_waiting());
    futures::future::join_all(groups.iter().map(|group| group.stop())).await;
}

#[tokio::test]
async fn leadership_does_not_go_to_a_replica_that_resyncs() {
    let wire = Arc::new(Wire::default());
    let groups = three_replicas(&wire).await;
    let leader = write(&groups, "before", "1").await;
    let stale = groups.iter().find(|group| !Arc::ptr_eq(group, &leader)).unwrap();
    until(|| value(stale.partition(), "before")).await;
    stale.partition().lock().lose_track();
    write(&groups, "during", "2").await;
    until(|| stale.is_resyncing().then_some(())).await;
    // Its answer to this entry is from after the resync has begun.
    let leader = write(&groups, "during", "3").await;
    let written = leader.partition().last_applied().map(|id| id.index);
    let may_be_chosen = |one: &ReplicaProgress| one.replica == stale.replica() && one.matched >= written;
    let refusal = loop {
        until(|| leader.progress().iter().any(may_be_chosen).then_some(())).await;
        match leader.transfer(stale.replica()).await.expect_err("no transfer").to_string() {
            reason if reason.ends_with("does not answer now") => tokio::task::yield_now().await,
            reason => break reason,
        }
    };
    assert!(refusal.ends_with("is resyncing"), "{refusal}");
    while !stale.leads() {
        stale.run_housekeeping().await;
        _ = write(&groups, "after", "4").await.transfer(stale.replica()).await;
    }
    futures::future::join_all(groups.iter().map(|group| group.stop())).await;
}

#[tokio::test]
async fn a_new_leader_is_announced_at_once() {
    let wire = Arc::new(Wire::default());
    let partition = partition(Role::Solo);
    let host = host(&wire, &partition);
    let group: Arc<TokioGroup> =
        Group::start(Arc::clone(&host), partition, 1, replica(1, 1), Start::Alone).await.unwrap();
    until(|| (group.partition().lock().role == Role::Leader).then_some(())).await;
    tokio::time::timeout(Duration::from_secs(60), host.roles_changed.notified())
        .await
        .expect("no role change was signalled");
    group.stop().await;
}

/// Live replicas are sealed before a new generation starts. A sealed replica accepts nothing more and grants no vote,
/// so its report about its log stays true. The replica with the greatest last entry has all acknowledged writes.
#[tokio::test]
async fn a_sealed_replica_takes_no_part_and_keeps_what_it_has() {
    let wire = Arc::new(Wire::default());
    let groups = three_replicas(&wire).await;
    let leader = write(&groups, "a", "1").await;
    assert!(leader.standing().leads_on && !leader.standing().sealed);
    let (laggard, other) = match groups.iter().filter(|group| group.replica() != leader.replica()).collect::<Vec<_>>()[..]
    {
        [one, other] => (Arc::clone(one), Arc::clone(other)),
        _ => unreachable!("three copies"),
    };
    assert!(laggard.seal().await && laggard.seal().await, "once more does no harm");
    let before = laggard.standing();
    assert!(before.sealed && before.configs == [[replica(1, 1), replica(2, 1), replica(3, 1)]]);
    let leader = write(&[leader, Arc::clone(&other)], "b", "2").await;
    assert_eq!(laggard.standing(), before);
    assert!(leader.standing().last > before.last);
    assert!(leader.seal().await);
    assert!(!leader.leads() && !leader.partition().lease_holds(clock::boot_ns()));
    assert!(matches!(leader.partition().lock().role, Role::Follower(None)));
    let last = leader.standing().last;
    assert!(matches!(propose(leader.partition(), &["set", "c", "3"]).await, SubBatchOutcome::Refused(_)));
    assert!(other.seal().await);
    assert_eq!(leader.standing().last, last);
    let furthest = groups.iter().max_by_key(|group| group.standing().last).unwrap();
    furthest.apply_rest().await;
    assert_eq!(value(furthest.partition(), "a"), Some(b"1".to_vec()));
    assert_eq!(value(furthest.partition(), "b"), Some(b"2".to_vec()));
}

#[tokio::test]
async fn entries_are_pipelined_on_a_slow_link() {
    let wire = Arc::new(Wire::default());
    let groups = three_replicas(&wire).await;
    let leader = write(&groups, "a", "1").await;
    wire.lag_ms.store(20, Ordering::Relaxed);
    let over = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..8)
        .map(|number| {
            let (leader, over) = (Arc::clone(&leader), Arc::clone(&over));
            tokio::spawn(async move {
                while !over.load(Ordering::Relaxed) {
                    propose(leader.partition(), &["set", &format!("key{number}"), "value"]).await;
                    tokio::time::sleep(Duration::from_millis(number)).await;
                }
            })
        })
        .collect();
    let most = || wire.late.lock().values().map(|late| late.most.load(Ordering::Relaxed)).max();
    until(|| most().filter(|most| *most >= 4)).await;
    over.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.await.unwrap();
    }
    for group in groups.iter() {
        group.stop().await;
    }
}

/// openraft replies to a write only when it knows the outcome, even if another leader takes over.
#[tokio::test]
async fn no_write_is_left_uncertain_by_transfers() {
    let wire = Arc::new(Wire::default());
    let groups = three_replicas(&wire).await;
    write(&groups, "a", "1").await;
    // With this delay, votes overtake acknowledgements.
    wire.lag_ms.store(20, Ordering::Relaxed);
    let groups = Arc::new(groups);
    let over = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..8)
        .map(|number| {
            let (groups, over) = (Arc::clone(&groups), Arc::clone(&over));
            tokio::spawn(async move {
                let (key, mut applied) = (format!("key{number}"), 0);
                while !over.load(Ordering::Relaxed) {
                    for group in groups.iter().filter(|group| group.leads()) {
                        match propose(group.partition(), &["set", &key, "value"]).await {
                            SubBatchOutcome::Applied(_) => applied += 1,
                            SubBatchOutcome::Refused(_) => {}
                            other => panic!("{other:?}"),
                        }
                    }
                    tokio::task::yield_now().await;
                }
                applied
            })
        })
        .collect();
    for turn in 0..20 {
        let leader = until(|| groups.iter().find(|group| group.leads())).await;
        let heir = groups[(turn + 1) % 3].replica();
        if heir != leader.replica() && leader.transfer(heir).await.is_ok() {
            until(|| (!leader.leads()).then_some(())).await;
        }
        write(&groups, "between", "1").await;
    }
    over.store(true, Ordering::Relaxed);
    for writer in writers {
        assert!(writer.await.unwrap() > 0);
    }
    for group in groups.iter() {
        group.stop().await;
    }
}

/// Changes the voters, starting from the membership in force, as soon as there is a settled one.
pub(super) async fn change_voters(group: &TokioGroup, target: &BTreeSet<ReplicaId>) {
    let (settled, _) = until(|| group.settled()).await;
    group.change_voters((settled.leader_id.term, settled.index), target, false, Duration::from_secs(20)).await.unwrap();
}

#[tokio::test]
async fn a_solo_partition_becomes_a_group_with_all_it_holds() {
    let wire = Arc::new(Wire::default());
    let solo = partition(Role::Solo);
    for number in 0..5_000 {
        let touch = Some(clock::tick_of(clock::unix_ms()));
        let key = format!("key{number}");
        solo.lock().keyspace.set_string(key.as_bytes(), b"value", larder_keyspace::Deadline::Clear, touch);
    }
    let first = start(&wire, replica(1, 1), Arc::clone(&solo), Start::Alone).await;
    write(&[Arc::clone(&first)], "during", "1").await;
    let second = start(&wire, replica(2, 1), partition(Role::Absent), Start::Empty).await;
    let third = start(&wire, replica(3, 4), partition(Role::Absent), Start::Empty).await;
    let target = BTreeSet::from([replica(1, 1), replica(2, 1), replica(3, 4)]);
    change_voters(&first, &target).await;
    assert_eq!(first.voters(), (target, false));
    let digest = first.partition().lock().keyspace.digest();
    for group in [&second, &third] {
        until(|| (group.partition().lock().keyspace.digest() == digest).then_some(())).await;
    }
    // The first is drained: it hands over, then the new leader removes it.
    let rest = BTreeSet::from([replica(2, 1), replica(3, 4)]);
    first.transfer(replica(2, 1)).await.unwrap();
    until(|| second.leads().then_some(())).await;
    change_voters(&second, &rest).await;
    first.stop().await;
    write(&[second, third], "after", "1").await;
}

/// A change that waits for a dead replica can be cancelled, and then does not happen any more.
#[tokio::test]
async fn a_change_that_was_called_off_does_not_happen() {
    let wire = Arc::new(Wire::default());
    let first = start(&wire, replica(1, 1), partition(Role::Solo), Start::Alone).await;
    let (settled, voters) = until(|| first.settled()).await;
    let expected = (settled.leader_id.term, settled.index);
    let dead = BTreeSet::from([replica(1, 1), replica(2, 1)]);
    let waiting = {
        let (first, dead) = (Arc::clone(&first), dead.clone());
        tokio::spawn(async move { first.change_voters(expected, &dead, false, Duration::from_secs(60)).await })
    };
    // It has added the dead one as a learner, and waits for it.
    let (begun, _) = until(|| first.settled().filter(|(id, _)| *id != settled)).await;
    let me: BTreeSet<_> = voters.into_iter().collect();
    first.change_voters((begun.leader_id.term, begun.index), &me, true, Duration::from_secs(20)).await.unwrap();
    let (off, _) = until(|| first.settled().filter(|(id, _)| *id > begun)).await;
    assert!(waiting.await.unwrap().is_err());
    // An order that comes late starts from a membership that is no longer in force.
    let late = first.change_voters((begun.leader_id.term, begun.index), &dead, false, Duration::from_secs(20)).await;
    assert_eq!(late, Err(MembershipError::Unexpected));
    assert_eq!(first.settled().map(|(id, _)| id), Some(off));
    // Other replicas can still join.
    let second = start(&wire, replica(2, 2), partition(Role::Absent), Start::Empty).await;
    change_voters(&first, &BTreeSet::from([replica(1, 1), replica(2, 2)])).await;
    write(&[Arc::clone(&first)], "after", "1").await;
    first.stop().await;
    second.stop().await;
}

/// No order follows a change that has failed, if the metadata group no longer wants it.
#[tokio::test]
async fn the_silent_learner_of_a_failed_change_is_removed() {
    let wire = Arc::new(Wire::default());
    let first = start(&wire, replica(1, 1), partition(Role::Solo), Start::Alone).await;
    let second = start(&wire, replica(2, 1), partition(Role::Absent), Start::Empty).await;
    let (settled, _) = until(|| first.settled()).await;
    let target = BTreeSet::from([1, 2, 3].map(|node| replica(node, 1)));
    let change = first.change_voters((settled.leader_id.term, settled.index), &target, false, Duration::ZERO);
    assert_eq!(change.await, Err(MembershipError::Behind));
    until(|| (first.learners().len() == 2).then_some(())).await;
    let removal = async {
        while first.learners().len() == 2 {
            first.run_housekeeping().await;
            tokio::time::sleep(Duration::from_millis(25)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), removal).await.expect("a learner is removed");
    assert_eq!(first.learners(), [replica(2, 1)].into(), "the one that answers may still be receiving a snapshot");
    first.stop().await;
    second.stop().await;
}

/// The leader still knows how far such a learner once was.
#[tokio::test]
async fn a_learner_that_was_discarded_does_not_become_a_voter() {
    let wire = Arc::new(Wire::default());
    let first = start(&wire, replica(1, 1), partition(Role::Solo), Start::Alone).await;
    let second = start(&wire, replica(2, 1), partition(Role::Absent), Start::Empty).await;
    until(|| first.settled()).await;
    let added = first.raft().add_learner(replica(2, 1).pack(), (), false).await.unwrap().log_id;
    until(|| first.progress().iter().all(|one| one.matched >= Some(added.index)).then_some(())).await;
    wire.groups.lock().remove(&NodeNo(2));
    second.stop().await;
    let both = BTreeSet::from([replica(1, 1), replica(2, 1)]);
    let change = first.change_voters((added.leader_id.term, added.index), &both, false, Duration::ZERO);
    assert_eq!(tokio::time::timeout(Duration::from_secs(20), change).await, Ok(Err(MembershipError::Behind)));
    write(&[Arc::clone(&first)], "after", "1").await;
    first.stop().await;
}

/// A leader that is left as the only voter answers reads alone again, however long ago others last answered it.
#[tokio::test]
async fn a_sole_voter_keeps_its_lease() {
    let wire = Arc::new(Wire::default());
    let first = start(&wire, replica(1, 1), partition(Role::Solo), Start::Alone).await;
    until(|| first.leads().then_some(())).await;
    let second = start(&wire, replica(2, 1), partition(Role::Absent), Start::Empty).await;
    change_voters(&first, &BTreeSet::from([replica(1, 1), replica(2, 1)])).await;
    apply(&first, &["set", "key", "value"]).await;
    change_voters(&first, &BTreeSet::from([replica(1, 1)])).await;
    second.stop().await;
    let stopped_ns = clock::boot_ns();
    // Later than any answer of the other replica would allow.
    let holds = until(|| first.partition().lease_holds(stopped_ns + 2_000_000_000).then_some(()));
    tokio::time::timeout(Duration::from_secs(20), holds).await.expect("the lease is renewed");
    first.stop().await;
}

/// A resync holds back committed entries. Once the replica has stopped, they must not reach the emptied partition.
#[tokio::test]
async fn a_detached_replica_applies_nothing() {
    let wire = Arc::new(Wire::default());
    let groups = three_replicas(&wire).await;
    let leader = write(&groups, "before", "1").await;
    let follower = groups.iter().find(|group| !Arc::ptr_eq(group, &leader)).unwrap();
    until(|| value(follower.partition(), "before")).await;
    let resync = follower.resync.applying.lock().await;
    // The detachment is the first to get the lock.
    let mut detached = std::pin::pin!(follower.detach());
    assert!(futures::poll!(&mut detached).is_pending());
    write(&groups, "after", "1").await;
    let written = leader.partition().last_applied();
    until(|| (follower.raft().metrics().borrow_watched().local_committed >= written).then_some(())).await;
    follower.stop().await;
    drop(resync);
    detached.await;
    drop(follower.partition().lock().reset());
    while !follower.until_machine_ends().await {}
    assert_eq!((follower.partition().last_applied(), value(follower.partition(), "after")), (None, None));
    for group in &groups {
        group.stop().await;
    }
}

/// The majority was lost before openraft had handed over the entries that a resync had brought.
#[tokio::test]
async fn a_new_generation_takes_snapshots_after_a_resync() {
    let survivor = partition(Role::Absent);
    let before = survivor.lock().snapshot_meta();
    survivor.lock().before_resync = Some(Box::new(before));
    let group = start(&Arc::default(), replica(1, 1), survivor, Start::Alone).await;
    apply(&group, &["set", "key", "1"]).await;
    let applied = group.partition().last_applied();
    let mut machine = machine::Machine::new(Arc::clone(group.partition()), Env::default().tick, None);
    let snapshot = RaftSnapshotBuilder::<types::GroupTypes>::build_snapshot(&mut machine).await;
    assert!(applied.is_some() && snapshot.unwrap().meta.last_log_id >= applied);
    group.stop().await;
}

/// Proposes a command until the group has applied it.
pub(super) async fn apply(group: &TokioGroup, command: &[&str]) {
    while !matches!(propose(group.partition(), command).await, SubBatchOutcome::Applied(_)) {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Runs maintenance for a replica's partition until dropped.
fn maintenance(partition: &Arc<Partition>) -> Arc<Maintenance> {
    let partitions: Arc<[Arc<Partition>]> = Arc::new([Arc::clone(partition)]);
    let partitions = PartitionTable::new(&partitions[..]);
    let (budget, stats) = (MemoryBudget::new(&partitions), Arc::new(Stats::new(table::named().len())));
    let maintenance = Maintenance::new(partitions, budget, stats);
    tokio::spawn(Arc::clone(&maintenance).run());
    maintenance
}

/// Expired fields of hashes are removed from every replica by entries of the leader, in slices, without any client's
/// request.
#[tokio::test]
async fn expired_fields_leave_every_replica() {
    let wire = Arc::new(Wire::default());
    let first = start(&wire, replica(1, 1), partition(Role::Solo), Start::Alone).await;
    until(|| first.leads().then_some(())).await;
    let second = start(&wire, replica(2, 1), partition(Role::Absent), Start::Empty).await;
    let third = start(&wire, replica(3, 1), partition(Role::Absent), Start::Empty).await;
    for number in 0..700 {
        let field = format!("field:{number}");
        apply(&first, &["hsetex", "large", "px", "1", "fields", "1", &field, "value"]).await;
        apply(&first, &["hset", "large", &format!("stays:{}", number % 40), "value"]).await;
    }
    apply(&first, &["hsetex", "small", "px", "1", "fields", "1", "a", "1"]).await;
    apply(&first, &["hsetex", "later", "px", "1000000", "fields", "1", "a", "1"]).await;
    change_voters(&first, &BTreeSet::from([1, 2, 3].map(|node| replica(node, 1)))).await;
    let groups = [first, second, third];
    let kept = groups.each_ref().map(|group| maintenance(group.partition()));
    for group in &groups {
        until(|| {
            let mut state = group.partition().lock();
            (state.keyspace.len() == 2 && state.keyspace.expired_keys(clock::unix_ms(), 1).is_empty()).then_some(())
        })
        .await;
    }
    let digests = groups.each_ref().map(|group| group.partition().lock().keyspace.digest());
    assert_eq!(digests, [digests[0]; 3]);
    {
        let state = groups[0].partition().lock();
        let large = state.keyspace.peek(b"large", 0).map(|item| item.plain().unwrap());
        assert!(matches!(large, Some(larder_keyspace::ValueRef::Hash(hash)) if hash.len() == 40), "{large:?}");
    }
    drop(kept);
    for group in groups {
        group.stop().await;
    }
}
