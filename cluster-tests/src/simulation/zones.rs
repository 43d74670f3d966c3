//! A large cluster loses a zone, rebuilds its replicas on the other nodes, and gets the zone back.

use super::cluster::Cluster;
use super::network::{NetworkConditions, below};
use super::runtime::{current, ms, sleep};
use larder_base::ids::NodeNo;
use larder_cluster::placement::layout::next_plan;
use larder_metadata::MetadataState;
use larder_protocol::SLOTS;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

const BALANCED: &str = "each node holds its share, and no zone has two replicas of a partition";
const REBALANCE_SECONDS_MAX: u64 = 300;

pub(super) async fn run(cluster: &Arc<Cluster>) {
    cluster.network.set_conditions(NetworkConditions::FAIR);
    until_balanced(cluster, "formed").await;
    let (state, running) = (cluster.metadata.latest_state(), cluster.running());
    let zone = &state.nodes[&running[below(running.len() as u64) as usize].1].zone;
    running.iter().filter(|(_, no)| state.nodes[no].zone == *zone).for_each(|(index, _)| cluster.kill(*index));
    until_balanced(cluster, "lost a zone").await;
    cluster.mend();
    until_balanced(cluster, "got the zone back").await;
}

async fn until_balanced(cluster: &Cluster, phase: &str) {
    let (judge, counters, begun_ns) = (&cluster.network.judge, &cluster.network.counters, current().now_ns());
    let seconds = || (current().now_ns() - begun_ns) / 1_000_000_000;
    let nodes: Vec<NodeNo> = cluster.running().into_iter().map(|(_, no)| no).collect();
    while let Err(reason) = check(&cluster.metadata.latest_state(), &nodes) {
        if seconds() > REBALANCE_SECONDS_MAX || judge.is_broken() {
            return judge.report(BALANCED, format!("the cluster has {phase}, and {reason}"));
        }
        sleep(ms(250)).await;
    }
    counters.balanced.add(1);
    judge.note(|| {
        let state = cluster.metadata.latest_state();
        let (partitions, bytes) = (state.partitions.len(), serde_json::to_vec(&*state).unwrap_or_default().len());
        format!(
            "the cluster has {phase}: balanced after {} s; {partitions} partitions, {bytes} B of metadata",
            seconds()
        )
    });
}

fn check(state: &MetadataState, nodes: &[NodeNo]) -> Result<(), String> {
    let plan = state.plan.as_ref().filter(|plan| plan.is_reached && next_plan(state, false).is_none());
    let mut held: BTreeMap<NodeNo, usize> = nodes.iter().map(|no| (*no, 0)).collect();
    for (range, id) in plan.ok_or("its ranges have not split")?.layout.slots.ranges() {
        let record = &state.partitions[id.index()];
        let is_placed = |no: &NodeNo| nodes.contains(no) && record.target.contains(no);
        let voters = || record.voters.iter().map(|voter| voter.node).filter(is_placed);
        if record.generation > 1 || BTreeSet::from_iter(voters().map(|no| &state.nodes[&no].zone)).len() < 3 {
            return Err(format!("partition {id} is {record:?}"));
        }
        voters().for_each(|no| *held.entry(no).or_default() += range.len());
    }
    let share = 3 * usize::from(SLOTS) / nodes.len();
    let uneven = held.into_iter().find(|(_, slots)| 4 * slots.abs_diff(share) > share);
    uneven.map_or(Ok(()), |(no, slots)| Err(format!("node {no} holds {slots} slots instead of {share}")))
}
