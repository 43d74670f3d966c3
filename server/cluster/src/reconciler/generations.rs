//! Starts a new generation of partitions that can never commit again. The survivor is the live replica with the most
//! complete log (decision 0019).
//!
//! Without a membership change in progress, a dead majority of voters suffices: nothing can be committed any more, and
//! the replicas only have to report the end of their logs. During a change, the replicas' logs determine which
//! majorities count. Even if no replica can be elected under one of the memberships now, a delayed message might still
//! commit under it. So the replicas are asked first. If none can make progress, each is sealed, after which nothing can
//! be committed, and only their reports after sealing determine the survivor.
//!
//! A group whose replicas have all diverged from its log still commits, but applies nothing: none can resync from
//! another. Its replicas are sealed in the same way.

use super::disk_survey::{DiskSurvey, needs_disks};
use super::{ReconcilerNode, is_here};
use crate::replicas::orders::{Order, OrderKind, OrderReply};
use futures::future::{Either, join_all, select};
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{PartitionId, ReplicaId};
use larder_base::planted::{Bug, planted};
use larder_metadata::{Applied, MetadataCommand, MetadataError, MetadataState, PartitionRecord};
use larder_replication::persistence_hooks::recorder::Progress;
use larder_replication::raft::ReplicaStatus;
use larder_telemetry::WarningLimiter;
use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

/// How long replicas may take to answer. A hung replica stalls the reconciler for that long.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);

/// Starts a new generation of a partition if it can never commit again and all its live replicas answer. Returns true
/// for the normal restart of a single-node cluster. `disks` describes the nodes' disks.
pub(crate) async fn start_new_generation<N: ReconcilerNode>(
    node: &Arc<N>,
    state: &MetadataState,
    partition: u16,
    disks: &DiskSurvey,
) -> Result<bool, MetadataError> {
    let record = &state.partitions[usize::from(partition)];
    let saved = disks.has_all(&**node, state, partition, record);
    // `None`: it is not known yet whether its items are on disk.
    let Some(saved) = saved else { return Ok(false) };
    if let Some(away) = disks.awaited_node(&**node, state, partition, record) {
        static MISSED: WarningLimiter = WarningLimiter::new();
        if disks.is_complete() && MISSED.may_repeat().is_some() {
            tracing::warn!(
                partition,
                peer = away.0,
                "a node is waited for, since its disk may have writes that no other has: start it, or `larder remove` it"
            );
        }
        return Ok(false);
    }
    let Some(reports) = collect_reports(node, state, partition).await? else { return Ok(false) };
    let Reports { statuses, sealed, mut abandoned } = reports;
    debug_assert!(
        record.replicas().all(|replica| {
            state.is_dead(record, replica)
                || abandoned.contains(&replica)
                || statuses.iter().any(|(asked, _)| *asked == replica)
        }) || planted(Bug::UnreachableIsDead),
        "a new generation begins without the report of a live replica"
    );
    let Choice { survivor, loses_entries, sound_progress } =
        choose_among(node, state, partition, disks, &statuses, saved);
    if survivor.is_none() {
        abandoned.extend(statuses.iter().map(|(replica, _)| *replica));
    }
    let start =
        |replica: &ReplicaId| Some(ReplicaId { incarnation: state.nodes.get(&replica.node)?.incarnation, ..*replica });
    let starts = sealed.iter().filter_map(start).collect();
    let generation = record.generation + 1;
    let command = MetadataCommand::StartGeneration {
        partition,
        generation,
        survivor,
        planned_unseen: false,
        sealed,
        abandoned: abandoned.into_iter().collect(),
        saved,
        starts,
        lossy: loses_entries,
        sound_progress,
        may_tear: may_tear(&**node, state, disks, survivor),
    };
    let applied = match node.propose(command).await {
        Ok(applied) => applied,
        // The metadata group has decided something else meanwhile. Other partitions do not wait for this one.
        Err(MetadataError::Refused(reason)) => {
            larder_base::debug!(partition, %reason, "new generation refused");
            return Ok(false);
        }
        Err(error) => return Err(error),
    };
    if is_single_node_restart(node, state, record) {
        return Ok(true);
    }
    log_new_generation(partition, generation, survivor, applied == Applied::GenerationStarted { loss_possible: true });
    Ok(false)
}

/// Whether to record that a loss in a generation which begins now may leave parts of distributed transactions.
fn may_tear<N: ReconcilerNode>(
    node: &N,
    state: &MetadataState,
    disks: &DiskSurvey,
    survivor: Option<ReplicaId>,
) -> bool {
    // The partitions of a single node share one WAL, so they lose the same writes.
    let has_one_log = state.is_single_partition() || state.nodes.len() == 1 && node.has_wal();
    let is_one_cut = survivor.is_none() && disks.is_one_cut(node, state);
    state.level >= FeatureLevel::PARTIAL_TRANSACTIONS && !has_one_log && !is_one_cut
}

/// What the live replicas of a partition have reported.
struct Reports {
    statuses: Vec<(ReplicaId, ReplicaStatus)>,
    /// Those that were sealed before they reported.
    sealed: Vec<ReplicaId>,
    /// Those that were not waited for.
    abandoned: BTreeSet<ReplicaId>,
}

/// Asks the live replicas for the ends of their logs, and seals them first if a membership change is stuck. `None` if
/// one does not answer, or if the group can still commit.
async fn collect_reports<N: ReconcilerNode>(
    node: &Arc<N>,
    state: &MetadataState,
    partition: u16,
) -> Result<Option<Reports>, MetadataError> {
    let record = &state.partitions[usize::from(partition)];
    let is_out = |replica: &ReplicaId| planted(Bug::UnreachableIsDead) && !is_here(&**node, replica.node);
    let living = record.replicas().filter(|replica| !state.is_dead(record, *replica) && !is_out(replica));
    // A replica that could not form a quorum even if it came back is not waited for indefinitely.
    let is_powerless = state.has_lost_quorum(record, &record.voters)
        && record.planned.as_ref().is_none_or(|planned| state.has_lost_quorum(record, planned));
    let (abandoned, living): (BTreeSet<ReplicaId>, BTreeSet<ReplicaId>) =
        living.partition(|replica| is_powerless && node.away().is_long_absent(&**node, replica.node));
    // Every other live replica must be asked: one that is unreachable is not dead.
    let Some(statuses) = ask(node, partition, record, &living, &OrderKind::Report).await? else { return Ok(None) };
    let is_stuck = may_be_stuck(node, state, record);
    if is_stuck && record.planned.is_none() {
        return Ok(Some(Reports { statuses, sealed: Vec::new(), abandoned }));
    }
    if !has_stalled(&statuses) && (!is_stuck || !is_powerless && can_make_progress(&statuses)) {
        return Ok(None);
    }
    let statuses = ask(node, partition, record, &living, &OrderKind::Seal).await?;
    Ok(statuses.map(|statuses| Reports { statuses, sealed: living.into_iter().collect(), abandoned }))
}

/// Where a new generation gets its items.
#[derive(Debug, PartialEq, Eq)]
struct Choice {
    /// `None` if no replica lives, if the only items were discarded, or if a disk has more than all of them.
    survivor: Option<ReplicaId>,
    /// Whether a replica has entries that cannot be used, and that no disk has. Entries that were logged after the
    /// effects of a lost script cannot be applied on top of those effects, nor those after a merge or split that the
    /// replica's node has missed. A quarantined source lacks the write in which it has panicked.
    loses_entries: bool,
    /// How far the best disk has come, if quarantined replicas were passed over.
    sound_progress: Option<Progress>,
}

/// [`choose`], except where no live replica may be used. `saved`: no acknowledged write is lost.
fn choose_among<N: ReconcilerNode>(
    node: &Arc<N>,
    state: &MetadataState,
    partition: u16,
    disks: &DiskSurvey,
    statuses: &[(ReplicaId, ReplicaStatus)],
    saved: bool,
) -> Choice {
    let record = &state.partitions[usize::from(partition)];
    let (needs_disks, has_switched) = (needs_disks(&**node, state, record), disks.has_switched(partition));
    let reached = if has_switched { state.keys.map_epoch } else { state.keys.settled() };
    // The only survivor of two voters has the logs of its siblings, too, so it only lacks the commit index.
    let may_have_missed = needs_disks || statuses.len() > 1;
    let usable = |status: &ReplicaStatus| if may_have_missed { status.behind(reached) } else { status.clone() };
    let statuses: Vec<_> = statuses.iter().map(|(replica, status)| (*replica, usable(status))).collect();
    // The disks may have been asked for the sake of another partition.
    let usable_disks = if needs_disks { disks } else { &DiskSurvey::default() };
    let sound = usable_disks.without_quarantined(partition, record, &statuses);
    let sound_progress = sound.as_ref().and_then(|(disks, _)| disks.progress(partition));
    let (disks, statuses) = sound.as_ref().map_or((disks, &statuses), |(disks, statuses)| (disks, statuses));
    let on_disk = disks.furthest(partition, record);
    let choice = Choice { sound_progress, ..choose(statuses, on_disk, needs_disks) };
    // A live replica that may lack writes would serve stale values.
    let is_quarantined = |survivor: ReplicaId| statuses.iter().any(|(id, it)| *id == survivor && it.is_quarantined);
    let is_stale = (!saved || choice.survivor.is_some_and(is_quarantined)) && state.prefers_empty(record);
    // Its log does not show whether it lacks keys that its sibling on that disk has handed over.
    let has_keys = has_switched || disks.has_split(partition, reached);
    let is_overtaken =
        statuses.iter().all(|(_, it)| has_keys && it.is_merged_away || has_switched && Some(it.usable()) <= on_disk);
    let survivor = choice.survivor.filter(|_| !(needs_disks && (is_stale || is_overtaken)));
    let lacks_write = survivor.map_or_else(|| disks.is_quarantined(partition), is_quarantined);
    Choice { survivor, loses_entries: choice.loses_entries || lacks_write, ..choice }
}

/// Chooses between the live replicas and the disks. `on_disk` is the last entry on any disk.
fn choose(statuses: &[(ReplicaId, ReplicaStatus)], on_disk: Option<(u64, u64, u64)>, needs_disks: bool) -> Choice {
    let last = statuses.iter().map(|(_, status)| status.last).max().unwrap_or_default();
    let usable = statuses.iter().map(|(_, status)| status.usable()).max().unwrap_or_default();
    // The live replicas lagged, or were still receiving a snapshot. A restarted node has more on its disk.
    let prefers_disk = needs_disks && on_disk > Some(usable);
    let are_discarded = usable == Default::default() && statuses.iter().any(|(_, it)| it.has_discarded_items());
    Choice {
        survivor: furthest(statuses).filter(|_| !prefers_disk && !are_discarded),
        loses_entries: last > usable && on_disk < Some(last),
        sound_progress: None,
    }
}

fn log_new_generation(partition: u16, generation: u32, survivor: Option<ReplicaId>, loss_possible: bool) {
    let survivor = survivor.map(|replica| replica.node.0);
    if !loss_possible {
        tracing::info!(
            partition,
            generation,
            survivor,
            "most replicas are gone, but nothing of them is lost: started a new generation"
        );
    } else {
        tracing::warn!(
            partition,
            generation,
            survivor,
            loss_possible,
            "a majority of the replicas is dead: started a new generation"
        );
    }
}

/// Whether this node is the whole cluster and had the only replica, which is expected to end with its process.
fn is_single_node_restart<N: ReconcilerNode>(node: &Arc<N>, state: &MetadataState, record: &PartitionRecord) -> bool {
    state.nodes.len() == 1 && record.voters.iter().all(|replica| replica.node == node.no())
}

/// Whether a majority of the voters or of the planned voters is dead.
pub(crate) fn may_be_stuck<N: ReconcilerNode>(node: &Arc<N>, state: &MetadataState, record: &PartitionRecord) -> bool {
    let here = || record.voters.iter().filter(|replica| is_here(&**node, replica.node)).count();
    state.may_be_stuck(record) || planted(Bug::UnreachableIsDead) && here() <= record.voters.len() / 2
}

/// Whether every live replica that has items waits for a resync, or sealing them has begun.
fn has_stalled(living: &[(ReplicaId, ReplicaStatus)]) -> bool {
    let mut with_items = living.iter().filter(|(_, one)| one.last != Default::default()).peekable();
    living.iter().any(|(_, one)| one.sealed)
        || with_items.peek().is_some() && with_items.all(|(_, one)| one.diverged_at.is_some())
}

/// Sends an order to all replicas. Returns the report of each, or `None` if one does not give any.
async fn ask<N: ReconcilerNode>(
    node: &Arc<N>,
    partition: u16,
    record: &PartitionRecord,
    replicas: &BTreeSet<ReplicaId>,
    kind: &OrderKind,
) -> Result<Option<Vec<(ReplicaId, ReplicaStatus)>>, MetadataError> {
    if !replicas.iter().all(|replica| is_here(&**node, replica.node)) {
        return Ok(None);
    }
    let metadata_term = node.confirm_leadership().await?;
    let answers = replicas.iter().map(|replica| {
        let (partition, generation) = (PartitionId(partition), record.generation);
        let order = Order { partition, generation, metadata_term, kind: kind.clone() };
        async move { (*replica, node.send_order(replica.node, order).await) }
    });
    let answers = match select(pin!(join_all(answers)), pin!((node.env().sleep)(ASK_TIMEOUT))).await {
        Either::Left((answers, _)) => answers,
        Either::Right(_) => return Ok(None),
    };
    let status = |(replica, answer)| match answer {
        OrderReply::Report(status) => Some((replica, status)),
        _ => None,
    };
    Ok(answers.into_iter().map(status).collect())
}

/// Whether the group can still commit, given the reports of all live replicas: one of them can be elected, or one leads
/// and can finish a membership change with the majority of either side. False if a replica is already sealed: the
/// partition then needs a new generation.
fn can_make_progress(living: &[(ReplicaId, ReplicaStatus)]) -> bool {
    let ends_change = |one: &ReplicaStatus| {
        let lives = |config: &Vec<ReplicaId>| is_majority(config, living.iter().map(|(replica, _)| *replica));
        one.leads_on && one.configs.len() > 1 && one.configs.iter().any(lives)
    };
    !living.iter().any(|(_, one)| one.sealed)
        && living.iter().any(|(replica, one)| can_win(*replica, one, living) || ends_change(one))
}

/// Whether a replica can be elected: the replicas whose logs are no longer than its own are a majority of each
/// membership at the end of its log.
fn can_win(candidate: ReplicaId, status: &ReplicaStatus, living: &[(ReplicaId, ReplicaStatus)]) -> bool {
    let votes = || living.iter().filter(|(_, other)| other.last <= status.last).map(|(replica, _)| *replica);
    status.configs.iter().any(|config| config.contains(&candidate))
        && status.configs.iter().all(|config| is_majority(config, votes()))
}

fn is_majority(config: &[ReplicaId], replicas: impl Iterator<Item = ReplicaId>) -> bool {
    replicas.filter(|replica| config.contains(replica)).count() > config.len() / 2
}

/// The replica with the greatest last entry. It has everything that a majority of any of the memberships has committed,
/// as long as one replica of that majority is alive.
fn furthest(statuses: &[(ReplicaId, ReplicaStatus)]) -> Option<ReplicaId> {
    let last = |(id, it): &&(ReplicaId, ReplicaStatus)| {
        (it.usable(), it.diverged_at.is_none(), it.last, std::cmp::Reverse(*id))
    };
    let found =
        if planted(Bug::LaggardSurvives) { statuses.iter().min_by_key(last) } else { statuses.iter().max_by_key(last) };
    found.map(|(replica, _)| *replica)
}

#[cfg(test)]
mod tests {
    use super::*;
    use larder_base::ids::{Incarnation, NodeNo};

    fn replica(node: u32) -> ReplicaId {
        ReplicaId { node: NodeNo(node), incarnation: Incarnation(1) }
    }

    /// A replica whose last entry has this term and index, by the leader on node 1, and whose log ends with these
    /// voters.
    fn one(node: u32, last: (u64, u64), configs: &[&[u32]]) -> (ReplicaId, ReplicaStatus) {
        let configs = configs.iter().map(|config| config.iter().copied().map(replica).collect()).collect();
        (replica(node), ReplicaStatus { last: (last.0, 1, last.1), configs, ..ReplicaStatus::default() })
    }

    const OLD: &[u32] = &[1, 2, 3];
    const NEW: &[u32] = &[1, 2, 4];

    #[test]
    fn an_unelectable_replica_with_the_change_blocks_the_group() {
        // 1 and 4 are dead. 3 has the change in its log and cannot be elected under it; 2 does not get the vote of 3.
        assert!(!can_make_progress(&[one(2, (1, 9), &[OLD]), one(3, (1, 10), &[OLD, NEW])]));
        assert!(!can_make_progress(&[one(2, (1, 10), &[OLD, NEW]), one(3, (1, 10), &[OLD, NEW])]), "both have it");
        assert!(!can_make_progress(&[one(2, (1, 11), &[NEW]), one(3, (1, 10), &[OLD, NEW])]), "it is applied");
        assert!(can_make_progress(&[one(2, (1, 9), &[OLD]), one(3, (1, 9), &[OLD])]), "no replica has it");
        assert!(can_make_progress(&[one(2, (2, 8), &[OLD]), one(3, (1, 10), &[OLD, NEW])]), "3 votes for 2");
    }

    #[test]
    fn a_majority_without_the_change_makes_progress() {
        let (old, new): (&[u32], &[u32]) = (&[1, 2, 3, 4, 5], &[1, 2, 3, 6, 7]);
        let change = [old, new];
        let short = |node| one(node, (1, 9), &[old]);
        let long = |node| one(node, (1, 10), &change);
        // 1, 6 and 7 are dead.
        assert!(can_make_progress(&[short(2), long(3), short(4), short(5)]));
        assert!(!can_make_progress(&[short(2), long(3), short(4), long(5)]));
    }

    #[test]
    fn the_new_voters_may_have_taken_over() {
        // 1 and 3 are dead.
        assert!(can_make_progress(&[one(2, (1, 10), &[OLD, NEW]), one(4, (1, 11), &[NEW])]));
        assert!(
            !can_make_progress(&[one(2, (1, 10), &[OLD, NEW]), one(4, (1, 10), &[OLD, NEW])]),
            "the old ones count"
        );
        assert!(!can_make_progress(&[one(2, (1, 9), &[OLD]), one(4, (0, 0), &[])]), "4 is empty");
    }

    #[test]
    fn a_leader_finishes_a_change_that_blocks_elections() {
        let leader = |leads_on, last| {
            let (replica, status) = one(3, last, &[OLD, NEW]);
            (replica, ReplicaStatus { leads_on, ..status })
        };
        let other = one(2, (1, 10), &[OLD, NEW]);
        assert!(can_make_progress(&[other.clone(), leader(true, (1, 12))]), "it goes back to the old voters");
        assert!(
            !can_make_progress(&[other, leader(false, (1, 12))]),
            "one change after the other: this one is not committed"
        );
        assert!(!can_make_progress(&[leader(true, (1, 12))]), "not alone");
    }

    #[test]
    fn a_replica_that_takes_part_no_more_gives_no_vote() {
        let (sealed, status) = one(2, (1, 9), &[OLD]);
        let sealed = (sealed, ReplicaStatus { sealed: true, ..status });
        assert!(!can_make_progress(&[sealed, one(3, (1, 9), &[OLD])]));
    }

    #[test]
    fn a_replica_without_its_items_is_no_survivor() {
        let (id, status) = one(3, (1, 10), &[OLD]);
        let statuses = [(id, ReplicaStatus { diverged_at: Some((0, 0, 0)), ..status }), one(2, (1, 9), &[OLD])];
        assert_eq!(
            choose(&statuses, None, true),
            Choice { survivor: Some(replica(2)), loses_entries: true, sound_progress: None }
        );
        assert_eq!(
            choose(&statuses[..1], None, true),
            Choice { survivor: None, loses_entries: true, sound_progress: None }
        );
    }

    #[test]
    fn a_disk_is_chosen_only_if_it_has_more_than_every_replica() {
        let statuses = [one(2, (1, 9), &[OLD]), one(3, (1, 10), &[OLD])];
        let survivor = |index, needs_disks| choose(&statuses, Some((1, 1, index)), needs_disks).survivor;
        assert_eq!(survivor(10, true), Some(replica(3)));
        assert_eq!(survivor(11, true), None);
        assert_eq!(survivor(11, false), Some(replica(3)), "the replicas have every acknowledged write");
        let earlier = |status| choose(&[status], Some((0, 0, 1)), true).survivor;
        assert_eq!(
            [earlier((replica(2), ReplicaStatus::default())), earlier(one(2, (1, 1), &[]))],
            [None, Some(replica(2))]
        );
        assert_eq!(choose(&[], None, true), Choice { survivor: None, loses_entries: false, sound_progress: None });
    }

    #[test]
    fn the_survivor_has_the_last_entry_of_the_last_leader() {
        let by = |node, last| (replica(node), ReplicaStatus { last, ..ReplicaStatus::default() });
        assert_eq!(furthest(&[]), None);
        assert_eq!(furthest(&[by(2, (1, 1, 9)), by(3, (1, 1, 10))]), Some(replica(3)));
        assert_eq!(furthest(&[by(2, (2, 1, 9)), by(3, (1, 1, 10))]), Some(replica(2)), "a later term");
        assert_eq!(furthest(&[by(2, (1, 2, 9)), by(3, (1, 1, 10))]), Some(replica(2)), "the later leader of one term");
        assert_eq!(furthest(&[by(2, (1, 1, 9)), by(3, (1, 1, 9))]), Some(replica(2)), "always the same one");
    }
}
