//! Tests single steps of the reconciler against a metadata group that is only a state in memory.

mod restarts;

use super::*;
use larder_base::ids::{Incarnation, NodeName};
use larder_base::topology::{HostPort, NodeState};
use larder_metadata::{Registration, Settings};
use larder_persist::checkpoint::Position;
use larder_replication::raft::ReplicaStatus;
use std::collections::BTreeMap;

type Command = MetadataCommand;

/// The positions on a node's disk; `None` while it is still reading them.
type DiskPositions = Option<Vec<(PartitionId, Position)>>;

/// A metadata group that decides at once.
struct InstantMetadata(Mutex<MetadataState>);

/// The metadata leader. Replicas answer orders with their `standings`, and are sealed on request.
struct Leader {
    metadata: InstantMetadata,
    standings: Mutex<BTreeMap<NodeNo, ReplicaStatus>>,
    /// This node does not answer orders.
    hangs: Option<NodeNo>,
    /// This node leads all partitions.
    foremost: Option<NodeNo>,
    /// Its term.
    term: u32,
    /// Nodes that do not reach another node which a third one reaches.
    cut_off: BTreeSet<NodeNo>,
    /// Nodes that no other node reaches.
    unreachable: BTreeSet<NodeNo>,
    boot_ns: u64,
    away: AbsenceTracker,
    /// The orders to move leaderships or to change voters so far, and the nodes that got them.
    orders: Mutex<Vec<(NodeNo, OrderKind)>>,
    work: Mutex<BTreeSet<PartitionId>>,
    /// What nodes have saved, unless that is nothing.
    saved: Mutex<BTreeMap<NodeNo, DiskPositions>>,
    has_wal: bool,
}

impl MetadataPort for InstantMetadata {
    fn state(&self) -> Arc<MetadataState> {
        Arc::new(self.0.lock().clone())
    }

    fn changed<'a>(&'a self, _: &'a Arc<MetadataState>) -> BoxFuture<'a, ()> {
        Box::pin(async {})
    }

    fn leads(&self) -> bool {
        true
    }

    fn members(&self) -> (BTreeSet<NodeNo>, BTreeSet<NodeNo>) {
        (self.0.lock().nodes.keys().copied().collect(), BTreeSet::new())
    }

    fn confirm_leadership(&self) -> BoxFuture<'_, Result<u64, MetadataError>> {
        Box::pin(async { Ok(1) })
    }

    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Applied, MetadataError>> {
        Box::pin(async { Ok(self.0.lock().apply(command)?) })
    }

    fn add_node(&self, _: NodeNo) -> BoxFuture<'_, Result<(), MetadataError>> {
        Box::pin(async { Ok(()) })
    }

    fn remove_node(&self, _: NodeNo) -> BoxFuture<'_, Result<(), MetadataError>> {
        Box::pin(async { Ok(()) })
    }

    fn balance(&self, _: Option<NodeNo>) -> BoxFuture<'_, Result<(), MetadataError>> {
        Box::pin(async { Ok(()) })
    }

    fn hand_over<'a>(&'a self, _: &'a BTreeSet<NodeNo>) -> BoxFuture<'a, ()> {
        Box::pin(async {})
    }

    fn obstacle(&self) -> Option<String> {
        None
    }
}

impl ReconcilerNode for Leader {
    fn no(&self) -> NodeNo {
        NodeNo(4)
    }

    fn metadata(&self) -> &dyn MetadataPort {
        &self.metadata
    }

    fn has_wal(&self) -> bool {
        self.has_wal
    }

    fn send_order(&self, to: NodeNo, order: Order) -> BoxFuture<'_, OrderReply> {
        if self.hangs == Some(to) {
            return Box::pin(std::future::pending());
        }
        if matches!(order.kind, OrderKind::Transfer { .. } | OrderKind::Reshape { .. }) {
            self.orders.lock().push((to, order.kind.clone()));
        }
        if order.kind == OrderKind::DiskPositions {
            let saved = self.saved.lock().get(&to).cloned().unwrap_or_else(|| Some(Vec::new()));
            return Box::pin(async { OrderReply::DiskPositions(saved) });
        }
        let mut standings = self.standings.lock();
        let standing = standings.get_mut(&to).unwrap();
        standing.sealed |= order.kind == OrderKind::Seal;
        let standing = standing.clone();
        Box::pin(async { OrderReply::Report(standing) })
    }

    fn is_connected(&self, no: NodeNo) -> bool {
        !self.unreachable.contains(&no)
    }

    fn leader_of(&self, _: PartitionId) -> Option<NodeNo> {
        self.foremost
    }

    fn term_of(&self, _: PartitionId) -> u32 {
        self.term
    }

    fn is_avoided(&self, no: NodeNo) -> bool {
        self.state().nodes.get(&no).is_some_and(|node| node.cordoned)
    }

    fn is_slow(&self, _: NodeNo) -> bool {
        false
    }

    fn unanswered_for_ns(&self, _: NodeNo) -> u64 {
        0
    }

    fn shown_masters(&self) -> Vec<NodeNo> {
        Vec::new()
    }

    fn is_redirected_to(&self, _: NodeNo) -> bool {
        false
    }

    fn is_cut_off(&self, no: NodeNo) -> bool {
        self.cut_off.contains(&no)
    }

    fn must_not_lead(&self, _: NodeNo) -> bool {
        false
    }

    fn can_spare(&self, _: &MetadataState, _: NodeNo) -> bool {
        true
    }

    fn all_stats(&self) -> crate::stats::AllStats {
        Default::default()
    }

    fn saves(&self) -> bool {
        true
    }

    fn has_handed_over(&self, _: &MetadataState, _: NodeNo) -> bool {
        true
    }

    fn exchange_stalls(&self) -> BTreeSet<PartitionId> {
        BTreeSet::new()
    }

    fn work(&self) -> &Mutex<BTreeSet<PartitionId>> {
        &self.work
    }

    fn away(&self) -> &AbsenceTracker {
        &self.away
    }

    fn boot_ns(&self) -> u64 {
        self.boot_ns
    }

    fn env(&self) -> Env {
        Env { sleep: |_| Box::pin(async {}), spawn: drop, ..Env::default() }
    }
}

fn replica(node: u32, incarnation: u32) -> ReplicaId {
    ReplicaId { node: NodeNo(node), incarnation: Incarnation(incarnation) }
}

fn register(name: u8, incarnation: u32) -> Command {
    register_at(u16::from(name), name, incarnation)
}

fn register_at(port: u16, name: u8, incarnation: u32) -> Command {
    let address = || HostPort { host: "127.0.0.1".to_owned(), port };
    Command::RegisterNode(Registration {
        cluster: None,
        name: NodeName([name; 20]),
        incarnation: Incarnation(incarnation),
        token: u64::from(incarnation),
        client: address(),
        cluster_address: address(),
        peer: address(),
        weight: 1,
        zone: None,
        resumes: Vec::new(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
    })
}

/// Nodes 1 to `count`, all up, and two partitions whose replicas should be on the nodes of `target`.
fn running(count: u8, target: &[u32]) -> MetadataState {
    let settings = Settings { partitions: 2, replicas: 3, hash_seed: [1; 16] };
    let mut state = MetadataState::default();
    let mut apply = |command| state.apply(command).unwrap();
    apply(Command::CreateCluster { id: [9; 20], settings });
    for name in 1..=count {
        apply(register(name, 1));
        apply(Command::SetNodeState { no: NodeNo(u32::from(name)), state: NodeState::Up });
    }
    let target: Vec<NodeNo> = target.iter().copied().map(NodeNo).collect();
    apply(Command::SetTarget { expected: 0, targets: vec![target.clone(), target] });
    state
}

/// The report of a replica whose log ends with entry `index` and these voters.
fn standing(index: u64, configs: &[&Vec<ReplicaId>]) -> ReplicaStatus {
    let configs = configs.iter().copied().cloned().collect();
    ReplicaStatus { last: (1, 1, index), configs, ..ReplicaStatus::default() }
}

fn leader(state: MetadataState, standings: impl Into<BTreeMap<NodeNo, ReplicaStatus>>) -> Arc<Leader> {
    let standings = Mutex::new(standings.into());
    Arc::new(Leader {
        metadata: InstantMetadata(Mutex::new(state)),
        standings,
        hangs: None,
        foremost: None,
        term: 0,
        cut_off: BTreeSet::new(),
        unreachable: BTreeSet::new(),
        boot_ns: 0,
        away: AbsenceTracker::default(),
        orders: Mutex::default(),
        work: Mutex::default(),
        saved: Mutex::default(),
        has_wal: false,
    })
}

async fn begin_partitions(leader: &Arc<Leader>, state: &MetadataState) -> Result<(), MetadataError> {
    super::begin_partitions(leader, state, &BTreeSet::new()).await
}

#[tokio::test]
async fn a_stalled_partition_starts_a_generation_only_if_every_replica_has_diverged() {
    let voters = vec![replica(1, 1), replica(2, 1), replica(3, 1)];
    let mut state = running(4, &[1, 2, 3]);
    state.apply(Command::RaiseLevel { to: FeatureLevel::NEWEST }).unwrap();
    let settle = Command::SettlePartition { partition: 0, generation: 1, membership: FIRST_MEMBERSHIP, voters };
    state.apply(settle).unwrap();
    for (first, expected) in [(None, (1, 3)), (Some(367), (2, 1))] {
        let report = |(no, at): (u32, Option<u64>)| {
            let diverged_at = at.map(|index| (1, 1, index));
            (NodeNo(no), ReplicaStatus { diverged_at, ..standing(500, &[&state.partitions[0].voters]) })
        };
        let leader = leader(state.clone(), [(1, first), (2, Some(267)), (3, Some(404))].map(report));
        super::begin_partitions(&leader, &state, &[PartitionId(0)].into()).await.unwrap();
        let record = leader.state().partitions[0].clone();
        assert_eq!((record.generation, record.voters.len()), expected);
        assert_eq!(record.voters.last(), Some(&replica(3, 1)));
        assert_eq!(sealed(&leader), [first.is_some(); 3]);
    }
}

/// The voters of partition 0 have lost their majority, but the planned ones have taken over. So it gets no new
/// generation, and partition 1 is still reconciled.
#[tokio::test]
async fn a_partition_that_keeps_its_generation_blocks_no_other() {
    let (voters, planned) =
        (vec![replica(1, 1), replica(2, 1), replica(4, 1)], vec![replica(1, 1), replica(2, 2), replica(4, 1)]);
    let mut state = running(4, &[1, 2, 4]);
    let mut apply = |command| state.apply(command).unwrap();
    let membership = FIRST_MEMBERSHIP;
    apply(Command::SettlePartition { partition: 0, generation: 1, membership, voters });
    apply(register(2, 2));
    apply(Command::PlanVoters { partition: 0, generation: 1, expected: membership, voters: planned.clone() });
    apply(register(1, 2));

    let leader = leader(state, [2, 4].map(|no| (NodeNo(no), standing(9, &[&planned]))));
    let before = leader.state();
    assert!(
        before.has_lost_quorum(&before.partitions[0], &before.partitions[0].voters)
            && before.partitions[1].voters.is_empty()
    );
    begin_partitions(&leader, &before).await.unwrap();
    let after = leader.state();
    assert_eq!(after.partitions[0], before.partitions[0], "the planned voters may decide");
    assert_eq!(after.partitions[1].voters, [replica(1, 2)], "its first replica is created");
}

/// Partition 0 is changing its voters from 1, 2 and 3 to 1, 2 and 4, and 1 and 4 are dead. `two` and `three` are the
/// memberships at the end of the logs of 2 and 3.
fn half_moved(two: &[&[u32]], three: &[&[u32]]) -> Arc<Leader> {
    let (voters, planned) =
        (vec![replica(1, 1), replica(2, 1), replica(3, 1)], vec![replica(1, 1), replica(2, 1), replica(4, 1)]);
    let mut state = running(5, &[1, 2, 4]);
    let mut apply = |command| state.apply(command).unwrap();
    for partition in 0..2 {
        let (membership, voters) = (FIRST_MEMBERSHIP, voters.clone());
        apply(Command::SettlePartition { partition, generation: 1, membership, voters });
    }
    apply(Command::PlanVoters { partition: 0, generation: 1, expected: FIRST_MEMBERSHIP, voters: planned });
    apply(register(1, 2));
    apply(register(4, 2));
    let stand = |configs: &[&[u32]]| {
        let configs: Vec<Vec<ReplicaId>> =
            configs.iter().map(|config| config.iter().map(|no| replica(*no, 1)).collect()).collect();
        standing(8 + configs.len() as u64, &configs.iter().collect::<Vec<_>>())
    };
    leader(state, [(NodeNo(2), stand(two)), (NodeNo(3), stand(three))])
}

fn sealed(leader: &Leader) -> Vec<bool> {
    leader.standings.lock().values().map(|standing| standing.sealed).collect()
}

const OLD: &[u32] = &[1, 2, 3];
const NEW: &[u32] = &[1, 2, 4];

#[tokio::test]
async fn a_stuck_change_ends_with_its_generation() {
    let leader = half_moved(&[OLD], &[OLD, NEW]);
    begin_partitions(&leader, &leader.state()).await.unwrap();
    let record = leader.state().partitions[0].clone();
    assert_eq!((record.generation, record.voters, record.planned), (2, vec![replica(3, 1)], None));
    assert_eq!(record.losses, 1, "the planned voters may have decided something that only 1 and 4 knew");
    assert_eq!(leader.state().partitions[1].generation, 1, "it has its majority");
    assert_eq!(sealed(&leader), [true, true]);
}

#[tokio::test]
async fn voters_that_can_cancel_a_change_are_not_sealed() {
    let leader = half_moved(&[OLD], &[OLD]);
    let before = leader.state();
    begin_partitions(&leader, &before).await.unwrap();
    assert_eq!(leader.state().partitions, before.partitions);
    assert_eq!(sealed(&leader), [false, false]);
}

#[tokio::test]
async fn no_replica_that_lives_is_left_out() {
    let mut leader = half_moved(&[OLD], &[OLD, NEW]);
    Arc::get_mut(&mut leader).unwrap().hangs = Some(NodeNo(2));
    let before = leader.state();
    begin_partitions(&leader, &before).await.unwrap();
    assert_eq!(leader.state().partitions, before.partitions, "2 may be the one that has everything");
    assert_eq!(sealed(&leader), [false, false]);
}

/// Node 1 has planned the change while it led, and node 3 has been elected since.
#[tokio::test]
async fn a_change_that_no_leader_can_complete_is_cancelled() {
    let [voters, planned] = [[1, 2, 3], [1, 4, 5]].map(|nodes| Vec::from(nodes.map(|no| replica(no, 1))));
    let (mut state, expected) = (running(5, &[1, 4, 5]), FIRST_MEMBERSHIP);
    let settle = Command::SettlePartition { partition: 0, generation: 1, membership: expected, voters: voters.clone() };
    state.apply(settle).unwrap();
    state.apply(Command::PlanVoters { partition: 0, generation: 1, expected, voters: planned }).unwrap();
    for (unreachable, order) in [
        (None, OrderKind::Transfer { to: replica(1, 1) }),
        (Some(NodeNo(1)), OrderKind::Reshape { expected, target: voters, force: true }),
    ] {
        let mut leader = leader(state.clone(), [(NodeNo(3), ReplicaStatus::default())]);
        let given = Arc::get_mut(&mut leader).unwrap();
        (given.foremost, given.unreachable) = (Some(NodeNo(3)), unreachable.into_iter().collect());
        change_voters(&leader, PartitionId(0), 1).await.unwrap_err();
        assert_eq!(*leader.orders.lock(), [(NodeNo(3), order)]);
    }
}

/// Two partitions that vote where they should: on nodes 1, 2 and 4.
fn settled() -> Arc<Leader> {
    let mut state = running(4, &[1, 2, 4]);
    for partition in 0..2 {
        let voters = vec![replica(1, 1), replica(2, 1), replica(4, 1)];
        let settle = Command::SettlePartition { partition, generation: 1, membership: FIRST_MEMBERSHIP, voters };
        state.apply(settle).unwrap();
    }
    leader(state, [1, 2, 4].map(|no| (NodeNo(no), ReplicaStatus::default())))
}

#[tokio::test]
async fn neither_side_of_a_partial_partition_leads() {
    let mut leader = settled();
    let given = Arc::get_mut(&mut leader).unwrap();
    (given.foremost, given.cut_off) = (Some(NodeNo(1)), BTreeSet::from([NodeNo(1), NodeNo(2)]));
    Leaderships::default().balance(&leader, &leader.state()).await.unwrap();
    assert_eq!(*leader.orders.lock(), [(NodeNo(1), OrderKind::Transfer { to: replica(4, 1) })]);
    // If no replica reaches all nodes, leaderships are balanced as usual.
    Arc::get_mut(&mut leader).unwrap().cut_off.insert(NodeNo(4));
    Leaderships::default().balance(&leader, &leader.state()).await.unwrap();
    assert_eq!(leader.orders.lock().len(), 2, "spread as ever");
}

#[tokio::test]
async fn leaderships_are_balanced_once_stable() {
    let mut leader = settled();
    let mut leaderships = Leaderships::default();
    // Both partitions always have the same leader, so one leadership has to move. The columns are the time in seconds,
    // the leader, its term, and whether a leadership moves.
    let polls = [
        (0, 1, 1, true),
        // It was not moved where it should be: there was an election.
        (1, 2, 2, false),
        (2, 2, 2, false),
        (3, 2, 2, true),
        // Leaders change again after balancing, so the next wait is longer.
        (4, 1, 3, false),
        (6, 1, 3, false),
        (8, 1, 3, true),
        // All that is forgotten after a while.
        (70, 1, 3, true),
        (71, 2, 4, false),
        (73, 2, 4, true),
    ];
    for (second, no, term, moves) in polls {
        let given = Arc::get_mut(&mut leader).unwrap();
        (given.boot_ns, given.foremost, given.term) = (second * 1_000_000_000, Some(NodeNo(no)), term);
        leaderships.observe(&*leader, &leader.state());
        leaderships.balance(&leader, &leader.state()).await.unwrap();
        assert_eq!(leader.orders.lock().drain(..).count(), usize::from(moves), "after {second} s");
    }
    // A leader that should not lead is not left there until then.
    let given = Arc::get_mut(&mut leader).unwrap();
    (given.foremost, given.term, given.cut_off) = (Some(NodeNo(1)), 5, BTreeSet::from([NodeNo(1)]));
    leaderships.observe(&*leader, &leader.state());
    leaderships.balance(&leader, &leader.state()).await.unwrap();
    assert_eq!(leader.orders.lock().len(), 1);
}

/// Clients that have lost it may still be waiting before they connect again.
#[tokio::test]
async fn a_node_that_has_come_back_leads_a_little_later() {
    let mut leader = settled();
    let mut leaderships = Leaderships::default();
    leaderships.observe(&*leader, &leader.state());
    {
        let mut state = leader.metadata.0.lock();
        state.apply(register(1, 2)).unwrap();
        for partition in 0..2 {
            let voters = vec![replica(1, 2), replica(2, 1)];
            state
                .apply(Command::SettlePartition {
                    partition,
                    generation: 1,
                    membership: MembershipId { term: 1, index: 2 },
                    voters,
                })
                .unwrap();
        }
    }
    for (second, moves) in [(100, false), (105, false), (106, true)] {
        let given = Arc::get_mut(&mut leader).unwrap();
        (given.boot_ns, given.foremost) = (second * 1_000_000_000, Some(NodeNo(2)));
        leaderships.observe(&*leader, &leader.state());
        leaderships.balance(&leader, &leader.state()).await.unwrap();
        assert_eq!(leader.orders.lock().drain(..).count(), usize::from(moves), "after {second} s");
    }
}

#[tokio::test]
async fn a_plan_whose_replica_leads_completes_despite_a_dead_replica() {
    let mut state = running(4, &[1, 3, 4]);
    let mut apply = |command| state.apply(command).unwrap();
    let replicas = |nos: &[u32]| nos.iter().map(|no| replica(*no, 1)).collect::<Vec<_>>();
    let (membership, planned) = (FIRST_MEMBERSHIP, replicas(&[1, 3, 4]));
    apply(Command::SettlePartition { partition: 0, generation: 1, membership, voters: replicas(&[1, 2, 4]) });
    apply(Command::PlanVoters { partition: 0, generation: 1, expected: membership, voters: planned.clone() });
    apply(register(1, 2));
    let mut leader = leader(state, [2, 3, 4].map(|no| (NodeNo(no), ReplicaStatus::default())));
    let ordered = |target: Vec<ReplicaId>| OrderKind::Reshape { expected: membership, target, force: true };
    for (foremost, target) in [(3, planned), (4, replicas(&[1, 2, 4]))] {
        Arc::get_mut(&mut leader).unwrap().foremost = Some(NodeNo(foremost));
        assert!(change_voters(&leader, PartitionId(0), 1).await.is_err(), "the order is not executed here");
        assert_eq!(leader.orders.lock().pop(), Some((NodeNo(foremost), ordered(target))));
    }
}

#[tokio::test]
async fn a_new_node_replaces_an_unreachable_one_at_its_address() {
    let mut state = running(3, &[1, 2, 3]);
    state.apply(register_at(3, 4, 1)).unwrap();
    state.apply(Command::SetNodeState { no: NodeNo(4), state: NodeState::Up }).unwrap();
    let mut leader = leader(state, BTreeMap::new());
    let standing_of = |leader: &Leader, no| leader.state().nodes[&NodeNo(no)].state;
    nodes::replace_nodes(&leader, &leader.state()).await.unwrap();
    assert_eq!(standing_of(&leader, 3), NodeState::Up, "two that live have one address: no matter");
    Arc::get_mut(&mut leader).unwrap().unreachable = BTreeSet::from([NodeNo(2), NodeNo(3)]);
    leader.metadata.0.lock().apply(Command::RaiseLevel { to: FeatureLevel::NEWEST }).unwrap();
    nodes::replace_nodes(&leader, &leader.state()).await.unwrap();
    assert_eq!(standing_of(&leader, 3), NodeState::Draining);
    assert_eq!(standing_of(&leader, 2), NodeState::Up, "no node has taken its address");
    // Node 3 was not dead after all, but has another address now.
    leader.metadata.0.lock().apply(register_at(5, 3, 2)).unwrap();
    assert_eq!(standing_of(&leader, 3), NodeState::Up);
}

/// Node 3 becomes unreachable. Its replicas are rebuilt only after a minute, as observed by a node that reached the
/// others throughout.
#[tokio::test]
async fn replicas_are_rebuilt_after_a_minute_of_observed_absence() {
    let begin = |count: u8| {
        let mut state = running(count, &[1, 2, 3]);
        let mut apply = |command| state.apply(command).unwrap();
        apply(Command::RaiseLevel { to: FeatureLevel::NEWEST });
        apply(Command::SetClusterSettings { settings: [("repair-after".into(), "60".into())].into(), only_new: false });
        for partition in 0..2 {
            let voters = vec![replica(1, 1), replica(2, 1), replica(3, 1)];
            apply(Command::SettlePartition { partition, generation: 1, membership: FIRST_MEMBERSHIP, voters });
        }
        leader(state, BTreeMap::new())
    };
    // Runs a pass every second, and returns when node 3 was marked as absent or as back.
    let pass = async |leader: &mut Arc<Leader>, lost: &[u32], seconds: std::ops::Range<u64>| {
        let is_away = |leader: &Leader| leader.state().nodes[&NodeNo(3)].away;
        let before = is_away(leader);
        for second in seconds {
            let now = Arc::get_mut(leader).unwrap();
            (now.boot_ns, now.unreachable) = (second * 1_000_000_000, lost.iter().copied().map(NodeNo).collect());
            leader.away.observe(&**leader, &leader.state());
            repair::record_absences(leader, &leader.state()).await.unwrap();
            if is_away(leader) != before {
                return Some(second);
            }
        }
        None
    };
    let mut four = begin(4);
    assert_eq!(pass(&mut four, &[3], 10..40).await, None);
    assert_eq!(pass(&mut four, &[1, 2, 3], 40..50).await, None, "this node is cut off itself");
    assert_eq!(pass(&mut four, &[3], 50..200).await, Some(110));
    set_targets(&four, &four.state()).await.unwrap();
    assert!(four.state().partitions.iter().all(|record| record.target == [NodeNo(1), NodeNo(2), NodeNo(4)]));
    assert_eq!(pass(&mut four, &[], 200..210).await, Some(200));
    assert_eq!(four.state().partitions[0].target, [NodeNo(1), NodeNo(2), NodeNo(3)], "nothing has moved yet");
    assert_eq!(pass(&mut four, &[2, 3], 210..400).await, None, "two of four are not most");
    assert_eq!(pass(&mut begin(3), &[3], 10..200).await, None, "there is no other node");
}
