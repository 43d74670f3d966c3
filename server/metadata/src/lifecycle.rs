//! The rules for the lifecycle of nodes: registration, changes of state, replacement and departure.

use super::apply::NODES_MAX;
use super::apply::stale;
use super::command::{Applied, MetadataResponse, Refused, Registration};
use super::state::{MetadataState, NodeRecord};
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{NodeNo, ReplicaId};
use larder_base::topology::{HostPort, NodeState};

impl MetadataState {
    pub(super) fn register(&mut self, new: Registration) -> MetadataResponse {
        let id = self.cluster.as_ref().map(|cluster| cluster.id);
        if new.cluster.is_some() && new.cluster != id {
            return Err(Refused::AnotherCluster);
        }
        let known = self.node_named(new.name);
        let known_no = known.map(|node| node.no);
        if let Some(node) = known
            && node.incarnation == new.incarnation
            && node.token == new.token
        {
            return Ok(Applied::Registered { no: node.no });
        }
        self.check_version_and_incarnation(&new, known)?;
        // A node that was declared dead or has left comes back under a new number, since other decisions may rely on
        // the death of the old one.
        let member = known.filter(|node| !node.state.is_gone());
        // A restarted node stays absent until its peers reach it.
        let away = member.is_some_and(|node| node.away);
        let (cordoned, replica) = member.map(|node| (node.cordoned, node.replica.clone())).unwrap_or_default();
        let lease = member.map(|node| node.lease.after_restart(self.level)).unwrap_or_default();
        let resumed = member.map(|node| self.resumed_by(node, &new)).unwrap_or_default();
        let (no, state) = match member {
            // The node was drained only because another one was at its address.
            Some(node) if node.replaced => (node.no, NodeState::Up),
            Some(node) => (node.no, node.state),
            // The node's data directory is outdated. (A cluster that has only just been created has no nodes.)
            None if new.cluster.is_some() && self.last_node != NodeNo(0) => return Err(Refused::NotMember),
            None => {
                if self.nodes.len() >= NODES_MAX {
                    return Err(Refused::TooManyNodes(NODES_MAX));
                }
                self.last_node = NodeNo(self.last_node.0 + 1);
                (self.last_node, NodeState::Joining)
            }
        };
        if let Some(old) = known_no
            && old != no
            && self.nodes[&old].state == NodeState::Left
        {
            self.drop_node(old);
        }
        self.departed.remove(&new.name);
        // From now on all its other replicas use its new incarnation.
        self.drop_renewed(no);
        self.partitions.iter_mut().zip(&resumed).for_each(|(record, replica)| record.renewed.extend(*replica));
        let record = NodeRecord {
            no,
            name: new.name,
            incarnation: new.incarnation,
            token: new.token,
            state,
            client: new.client,
            cluster: new.cluster_address,
            replica,
            peer: new.peer,
            weight: new.weight,
            zone: new.zone,
            version: new.version,
            replaced: false,
            away,
            resuming: resumed.iter().any(Option::is_some),
            stopped: false,
            cordoned,
            lease,
        };
        self.nodes.insert(no, record);
        self.epoch += 1;
        Ok(Applied::Registered { no })
    }

    pub(super) fn set_cordoned(&mut self, no: NodeNo, cordoned: bool) -> MetadataResponse {
        self.require(FeatureLevel::AVOIDED_NODES)?;
        let node = self.nodes.get_mut(&no).filter(|node| !node.state.is_gone()).ok_or(Refused::UnknownNode(no))?;
        if std::mem::replace(&mut node.cordoned, cordoned) != cordoned {
            self.epoch += 1;
        }
        Ok(Applied::Done)
    }

    /// Replaces a node's client, cluster and peer address.
    pub(super) fn set_addresses(&mut self, start: ReplicaId, addresses: [HostPort; 3]) -> MetadataResponse {
        self.require(FeatureLevel::ADDRESS_CHANGES)?;
        let node = self.nodes.get_mut(&start.node).ok_or(Refused::UnknownNode(start.node))?;
        if node.incarnation != start.incarnation {
            return Err(stale(start.incarnation.0, node.incarnation.0));
        }
        if [&node.client, &node.cluster, &node.peer] != addresses.each_ref() {
            [node.client, node.cluster, node.peer] = addresses;
            self.epoch += 1;
        }
        Ok(Applied::Done)
    }

    /// Refuses a start whose program is too old, or whose incarnation is not above all that its node has used.
    fn check_version_and_incarnation(&self, new: &Registration, known: Option<&NodeRecord>) -> Result<(), Refused> {
        if FeatureLevel::of_version(&new.version) < self.level {
            return Err(Refused::ProgramTooOld { version: new.version.clone(), level: self.level });
        }
        let last = known.map(|node| self.last_number(node));
        let highest = last.into_iter().chain(self.departed.get(&new.name).copied()).max();
        if let Some(highest) = highest
            && new.incarnation <= highest
        {
            return Err(Refused::StaleIncarnation { found: new.incarnation.0, known: highest.0 });
        }
        Ok(())
    }

    pub(super) fn set_node_state(&mut self, no: NodeNo, to: NodeState) -> MetadataResponse {
        use NodeState::{Down, Draining, Joining, Left, Up};
        let holds_replicas = self.holds_replicas(no);
        let node = self.nodes.get_mut(&no).ok_or(Refused::UnknownNode(no))?;
        let from = node.state;
        if from == to {
            return Ok(Applied::Done);
        }
        let allowed = match to {
            Joining => false,
            Up => matches!(from, Joining | Draining),
            Draining => matches!(from, Joining | Up),
            Down => from != Left,
            Left => matches!(from, Joining | Draining | Down),
        };
        if !allowed {
            return Err(Refused::BadTransition { no, from, to });
        }
        if to == Left && holds_replicas {
            return Err(Refused::HoldsReplicas(no));
        }
        node.state = to;
        node.replaced = false;
        node.away = false;
        if to.is_gone() && self.stop_permit.is_some_and(|holder| holder.node == no) {
            self.stop_permit = None;
        }
        self.epoch += 1;
        Ok(Applied::Done)
    }

    /// Drains a node whose address a newer node has taken. The old node is not presumed dead: it is only known to have
    /// lost its address. Its replicas are replaced by ordinary membership changes, which need a majority among the
    /// other replicas.
    pub(super) fn replace_node(&mut self, no: NodeNo, by: NodeNo) -> MetadataResponse {
        self.require(FeatureLevel::REPLACED_NODES)?;
        let peer_of = |no| self.nodes.get(&no).map(|node| &node.peer).ok_or(Refused::UnknownNode(no));
        if by <= no || peer_of(no)? != peer_of(by)? {
            return Err(Refused::NotInPlace { no, by });
        }
        if self.nodes[&no].state == NodeState::Draining {
            return Ok(Applied::Done);
        }
        self.set_node_state(no, NodeState::Draining)?;
        if let Some(node) = self.nodes.get_mut(&no) {
            node.replaced = true;
        }
        Ok(Applied::Done)
    }

    pub(super) fn forget(&mut self, no: NodeNo) -> MetadataResponse {
        let Some(node) = self.nodes.get(&no) else { return Ok(Applied::Done) };
        if node.state != NodeState::Left {
            return Err(Refused::BadTransition { no, from: node.state, to: NodeState::Left });
        }
        let last = self.last_number(node);
        let highest = self.departed.entry(node.name).or_default();
        *highest = (*highest).max(last);
        self.drop_node(no);
        self.epoch += 1;
        Ok(Applied::Done)
    }

    fn drop_node(&mut self, no: NodeNo) {
        self.nodes.remove(&no);
        self.declarations.by_node.remove(&no);
        self.declarations.declared_at.remove(&no);
        self.credentials.by_node.remove(&no);
        self.drop_renewed(no);
    }

    pub(super) fn drop_renewed(&mut self, no: NodeNo) {
        self.partitions.iter_mut().for_each(|record| record.renewed.retain(|replica| replica.node != no));
    }
}
