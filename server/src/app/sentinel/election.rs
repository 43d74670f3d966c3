//! Decides which node Sentinel clients are given.
//!
//! Any node serves any key, so two nodes that disagree for a moment do no harm, and no consensus is needed. Nodes
//! exchange reports, and adopt the latest choice that they hear of. The lowest-numbered node that hears a majority,
//! and the named node unless that is down, makes a new choice, and only if the named node is no longer fit.

use larder_base::ids::NodeNo;
use larder_base::topology::HostPort;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// How long a named node that still serves may be less fit than another. After a failure, all nodes are degraded for a
/// moment, and they recover at slightly different times.
const PATIENCE_MS: u64 = 3000;

/// How well a node can serve new clients, from worst to best.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Fitness {
    /// It is down, or has not served since it started. It is never named.
    #[default]
    Unfit,
    /// It is stopping, is being drained, or follows another server.
    Leaving,
    /// It serves, but its replicas have not caught up since it started, or it is losing contact with the others.
    Unsettled,
    /// It does not reach all partitions, or its disk is full.
    Degraded,
    Ready,
}

/// The named node, and how often one has been chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Choice {
    pub epoch: u64,
    pub node: NodeNo,
}

/// What a node tells all others, several times a second.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Report {
    pub fitness: Fitness,
    /// The nodes whose reports it receives, itself included.
    pub hears: BTreeSet<NodeNo>,
    pub choice: Option<Choice>,
    /// The advertised address of its Sentinel port.
    pub address: Option<HostPort>,
    /// The master names that clients use.
    pub names: Vec<String>,
    /// How much later than usual its next report may come: a large cluster without Sentinel clients sends few.
    #[serde(default)]
    pub delay_ms: u64,
}

/// What one node knows at one moment.
pub(super) struct Poll {
    pub me: NodeNo,
    /// The nodes that count towards a majority.
    pub voters: BTreeSet<NodeNo>,
    /// The recent reports, this node's included.
    pub reports: BTreeMap<NodeNo, Report>,
}

impl Poll {
    pub fn quorum(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    pub fn hears_majority(&self, no: NodeNo) -> bool {
        self.reports.get(&no).is_some_and(|report| report.hears.intersection(&self.voters).count() >= self.quorum())
    }

    /// A node's fitness. It is down only if a majority misses it, so one broken link changes nothing. `None` if only
    /// other nodes hear it.
    pub fn fitness(&self, no: NodeNo) -> Option<Fitness> {
        let misses = |(voter, report): &(&NodeNo, &Report)| self.voters.contains(voter) && !report.hears.contains(&no);
        let is_heard = self.reports.values().any(|report| report.hears.contains(&no));
        if !is_heard || self.reports.iter().filter(misses).count() >= self.quorum() {
            return Some(Fitness::Unfit);
        }
        let fitness = self.reports.get(&no)?.fitness;
        Some(if self.hears_majority(no) { fitness } else { fitness.min(Fitness::Unsettled) })
    }

    /// The fittest node that may be named; of equals, the one with the lowest number.
    fn fittest(&self) -> Option<(Fitness, NodeNo)> {
        let all = self.reports.keys().filter_map(|no| Some((self.fitness(*no)?, *no)));
        all.filter(|(fitness, _)| *fitness > Fitness::Unfit).max_by_key(|(fitness, no)| (*fitness, Reverse(*no)))
    }
}

/// One node's part in the election.
#[derive(Debug, Default)]
pub(super) struct Election {
    pub choice: Option<Choice>,
    /// Since when another node has been fitter than the named one.
    outranked_since_ms: Option<u64>,
}

impl Election {
    /// Adopts the latest choice of the others, and makes a new one if that is due.
    pub fn update(&mut self, poll: &Poll, now_ms: u64) {
        let known = poll.reports.values().filter_map(|report| report.choice).chain(self.choice);
        let latest = known.max_by_key(|choice| (choice.epoch, Reverse(choice.node)));
        if std::mem::replace(&mut self.choice, latest) != latest {
            self.outranked_since_ms = None;
        }
        let current = self.choice.map_or(Some(Fitness::Unfit), |choice| poll.fitness(choice.node));
        let Some((current, (_, fitter))) = current.zip(poll.fittest()).filter(|(current, (best, _))| best > current)
        else {
            self.outranked_since_ms = None;
            return;
        };
        let waited_ms = now_ms.saturating_sub(*self.outranked_since_ms.get_or_insert(now_ms));
        // A node that alone does not hear the named one cannot know that it is leaving or degraded.
        let hears_named = |report: &Report| self.choice.is_some_and(|choice| report.hears.contains(&choice.node));
        let can_judge = |no: &NodeNo| current == Fitness::Unfit || poll.reports.get(no).is_some_and(hears_named);
        let decides = poll.voters.iter().find(|no| poll.hears_majority(**no) && can_judge(no)) == Some(&poll.me);
        if decides && (current <= Fitness::Leaving || waited_ms >= PATIENCE_MS) {
            self.choose(fitter);
        }
    }

    /// Names `node`, unless it is named already.
    fn choose(&mut self, node: NodeNo) {
        if self.choice.is_none_or(|choice| choice.node != node) {
            let epoch = self.choice.map_or(0, |choice| choice.epoch).saturating_add(1);
            *self = Self { choice: Some(Choice { epoch, node }), outranked_since_ms: None };
        }
    }

    /// The node to give to clients. A node that is cut off gives none, so that they ask another.
    pub fn named(&self, poll: &Poll) -> Option<NodeNo> {
        let node = self.choice?.node;
        (poll.hears_majority(poll.me) && poll.fitness(node) != Some(Fitness::Unfit)).then_some(node)
    }
}

#[cfg(test)]
mod tests {
    use super::Fitness::*;
    use super::*;

    const ALL: &[u32] = &[1, 2, 3];

    fn nodes(numbers: &[u32]) -> BTreeSet<NodeNo> {
        numbers.iter().copied().map(NodeNo).collect()
    }

    /// What node `me` of three knows: for each node that it hears, its fitness and the nodes that it hears.
    fn poll(me: u32, reports: &[(u32, Fitness, &[u32])]) -> Poll {
        let report = |(no, fitness, hears): &(u32, Fitness, &[u32])| {
            (NodeNo(*no), Report { fitness: *fitness, hears: nodes(hears), ..Report::default() })
        };
        Poll { me: NodeNo(me), voters: nodes(ALL), reports: reports.iter().map(report).collect() }
    }

    fn naming(node: u32) -> Election {
        let mut election = Election::default();
        election.choose(NodeNo(node));
        election
    }

    fn named(election: &mut Election, poll: &Poll, now_ms: u64) -> Option<u32> {
        election.update(poll, now_ms);
        election.named(poll).map(|no| no.0)
    }

    #[test]
    fn a_dead_node_is_replaced_and_not_named_again_when_it_returns() {
        let mut election = naming(1);
        assert_eq!(named(&mut election, &poll(2, &[(2, Degraded, &[2, 3]), (3, Degraded, &[2, 3])]), 0), Some(2));
        let mut back = poll(1, &[(1, Ready, ALL), (2, Ready, ALL), (3, Ready, ALL)]);
        back.reports.get_mut(&NodeNo(2)).unwrap().choice = election.choice;
        let mut returned = naming(1);
        assert_eq!([0, 60_000].map(|now_ms| named(&mut returned, &back, now_ms)), [Some(2); 2]);
    }

    #[test]
    fn one_broken_link_changes_nothing() {
        let partial = poll(2, &[(2, Ready, &[2, 3]), (3, Ready, ALL)]);
        let mut election = naming(1);
        assert_eq!([0, 60_000].map(|now_ms| named(&mut election, &partial, now_ms)), [Some(1); 2]);
    }

    #[test]
    fn a_leaving_node_is_replaced_although_the_lowest_node_does_not_hear_it() {
        let partial = poll(2, &[(1, Ready, &[1, 2]), (2, Ready, ALL), (3, Leaving, &[2, 3])]);
        assert_eq!(named(&mut naming(3), &partial, 0), Some(1));
    }

    #[test]
    fn a_node_that_is_cut_off_names_none_and_chooses_none() {
        for before in [1, 2] {
            let mut election = naming(before);
            assert_eq!(named(&mut election, &poll(1, &[(1, Ready, &[1])]), 0), None);
            assert_eq!(election.choice, naming(before).choice);
        }
    }

    #[test]
    fn a_node_that_has_not_served_is_never_named() {
        let starting = poll(1, &[(1, Unfit, ALL), (2, Unfit, ALL), (3, Unfit, ALL)]);
        assert_eq!(named(&mut naming(1), &starting, 0), None);
    }

    #[test]
    fn a_leaving_node_is_replaced_at_once_unless_all_leave() {
        let one = poll(1, &[(1, Leaving, ALL), (2, Unsettled, ALL), (3, Ready, ALL)]);
        assert_eq!(named(&mut naming(1), &one, 0), Some(3));
        let all = poll(1, &[(1, Leaving, ALL), (2, Leaving, ALL), (3, Leaving, ALL)]);
        assert_eq!(named(&mut naming(2), &all, 0), Some(2));
    }

    #[test]
    fn a_degraded_node_is_replaced_only_if_that_lasts() {
        let degraded = poll(1, &[(1, Degraded, ALL), (2, Ready, ALL), (3, Ready, ALL)]);
        let ready = poll(1, &[(1, Ready, ALL), (2, Ready, ALL), (3, Ready, ALL)]);
        let mut election = naming(1);
        for (poll, now_ms, node) in [(&degraded, 0, 1), (&ready, 2000, 1), (&degraded, 4000, 1), (&degraded, 7000, 2)] {
            assert_eq!(named(&mut election, poll, now_ms), Some(node), "at {now_ms}");
        }
    }

    #[test]
    fn only_one_node_chooses_and_concurrent_choices_converge() {
        let mut waiting = naming(1);
        assert_eq!(named(&mut waiting, &poll(3, &[(2, Degraded, &[2, 3]), (3, Ready, &[2, 3])]), 0), None);
        for (mine, theirs) in [(2, 3), (3, 2)] {
            let mut healed = poll(mine, &[(1, Ready, ALL), (2, Ready, ALL), (3, Ready, ALL)]);
            healed.reports.get_mut(&NodeNo(theirs)).unwrap().choice = naming(theirs).choice;
            assert_eq!(named(&mut naming(mine), &healed, 0), Some(2));
        }
    }
}
