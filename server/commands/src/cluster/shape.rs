//! Which node is shown as serving which slots.

use larder_base::ids::NodeNo;
use larder_base::topology::{NodeInfo, Topology};

/// Slots `first..=last` and the node that serves them.
#[derive(Debug, Clone, Copy)]
pub(super) struct SlotRange<'a> {
    pub first: u16,
    pub last: u16,
    pub node: &'a NodeInfo,
}

/// The node that is shown as the master of a partition: its leader, else its first replica on a known node, else this
/// node. The last two are for times without a known leader: a hole would break clients (see the parent module).
fn shown_owner(topology: &Topology, partition: usize) -> Option<&NodeInfo> {
    let owners = &topology.owners[partition];
    // Any node serves the slots of a single log, so they are divided among its replicas, whichever of them leads.
    let mut replicas = owners.replicas.clone();
    replicas.sort_unstable();
    let turn = replicas.get(partition * replicas.len() / usize::from(topology.slots.initial)).copied();
    let works = |no: &NodeNo| topology.is_single_log && topology.node(*no).is_some_and(NodeInfo::is_healthy);
    let candidates =
        turn.filter(works).into_iter().chain(owners.leader).chain(owners.replicas.iter().copied()).chain([topology.me]);
    candidates.filter_map(|no| topology.node(no)).next()
}

/// All slots in order, adjacent ranges of one node joined.
pub(super) fn ranges(topology: &Topology) -> Vec<SlotRange<'_>> {
    let mut ranges: Vec<SlotRange<'_>> = Vec::new();
    for (slots, partition) in topology.slots.ranges() {
        let Some(node) = shown_owner(topology, partition.index()) else { continue };
        let (first, last) = (slots.start, slots.end - 1);
        match ranges.last_mut() {
            Some(range) if range.node.no == node.no && range.last + 1 == first => range.last = last,
            _ => ranges.push(SlotRange { first, last, node }),
        }
    }
    ranges
}

/// The nodes that are shown as replicas of a range: healthy nodes that hold a replica of it and lead no partition.
pub(super) fn replicas<'a>(
    topology: &'a Topology,
    ranges: &'a [SlotRange<'a>],
    range: &'a SlotRange<'a>,
) -> impl Iterator<Item = &'a NodeInfo> {
    let within =
        topology.slots.ranges().into_iter().filter(|(slots, _)| (range.first..=range.last).contains(&slots.start));
    let owners: Vec<_> = within.map(|(_, partition)| &topology.owners[partition.index()]).collect();
    let leads = |no| ranges.iter().any(|range| range.node.no == no);
    let has_replica = move |no| owners.iter().any(|owners| owners.replicas.contains(&no));
    topology.nodes.iter().filter(move |node| node.is_healthy() && !leads(node.no) && has_replica(node.no))
}

/// The ranges of one node.
pub(super) fn ranges_of<'a>(ranges: &'a [SlotRange<'a>], no: NodeNo) -> impl Iterator<Item = (u16, u16)> + 'a {
    ranges.iter().filter(move |range| range.node.no == no).map(|range| (range.first, range.last))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stub_node::topology;

    #[test]
    fn every_slot_is_covered_whatever_is_known() {
        let mut topology = topology(3, &[1, 1, 2, 3]);
        topology.owners[3].leader = None;
        topology.owners[3].replicas = vec![NodeNo(9), NodeNo(2)];
        let ranges: Vec<_> = ranges(&topology).iter().map(|r| (r.first, r.last, r.node.no.0)).collect();
        assert_eq!(ranges, [(0, 8191, 1), (8192, 16383, 2)], "joined, and shown with the first replica that is known");
        topology.owners[0].leader = Some(NodeNo(7));
        topology.owners[0].replicas.clear();
        assert_eq!(super::ranges(&topology)[0].node.no, topology.me);
    }
}
