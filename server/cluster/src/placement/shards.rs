//! Chooses the masters and replicas that cluster clients see: a pure function of the metadata state and of which nodes
//! are usable (decision 0063).
//!
//! ```text
//! placement --> homes     change in one step, once the replicas have moved
//! absences  --> masters   the home; else one replica port for all its slots; else the other nodes
//! masters   --> replicas  each home has the replica port of the next one
//! ```

use super::layout::shown_ranges;
use super::{Sizes, leaders};
use larder_base::ids::{NodeNo, PartitionId};
use larder_base::layout::SlotMap;
use larder_base::planted::{Bug, planted};
use larder_base::shards::{Endpoint, Shards};
use larder_base::topology::NodeState;
use larder_metadata::{MetadataState, PartitionRecord};
use std::collections::BTreeSet;

#[cfg(test)]
mod tests;

/// What the metadata state does not say.
#[derive(Debug, Default, PartialEq)]
pub struct Circumstances {
    /// See [`Shards::absent`].
    pub absent: BTreeSet<NodeNo>,
    /// The nodes that were unreachable a moment ago. They do not displace a working substitute yet.
    pub recovering: BTreeSet<NodeNo>,
    /// Whether no replica has to move.
    pub is_placed: bool,
    /// By shown range, the node that is its master now. It becomes the home of a range that has none.
    pub shown: Vec<NodeNo>,
    /// By partition.
    pub leaders: Vec<Option<NodeNo>>,
}

/// The next version of the shards; `None` if they stay.
pub fn next_shards(state: &MetadataState, given: &Circumstances) -> Option<Shards> {
    let ranges = Ranges::of(state);
    let homes = homes(state, given, &ranges)?;
    let choice = Choice { state, given, ranges: &ranges, homes: &homes };
    // Without a usable node, nothing is gained by a change.
    state.nodes.keys().find(|no| choice.is_present(**no))?;
    let masters = choice.masters();
    let (version, replicas) = (state.shards.version, choice.replicas(&masters));
    let next = Shards { version, ranges: ranges.shown, homes, masters, replicas, absent: given.absent.clone() };
    (next != state.shards).then_some(Shards { version: version + 1, ..next })
}

/// The ranges that are to be shown.
struct Ranges {
    /// See [`Shards::ranges`].
    shown: Option<SlotMap>,
    /// By range: the partition with its first slot, and the number of the present range with that slot.
    all: Vec<(usize, usize)>,
}

impl Ranges {
    fn of(state: &MetadataState) -> Self {
        let Some(shown) = shown_ranges(state) else {
            return Self { shown: None, all: (0..state.partitions.len()).map(|index| (index, index)).collect() };
        };
        let slots = state.planned_slots();
        let before = state.shards.ranges.as_ref().unwrap_or(&slots);
        let firsts = (0..shown.count() as u16).filter_map(|number| Some(shown.range_of(PartitionId(number))?.start));
        let all = firsts.map(|first| (slots.partition_of(first).index(), before.partition_of(first).index())).collect();
        Self { shown: Some(shown), all }
    }

    fn partition(&self, index: usize) -> usize {
        self.all[index].0
    }

    /// A range's element of a list in the present shards.
    fn present<T: Copy>(&self, list: &[T], index: usize) -> Option<T> {
        list.get(self.all[index].1).copied()
    }
}

fn voters(record: &PartitionRecord) -> impl Iterator<Item = NodeNo> {
    record.voters.iter().map(|voter| voter.node)
}

/// The home of each range; `None` before the first placement.
fn homes(state: &MetadataState, given: &Circumstances, ranges: &Ranges) -> Option<Vec<NodeNo>> {
    let hosts: BTreeSet<NodeNo> = state.hosts().into_iter().map(|node| node.no).collect();
    // Keys that are together leave further nodes without replicas. Those keep their slots, and forward.
    let has_idle_hosts = state.is_single_partition() && hosts.len() > state.replicas();
    let shares_all = given.is_placed && has_idle_hosts && ranges.shown.is_some() && state.stays_single_partition();
    // A new node gets its slots once the partitions that it is to lead exist.
    let is_splitting = ranges.shown.is_some() && hosts.len() > state.replicas() && state.planned_slots().count() == 1;
    let rebalances = given.is_placed && !has_idle_hosts && !is_splitting;
    let may_stay = |no: &NodeNo| match given.is_placed {
        true => hosts.contains(no),
        false => state.nodes.get(no).is_some_and(|node| node.state != NodeState::Left),
    };
    let home = |index| match given.leaders.get(ranges.partition(index)) {
        Some(Some(leader)) if planted(Bug::SlotsFollowLeaders) => Some(*leader),
        _ => ranges.present(&state.shards.homes, index).or(ranges.present(&given.shown, index)),
    };
    let previous: Vec<Option<NodeNo>> = (0..ranges.all.len()).map(home).collect();
    let candidates = |(record, home): (&PartitionRecord, &Option<NodeNo>)| match home.filter(may_stay) {
        _ if shares_all => hosts.iter().copied().collect(),
        _ if rebalances => voters(record).collect(),
        Some(home) => vec![home],
        None => record.target.clone(),
    };
    let records = ranges.all.iter().map(|(partition, _)| &state.partitions[*partition]);
    let candidates: Vec<Vec<NodeNo>> = records.zip(&previous).map(candidates).collect();
    let weight = |no| state.nodes.get(&no).map_or(1, |node| node.weight);
    let sizes = ranges.shown.as_ref().map_or_else(|| Sizes::of(state), Sizes::of_ranges);
    sizes.leaders(&candidates, &previous, &weight).into_iter().collect()
}

struct Choice<'a> {
    state: &'a MetadataState,
    given: &'a Circumstances,
    ranges: &'a Ranges,
    homes: &'a [NodeNo],
}

impl Choice<'_> {
    /// Whether a node may have masters. A drain ends only once it has none.
    fn is_present(&self, no: NodeNo) -> bool {
        let works = |no: &NodeNo, state| {
            self.state.nodes.get(no).is_some_and(|node| node.state == state) && !self.given.absent.contains(no)
        };
        let is_spare = || self.given.is_placed && self.state.nodes.keys().any(|other| works(other, NodeState::Up));
        works(&no, NodeState::Up) || works(&no, NodeState::Draining) && !is_spare()
    }

    fn has_replica_port(&self, no: NodeNo) -> bool {
        self.state.nodes.get(&no).is_some_and(|node| node.replica.is_some() && !node.state.is_gone())
    }

    fn ranges_of(&self, home: NodeNo) -> impl Iterator<Item = usize> {
        (0..self.homes.len()).filter(move |index| self.homes[*index] == home)
    }

    /// The homes with a replica port, beginning behind `home`. The first one is shown as its replica.
    fn ring(&self, home: NodeNo) -> Vec<NodeNo> {
        let is_in = |no: &NodeNo| self.has_replica_port(*no) && self.homes.contains(no);
        let mut ring: Vec<NodeNo> = self.state.nodes.keys().copied().filter(is_in).collect();
        let behind = ring.partition_point(|no| *no <= home);
        ring.rotate_left(behind);
        ring
    }

    /// The present master of a range, if it is usable.
    fn usable_master(&self, index: usize) -> Option<Endpoint> {
        let exists = |master: &Endpoint| !master.is_replica_port || self.has_replica_port(master.node);
        self.ranges
            .present(&self.state.shards.masters, index)
            .filter(|master| self.is_present(master.node) && exists(master))
    }

    /// Whether a home is the master of its ranges.
    fn serves(&self, home: NodeNo) -> bool {
        let is_replaced = |index| self.usable_master(index).is_some_and(|master| master.node != home);
        let waits = self.given.recovering.contains(&home)
            && self.state.shards.homes.contains(&home)
            && self.ranges_of(home).all(is_replaced);
        self.is_present(home) && !waits
    }

    fn masters(&self) -> Vec<Endpoint> {
        let homes = BTreeSet::from_iter(self.homes.iter().copied());
        let serving: BTreeSet<NodeNo> = homes.iter().copied().filter(|home| self.serves(*home)).collect();
        let kept = |(index, home): (usize, &NodeNo)| match serving.contains(home) {
            true => Some(Endpoint::cluster_port(*home)),
            false => self.usable_master(index),
        };
        let mut masters: Vec<Option<Endpoint>> = self.homes.iter().enumerate().map(kept).collect();
        for home in homes.difference(&serving) {
            let open: Vec<usize> = self.ranges_of(*home).filter(|index| masters[*index].is_none()).collect();
            let mut ports = self.ring(*home).into_iter().filter(|no| self.is_present(*no)).map(Endpoint::replica_port);
            let free = ports.find(|port| !masters.contains(&Some(*port)) && self.takes_all_or_none(*port, &open));
            let substitutes = free.map_or_else(|| self.spread(&open), |port| vec![Some(port); open.len()]);
            open.into_iter().zip(substitutes).for_each(|(index, substitute)| masters[index] = substitute);
        }
        let or_home = |(master, home): (Option<Endpoint>, &NodeNo)| master.unwrap_or(Endpoint::cluster_port(*home));
        masters.into_iter().zip(self.homes).map(or_home).collect()
    }

    /// Whether a replica port that takes these ranges takes all of its master's, or none. That master may also have
    /// those of another home.
    fn takes_all_or_none(&self, port: Endpoint, taken: &[usize]) -> bool {
        let shards = &self.state.shards;
        let is_of_master = |at: &usize| {
            self.ranges.present(&shards.masters, *at).is_some_and(|it| Some(it) == shards.master_above(port))
        };
        let of_master = || (0..self.homes.len()).filter(is_of_master);
        of_master().all(|at| taken.contains(&at)) || !of_master().any(|at| taken.contains(&at))
    }

    /// Divides ranges among the cluster ports of other nodes, preferably of their leaders.
    fn spread(&self, ranges: &[usize]) -> Vec<Option<Endpoint>> {
        let partitions: Vec<usize> = ranges.iter().map(|index| self.ranges.partition(*index)).collect();
        let is_present = |no: &NodeNo| self.is_present(*no);
        let candidates = |index: &usize| {
            let replicas: Vec<NodeNo> = voters(&self.state.partitions[*index]).filter(is_present).collect();
            if replicas.is_empty() { self.state.nodes.keys().copied().filter(is_present).collect() } else { replicas }
        };
        let candidates: Vec<Vec<NodeNo>> = partitions.iter().map(candidates).collect();
        let now: Vec<Option<NodeNo>> = partitions.iter().map(|index| *self.given.leaders.get(*index)?).collect();
        leaders(&candidates, &now).into_iter().map(|no| no.map(Endpoint::cluster_port)).collect()
    }

    fn replicas(&self, masters: &[Endpoint]) -> Vec<(Endpoint, Endpoint)> {
        let mut replicas = Vec::new();
        for no in self.state.nodes.keys().copied() {
            let own = Endpoint::cluster_port(no);
            let substitute = self.ranges_of(no).map(|index| masters[index]).find(|master| master.is_replica_port);
            replicas.extend(substitute.map(|substitute| (own, substitute)));
            if self.has_replica_port(no) {
                // The replica port of a node without slots waits beside its cluster port.
                let standby = if self.homes.contains(&no) { self.ring(no)[0] } else { no };
                replicas.push((Endpoint::replica_port(standby), substitute.unwrap_or(own)));
            }
        }
        replicas.retain(|(replica, _)| !masters.contains(replica));
        replicas
    }
}
