//! The rules for what cluster clients see.

use super::apply::stale;
use super::command::{Applied, MetadataResponse, Refused};
use super::state::MetadataState;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::ReplicaId;
use larder_base::layout::SlotMap;
use larder_base::shards::Shards;
use larder_base::topology::HostPort;

pub(super) fn set_shards(state: &mut MetadataState, shards: Shards) -> MetadataResponse {
    state.require(FeatureLevel::SHARDS)?;
    if shards == state.shards {
        return Ok(Applied::Done);
    }
    if shards.version != state.shards.version + 1 {
        return Err(Refused::Outdated);
    }
    if shards.ranges.is_some() {
        state.require(FeatureLevel::ONE_PARTITION)?;
    }
    let count = shards.ranges.as_ref().map_or(state.partitions.len(), SlotMap::count);
    if [shards.homes.len(), shards.masters.len()] != [count; 2] {
        return Err(stale(shards.masters.len(), count));
    }
    // The node may have left since the proposal was made.
    let is_member = |no| state.nodes.get(&no).is_some_and(|node| !node.state.is_gone());
    let is_new = |(at, master): &(usize, _)| state.shards.masters.get(*at) != Some(master);
    let mut new_masters = shards.masters.iter().copied().enumerate().filter(is_new);
    if let Some((_, master)) = new_masters.find(|(_, master)| !is_member(master.node)) {
        return Err(Refused::UnknownNode(master.node));
    }
    state.shards = shards;
    state.epoch += 1;
    Ok(Applied::Done)
}

pub(super) fn set_replica_address(
    state: &mut MetadataState,
    start: ReplicaId,
    address: Option<HostPort>,
) -> MetadataResponse {
    state.require(FeatureLevel::SHARDS)?;
    state.check_starts(&[start])?;
    let node = state.nodes.get_mut(&start.node).ok_or(Refused::UnknownNode(start.node))?;
    if node.replica != address {
        node.replica = address;
        state.epoch += 1;
    }
    Ok(Applied::Done)
}

#[cfg(test)]
mod tests {
    use super::super::apply_tests::registration;
    use super::super::{MetadataCommand as Command, Registration, Settings};
    use super::*;
    use larder_base::ids::{Incarnation, NodeNo};
    use larder_base::shards::Endpoint;

    fn start(state: &mut MetadataState, incarnation: u32) {
        let (token, version) = (incarnation.into(), env!("CARGO_PKG_VERSION").into());
        state.apply(Command::RegisterNode(Registration { token, version, ..registration(1, incarnation) })).unwrap();
    }

    fn one_node(level: FeatureLevel) -> MetadataState {
        let mut state = MetadataState { level, ..MetadataState::default() };
        let settings = Settings { partitions: 1, replicas: 3, hash_seed: [0; 16] };
        state.apply(Command::CreateCluster { id: [9; 20], settings }).unwrap();
        start(&mut state, 1);
        state
    }

    fn shards(version: u64, no: u32) -> Command {
        let (homes, masters) = (vec![NodeNo(no)], vec![Endpoint::cluster_port(NodeNo(no))]);
        Command::SetShards(Shards { version, homes, masters, ..Shards::default() })
    }

    #[test]
    fn shards_change_version_by_version_and_name_members() {
        assert!(one_node(FeatureLevel::FOURTH).apply(shards(1, 1)).is_err());
        let mut state = one_node(FeatureLevel::NEWEST);
        assert_eq!(state.apply(shards(2, 1)), Err(Refused::Outdated));
        assert_eq!(state.apply(shards(1, 2)), Err(Refused::UnknownNode(NodeNo(2))));
        assert_eq!([state.apply(shards(1, 1)), state.apply(shards(1, 1))], [Ok(Applied::Done), Ok(Applied::Done)]);
        assert_eq!(MetadataState::decode(&state.encode()), Ok(state));
    }

    #[test]
    fn a_replica_address_outlasts_a_restart_until_the_new_process_changes_it() {
        let (mut state, address) = (one_node(FeatureLevel::NEWEST), Some(HostPort { host: "h".into(), port: 1 }));
        let node = ReplicaId { node: NodeNo(1), incarnation: Incarnation(1) };
        state.apply(Command::SetReplicaAddress { node, address: address.clone() }).unwrap();
        start(&mut state, 2);
        assert!(state.apply(Command::SetReplicaAddress { node, address: None }).is_err());
        assert_eq!(state.nodes[&NodeNo(1)].replica, address);
    }
}
