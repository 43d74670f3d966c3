//! Hands saved keys over to the nodes that have their replicas now (decision 0050). It runs on the metadata leader.
//!
//! A node that has received a replica of a saved partition is asked for a checkpoint. A section that its node
//! [retains](crate::disks) is released once the checkpoints of voters supersede it. A drained node leaves only when
//! it retains nothing.

use super::Member;
use crate::disks::{CheckpointReport, Disks, Request};
use crate::reconciler::disk_survey::follows_moves;
use futures::future::{join, join_all};
use larder_base::ids::{NodeNo, PartitionId};
use larder_base::planted::{Bug, planted};
use larder_base::topology::NodeState;
use larder_keyspace::Extent;
use larder_metadata::{MetadataState, PartitionRecord};
use larder_persist::checkpoint::{Holding, Section};
use openraft::AsyncRuntime;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The pause between two reviews while something changes or is awaited, and otherwise.
const PERIOD: Duration = Duration::from_millis(250);
const IDLE_PERIOD_NS: u64 = 10_000_000_000;
/// The pause after the first request for checkpoints, and how often it doubles.
const ROUND_PAUSE_NS: u64 = 250_000_000;
const ROUND_DOUBLINGS_MAX: u32 = 10;

type Reports = BTreeMap<NodeNo, CheckpointReport>;

/// What has to happen next.
#[derive(Debug, Default, PartialEq, Eq)]
struct Review {
    releases: BTreeMap<NodeNo, Vec<Section>>,
    /// The nodes that retain sections which cannot be released yet.
    retaining: BTreeSet<NodeNo>,
    /// Voters that have no section of a partition which another node has saved, with those partitions.
    unsaved: BTreeMap<NodeNo, BTreeSet<PartitionId>>,
    /// Whether the voters' checkpoints have all keys, so that no other disk is needed.
    is_complete: bool,
}

fn votes(record: &PartitionRecord, no: NodeNo) -> bool {
    record.voters.iter().any(|voter| voter.node == no)
}

fn review(state: &MetadataState, reports: &Reports) -> Review {
    let each = || reports.iter().flat_map(|(no, report)| report.holdings.iter().map(move |it| (*no, report, it)));
    let is_current = |no, holding: &Holding| {
        !holding.is_retained && state.partition(holding.partition()).is_some_and(|record| votes(record, no))
    };
    let kept = || each().filter(|(_, report, it)| !report.released.contains(&it.section));
    let current: Vec<&Holding> = kept().filter(|(no, _, it)| is_current(*no, it)).map(|(.., it)| it).collect();
    let saving_voters = |id| {
        let voters = state.partition(id).into_iter().flat_map(|record| &record.voters);
        voters.filter(|voter| reports.get(&voter.node).is_none_or(|report| report.saves)).map(|voter| voter.node)
    };
    let mut review = Review::default();
    for (no, _, holding) in kept().filter(|(no, _, it)| !is_current(*no, it)) {
        let id = holding.partition();
        // Nothing will supersede it if its voters write no checkpoints.
        let is_unwanted = state.partition(id).is_some_and(|it| !it.voters.is_empty()) && saving_voters(id).count() == 0;
        match is_unwanted || is_superseded(holding, &current, state) || planted(Bug::SavedKeysAreReleasedEarly) {
            true => review.releases.entry(no).or_default().push(holding.section.clone()),
            false => _ = review.retaining.insert(no),
        }
    }
    for id in each().map(|(.., it)| it.partition()).collect::<BTreeSet<_>>() {
        let lacks = |report: &CheckpointReport| {
            !report
                .holdings
                .iter()
                .any(|it| it.partition() == id && !it.is_retained && !report.released.contains(&it.section))
        };
        for no in saving_voters(id).filter(|no| reports.get(no).is_some_and(lacks)) {
            review.unsaved.entry(no).or_default().insert(id);
        }
    }
    review.is_complete = review.unsaved.is_empty() && has_cut(&current, state, |_| true);
    review
}

/// Whether the `current` sections have a state of each key of `old` that is at least as late.
fn is_superseded(old: &Holding, current: &[&Holding], state: &MetadataState) -> bool {
    let is_late_enough = |it: &&Holding| {
        it.partition() != old.partition() || it.section.position.progress() >= old.section.position.progress()
    };
    let later: Vec<&Holding> = current.iter().copied().filter(is_late_enough).collect();
    let follows = |first: &Holding| match first.is_single_partition() {
        true => {
            let epoch = first.section.position.map_epoch;
            epoch == state.keys.map_epoch || epoch > old.section.position.map_epoch && old.rank() <= first.rank()
        }
        false => later.iter().any(|it| it.partition() == old.partition() && is_in_cut(it, first, state)),
    };
    later.iter().any(|it| it.partition() == old.partition() && it.has_keys_of(old)) || has_cut(&later, state, follows)
}

/// Whether all partitions are saved with one key map: that of a section of the first partition which `is_wanted`.
fn has_cut(sections: &[&Holding], state: &MetadataState, is_wanted: impl Fn(&Holding) -> bool) -> bool {
    let has = |first: &Holding, id| sections.iter().any(|it| it.partition().0 == id && is_in_cut(it, first, state));
    sections.iter().filter(|it| it.partition() == PartitionId(0) && is_wanted(it)).any(|first| {
        first.is_single_partition()
            || first.map.as_ref().is_some_and(|map| (0..map.partition_count()).all(|id| has(first, id)))
    })
}

fn is_in_cut(holding: &Holding, first: &Holding, state: &MetadataState) -> bool {
    let (id, epoch) = (holding.partition(), holding.section.position.map_epoch);
    holding.section.extent() == Some(Extent::Own)
        && first.map.as_ref().is_some_and(|map| holding.last_change() == map.last_change_of(id))
        && (id.0 >= state.initial_partitions() || epoch == first.section.position.map_epoch)
}

impl Disks {
    /// Whether single-partition mode may begin: the first partition then loads the keys from one file, which must have
    /// all saved keys. If no voter has such a file, they are asked for one. `last_change` is that of the first
    /// partition's key map.
    pub async fn prepare_merge(&self, state: &MetadataState, last_change: u64) -> bool {
        let members = || state.nodes.values().filter(|node| !node.state.is_gone()).map(|node| node.no);
        if members().count() <= state.replicas() {
            return true;
        }
        let reports = self.survey(members()).await;
        let has_all_replicas = |no: &NodeNo| state.partitions.iter().all(|record| votes(record, *no));
        let hosts = || reports.iter().filter(|(no, _)| has_all_replicas(no));
        let has_all_keys = |report: &CheckpointReport| {
            // A node that becomes a voter again may still have the section of its earlier replica.
            let is_recent = |it: &Holding| {
                state.partition(it.partition()).is_some_and(|record| follows_moves(&it.section.position, record))
            };
            let sections: Vec<&Holding> =
                report.holdings.iter().filter(|it| !it.is_retained && is_recent(it)).collect();
            has_cut(&sections, state, |first| first.is_single_partition() || first.last_change() == last_change)
        };
        if reports.values().all(|it| it.holdings.is_empty() || !it.saves) || hosts().any(|(_, it)| has_all_keys(it)) {
            return true;
        }
        let idle = hosts().filter(|(_, report)| report.saves && !report.is_saving);
        join_all(idle.map(|(no, _)| self.ask(*no, &Request::Save { is_urgent: true }))).await;
        false
    }
}

/// Repeated requests for checkpoints. Those that do not help become rare.
#[derive(Default)]
struct Backoff {
    count: u32,
    /// The boot time before which there is no further request.
    due_ns: u64,
}

impl Backoff {
    fn note_request(&mut self, now_ns: u64) {
        self.due_ns = now_ns + (ROUND_PAUSE_NS << self.count.min(ROUND_DOUBLINGS_MAX));
        self.count += 1;
    }
}

/// The checkpoints that were asked for.
#[derive(Default)]
struct Requests {
    /// Those of all nodes, for a drain.
    rounds: Backoff,
    /// Those of single voters, with the epoch of the metadata state and the partitions that they were asked to save.
    voters: BTreeMap<NodeNo, (u64, BTreeSet<PartitionId>, Backoff)>,
    /// The version of the key map at the last review.
    map_version: u64,
}

impl Requests {
    /// Whether to ask a voter for a checkpoint with these partitions now. It may have no items to save, for as long as
    /// a partition is down.
    fn may_ask(&mut self, no: NodeNo, unsaved: &BTreeSet<PartitionId>, epoch: u64, now_ns: u64) -> bool {
        let last = self.voters.remove(&no).filter(|(before, ids, _)| *before == epoch && ids == unsaved);
        let mut backoff = last.map(|(.., backoff)| backoff).unwrap_or_default();
        let is_due = now_ns >= backoff.due_ns;
        if is_due {
            backoff.note_request(now_ns);
        }
        self.voters.insert(no, (epoch, unsaved.clone(), backoff));
        is_due
    }
}

impl<RT: AsyncRuntime> Member<RT> {
    /// Runs for the life of the node; acts only while it leads the metadata group.
    pub(crate) async fn hand_over_saved_keys(self: Arc<Self>) {
        let (mut requests, mut reviewed) = (Requests::default(), None);
        loop {
            self.env.next_timer_tick(PERIOD).await;
            let (state, now_ns) = (self.metadata.state(), (self.env.boot_ns)());
            let is_idle =
                reviewed.is_some_and(|(epoch, at_ns)| epoch == state.epoch && now_ns < at_ns + IDLE_PERIOD_NS);
            if self.metadata.leads() && state.nodes.len() > 1 && !is_idle {
                reviewed = self.review_checkpoints(&state, &mut requests).await.then_some((state.epoch, now_ns));
            }
        }
    }

    /// Returns whether nothing is awaited.
    async fn review_checkpoints(&self, state: &MetadataState, requests: &mut Requests) -> bool {
        let members = || state.nodes.values().filter(|node| !node.state.is_gone());
        let reports = self.disks.survey(members().map(|node| node.no)).await;
        let Review { releases, mut retaining, unsaved, is_complete } = review(state, &reports);
        // A node that does not answer may retain anything.
        let may_lack = !is_complete && reports.values().any(|report| report.saves);
        retaining.extend(members().map(|node| node.no).filter(|no| may_lack && !reports.contains_key(no)));
        let leaving = members().filter(|node| node.state == NodeState::Draining && !state.holds_replicas(node.no));
        let leaving: BTreeSet<NodeNo> = leaving.map(|node| node.no).collect();
        let is_needed = |no: &NodeNo| match reports.get(no) {
            Some(report) => {
                let is_unsaved = |it: &Holding| unsaved.values().any(|ids| ids.contains(&it.partition()));
                report.saves && (retaining.contains(no) || report.holdings.iter().any(is_unsaved))
            }
            None => may_lack || self.disks.reaches(*no),
        };
        let (waiting, free): (BTreeSet<NodeNo>, BTreeSet<NodeNo>) = leaving.iter().partition(|no| is_needed(no));
        debug_assert!(
            free.intersection(&retaining).all(|no| reports.get(no).is_some_and(|report| !report.saves)),
            "a node may leave with saved keys that no other disk has"
        );
        *self.handed_over.lock() = (state.target_epoch, free);

        // One checkpoint after the last replica has arrived.
        let has_all = |no: &NodeNo| state.partitions.iter().all(|it| !it.target.contains(no) || votes(it, *no));
        let mut savers: Vec<NodeNo> = unsaved.keys().copied().filter(|no| !waiting.is_empty() || has_all(no)).collect();
        let (mut is_round, now_ns) = (false, (self.env.boot_ns)());
        // While keys migrate, only a coordinated checkpoint has one key map, and another round would be no better.
        let map_version = self.routes.key_map_version();
        let is_still = std::mem::replace(&mut requests.map_version, map_version) == map_version;
        let rounds = &mut requests.rounds;
        let is_due = rounds.count == 0 || is_still && now_ns >= rounds.due_ns;
        if members().any(|node| !reports.contains_key(&node.no) && !leaving.contains(&node.no)) && rounds.count > 0 {
            // No round can help until that node is back, and then one will.
            rounds.count = 1;
        } else if waiting.is_disjoint(&retaining) {
            *rounds = Backoff::default();
        } else if savers.is_empty() && is_due && !reports.values().any(|it| it.is_saving) {
            rounds.note_request(now_ns);
            is_round = true;
            savers.extend(reports.iter().filter(|(no, it)| it.saves && !leaving.contains(no)).map(|(no, _)| *no));
        }
        let is_done = savers.is_empty() && leaving.is_empty();
        requests.voters.retain(|no, _| unsaved.contains_key(no));
        savers.retain(|no| {
            is_round || !reports[no].is_saving && requests.may_ask(*no, &unsaved[no], state.epoch, now_ns)
        });
        let releases = releases
            .into_iter()
            .map(|(no, sections)| (no, Request::Release { checksum: reports[&no].checksum, sections }));
        let releases = join_all(releases.map(async |(no, request)| self.disks.ask(no, &request).await));
        join(self.disks.request_checkpoints(savers.into_iter()), releases).await;
        is_done
    }

    /// Whether the saved keys of a drained node are on the disks of others.
    pub(crate) fn has_handed_over(&self, state: &MetadataState, no: NodeNo) -> bool {
        let (target_epoch, nodes) = &*self.handed_over.lock();
        *target_epoch == state.target_epoch && nodes.contains(&no)
    }
}

#[cfg(test)]
#[path = "handover_tests.rs"]
mod tests;
