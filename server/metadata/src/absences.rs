//! Absent nodes: nodes that have been unreachable for so long that their replicas are rebuilt on others.

use super::apply::stale;
use super::command::{Applied, MetadataResponse, Refused};
use super::state::{MetadataState, NodeRecord, PartitionRecord};
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{Incarnation, NodeNo};
use larder_base::topology::NodeState;
use larder_config::SettingName;

impl MetadataState {
    /// The nodes eligible for placement. Absent nodes are excluded, unless too few others remain: partitions would then
    /// only lose replicas.
    pub fn hosts(&self) -> Vec<&NodeRecord> {
        let up = || self.nodes.values().filter(|node| node.state == NodeState::Up);
        let present: Vec<&NodeRecord> = up().filter(|node| !node.away && !self.has_forfeited(node.no)).collect();
        if present.len() >= self.replicas() { present } else { up().collect() }
    }

    /// The number of replicas that each partition should have.
    pub fn replicas(&self) -> usize {
        self.cluster.as_ref().map_or(1, |cluster| usize::from(cluster.settings.replicas))
    }

    /// The value of a setting that is a number and shared by all nodes.
    pub fn shared_number(&self, name: SettingName) -> u64 {
        let set = self.shared_settings.get(name.row().name).and_then(|value| value.parse().ok());
        set.or_else(|| name.row().default.parse().ok()).unwrap_or(0)
    }

    pub(super) fn set_away(&mut self, no: NodeNo, incarnation: Incarnation, away: bool) -> MetadataResponse {
        self.require(FeatureLevel::REPAIRS)?;
        let replicas = self.replicas();
        let present =
            self.nodes.values().filter(|node| node.state == NodeState::Up && !node.away && node.no != no).count();
        let node = self.nodes.get_mut(&no).ok_or(Refused::UnknownNode(no))?;
        if node.incarnation != incarnation {
            return Err(stale(incarnation.0, node.incarnation.0));
        }
        if node.away == away {
            return Ok(Applied::Done);
        }
        if away && node.state != NodeState::Up {
            return Err(Refused::BadTransition { no, from: node.state, to: node.state });
        }
        if away && present < replicas {
            return Err(Refused::TooFewNodes(no));
        }
        node.away = away;
        self.epoch += 1;
        if !away {
            // Invalidate any placement that was computed without the node.
            self.target_epoch += 1;
            self.partitions.iter_mut().for_each(|record| keep(record, no, replicas));
        }
        Ok(Applied::Done)
    }
}

/// Restores a returning node to a partition's target if its replica has not been replaced yet.
fn keep(record: &mut PartitionRecord, no: NodeNo, replicas: usize) {
    let votes = |no: NodeNo| record.voters.iter().any(|replica| replica.node == no);
    // A change that is in progress is completed first, so it is cheaper to leave the replica where it goes.
    if !votes(no) || record.planned.is_some() || record.target.contains(&no) {
        return;
    }
    match record.target.iter().position(|other| !votes(*other)) {
        Some(substitute) => record.target[substitute] = no,
        None if record.target.len() < replicas => record.target.push(no),
        None => {}
    }
}

#[cfg(test)]
mod tests {
    use super::super::{MembershipId, MetadataCommand as Command, Registration, Settings};
    use super::*;
    use larder_base::ids::{NodeName, ReplicaId};
    use larder_base::topology::HostPort;

    const ONE: Incarnation = Incarnation(1);

    fn register(name: u8, incarnation: u32) -> Command {
        let address = || HostPort { host: "h".into(), port: 1 };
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
            version: env!("CARGO_PKG_VERSION").into(),
        })
    }

    /// Nodes 1 to `count`; 1 to 3 hold both partitions.
    fn cluster(count: u8) -> MetadataState {
        let mut state = MetadataState::default();
        let mut apply = |command| state.apply(command).unwrap();
        let settings = Settings { partitions: 2, replicas: 3, hash_seed: [1; 16] };
        apply(Command::CreateCluster { id: [9; 20], settings });
        apply(Command::RaiseLevel { to: FeatureLevel::NEWEST });
        for name in 1..=count {
            apply(register(name, 1));
            apply(Command::SetNodeState { no: NodeNo(name.into()), state: NodeState::Up });
        }
        if count >= 3 {
            apply(targets(0, &[&[1, 2, 3], &[1, 2, 3]]));
            apply(settle(0, 1, &[1, 2, 3]));
            apply(settle(1, 1, &[1, 2, 3]));
        }
        state
    }

    fn targets(expected: u64, rows: &[&[u32]]) -> Command {
        let targets = rows.iter().map(|row| row.iter().copied().map(NodeNo).collect()).collect();
        Command::SetTarget { expected, targets }
    }

    fn settle(partition: u16, index: u64, nodes: &[u32]) -> Command {
        let voters = nodes.iter().map(|no| ReplicaId { node: NodeNo(*no), incarnation: ONE }).collect();
        Command::SettlePartition { partition, generation: 1, membership: MembershipId { term: 1, index }, voters }
    }

    fn away(no: u32, incarnation: Incarnation, away: bool) -> Command {
        Command::SetAway { no: NodeNo(no), incarnation, away }
    }

    #[test]
    fn partitions_lose_no_replicas_for_a_repair() {
        let mut state = cluster(3);
        assert_eq!(state.apply(away(3, ONE, true)), Err(Refused::TooFewNodes(NodeNo(3))));
        let mut state = cluster(4);
        state.apply(away(3, ONE, true)).unwrap();
        assert_eq!(state.apply(away(2, ONE, true)), Err(Refused::TooFewNodes(NodeNo(2))));
        let hosts = |state: &MetadataState| state.hosts().iter().map(|node| node.no.0).collect::<Vec<_>>();
        assert_eq!(hosts(&state), [1, 2, 4]);
        state.apply(Command::SetNodeState { no: NodeNo(4), state: NodeState::Draining }).unwrap();
        assert_eq!(hosts(&state), [1, 2, 3], "better a replica that may come back than none");
    }

    #[test]
    fn a_node_that_is_back_keeps_what_was_not_replaced_yet() {
        let mut state = cluster(4);
        state.apply(away(3, ONE, true)).unwrap();
        state.apply(targets(1, &[&[1, 2, 4], &[1, 2, 4]])).unwrap();
        state.apply(settle(0, 2, &[1, 2, 4])).unwrap();
        state.apply(register(3, 2)).unwrap();
        assert!(state.nodes[&NodeNo(3)].away, "no node has reached it yet");
        assert!(!state.is_settled(NodeNo(3)));
        assert!(state.apply(away(3, ONE, false)).is_err(), "that was the start before");
        state.apply(away(3, Incarnation(2), false)).unwrap();
        let rows: Vec<Vec<u32>> =
            state.partitions.iter().map(|record| record.target.iter().map(|no| no.0).collect()).collect();
        assert_eq!(rows, [[1, 2, 4], [1, 2, 3]]);
        assert!(state.apply(targets(2, &[&[1, 2, 4], &[1, 2, 4]])).is_err(), "computed without it");
    }

    #[test]
    fn shared_settings_have_defaults_and_are_not_overruled_by_a_start() {
        let mut state = cluster(1);
        let name = larder_config::setting!("repair-after");
        assert_eq!(state.shared_number(name), 300);
        let mut set_rate = |value: &str, only_new| {
            let settings = [("repair-after".to_owned(), value.to_owned())].into();
            state.apply(Command::SetClusterSettings { settings, only_new }).unwrap();
            state.shared_number(name)
        };
        assert_eq!((set_rate("7", true), set_rate("8", true), set_rate("9", false)), (7, 7, 9));
    }
}
