//! The reconciler drives the cluster towards its desired state. It runs on the metadata leader, compares the actual
//! state with the desired one, and orders one step at a time, for a few partitions at once.
//!
//! It keeps no essential state: a new leader starts from the metadata state and the groups' replies. So every step is
//! idempotent, and is recorded before it is ordered (`PlanVoters`) and after it is done (`SettlePartition`).

use crate::placement::{PlacementNode, Sizes};
use crate::replicas::orders::{Order, OrderKind, OrderReply};
use disk_survey::DiskSurvey;
use futures::TryFutureExt;
use futures::future::{BoxFuture, Either, select};
use larder_base::env::Env;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{NodeNo, PartitionId, ReplicaId};
use larder_base::planted::{Bug, planted};
use larder_metadata::{
    Applied, MembershipId, MetadataCommand, MetadataError, MetadataPort, MetadataState, PartitionRecord,
};
use leaderships::Leaderships;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

pub(crate) mod absences;
pub(crate) mod disk_survey;
mod generations;
mod leaderships;
mod nodes;
mod repair;
pub(crate) mod shards;
#[cfg(test)]
mod tests;

pub use absences::AbsenceTracker;
pub use repair::repair_status;

/// Interval between reconciliation passes if the metadata state does not change.
const PERIOD: Duration = Duration::from_millis(100);
/// Upper bound of partitions whose voters change at the same time.
const MOVES_MAX: usize = 4;
/// The membership recorded for a partition without a group, and for the first replica of a generation.
const FIRST_MEMBERSHIP: MembershipId = MembershipId { term: 1, index: 1 };

/// The node that the reconciler runs on, as the reconciler sees it.
pub trait ReconcilerNode: Send + Sync + 'static {
    fn no(&self) -> NodeNo;

    fn metadata(&self) -> &dyn MetadataPort;

    fn state(&self) -> Arc<MetadataState> {
        self.metadata().state()
    }

    /// Resolves when the state is no longer `known`, or after `at_most`.
    fn changed(&self, known: &Arc<MetadataState>, at_most: Duration) -> impl Future<Output = ()> + Send {
        async move {
            self.env().timeout(at_most, self.metadata().changed(known)).await;
        }
    }

    fn leads(&self) -> bool {
        self.metadata().leads()
    }

    fn confirm_leadership(&self) -> BoxFuture<'_, Result<u64, MetadataError>> {
        self.metadata().confirm_leadership()
    }

    fn propose(&self, command: MetadataCommand) -> BoxFuture<'_, Result<Applied, MetadataError>> {
        self.metadata().propose(command)
    }

    /// Sends an order to a node and waits for the outcome.
    fn send_order(&self, to: NodeNo, order: Order) -> BoxFuture<'_, OrderReply>;

    /// Whether there is a link to another node.
    fn is_connected(&self, no: NodeNo) -> bool;

    /// The last known leader of a partition.
    fn leader_of(&self, partition: PartitionId) -> Option<NodeNo>;

    /// The term of that leader.
    fn term_of(&self, partition: PartitionId) -> u32;

    /// Whether a node must not lead any partition: its wall clock is skewed, or its disk is full.
    fn must_not_lead(&self, no: NodeNo) -> bool;

    /// Whether a node is slow or cordoned, so that it leads only where no other can.
    fn is_avoided(&self, no: NodeNo) -> bool;

    /// Whether a node is judged slow.
    fn is_slow(&self, no: NodeNo) -> bool;

    /// How long a node has left a probe unanswered.
    fn unanswered_for_ns(&self, no: NodeNo) -> u64;

    /// By shown range, the node that cluster clients see as its master.
    fn shown_masters(&self) -> Vec<NodeNo>;

    /// Whether some node may still redirect clients to this one.
    fn is_redirected_to(&self, no: NodeNo) -> bool;

    /// Whether this node has a write-ahead log, so that acknowledged writes must survive a crash of all nodes.
    fn has_wal(&self) -> bool;

    /// Whether a node does not reach another node which a third one reaches.
    fn is_cut_off(&self, no: NodeNo) -> bool;

    /// Whether the others can take the replicas of a node without refusing writes.
    fn can_spare(&self, state: &MetadataState, no: NodeNo) -> bool;

    /// The latest stats of all nodes that answer.
    fn all_stats(&self) -> crate::stats::AllStats;

    /// Whether this node writes checkpoints.
    fn saves(&self) -> bool;

    /// Whether the saved keys of a drained node are on the disks of others.
    fn has_handed_over(&self, state: &MetadataState, no: NodeNo) -> bool;

    /// Reports this node's stalled replicas, and returns the partitions that have any.
    fn exchange_stalls(&self) -> BTreeSet<PartitionId>;

    /// Partitions whose voters are being changed on this node's orders.
    fn work(&self) -> &Mutex<BTreeSet<PartitionId>>;

    /// Tracks how long nodes have been unreachable.
    fn away(&self) -> &AbsenceTracker;

    fn env(&self) -> Env;

    fn boot_ns(&self) -> u64 {
        (self.env().boot_ns)()
    }
}

/// How long all nodes must have supported the newest feature level before it is raised automatically. Older versions
/// cannot rejoin afterwards.
const UPGRADE_ENDS_AFTER: Duration = Duration::from_secs(3600);

/// Runs for the life of the node; acts only while it leads the metadata group.
pub async fn run<N: ReconcilerNode>(node: Arc<N>) {
    let (mut upgraded_ns, mut leaderships, mut placed) = (None, Leaderships::default(), Arc::default());
    loop {
        let known = node.state();
        node.away().observe(&*node, &known);
        leaderships.observe(&*node, &known);
        let stalls = node.exchange_stalls();
        if node.leads() {
            match raise_level(&node, &known, &mut upgraded_ns)
                .and_then(|()| step(&node, &mut leaderships, &mut placed, &stalls))
                .await
            {
                Ok(()) | Err(MetadataError::NotLeader(_) | MetadataError::Refused(_)) => {}
                Err(error) => tracing::warn!(%error, "reconciliation failed; retrying"),
            }
        }
        node.changed(&known, (node.env().until_relaxed_tick)(PERIOD)).await;
        if !Arc::ptr_eq(&known, &node.state()) {
            // Changes come in bursts.
            (node.env().sleep)(Duration::from_millis(5)).await;
        }
    }
}

/// Raises the feature level once all nodes have supported the newest one for long enough. `upgraded_ns` is the boot
/// time at which this leader first saw that.
async fn raise_level<N: ReconcilerNode>(
    node: &Arc<N>,
    state: &MetadataState,
    upgraded_ns: &mut Option<u64>,
) -> Result<(), MetadataError> {
    if state.cluster.is_none() || state.level == FeatureLevel::NEWEST || !state.all_know(FeatureLevel::NEWEST) {
        *upgraded_ns = None;
        return Ok(());
    }
    let since_ns = *upgraded_ns.get_or_insert(node.boot_ns());
    if node.boot_ns().saturating_sub(since_ns) >= UPGRADE_ENDS_AFTER.as_nanos() as u64 {
        node.propose(crate::upgrade::finish(state, &node.all_stats())).await?;
        tracing::info!(
            level = FeatureLevel::NEWEST.0,
            "the cluster's upgrade is finished: older programs cannot come back"
        );
    }
    Ok(())
}

/// `placed` is the last state for which targets were set.
async fn step<N: ReconcilerNode>(
    node: &Arc<N>,
    leaderships: &mut Leaderships,
    placed: &mut Arc<MetadataState>,
    stalls: &BTreeSet<PartitionId>,
) -> Result<(), MetadataError> {
    let state = node.state();
    if state.cluster.is_none() {
        return Ok(());
    }
    nodes::advance_lifecycles(node, &state).await?;
    nodes::replace_nodes(node, &node.state()).await?;
    repair::record_absences(node, &node.state()).await?;
    let state = node.state();
    if !Arc::ptr_eq(placed, &state) {
        set_targets(node, &state).await?;
        *placed = state;
    }
    let state = node.state();
    begin_partitions(node, &state, stalls).await?;
    let state = node.state();
    start_moves(node, &state).await?;
    leaderships.balance(node, &state).await?;
    release_stop(node, &state).await
}

/// For each partition the nodes that should hold it, as placement computes them from the current state. `None` if no
/// node may hold any.
pub(crate) fn wanted_targets(state: &MetadataState) -> Option<Vec<Vec<NodeNo>>> {
    let cluster = state.cluster.as_ref()?;
    let up: Vec<PlacementNode> = state
        .hosts()
        .into_iter()
        .map(|record| PlacementNode { no: record.no, weight: record.weight, zone: record.zone.clone() })
        .collect();
    let previous: Vec<Vec<NodeNo>> = state.partitions.iter().map(|record| record.target.clone()).collect();
    let settings = &cluster.settings;
    let replicas = usize::from(settings.replicas);
    let mut targets = (!up.is_empty()).then(|| Sizes::of(state).place(&up, replicas, &previous))?;
    if state.is_single_partition() {
        // Co-locate all partitions with the first one. Nothing moves as long as its nodes stay.
        let stay = previous[0].iter().copied().filter(|no| up.iter().any(|node| node.no == *no));
        let mut all = Vec::new();
        for no in stay.chain(targets[0].iter().copied()).chain(up.iter().map(|node| node.no)) {
            if all.len() < replicas && !all.contains(&no) {
                all.push(no);
            }
        }
        targets.fill(all);
    }
    Some(targets)
}

/// Records which nodes should hold which partitions, if that has changed.
async fn set_targets<N: ReconcilerNode>(node: &Arc<N>, state: &MetadataState) -> Result<(), MetadataError> {
    let Some(targets) = wanted_targets(state) else { return Ok(()) };
    if !state.partitions.iter().map(|record| &record.target).eq(&targets) {
        node.propose(MetadataCommand::SetTarget { expected: state.target_epoch, targets }).await?;
        tracing::info!("placement changed");
    }
    Ok(())
}

/// Assigns a first replica to partitions that have none, and starts a new generation of those that have permanently
/// lost their quorum. The partitions in `stalls` may need one, too.
async fn begin_partitions<N: ReconcilerNode>(
    node: &Arc<N>,
    state: &MetadataState,
    stalls: &BTreeSet<PartitionId>,
) -> Result<(), MetadataError> {
    let homes = DiskSurvey::query(node, state).await?;
    let (mut first, mut new_generations) = (Vec::new(), Vec::new());
    for (index, record) in state.partitions.iter().enumerate() {
        let partition = index as u16;
        if record.voters.is_empty() {
            if let Some(replica) = homes.of(node, state, partition, record) {
                first.push(node.propose(MetadataCommand::SettlePartition {
                    partition,
                    generation: record.generation,
                    membership: FIRST_MEMBERSHIP,
                    voters: vec![replica],
                }));
            }
        } else if record.membership == MembershipId::default() {
            first.push(node.propose(MetadataCommand::SettlePartition {
                partition,
                generation: record.generation,
                membership: FIRST_MEMBERSHIP,
                voters: record.voters.clone(),
            }));
        } else if generations::may_be_stuck(node, state, record) || stalls.contains(&PartitionId(partition)) {
            new_generations.push(generations::start_new_generation(node, state, partition, &homes));
        }
    }
    // All at once, since one may wait for a node that does not answer.
    let begun_alone = futures::future::try_join_all(new_generations).await?.into_iter().filter(|alone| *alone).count();
    if begun_alone > 0 {
        tracing::info!(partitions = begun_alone, "this single-node cluster has restarted: loading its data from disk");
    }
    futures::future::try_join_all(first).await?;
    Ok(())
}

fn is_here<N: ReconcilerNode>(node: &N, no: NodeNo) -> bool {
    (no == node.no() || node.is_connected(no)) && !node.state().has_forfeited(no)
}

fn may_lead<N: ReconcilerNode>(node: &N, no: NodeNo) -> bool {
    is_here(node, no) && !node.must_not_lead(no)
}

fn current_replica(state: &MetadataState, record: &PartitionRecord, no: NodeNo) -> Option<ReplicaId> {
    let node = state.nodes.get(&no)?;
    let alive = !node.state.is_gone() && !state.has_forfeited(no);
    state.replica_on(record, no).filter(|_| alive)
}

/// The replicas that should vote: the current ones of the target nodes. A replica on a node that has been away for long
/// is not added until the node is back, but it remains if it votes already.
fn desired<N: ReconcilerNode>(node: &N, state: &MetadataState, record: &PartitionRecord) -> BTreeSet<ReplicaId> {
    let replicas = record.target.iter().filter_map(|no| current_replica(state, record, *no));
    replicas
        .filter(|replica| record.voters.contains(replica) || !node.away().is_long_absent(node, replica.node))
        .collect()
}

/// Starts a task for each partition whose voters differ from the wanted ones, up to `MOVES_MAX` at once.
async fn start_moves<N: ReconcilerNode>(node: &Arc<N>, state: &Arc<MetadataState>) -> Result<(), MetadataError> {
    let differs = |record: &PartitionRecord| {
        let wanted = desired(&**node, state, record);
        let forgotten = planted(Bug::PlanIsForgotten) && record.planned.is_some();
        !wanted.is_empty()
            && !record.voters.is_empty()
            && !forgotten
            // It has no leader to change its voters, and with a planned change invalidations could not skip it.
            && !state.is_stopped(record)
            && (record.planned.is_some() || !record.voters.iter().copied().eq(wanted.iter().copied()))
    };
    let mut waiting: Vec<PartitionId> = (0..state.partitions.len() as u16)
        .map(PartitionId)
        .filter(|id| differs(&state.partitions[id.index()]) && !node.work().lock().contains(id))
        .collect();
    if waiting.is_empty() {
        return Ok(());
    }
    // Rotate the first partition, since some may be blocked on an unreachable node.
    let turn = (node.boot_ns() / 1_000_000_000) as usize % waiting.len();
    waiting.rotate_left(turn);
    let term = node.confirm_leadership().await?;
    for id in waiting {
        {
            let mut work = node.work().lock();
            if work.len() >= MOVES_MAX && !state.is_new_partition(id) {
                continue;
            }
            work.insert(id);
        }
        let (node, env) = (Arc::clone(node), node.env());
        (env.spawn)(Box::pin(async move {
            if let Err(error) = change_voters(&node, id, term).await {
                larder_base::debug!(partition = id.0, error, "voters not changed yet");
                (env.sleep)(PERIOD).await;
            }
            node.work().lock().remove(&id);
        }));
    }
    Ok(())
}

/// Takes one step towards the voters that a partition should have.
async fn change_voters<N: ReconcilerNode>(node: &Arc<N>, id: PartitionId, term: u64) -> Result<(), String> {
    let state = node.state();
    let Some(record) = state.partition(id) else { return Ok(()) };
    let wanted = desired(&**node, &state, record);
    let voters: BTreeSet<ReplicaId> = record.voters.iter().copied().collect();
    let leader_node = match node.leader_of(id) {
        Some(no) => no,
        None if record.voters.len() == 1 => record.voters[0].node,
        None => return Err("the partition has no leader".into()),
    };
    // The replica that leads next, if the leader has to be replaced: preferably one that can do so now.
    let master = state.shards.sole_master(id, &state.planned_slots());
    let is_master = |no| master.is_some_and(|master| master.node == no);
    let heir = |replicas: &BTreeSet<ReplicaId>| {
        replicas
            .iter()
            .copied()
            .filter(|replica| voters.contains(replica))
            .min_by_key(|it| (!may_lead(&**node, it.node), node.is_avoided(it.node), !is_master(it.node)))
    };
    let leader = record.replicas().find(|replica| replica.node == leader_node && !state.is_dead(record, *replica));
    let Some(leader) = leader else { return Err("the leader is not among the voters on record".into()) };
    // Only a leader among the planned voters can complete a change, and only a present voter can become that leader.
    let can_complete =
        |replica: &ReplicaId| *replica == leader || voters.contains(replica) && may_lead(&**node, replica.node);
    // Finish an earlier planned change first. It is completed, or cancelled if one of its replicas is lost, or none of
    // them can complete it.
    if let Some(planned) = &record.planned
        && (planned.iter().any(|replica| is_lost(&**node, &state, record, *replica))
            || !planned.iter().any(can_complete))
    {
        let target = if voters.contains(&leader) {
            tracing::info!(partition = id.0, planned = nodes(planned), "cancelling a change of voters");
            record.voters.clone()
        } else {
            // Only voters lead, so the plan has taken effect at least in part. Complete it without waiting for its
            // replicas.
            planned.clone()
        };
        return order_change(node, id, term, record, leader_node, target, true).await;
    }
    let target: BTreeSet<ReplicaId> = match &record.planned {
        Some(planned) => planned.iter().copied().collect(),
        None if wanted.contains(&leader) => wanted,
        // The leader has to go. First the new replicas are added beside it, then it hands leadership over, then it is
        // removed.
        None if wanted.is_subset(&voters) => {
            return Err(hand_over(node, id, term, record, leader_node, heir(&wanted)).await);
        }
        None => wanted.into_iter().chain([leader]).collect(),
    };
    if !target.contains(&leader) {
        return Err(hand_over(node, id, term, record, leader_node, heir(&target)).await);
    }
    if record.planned.is_none() && target == voters {
        // The change completed after `start_moves` had checked.
        return Ok(());
    }
    let target: Vec<ReplicaId> = target.into_iter().collect();
    let plan = MetadataCommand::PlanVoters {
        partition: id.0,
        generation: record.generation,
        expected: record.membership,
        voters: target.clone(),
    };
    node.propose(plan).await.map_err(|error| error.to_string())?;
    let (from, to, term_led) = (nodes(&record.voters), nodes(&target), known(node.term_of(id)));
    tracing::info!(partition = id.0, term = term_led, from, to, "changing voters");
    order_change(node, id, term, record, leader_node, target, false).await
}

/// Orders a leader that is not among the new voters to hand leadership over first. Returns the reason why the change
/// has to wait.
async fn hand_over<N: ReconcilerNode>(
    node: &Arc<N>,
    id: PartitionId,
    metadata_term: u64,
    record: &PartitionRecord,
    leader: NodeNo,
    heir: Option<ReplicaId>,
) -> String {
    let Some(to) = heir else { return "no other replica can lead".into() };
    let kind = OrderKind::Transfer { to };
    node.send_order(leader, Order { partition: id, generation: record.generation, metadata_term, kind }).await;
    "leadership is moving".into()
}

/// The term for log messages: `None` for a partition that never was a group.
fn known(term: u32) -> Option<u32> {
    (term > 0).then_some(term)
}

/// Orders a membership change and records the result.
async fn order_change<N: ReconcilerNode>(
    node: &Arc<N>,
    id: PartitionId,
    term: u64,
    record: &PartitionRecord,
    leader: NodeNo,
    target: Vec<ReplicaId>,
    force: bool,
) -> Result<(), String> {
    let text = |error: MetadataError| error.to_string();
    let lost = until_one_is_lost(node, id, target.clone(), force);
    let kind = OrderKind::Reshape { expected: record.membership, target, force };
    let order = Order { partition: id, generation: record.generation, metadata_term: term, kind };
    let reply = match select(pin!(node.send_order(leader, order)), pin!(lost)).await {
        Either::Left((reply, _)) => reply,
        Either::Right(_) => return Err("a planned replica is lost".into()),
    };
    match reply {
        OrderReply::Settled { membership, voters } => {
            if membership == record.membership {
                return Err("nothing changed".into());
            }
            let settle =
                MetadataCommand::SettlePartition { partition: id.0, generation: record.generation, membership, voters };
            node.propose(settle).await.map_err(text)?;
            Ok(())
        }
        other => Err(format!("{other:?}")),
    }
}

/// Whether to stop waiting for a planned replica: it is dead, or it never voted and its node has long been unreachable
/// or is no longer a target.
fn is_lost<N: ReconcilerNode>(node: &N, state: &MetadataState, record: &PartitionRecord, replica: ReplicaId) -> bool {
    let is_needless = || node.away().is_long_absent(node, replica.node) || !record.target.contains(&replica.node);
    state.is_dead(record, replica) || !record.voters.contains(&replica) && is_needless()
}

/// Resolves when one of these replicas is lost; never if `does_not_matter`.
async fn until_one_is_lost<N: ReconcilerNode>(
    node: &Arc<N>,
    id: PartitionId,
    replicas: Vec<ReplicaId>,
    does_not_matter: bool,
) {
    loop {
        let state = node.state();
        let is_lost =
            |replica: &ReplicaId| state.partition(id).is_some_and(|record| is_lost(&**node, &state, record, *replica));
        if !does_not_matter && replicas.iter().any(is_lost) {
            return;
        }
        node.changed(&state, Duration::from_secs(1)).await;
    }
}

/// The nodes of some replicas, as the log shows them: `1,2,3`.
fn nodes(replicas: &[ReplicaId]) -> String {
    replicas.iter().map(|replica| replica.node.to_string()).collect::<Vec<_>>().join(",")
}

/// Takes the stop permit back once its holder has restarted and is a full member again.
async fn release_stop<N: ReconcilerNode>(node: &Arc<N>, state: &MetadataState) -> Result<(), MetadataError> {
    let Some(holder) = state.stop_permit else { return Ok(()) };
    let no = holder.node;
    let back = state.nodes.get(&no).is_some_and(|record| record.incarnation > holder.incarnation);
    if back && state.is_settled(no) && (no == node.no() || node.is_connected(no)) {
        node.propose(MetadataCommand::ReleaseStop { no, incarnation: Some(holder.incarnation) }).await?;
        tracing::info!(node = no.0, "stop permit is free again");
    }
    Ok(())
}
