//! Chooses the node that restarts a partition with no replica left: the one with the most recent state on disk, if any.
//! That node also takes precedence over live replicas with older state.
//!
//! An older state must not win over a newer one, so every node that should hold a replica is asked, unless it has long
//! been unreachable. With a write-ahead log, the node is waited for even then if it may have writes that the other
//! disks lack. If no disk has saved a partition since its voters last changed, all other nodes are waited for, too:
//! one may retain a later state from before the move.

use super::{ReconcilerNode, current_replica, is_here};
use crate::replicas::orders::{Order, OrderKind, OrderReply};
use futures::future::{Either, join_all, select};
use larder_base::ids::{NodeNo, PartitionId, ReplicaId};
use larder_base::map_epoch::PartitionMapEpoch;
use larder_base::planted::{Bug, planted};
use larder_metadata::{MetadataError, MetadataState, PartitionRecord};
use larder_persist::checkpoint::Position;
use larder_replication::persistence_hooks::recorder::Progress;
use larder_replication::raft::ReplicaStatus;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

/// How long nodes may take to answer. A node that is still reading its disk says so immediately.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);

/// The partition state on the nodes' disks.
#[derive(Clone, Default)]
pub(crate) struct DiskSurvey {
    /// Whether all required nodes have answered.
    is_complete: bool,
    /// The states of each partition.
    offers: BTreeMap<PartitionId, Vec<Offer>>,
    /// Replicas whose disks have all that they have acknowledged.
    logs: BTreeSet<(PartitionId, NodeNo, u32)>,
    /// Replicas whose state on disk has no gap up to their end, or up to their last sync.
    unbroken: BTreeSet<(PartitionId, NodeNo, u32)>,
}

/// The state of a partition on one disk. The greatest begins the next generation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Offer {
    /// Whether the file has all of the partition's keys.
    is_whole: bool,
    generation: u32,
    epoch: PartitionMapEpoch,
    /// Whether an unfinished merge or split has moved its keys on this disk. The log of a partition that has no keys
    /// of its own does not show that.
    has_switched: bool,
    /// The state of the first partition, if that decides which keys it gets: it has missed a finished split.
    source: Option<(PartitionMapEpoch, Progress)>,
    /// Whether it has reached [`PartitionRecord::sound_progress`] without a quarantine.
    is_sound: bool,
    position: Position,
    node: NodeNo,
}

impl Offer {
    /// Equal for two disks that differ only in the position within one log.
    fn keys(self) -> impl PartialEq {
        (self.is_whole, self.generation, self.epoch, self.has_switched, self.source)
    }
}

/// Whether a partition without voters had any before, whose items it may use.
fn had_replicas(record: &PartitionRecord) -> bool {
    record.voters.is_empty() && record.generation > 1 && record.emptied != Some(record.generation)
}

/// Whether acknowledged writes of a partition may exist only on disk: a majority of its replicas is dead, or all others
/// have long been unreachable.
pub(crate) fn needs_disks<N: ReconcilerNode>(node: &N, state: &MetadataState, record: &PartitionRecord) -> bool {
    let is_dead = |replica: &ReplicaId| state.is_dead(record, *replica);
    let most_are_dead =
        |voters: &Vec<ReplicaId>| voters.iter().filter(|replica| is_dead(replica)).count() > voters.len() / 2;
    let is_out = |replica: &ReplicaId| is_dead(replica) || node.away().is_long_absent(node, replica.node);
    let none_is_left = state.has_lost_quorum(record, &record.voters) && record.voters.iter().all(is_out);
    let may_lack = most_are_dead(&record.voters) || record.planned.as_ref().is_some_and(most_are_dead);
    !record.replicas().all(|replica| state.has_forfeited(replica.node))
        && !record.voters.is_empty()
        && (none_is_left || may_lack && !planted(Bug::DisksAreNotAsked))
}

/// Whether a majority of the voters satisfies `has_all`. Of the planned voters half is enough, which includes one of
/// each of their majorities. Half of the current ones is not: the next generation may begin on any of their nodes.
fn most_have_all(record: &PartitionRecord, has_all: impl Fn(ReplicaId) -> bool) -> bool {
    let complete = |voters: &[ReplicaId]| voters.iter().filter(|replica| has_all(**replica)).count();
    2 * complete(&record.voters) > record.voters.len()
        && record.planned.as_ref().is_none_or(|planned| 2 * complete(planned) >= planned.len())
}

/// Whether a majority still has everything it acknowledged: in memory, or on a disk listed in `disks`.
fn has_majority<N: ReconcilerNode>(
    node: &N,
    state: &MetadataState,
    partition: u16,
    record: &PartitionRecord,
    disks: &BTreeSet<(PartitionId, NodeNo, u32)>,
) -> bool {
    most_have_all(record, |replica| match state.is_dead(record, replica) {
        true => disks.contains(&(PartitionId(partition), replica.node, record.generation)),
        false => is_here(node, replica.node),
    })
}

/// Whether a state on disk is from after the last change of the partition's voters.
pub(crate) fn follows_moves(position: &Position, record: &PartitionRecord) -> bool {
    // The first entry of a generation is its first membership, and a solo partition has no log.
    let is_late = position.applied.2.max(1) >= record.membership.index;
    record.voters.is_empty() || position.generation >= record.generation && is_late
}

fn is_member(state: &MetadataState, no: NodeNo) -> bool {
    state.nodes.get(&no).is_some_and(|node| !node.state.is_gone()) && !state.has_forfeited(no)
}

impl DiskSurvey {
    /// Queries the nodes' disks, if any partition requires it.
    pub(crate) async fn query<N: ReconcilerNode>(node: &Arc<N>, state: &MetadataState) -> Result<Self, MetadataError> {
        let mut homes = Self { is_complete: true, ..Self::default() };
        let concerned = |record: &&PartitionRecord| had_replicas(record) || needs_disks(&**node, state, record);
        if !state.partitions.iter().any(|record| concerned(&record)) {
            return Ok(homes);
        }
        let awaited =
            |no: &NodeNo| is_member(state, *no) && !is_here(&**node, *no) && !node.away().is_long_absent(&**node, *no);
        // A node that has been away for long is no target any more, but may have held a replica until the others
        // stopped. Where misses are preferred to stale values, only the disks of voters are of use.
        let holders = |record: &PartitionRecord| {
            let targets = record.target.iter().copied().filter(|_| !state.prefers_empty(record));
            targets.chain(record.replicas().map(|replica| replica.node)).collect::<Vec<_>>()
        };
        if state.partitions.iter().filter(concerned).flat_map(holders).any(|no| awaited(&no)) {
            homes.is_complete = false;
            return Ok(homes);
        }
        let metadata_term = node.confirm_leadership().await?;
        let members = state.nodes.values().filter(|one| !one.state.is_gone());
        let asked = members.filter(|one| is_here(&**node, one.no)).map(|one| {
            let order =
                Order { partition: PartitionId(0), generation: 0, metadata_term, kind: OrderKind::DiskPositions };
            async move { (one.no, node.send_order(one.no, order).await) }
        });
        let Either::Left((answers, _)) = select(pin!(join_all(asked)), pin!((node.env().sleep)(ASK_TIMEOUT))).await
        else {
            homes.is_complete = false;
            return Ok(homes);
        };
        for (no, answer) in answers {
            match answer {
                OrderReply::DiskPositions(Some(positions)) => homes.add_disk(state, no, positions),
                _ => homes.is_complete = false,
            }
        }
        let may_be_elsewhere = |(id, record): (u16, &PartitionRecord)| {
            let is_recent = |at: &Position| follows_moves(at, record) && Some(at.progress()) >= record.sound_progress;
            let latest = homes.latest(id).filter(|offer| is_recent(&offer.position));
            concerned(&record) && !state.prefers_empty(record) && latest.is_none()
        };
        let may_be_retained = node.saves() && (0..).zip(&state.partitions).any(may_be_elsewhere);
        homes.is_complete &= !(may_be_retained && state.nodes.keys().any(awaited));
        Ok(homes)
    }

    fn add_disk(&mut self, state: &MetadataState, no: NodeNo, mut positions: Vec<(PartitionId, Position)>) {
        positions
            .retain(|(id, position)| state.partition(*id).is_none_or(|it| Some(position.generation) >= it.emptied));
        // The first partition takes merged keys from one file, which may be from before the merge.
        let has_all = (0..state.initial_partitions()).all(|id| positions.iter().any(|(it, _)| it.0 == id));
        let is_whole = |at: &Position| {
            has_all || at.map_epoch.is_single_partition() || !state.keys.settled().is_single_partition()
        };
        for (partition, position) in &positions {
            // A sole voter that ended before it had loaded its items still has the last state of the generation before.
            let is_sole = |record: &&PartitionRecord| matches!(record.voters[..], [only] if only.node == no);
            let own = state.partition(*partition).filter(is_sole).filter(|_| position.is_final || position.is_logged);
            let replica = (*partition, no, own.map_or(position.generation, |record| record.generation));
            self.logs.extend((position.is_final || position.is_logged).then_some(replica));
            // A state that loses to older ones cannot stand in for an absent disk.
            self.unbroken.extend((!position.has_gap && is_whole(position)).then_some(replica));
        }
        let first = positions.iter().find(|(id, _)| id.0 == 0).map(|(_, at)| (at.map_epoch, at.progress()));
        for (partition, position) in positions.into_iter().filter(|(id, at)| is_earlier(state, *id, at)) {
            let (is_whole, generation, epoch) = (is_whole(&position), position.generation, position.map_epoch);
            let has_switched = state.keys.under_way
                && first.is_some_and(|(first, _)| first == state.keys.map_epoch)
                && (epoch.is_single_partition() || epoch == state.keys.map_epoch);
            let source = first.filter(|_| epoch.is_single_partition() && epoch < state.keys.settled());
            let needed = state.partition(partition).and_then(|record| record.sound_progress);
            let is_sound = !position.is_quarantined && needed.is_some_and(|needed| position.progress() >= needed);
            let offer = Offer { is_whole, generation, epoch, has_switched, source, is_sound, position, node: no };
            self.offers.entry(partition).or_default().push(offer);
        }
    }

    /// The best state of a partition.
    fn latest(&self, partition: u16) -> Option<Offer> {
        let mut offers = self.offers.get(&PartitionId(partition))?.iter().copied();
        if planted(Bug::OlderDiskWins) { offers.next() } else { offers.max() }
    }

    /// How far the best disk has come.
    pub(crate) fn progress(&self, partition: u16) -> Option<Progress> {
        self.latest(partition).map(|offer| offer.position.progress())
    }

    /// Whether the best disk has a quarantined replica.
    pub(crate) fn is_quarantined(&self, partition: u16) -> bool {
        self.latest(partition).is_some_and(|offer| offer.position.is_quarantined)
    }

    /// The survey and the `living` replicas without the quarantined ones, which may lack an acknowledged write
    /// (decision 0049). `None` if there are none, or if they may have committed entries that no other has.
    pub(crate) fn without_quarantined(
        &self,
        partition: u16,
        record: &PartitionRecord,
        living: &[(ReplicaId, ReplicaStatus)],
    ) -> Option<(Self, Vec<(ReplicaId, ReplicaStatus)>)> {
        let (id, mut sound) = (PartitionId(partition), self.clone());
        let offers = sound.offers.entry(id).or_default();
        let quarantined = Vec::from_iter(offers.extract_if(.., |it| it.position.is_quarantined).map(|it| it.node));
        let others = Vec::from_iter(living.iter().filter(|(_, status)| !status.is_quarantined).cloned());
        if quarantined.is_empty() && others.len() == living.len() {
            return None;
        }
        let has_all = |replica: ReplicaId| match living.iter().find(|(other, _)| *other == replica) {
            Some((_, it)) => !it.is_quarantined && it.diverged_at.is_none() && it.pending_epoch.is_none(),
            None => {
                let disk = (id, replica.node, record.generation);
                !quarantined.contains(&replica.node) && self.logs.contains(&disk) && self.unbroken.contains(&disk)
            }
        };
        let last = |disks: &Self, living: &[(ReplicaId, ReplicaStatus)]| {
            let filled = living.iter().map(|(_, status)| status.usable()).filter(|last| *last != Default::default());
            filled.map(|last| (record.generation, last)).max().max(disks.progress(partition))
        };
        let has_entries = most_have_all(record, has_all) || last(&sound, &others) == last(self, living);
        let has_keys = sound.latest(partition).map(Offer::keys) == self.latest(partition).map(Offer::keys);
        (has_entries && has_keys).then_some((sound, others))
    }

    /// Whether a partition that has lost its majority still has every acknowledged write: all its nodes shut down
    /// cleanly, or a majority is alive or has a complete WAL. `None` if not known yet.
    pub(crate) fn has_all<N: ReconcilerNode>(
        &self,
        node: &N,
        state: &MetadataState,
        partition: u16,
        record: &PartitionRecord,
    ) -> Option<bool> {
        if !needs_disks(node, state, record) {
            return Some(false);
        }
        self.is_complete.then(|| has_majority(node, state, partition, record, &self.logs))
    }

    /// An unreachable node whose disk may have acknowledged writes of a partition that no other disk has. A replica
    /// that has just received a snapshot may vote before it has checkpointed it, so a majority of the voters is not
    /// always a majority of the disks.
    pub(crate) fn awaited_node<N: ReconcilerNode>(
        &self,
        node: &N,
        state: &MetadataState,
        partition: u16,
        record: &PartitionRecord,
    ) -> Option<NodeNo> {
        let may_lack = node.has_wal()
            && needs_disks(node, state, record)
            && !planted(Bug::LateDiskIsMissed)
            && !(self.is_complete && has_majority(node, state, partition, record, &self.unbroken));
        let mut nodes = record.replicas().map(|replica| replica.node);
        nodes.find(|no| may_lack && is_member(state, *no) && !is_here(node, *no))
    }

    /// Whether all partitions continue from one consistent cut, or all from nothing. A loss then leaves each
    /// distributed transaction whole.
    pub(crate) fn is_one_cut<N: ReconcilerNode>(&self, node: &N, state: &MetadataState) -> bool {
        let cut_of = |partition| self.latest(partition).map(|offer| offer.position.cut);
        let is_alike = |(partition, record)| needs_disks(node, state, record) && cut_of(partition) == cut_of(0);
        cut_of(0) != Some(None) && (0..).zip(&state.partitions).all(is_alike)
    }

    /// Whether all required nodes have answered.
    pub(crate) fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// The last entry of the partition's current generation that any disk has. A state of an earlier generation, or
    /// of a solo partition without a log, counts as more than an empty replica, and less than any other.
    pub(crate) fn furthest(&self, partition: u16, record: &PartitionRecord) -> Option<(u64, u64, u64)> {
        let position = self.latest(partition)?.position;
        let applied = if position.generation >= record.generation { position.applied } else { Default::default() };
        Some(applied.max((0, 0, 1)))
    }

    /// Whether an unfinished merge or split has moved the partition's keys on the best disk.
    pub(crate) fn has_switched(&self, partition: u16) -> bool {
        self.latest(partition).is_some_and(|offer| offer.has_switched)
    }

    /// Whether the partition has got its keys back on the best disk, by a finished split to `epoch`.
    pub(crate) fn has_split(&self, partition: u16, epoch: PartitionMapEpoch) -> bool {
        let has_passed = |offer: Offer| offer.epoch == epoch || offer.source.is_some_and(|(first, _)| first == epoch);
        !epoch.is_single_partition() && self.latest(partition).is_some_and(has_passed)
    }

    /// The first replica for a partition without voters. `None` if not known yet.
    pub(crate) fn of<N: ReconcilerNode>(
        &self,
        node: &Arc<N>,
        state: &MetadataState,
        partition: u16,
        record: &PartitionRecord,
    ) -> Option<ReplicaId> {
        if had_replicas(record) && !self.is_complete {
            return None;
        }
        let mut holders = record.holders.iter().copied().filter(|no| is_member(state, *no)).peekable();
        if holders.peek().is_some() {
            // The generation waits for a holder, until those have forfeited or were removed.
            let offer_of = |no: &NodeNo| self.offers.get(&PartitionId(partition))?.iter().find(|it| it.node == *no);
            let holder = holders.filter(|no| is_here(&**node, *no)).max_by_key(offer_of)?;
            return current_replica(state, record, holder);
        }
        if record.emptied == Some(record.generation) || !record.holders.is_empty() {
            // Any node will do, so the keys need not wait for one that is restarting.
            let hosts = record.target.iter().copied().chain(state.hosts().into_iter().map(|host| host.no));
            return hosts.filter(|no| is_here(&**node, *no)).find_map(|no| current_replica(state, record, no));
        }
        if let Some(offer) = self.latest(partition).filter(|_| had_replicas(record)) {
            return current_replica(state, record, offer.node);
        }
        let is_there = |no: &&NodeNo| !node.away().is_long_absent(&**node, **no);
        record.target.iter().filter(is_there).find_map(|no| current_replica(state, record, *no))
    }
}

/// Whether stored state can begin a generation: not if it was stored during the one that is about to start.
fn is_earlier(state: &MetadataState, partition: PartitionId, position: &Position) -> bool {
    state
        .partition(partition)
        .is_some_and(|record| position.generation < record.generation || !record.voters.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use larder_base::ids::Incarnation;
    use larder_metadata::MembershipId;

    #[test]
    fn a_state_from_before_the_last_change_of_voters_may_have_a_later_one_elsewhere() {
        let voters = vec![ReplicaId { node: NodeNo(1), incarnation: Incarnation(1) }];
        let follows = |generation, applied, membership| {
            let membership = MembershipId { term: 1, index: membership };
            let record =
                PartitionRecord { generation: 2, voters: voters.clone(), membership, ..PartitionRecord::first() };
            follows_moves(&Position { generation, applied: (1, 1, applied), ..Default::default() }, &record)
        };
        assert!(follows(2, 7, 7) && follows(2, 0, 1));
        assert!(!follows(2, 6, 7) && !follows(1, 9, 1));
    }
}
