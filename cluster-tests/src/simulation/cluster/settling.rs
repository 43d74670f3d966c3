//! Waits for a simulated cluster to reach a steady state, and explains why it has not.

use super::Cluster;
use crate::simulation::invariants::locks;
use crate::simulation::node::Node;
use crate::simulation::operator;
use crate::simulation::runtime::{Sim, current, ms, sleep};
use larder_base::ids::{NodeNo, PartitionId, ReplicaId};
use larder_base::topology::NodeState;
use larder_metadata::{MetadataCommand, MetadataState};
use larder_replication::partition::{Partition, Role};
use openraft::AsyncRuntime;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// How long a cluster may take to settle once the faults are over.
const SETTLE_MS_MAX: u64 = 90_000;
/// How long locks and decisions may stay after that. The decision of a dead coordinator is removed after 30 s.
const RESOLVE_MS_MAX: u64 = 40_000;

impl Cluster {
    /// Removes nodes that will not come back, as an operator does: if partitions have lost their majority with them, or
    /// if no new node has taken their address. Only an operator can know that they are lost.
    pub async fn remove_the_lost(&self) {
        let state = self.metadata.latest_state();
        // A node may still be joining, or be restarting after a fatal command.
        let names = BTreeSet::from_iter(self.machines.lock().iter().filter(|it| !it.gone).map(|it| it.identity.name));
        let exists = |no: &NodeNo| state.nodes.get(no).is_some_and(|node| names.contains(&node.name));
        let is_stuck = state.partitions.iter().any(|record| {
            [Some(&record.voters), record.planned.as_ref()].into_iter().flatten().any(|voters| {
                let lives = |replica: &&ReplicaId| exists(&replica.node) && !state.is_dead(record, **replica);
                2 * voters.iter().filter(lives).count() <= voters.len()
            })
        });
        let is_replaced = |lost: &NodeNo| {
            let peer = &state.nodes[lost].peer;
            state.nodes.values().any(|node| node.no > *lost && node.peer == *peer)
        };
        let members = state.nodes.values().filter(|node| !node.state.is_gone()).map(|node| node.no);
        for no in members.filter(|no| !exists(no) && (is_stuck || !is_replaced(no))) {
            self.network.judge.note(|| format!("an operator removes node {no}"));
            let command = MetadataCommand::SetNodeState { no, state: NodeState::Down };
            let _ = self.metadata.propose(None, command).await;
        }
    }

    /// Waits until the cluster has settled; `Err` says why it did not.
    pub async fn settle(&self) -> Result<(), String> {
        let deadline_ns = current().now_ns() + SETTLE_MS_MAX * 1_000_000;
        let mut has_raised_limits = false;
        loop {
            // A majority may turn out to be lost only once a restarted node has read its disk.
            self.remove_the_lost().await;
            sleep(ms(50)).await;
            has_raised_limits = has_raised_limits || operator::relieve_stalled_migration(self);
            operator::relieve_pinned_item(self);
            let reason = self.unsettled_reason().or_else(|| self.unfinished_migration()).or_else(|| self.late_fault());
            let Some(reason) = reason.or_else(|| self.abandoned_learner()) else { return Ok(()) };
            if self.network.judge.is_broken() {
                return Ok(());
            }
            if current().now_ns() > deadline_ns {
                self.network.judge.note(|| self.describe());
                return Err(reason);
            }
        }
    }

    /// Waits for a moment at which no partition has a lock, nor a decision if `with_decisions`, and no node has an
    /// entry in flight. A migration may begin at rest, too. It gives up after a while, and the invariants report what
    /// is left.
    pub async fn until_idle(&self, with_decisions: bool) {
        let deadline_ns = current().now_ns() + RESOLVE_MS_MAX * 1_000_000;
        let proposes =
            |node: &Arc<Node>| node.member.budget.limit_bytes() > 0 && node.member.budget.in_flight_bytes() > 0;
        while current().now_ns() < deadline_ns && !self.network.judge.is_broken() {
            let nodes = self.network.nodes();
            let pause_ms = match locks::left_over(&nodes, &self.metadata.latest_state(), with_decisions) {
                Some(_) => 50,
                None if nodes.iter().any(proposes) => 5,
                None => return,
            };
            drop(nodes);
            sleep(ms(pause_ms)).await;
        }
    }

    /// The replicas, the missing links, and the metadata group's records: for the trace of a run that does not settle.
    pub fn describe(&self) -> String {
        let nodes = self.network.nodes();
        let cut_off = |node: &Arc<Node>| {
            let others = nodes.iter().map(|other| other.member.me.node);
            others.filter(|other| !self.network.is_linked(node.member.me.node, *other)).collect::<Vec<_>>()
        };
        let mut text = format!("metadata: {:?} leads, members {:?}", self.metadata.leader(), self.metadata.members());
        for node in &nodes {
            let (budget, map) = (&node.member.budget, node.member.routes.sharded_map());
            text += &format!("\n    {:?}, without a link to {:?}, ", node.member.me, cut_off(node));
            text += &format!("{} of {} bytes, key map {}", budget.used_bytes(), budget.limit_bytes(), map.version);
            text.extend(node.member.routes.partitions().iter().filter_map(|partition| describe_replica(partition)));
        }
        for record in &self.metadata.latest_state().partitions {
            text += &format!("\n    {record:?}");
        }
        text
    }

    /// Waits until the WAL of every node covers all its replicas; a replica loaded from a snapshot needs a checkpoint
    /// first. False on timeout.
    pub async fn until_logged(&self) -> bool {
        const POLLS: usize = 400;
        for _ in 0..POLLS {
            let has_gaps = |node: &Arc<Node>| node.member.replicas.wal().is_some_and(|log| log.has_gaps());
            if self.off().is_empty() && self.unsettled_reason().is_none() && !self.network.nodes().iter().any(has_gaps)
            {
                return true;
            }
            sleep(ms(20)).await;
        }
        false
    }

    /// Waits until all machines are on and every partition has a leader, or for some seconds.
    pub async fn until_served(&self) {
        const POLLS: usize = 400;
        for _ in 0..POLLS {
            let nodes = self.network.nodes();
            let is_led = |index: usize| {
                let leads = |node: &Arc<Node>| {
                    matches!(
                        node.member.routes.partitions().grow_to(index + 1)[index].role(),
                        Role::Leader | Role::Solo
                    )
                };
                nodes.iter().any(leads)
            };
            if self.off().is_empty() && (0..self.metadata.latest_state().partitions.len()).all(is_led) {
                return;
            }
            sleep(ms(20)).await;
        }
    }

    /// These faults end by themselves, which may be later than the load.
    fn late_fault(&self) -> Option<String> {
        if self.stops.load(Ordering::Relaxed) > 0 {
            return Some("a node is about to stop".into());
        }
        let is_full = |index: usize| self.disk(index).is_some_and(|disk| disk.counts_as_full());
        let (_, no) = self.running().into_iter().find(|(index, _)| is_full(*index))?;
        Some(format!("the disk of node {no} is full"))
    }

    fn abandoned_learner(&self) -> Option<String> {
        let groups = self.network.nodes().into_iter().flat_map(|node| node.member.replicas.groups());
        groups.filter(|group| group.leads()).find_map(|group| {
            let learner = group.learners().pop_first()?;
            Some(format!("partition {} keeps the learner {learner:?}", group.partition().id()))
        })
    }

    fn unfinished_migration(&self) -> Option<String> {
        let state = self.metadata.latest_state();
        if !state.uses_switch() && state.keys.map_epoch.is_single_partition() {
            return Some("the partitions have not been converted".into());
        }
        state.plan.as_ref().filter(|plan| !plan.is_reached).map(|plan| format!("keys have not migrated to {plan:?}"))
    }

    /// Why nodes and replicas have not settled yet. Migrations do not count: the workload begins one after another.
    fn unsettled_reason(&self) -> Option<String> {
        let state = self.metadata.latest_state();
        let nodes = self.network.nodes();
        if nodes.iter().any(|node| node.member.replicas.is_stopped()) {
            return Some("a node is shutting down".into());
        }
        if self.machines.lock().iter().any(|machine| !machine.gone && machine.identity.no.is_none()) {
            return Some("a machine has not joined".into());
        }
        for node in state.nodes.values() {
            let runs = nodes
                .iter()
                .any(|running| running.member.me == ReplicaId { node: node.no, incarnation: node.incarnation });
            match node.state {
                NodeState::Up if runs && !node.away => {}
                state => return Some(format!("node {} is {state:?}, running: {runs}", node.no)),
            }
        }
        if let Some(node) = nodes.iter().find(|node| state.is_forgotten(node.member.me.node)) {
            return Some(format!("node {} has not learned that it has left", node.member.me.node));
        }
        if state.keys.under_way {
            return Some(format!("a merge or split is under way: {:?}", state.keys));
        }
        (0..state.partitions.len()).find_map(|index| unsettled_reason_of(&state, &nodes, PartitionId(index as u16)))
    }

    /// Waits until `count` nodes are up and the cluster has settled; false after a minute.
    pub async fn until_up(&self, count: usize) -> bool {
        let done = async {
            loop {
                let state = self.metadata.latest_state();
                let up = state.nodes.values().filter(|node| node.state == NodeState::Up).count();
                // Nodes are up a moment before the placement includes them.
                let is_placed = state.partitions.iter().all(|it| it.target.len() >= count.min(state.replicas()));
                if up >= count && is_placed && self.unsettled_reason().is_none() {
                    return;
                }
                sleep(ms(20)).await;
            }
        };
        Sim::timeout(ms(60_000), done).await.is_ok()
    }
}

fn describe_replica(partition: &Partition) -> Option<String> {
    let state = Some(partition.lock()).filter(|state| state.role != Role::Absent)?;
    let (keyspace, applied) = (&state.keyspace, state.applied().map(|id| id.index));
    let locks: Vec<_> = keyspace.transactions().lock_ids().collect();
    Some(format!(
        "\n        partition {}: {:?}, applied {applied:?}, {:?}, {} + {} bytes, key map {:?}, locks {locks:?}, \
         panic mark {:?}",
        partition.id(),
        state.role,
        keyspace.shape(),
        keyspace.memory_bytes(),
        partition.log_bytes(),
        keyspace.ownership().map(|own| (own.map.version, own.last_change())),
        state.panic_mark(),
    ))
}

fn unsettled_reason_of(state: &MetadataState, nodes: &[Arc<Node>], id: PartitionId) -> Option<String> {
    let record = state.partition(id)?;
    let wanted: BTreeSet<ReplicaId> = record.target.iter().filter_map(|no| state.replica_on(record, *no)).collect();
    let voters: BTreeSet<ReplicaId> = record.voters.iter().copied().collect();
    if record.planned.is_some() || wanted != voters || wanted.is_empty() {
        return Some(format!("partition {id}: voters {voters:?}, planned {:?}, wanted {wanted:?}", record.planned));
    }
    let mut applied = BTreeMap::new();
    let mut leaders = 0;
    for node in nodes.iter().filter(|node| voters.contains(&node.member.replicas.replica(id))) {
        let partition = node.member.routes.partitions().by_id(id);
        let state = partition.lock();
        leaders += usize::from(matches!(state.role, Role::Leader | Role::Solo));
        applied.insert(node.member.me, state.applied());
        if state.panic_mark().is_some() {
            return Some(format!("partition {id}: the replica of {:?} is quarantined", node.member.me));
        }
        let solo = state.role == Role::Solo;
        drop(state);
        if !solo && !node.member.replicas.group(id).is_some_and(|group| group.is_caught_up_voter()) {
            return Some(format!("partition {id}: the replica of {:?} is not caught up", node.member.me));
        }
    }
    let alike = applied.values().all(|one| Some(one) == applied.values().next());
    (leaders != 1 || applied.len() != voters.len() || !alike)
        .then(|| format!("partition {id}: {leaders} leaders, applied {applied:?}"))
}
