//! The masters and replicas that cluster clients see, and when they are redirected (decision 0063).
//!
//! Any node can serve any slot, so this is independent of who leads a partition.

use crate::ids::{NodeName, NodeNo, PartitionId};
use crate::layout::SlotMap;
use crate::planted::{Bug, planted};
use crate::topology::{HostPort, NodeInfo, NodeState, Topology};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

const SECOND_NS: u64 = 1_000_000_000;
/// After a slot has moved, every node serves it for this long, since its new master may not know yet.
pub const AGREEMENT_NS: u64 = SECOND_NS;
/// A former master serves its slots for this long. Redisson cannot follow MOVED to an unknown address, and reads the
/// topology every five seconds.
pub const FORMER_MASTER_NS: u64 = 6 * SECOND_NS;
/// The same for a node that is about to go away. It redirects sooner, so that its clients leave in time.
const LEAVING_MASTER_NS: u64 = 2 * SECOND_NS;
/// For this long, a connection that was redirected is judged by the masters of as long ago. Otherwise a command of a
/// pipeline could be served while an earlier one on its key is still being redirected.
pub const PIPELINE_NS: u64 = SECOND_NS / 2;
/// How long former masters are remembered. A scan of the keys of all nodes may take this long.
pub const HISTORY_NS: u64 = 60 * SECOND_NS;

/// An address that cluster clients take for a Redis server: a node's cluster port or its replica port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Endpoint {
    pub node: NodeNo,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_replica_port: bool,
}

impl Endpoint {
    pub fn cluster_port(node: NodeNo) -> Self {
        Self { node, is_replica_port: false }
    }

    pub fn replica_port(node: NodeNo) -> Self {
        Self { node, is_replica_port: true }
    }
}

/// The roles of the endpoints. The metadata group keeps them, so that all nodes show the same.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Shards {
    /// Grows with each change. It is 0 until the first masters have been chosen.
    pub version: u64,
    /// The *shown ranges*, each with its number. No split or merge of partitions changes them. If `None`, they are the
    /// ranges of the partitions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ranges: Option<SlotMap>,
    /// By shown range: the node that is its master while all is well.
    pub homes: Vec<NodeNo>,
    /// By shown range: the cluster port of its home, or a substitute.
    pub masters: Vec<Endpoint>,
    /// The endpoints that are shown as replicas, each with its master.
    pub replicas: Vec<(Endpoint, Endpoint)>,
    /// The nodes that clients should avoid: they are unreachable, stopping, catching up or slow.
    pub absent: BTreeSet<NodeNo>,
}

impl Shards {
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// The master of `endpoint`, if that is shown as a replica.
    pub fn master_above(&self, endpoint: Endpoint) -> Option<Endpoint> {
        self.replicas.iter().find(|(replica, _)| *replica == endpoint).map(|(_, master)| *master)
    }

    /// The number of the shown range with a partition's first slot, among the partitions' `slots`.
    pub fn range_of(&self, partition: PartitionId, slots: &SlotMap) -> Option<usize> {
        match &self.ranges {
            None => Some(partition.index()),
            Some(ranges) => Some(ranges.partition_of(slots.range_of(partition)?.start).index()),
        }
    }

    /// The master of all slots of a partition, if they have the same one.
    pub fn sole_master(&self, partition: PartitionId, slots: &SlotMap) -> Option<Endpoint> {
        let first = *self.masters.get(self.range_of(partition, slots)?)?;
        let Some((ranges, own)) = self.ranges.as_ref().zip(slots.range_of(partition)) else { return Some(first) };
        let mut within = ranges.ranges().into_iter().filter(|(range, _)| own.contains(&range.start));
        within.all(|(_, number)| self.masters.get(number.index()) == Some(&first)).then_some(first)
    }

    pub fn has_master_on(&self, no: NodeNo) -> bool {
        self.masters.iter().any(|master| master.node == no)
    }
}

/// The masters that a node has shown until some time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FormerMasters {
    /// In boot time.
    until_ns: u64,
    slots: SlotMap,
    masters: Vec<Endpoint>,
}

impl FormerMasters {
    fn of_slot(&self, slot: u16) -> Option<Endpoint> {
        self.masters.get(self.slots.partition_of(slot).index()).copied()
    }
}

impl NodeInfo {
    /// The id under which an endpoint of this node is shown.
    pub fn id_of(&self, endpoint: Endpoint) -> NodeName {
        if endpoint.is_replica_port { NodeName(self.name.0.map(|byte| !byte)) } else { self.name }
    }
}

impl Topology {
    /// The advertised address of an endpoint, if it exists.
    pub fn address_of(&self, endpoint: Endpoint) -> Option<&HostPort> {
        let node = self.node(endpoint.node)?;
        if endpoint.is_replica_port { node.replica.as_ref() } else { Some(&node.cluster) }
    }

    /// The shown ranges. Their numbers are positions in [`Shards::masters`].
    #[inline]
    pub fn shown(&self) -> &SlotMap {
        self.shards.ranges.as_ref().unwrap_or(&self.slots)
    }

    #[inline]
    fn master(&self, range: usize) -> Endpoint {
        self.shards.masters.get(range).copied().unwrap_or(Endpoint::cluster_port(self.me))
    }

    #[inline]
    pub fn master_of_slot(&self, slot: u16) -> Endpoint {
        self.master(self.shown().partition_of(slot).index())
    }

    /// Shows the leader as the master of each range that has no master, or one that `is_lost`.
    pub fn complete_masters(&mut self, is_lost: &dyn Fn(NodeNo) -> bool) {
        let is_usable = |master: &Endpoint| self.address_of(*master).is_some() && !is_lost(master.node);
        let ranges = self.shards.ranges.as_ref();
        let master = |range: usize| {
            self.shards.masters.get(range).copied().filter(is_usable).unwrap_or_else(|| {
                let slots = ranges.and_then(|ranges| ranges.range_of(PartitionId(range as u16)));
                let partition = slots.map_or(range, |slots| self.partition_of(slots.start).index());
                Endpoint::cluster_port(self.master_by_leader(partition))
            })
        };
        let masters: Vec<Endpoint> = (0..ranges.map_or(self.owners.len(), SlotMap::count)).map(master).collect();
        self.shards.replicas.retain(|(replica, _)| !masters.contains(replica));
        self.shards.masters = masters;
    }

    /// The master of a partition for which none is recorded. Without a known leader it is a replica or this node, since
    /// clients refuse a map with holes.
    fn master_by_leader(&self, partition: usize) -> NodeNo {
        let owners = &self.owners[partition];
        // The slots of a single log are divided among its replicas, whichever of them leads.
        let mut replicas = owners.replicas.clone();
        replicas.sort_unstable();
        let turn = replicas.get(partition * replicas.len() / usize::from(self.slots.initial.max(1))).copied();
        let works = |no: &NodeNo| self.is_single_log && self.node(*no).is_some_and(NodeInfo::is_healthy);
        let mut candidates = turn.filter(works).into_iter().chain(owners.leader).chain(owners.replicas.iter().copied());
        candidates.find(|no| self.node(*no).is_some()).unwrap_or(self.me)
    }

    /// Takes over the history of the topology that this one replaces at boot time `now_ns`.
    pub fn succeed(&mut self, earlier: &Self, now_ns: u64) {
        self.former.clone_from(&earlier.former);
        if (self.shown(), &self.shards.masters) != (earlier.shown(), &earlier.shards.masters) {
            self.former.retain(|former| now_ns < former.until_ns + HISTORY_NS);
            let (slots, masters) = (earlier.shown().clone(), earlier.shards.masters.clone());
            self.former.push(FormerMasters { until_ns: now_ns, slots, masters });
        }
    }

    /// The masters that were replaced less than `age_ns` before boot time `now_ns`, the oldest first.
    fn recent(&self, age_ns: u64, now_ns: u64) -> &[FormerMasters] {
        &self.former[self.former.partition_point(|former| former.until_ns + age_ns <= now_ns)..]
    }

    /// Whether a node wants its clients to go elsewhere.
    pub fn is_leaving(&self, no: NodeNo) -> bool {
        self.shards.absent.contains(&no) || self.node(no).is_none_or(|node| node.state != NodeState::Up)
    }

    /// Where a client of `here` is sent for a slot; `None` if it is served. `was_redirected` says whether its
    /// connection has been sent elsewhere within [`PIPELINE_NS`].
    pub fn redirect(&self, here: Endpoint, slot: u16, was_redirected: bool, now_ns: u64) -> Option<Endpoint> {
        let master = self.master_of_slot(slot);
        let of_slot = |age_ns| self.recent(age_ns, now_ns).iter().filter_map(move |former| former.of_slot(slot));
        let is_sticky = was_redirected && !planted(Bug::ServedOvertakesRedirected);
        if let Some(earlier) = of_slot(PIPELINE_NS).next().filter(|it| is_sticky && ![here, master].contains(it)) {
            return Some(earlier);
        }
        let serves_former = || {
            let age_ns = if self.is_leaving(here.node) { LEAVING_MASTER_NS } else { FORMER_MASTER_NS };
            of_slot(age_ns).any(|former| former == here) || of_slot(AGREEMENT_NS).any(|former| former != master)
        };
        (master != here && (planted(Bug::FormerMasterRedirects) || !serves_former())).then_some(master)
    }

    /// Whether `here` has a slot. A replica has those of its master.
    pub fn has_slot(&self, here: Endpoint, slot: u16) -> bool {
        self.master_of_slot(slot) == self.shards.master_above(here).unwrap_or(here)
    }

    /// Whether `here` was the master of a slot less than `age_ns` before boot time `now_ns`.
    pub fn had_slot(&self, here: Endpoint, slot: u16, age_ns: u64, now_ns: u64) -> bool {
        self.recent(age_ns, now_ns).iter().any(|former| former.of_slot(slot) == Some(here))
    }

    /// Whether `here` counts the keys of a partition, for DBSIZE and INFO. Exactly one master does: that of its first
    /// slot.
    pub fn answers_for(&self, here: Endpoint, partition: PartitionId) -> bool {
        let range = self.shards.range_of(partition, &self.slots);
        let range = range.unwrap_or_else(|| partition.index() % self.shown().count());
        self.master(range) == self.shards.master_above(here).unwrap_or(here)
    }

    /// Whether `here` takes no writes: it is a replica, and serves no slots as their former master either.
    pub fn is_read_only(&self, here: Endpoint, now_ns: u64) -> bool {
        let was_master = self.recent(FORMER_MASTER_NS, now_ns).iter().any(|former| former.masters.contains(&here));
        let is_replica = here.is_replica_port || self.shards.master_above(here).is_some();
        is_replica && !was_master && !self.shards.masters.contains(&here)
    }

    /// Whether `here` was the master of a partition, or of its slots, less than `age_ns` before boot time `now_ns`.
    /// Only for a cluster without shown ranges of its own.
    pub fn was_master(&self, here: Endpoint, partition: PartitionId, age_ns: u64, now_ns: u64) -> bool {
        let first = || self.slots.range_of(partition).map(|slots| slots.start);
        self.recent(age_ns, now_ns).iter().any(|former| {
            former.masters.get(partition.index()) == Some(&here)
                || first().and_then(|it| former.of_slot(it)) == Some(here)
        })
    }

    /// Whether a node had a master less than `age_ns` before boot time `now_ns`, and has none now.
    pub fn has_just_resigned(&self, no: NodeNo, age_ns: u64, now_ns: u64) -> bool {
        let had_master = |former: &FormerMasters| former.masters.iter().any(|master| master.node == no);
        !self.shards.has_master_on(no) && self.recent(age_ns, now_ns).iter().any(had_master)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Incarnation;
    use crate::topology::Owners;

    const MS: u64 = 1_000_000;
    const CHANGE_NS: u64 = 100 * SECOND_NS;

    fn at(no: u32) -> Endpoint {
        Endpoint::cluster_port(NodeNo(no))
    }

    /// Three nodes, and a partition for each of these masters.
    fn topology(masters: &[u32]) -> Topology {
        let address = HostPort { host: "h".into(), port: 1 };
        let node = |no: u32| NodeInfo {
            no: NodeNo(no),
            name: NodeName::default(),
            incarnation: Incarnation(1),
            version: String::new(),
            client: address.clone(),
            cluster: address.clone(),
            replica: None,
            peer: address.clone(),
            state: NodeState::Up,
            zone: None,
            connected: true,
        };
        Topology {
            me: NodeNo(1),
            nodes: (1..=3).map(node).collect(),
            owners: vec![Owners { leader: Some(NodeNo(3)), replicas: vec![NodeNo(2), NodeNo(3)] }; masters.len()],
            slots: SlotMap::new(masters.len() as u16),
            shards: Shards { version: 1, masters: masters.iter().copied().map(at).collect(), ..Shards::default() },
            ..Topology::default()
        }
    }

    /// The first partition has moved from node 1 to node 2.
    fn moved() -> Topology {
        let mut moved = topology(&[2, 3]);
        moved.succeed(&topology(&[1, 3]), CHANGE_NS);
        moved
    }

    fn targets(topology: &Topology, was_redirected: bool, after_ms: u64) -> [Option<u32>; 3] {
        let target = |no| topology.redirect(at(no), 0, was_redirected, CHANGE_NS + after_ms * MS);
        [1, 2, 3].map(|no| target(no).map(|master| master.node.0))
    }

    #[test]
    fn nodes_redirect_only_once_the_new_master_must_know() {
        let mut moved = moved();
        assert_eq!(targets(&moved, false, 999), [None; 3]);
        assert_eq!(targets(&moved, false, 5999), [None, None, Some(2)]);
        assert_eq!(targets(&moved, false, 6000), [Some(2), None, Some(2)]);
        assert_eq!(moved.redirect(at(1), 16383, false, CHANGE_NS), Some(at(3)), "this slot has not moved");
        moved.shards.absent.insert(NodeNo(1));
        assert_eq!([1999, 2000].map(|ms| targets(&moved, false, ms)[0]), [None, Some(2)]);
    }

    #[test]
    fn a_pipeline_that_was_redirected_is_not_served_behind_that() {
        assert_eq!(targets(&moved(), true, 499), [None, Some(1), Some(1)]);
        assert_eq!(targets(&moved(), true, 500), [None; 3]);
    }

    #[test]
    fn former_masters_are_remembered_through_later_changes_and_splits() {
        let mut split = topology(&[2, 3, 2]);
        split.slots = SlotMap { initial: 2, splits: vec![(4096, PartitionId(2))] };
        split.succeed(&moved(), CHANGE_NS + SECOND_NS);
        let was_master = |id, after_ns| split.was_master(at(1), PartitionId(id), HISTORY_NS, CHANGE_NS + after_ns);
        assert_eq!([0, 1, 2].map(|id| was_master(id, HISTORY_NS - 1)), [true, false, true]);
        assert!(!was_master(0, HISTORY_NS));
        assert_eq!([0, 1].map(|ns| split.has_just_resigned(NodeNo(1), 1, CHANGE_NS + ns)), [true, false]);
    }

    #[test]
    fn a_split_of_the_partitions_moves_no_shown_slot() {
        let mut single = topology(&[3]);
        (single.shards.ranges, single.shards.masters) = (Some(SlotMap::new(3)), [1, 2, 3].map(at).into());
        let mut split = single.clone();
        split.slots.split_at(PartitionId(2).first_slot(3), PartitionId(1));
        split.owners.extend([single.owners[0].clone(), single.owners[0].clone()]);
        split.complete_masters(&|_| false);
        split.succeed(&single, CHANGE_NS);
        assert_eq!(
            ([0, 8000, 16383].map(|slot| split.master_of_slot(slot)), split.former.len()),
            ([1, 2, 3].map(at), 0)
        );
        assert_eq!(
            [0, 1, 2].map(|id| split.shards.sole_master(PartitionId(id), &split.slots)),
            [None, Some(at(3)), None]
        );
        let counting = |id| (1..=3).filter(|no| split.answers_for(at(*no), PartitionId(id))).count();
        assert_eq!([0, 1, 2].map(counting), [1; 3]);
    }

    #[test]
    fn a_replica_is_read_only_unless_it_serves_slots() {
        let (mut failed_over, port) = (topology(&[1, 3]), Endpoint::replica_port(NodeNo(2)));
        assert_eq!([at(1), at(2), port].map(|here| failed_over.is_read_only(here, CHANGE_NS)), [false, false, true]);
        (failed_over.shards.masters[0], failed_over.shards.replicas) = (port, vec![(at(1), port)]);
        failed_over.succeed(&topology(&[1, 3]), CHANGE_NS);
        let after = |ns| [at(1), port].map(|here| failed_over.is_read_only(here, CHANGE_NS + ns));
        assert_eq!([after(FORMER_MASTER_NS - 1), after(FORMER_MASTER_NS)], [[false, false], [true, false]]);
    }

    #[test]
    fn every_partition_gets_a_master_whatever_is_known() {
        let mut topology = topology(&[1, 9, 2, 2]);
        topology.shards.masters.pop();
        topology.owners[2].leader = None;
        topology.owners[3] = Owners { leader: Some(NodeNo(7)), replicas: Vec::new() };
        topology.shards.replicas.push((at(3), at(2)));
        topology.complete_masters(&|no| no == NodeNo(2));
        assert_eq!((topology.shards.masters, topology.shards.replicas), ([1, 3, 2, 1].map(at).into(), Vec::new()));
    }
}
