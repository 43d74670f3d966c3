//! Readiness: whether a node is a full member, as `/readyz` reports it.

use super::ClusterNode;
use crate::reconciler;
use crate::routing::client_topology;
use larder_base::clock;
use larder_base::ids::{NodeNo, PartitionId, ReplicaId};
use larder_base::topology::NodeState;
use larder_metadata::{MetadataState, NodeRecord};
use larder_replication::partition::Role;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::SetOnce;

/// Interval at which a newly joined node checks its own readiness.
const POLL_PERIOD: Duration = Duration::from_secs(1);

impl ClusterNode {
    /// Whether all replicas of this node are caught-up voters. If not, the error says why.
    pub fn readiness(&self) -> Result<(), String> {
        self.check_ready(true)
    }

    /// Set, with the remedy, once another cluster has claimed this node's address. The node must then refuse clients.
    #[inline]
    pub fn displacement(&self) -> &SetOnce<String> {
        &self.addresses.displacement
    }

    /// Checks readiness. Without `awaits_replicas`, only the replicas that the node already has are considered.
    fn check_ready(&self, awaits_replicas: bool) -> Result<(), String> {
        if let Some(reason) = self.displacement().get() {
            return Err(reason.clone());
        }
        if let Err(error) = self.metadata.check_running() {
            return Err(format!("{error}; fix that, then restart this node"));
        }
        if let Some(obstacle) = self.metadata.obstacle() {
            return Err(obstacle);
        }
        if let Some(reason) = self.addresses.removal_reason() {
            return Err(reason.clone());
        }
        let state = self.metadata.state();
        let Some(record) = state.nodes.get(&self.no()) else {
            return Err("this node is not a member of the cluster".into());
        };
        match record.state {
            NodeState::Joining => return Err("joining".into()),
            NodeState::Down => return Err("removed by an operator".into()),
            NodeState::Left => return Ok(()),
            NodeState::Up | NodeState::Draining => {}
        }
        self.check_rolling_restart(&state, record)?;
        if self.metadata.leader().is_none() {
            return Err("the metadata group has no leader".into());
        }
        self.check_placement(&state, record, awaits_replicas)?;
        // A node that is ready must not turn clients away after each change of placement.
        if !self.was_ready.load(Ordering::Relaxed) {
            self.check_topology(&state)?;
        }
        self.check_replicas(&state)?;
        self.is_new.store(false, Ordering::Relaxed);
        if awaits_replicas {
            self.was_ready.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// A rolling restart proceeds when this node is ready, so it must not be ready before the cluster can tolerate the
    /// loss of the next one.
    fn check_rolling_restart(&self, state: &MetadataState, record: &NodeRecord) -> Result<(), String> {
        if let Some((no, _)) = state.nodes.iter().find(|(no, node)| **no < self.no() && node.peer == record.peer) {
            return Err(format!("this node takes the place of node {}: that is not finished", self.member.label(*no)));
        }
        if self.is_new.load(Ordering::Relaxed)
            && let Some(no) = self.stopped(state)
        {
            return Err(format!(
                "node {} was stopped and is not back, so the cluster could not bear the loss of another one: start that \
                 node, or remove it",
                self.member.label(no)
            ));
        }
        Ok(())
    }

    /// Checks that this node is not waiting for replicas that it should hold.
    fn check_placement(&self, state: &MetadataState, record: &NodeRecord, awaits_replicas: bool) -> Result<(), String> {
        // A node that has just come up is in no target yet, which does not mean that it has nothing to hold.
        let placed = reconciler::wanted_targets(state)
            .is_some_and(|wanted| state.partitions.iter().map(|record| &record.target).eq(&wanted));
        if !placed && awaits_replicas {
            return Err("placement is changing".into());
        }
        if record.away {
            return Err("this node was away for long: it is getting its replicas back".into());
        }
        if awaits_replicas && record.state == NodeState::Up && !state.is_settled(self.no()) {
            let mut others = state.nodes.iter().filter(|(no, _)| **no != self.no());
            let lost = others.find(|(no, node)| node.state == NodeState::Up && !self.is_responsive(**no));
            return Err(match lost {
                // Nothing moves while placement still includes an unreachable node.
                Some((no, _)) => format!("replicas wait for node {}, which is unreachable", self.member.label(*no)),
                None => "replicas are still being transferred".into(),
            });
        }
        Ok(())
    }

    /// Checks that the topology, which is rebuilt periodically, has caught up with `state`. Status and the slot map
    /// come from it, and one that lists no replica here would pass `check_replicas` with no partition served.
    fn check_topology(&self, state: &MetadataState) -> Result<(), String> {
        let shown = self.member.routes.topology();
        let merged = self.member.routes.is_switched();
        let current = client_topology::topology(state, self.no(), &|_| None, &|_| true, merged);
        let has_nodes = current.nodes.iter().all(|node| shown.node(node.no).is_some_and(|it| it.state == node.state));
        let has_replicas = current.owners.iter().zip(&shown.owners).all(|(one, other)| one.replicas == other.replicas);
        if has_nodes && has_replicas { Ok(()) } else { Err("placement is changing".into()) }
    }

    /// Checks that the partitions of this node take writes, and that its voters have caught up.
    fn check_replicas(&self, state: &MetadataState) -> Result<(), String> {
        if !self.member.routes.partitions()[0].has_node_lease(clock::boot_ns()) {
            return Err("this node has no lease: too few other nodes answer it".into());
        }
        let topology = self.member.routes.topology();
        // Partitions that are being added have no keys yet.
        let in_use = usize::from(self.member.routes.sharded_map().partition_count());
        let mut mine = topology.owners.iter().enumerate().filter(|(_, owners)| owners.replicas.contains(&self.no()));
        if let Some((index, _)) = mine.find(|(index, owners)| *index < in_use && !topology.is_served(owners)) {
            return Err(format!(
                "partition {index} takes no writes: its leader or most of its replicas cannot be reached"
            ));
        }
        let votes_here =
            |replica: Option<ReplicaId>, voters: &[ReplicaId]| replica.is_some_and(|replica| voters.contains(&replica));
        let partitions = state.partitions.iter().enumerate().take(in_use);
        let held = partitions.filter(|(_, record)| votes_here(state.replica_on(record, self.no()), &record.voters));
        for (index, _) in held {
            let id = PartitionId(index as u16);
            let ready = match self.member.replicas.group(id) {
                Some(group) => group.is_caught_up_voter(),
                None => self.member.routes.partitions().by_id(id).role() == Role::Solo,
            };
            if !ready {
                return Err(format!("the replica of partition {id} is not a caught-up voter"));
            }
        }
        Ok(())
    }

    /// Polls the readiness of a newly joined node until it is ready, since no external probe may do so.
    pub(crate) async fn until_ready(self: Arc<Self>) {
        while self.is_new.load(Ordering::Relaxed) {
            let _ = self.readiness();
            clock::next_timer_tick(POLL_PERIOD).await;
        }
    }

    /// Whether new clients should come to this node. If not, the error says why. A node that is being drained still
    /// serves the clients that it has.
    pub fn wants_clients(&self) -> Result<(), String> {
        match self.metadata.state().nodes.get(&self.no()).map(|record| record.state) {
            Some(NodeState::Draining) if self.addresses.removal_reason().is_none() => {
                Err("this node is being drained".into())
            }
            Some(NodeState::Left) => Err("this node was drained: it holds nothing any more and may be stopped".into()),
            _ => self.serves(),
        }
    }

    /// Whether this node is healthy enough to serve. If not, the error says why. A node that has been ready once stays
    /// so while it receives more replicas. Otherwise all nodes would turn clients away at once while the replicas of a
    /// lost node are rebuilt.
    pub fn serves(&self) -> Result<(), String> {
        self.check_ready(!self.was_ready.load(Ordering::Relaxed))
    }

    /// A node that shut down cleanly, has not returned, and whose replicas have not been replaced. A new node may be
    /// that same node at another address and without its data, so a rolling restart must not proceed yet. After a crash
    /// no rolling restart is in progress, and a new node may be ready at once.
    fn stopped(&self, state: &MetadataState) -> Option<NodeNo> {
        let holder = state.stop_permit?.node;
        let is_away = state.nodes.get(&holder).is_some_and(|node| node.away);
        (holder != self.no() && !is_away && !self.is_responsive(holder)).then_some(holder)
    }
}
