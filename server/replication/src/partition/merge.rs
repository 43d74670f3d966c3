//! Merges the keys of all partitions into the first one, and splits them again.
//!
//! Keys move as whole regions (`keyspace`), which takes microseconds however many there are. In single-partition mode,
//! commands use only the first partition. A single node merges at once, under all partition locks. When a second node
//! joins, the first partition becomes one Raft group with one log, so multi-key commands stay atomic.
//!
//! In a replicated cluster, the replicas of all partitions are co-located, and an entry in each log orders its replicas
//! to exchange keys with their siblings on the same node (`engine::internal::merge`). A replica that started in
//! the middle of this, and so finds no keys to take over, resyncs from another replica (`raft::resync`).

use super::apply::is_next;
use super::entry::{Entry, Payload};
use super::guarded::{Partition, PartitionGuard};
use super::memory::footprint::SiblingWait;
use super::role::Role;
use super::sub_batch::Refusal;
use larder_base::ids::{NodeNo, ReplicaId};
use larder_base::map_epoch::PartitionMapEpoch;
use larder_engine::exec::encoded_batch::BatchReader;
use larder_engine::internal::merge::map_epoch_of;
use larder_keyspace::{Extent, Keyspace, KeyspaceShape, reclaim};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Interval at which sibling partitions are polled.
const PAUSE: Duration = Duration::from_millis(1);

/// The result of an attempt to merge or split partitions.
pub enum MergeOutcome {
    /// The partitions are at the requested epoch.
    Done,
    /// Nothing was done, since offloaded work is in progress on this partition.
    Busy(Arc<Partition>),
    /// Nothing was done: a partition is not in the required state yet.
    NotReady,
    /// Nothing was done, and a retry cannot help: the keys that this replica should take over have left this node.
    Lost,
}

/// The partition map epoch that an entry orders, if it is a merge or split entry.
pub(crate) fn ordered_epoch(entry: &Entry) -> Option<PartitionMapEpoch> {
    let Payload::Normal(mutations) = &entry.payload else { return None };
    // The command is always alone in its entry, and `expects` names the entry before it.
    let batch = mutations.batches.first().filter(|_| mutations.expects.is_some())?;
    map_epoch_in(batch)
}

/// The partition map epoch that an encoded batch orders, if it is a merge or a split.
pub(crate) fn map_epoch_in(batch: &[u8]) -> Option<PartitionMapEpoch> {
    let mut reader = BatchReader::new(batch);
    let command = reader.next_command().ok()??;
    map_epoch_of(command.spec, command.args)
}

/// Locks several partitions. They must be in id order, which is the lock order everywhere.
fn lock_all<'a>(partitions: impl Iterator<Item = &'a Arc<Partition>>) -> Result<Vec<PartitionGuard<'a>>, MergeOutcome> {
    partitions.map(|partition| partition.enter().ok_or_else(|| MergeOutcome::Busy(Arc::clone(partition)))).collect()
}

/// The nodes of a partition's voters, as its replica on the node `me` knows them.
fn voter_nodes(state: &PartitionGuard<'_>, me: NodeNo) -> BTreeSet<NodeNo> {
    match state.role {
        Role::Absent => BTreeSet::new(),
        Role::Solo => BTreeSet::from([me]),
        _ => state.membership.membership().voter_ids().map(|id| ReplicaId::unpack(id).node).collect(),
    }
}

impl Partition {
    /// Merges or splits `all` partitions of a single-node cluster. Runs the callback before any lock is released.
    pub fn merge_or_split_alone(
        all: &[Arc<Self>],
        map_epoch: PartitionMapEpoch,
        on_done: impl FnOnce(),
    ) -> MergeOutcome {
        let mut guards = match lock_all(all.iter()) {
            Ok(guards) => guards,
            Err(busy) => return busy,
        };
        let is_alone =
            |guard: &PartitionGuard<'_>| guard.role == Role::Solo && !guard.keyspace.transactions().has_locks();
        if !guards.iter().all(is_alone) || guards.iter().any(|guard| guard.keyspace.extent().is_in_transit()) {
            return MergeOutcome::NotReady;
        }
        let Some((first, others)) = guards.split_first_mut() else { return MergeOutcome::NotReady };
        match (map_epoch.is_single_partition(), first.keyspace.extent()) {
            (true, Extent::Own) => {
                merge(first, others, map_epoch);
                others.iter_mut().for_each(|other| other.log_epoch_change(map_epoch));
                first.log_epoch_change(map_epoch);
            }
            (false, Extent::All) => {
                split(first, others, map_epoch, true);
                first.log_epoch_change(map_epoch);
                others.iter_mut().for_each(|other| other.log_epoch_change(map_epoch));
            }
            _ => {}
        }
        on_done();
        MergeOutcome::Done
    }

    /// Whether this partition's leader, on the node `me`, may order the step to `map_epoch`. A split drops the keys of
    /// absent siblings, so it waits until each has a voter here, and most of its voters beside those of the first
    /// partition. After a power cut, their generations may have begun on different nodes.
    pub fn may_order(&self, state: &PartitionGuard<'_>, map_epoch: PartitionMapEpoch, me: NodeNo) -> bool {
        match state.keyspace.extent() {
            _ if map_epoch.is_single_partition() => return true,
            Extent::All => {}
            // Its keys have not come back. A sole replica would fail at the entry, instead of waiting for a resync.
            Extent::Nothing => return !state.is_sole_replica(),
            _ => return true,
        }
        let (Some(all), own) = (self.siblings(), voter_nodes(state, me)) else { return false };
        all.iter().filter(|other| !other.is_first()).all(|other| {
            let theirs = other.enter().map(|state| voter_nodes(&state, me)).unwrap_or_default();
            theirs.contains(&me) && 2 * theirs.intersection(&own).count() > theirs.len()
        })
    }

    /// Performs this replica's part of a merge or split entry, unless the entry's precondition fails.
    fn try_merge_or_split(
        &self,
        all: &[Arc<Self>],
        entry: Option<&Entry>,
        map_epoch: PartitionMapEpoch,
    ) -> MergeOutcome {
        let concerned = all.iter().filter(|other| self.is_first() || other.is_first() || other.id() == self.id());
        let mut guards = match lock_all(concerned) {
            Ok(guards) => guards,
            Err(busy) => return busy,
        };
        let own = usize::from(!self.is_first());
        let Some(state) = guards.get(own) else { return MergeOutcome::NotReady };
        // It may have discarded them while it waited for a sibling, which would take it for having no keys.
        if state.has_discarded_items() {
            return MergeOutcome::Lost;
        }
        let is_behind = state.keyspace.map_epoch() < map_epoch;
        if self.is_first() && !is_behind || entry.is_some_and(|entry| !is_next(state, entry)) {
            return MergeOutcome::Done;
        }
        // An entry is proposed only while there are no locks, and has no effect if another one comes in between.
        if entry.is_none() && state.keyspace.transactions().has_locks() {
            return MergeOutcome::NotReady;
        }
        // The other replicas of this group have taken over keys with the writes that such a sibling has lost.
        let is_stale = |sibling: &PartitionGuard<'_>| !self.is_alone() && sibling.missed_epoch == Some(map_epoch);
        // A group without a leader may have lost its majority, too. Its survivor then takes those keys, and its log.
        let without_keys = if state.role == Role::Follower(None) { MergeOutcome::NotReady } else { MergeOutcome::Lost };
        let outcome = match (&mut guards[..], self.is_first(), map_epoch.is_single_partition()) {
            ([_, others @ ..], true, true) if others.iter().any(is_stale) => without_keys,
            ([first, others @ ..], true, true) => try_merge(first, others, map_epoch),
            ([first, others @ ..], true, false) => try_split(first, others, map_epoch),
            ([first, state], false, true) => {
                // Blocked commands are dismissed when the lock is released.
                state.keyspace.close(map_epoch);
                drop_if_taken(first.keyspace.shape(), state);
                MergeOutcome::Done
            }
            ([first, _], false, false) if is_behind && is_stale(first) => without_keys,
            ([first, state], false, false) => try_open(first, state, map_epoch),
            _ => MergeOutcome::NotReady,
        };
        if matches!(outcome, MergeOutcome::Done) && entry.is_none() {
            guards[own].log_epoch_change(map_epoch);
        }
        outcome
    }

    /// Performs this replica's part of a merge or split before `entry` is applied, waiting until its siblings are
    /// ready. Returns false if their keys are gone, or if this replica has stopped.
    pub(crate) async fn merge_or_split(self: &Arc<Self>, entry: &Entry, map_epoch: PartitionMapEpoch) -> bool {
        let Some(all) = self.siblings() else { return false };
        let has_left = |sibling: &Arc<Self>| sibling.is_unassigned.load(Ordering::Relaxed);
        let wait = SiblingWait(&self.footprint);
        while !self.is_alone() {
            match self.try_merge_or_split(&all, Some(entry), map_epoch) {
                MergeOutcome::Done => return true,
                MergeOutcome::Lost => return false,
                MergeOutcome::Busy(partition) => drop(partition.turn().await),
                // This replica has lagged until the keys were split again, and a sibling has left the node.
                MergeOutcome::NotReady
                    if self.is_first() && map_epoch.is_single_partition() && all.iter().any(has_left) =>
                {
                    break;
                }
                MergeOutcome::NotReady => {
                    wait.extend(PAUSE);
                    self.sleep(PAUSE).await;
                }
            }
        }
        false
    }

    /// [`Partition::merge_or_split`] without waiting: for a replica whose group has stopped or, without an entry, that
    /// has no group.
    pub fn merge_or_split_now(&self, entry: Option<&Entry>, map_epoch: PartitionMapEpoch) -> bool {
        self.siblings().is_some_and(|all| matches!(self.try_merge_or_split(&all, entry, map_epoch), MergeOutcome::Done))
    }

    /// Performs the part of a merge or split whose entry this stopped replica has lost, along with the writes before
    /// it. Siblings that still belong to a group resync instead of taking over its keys.
    pub fn make_up_for(&self, map_epoch: PartitionMapEpoch) -> bool {
        self.lock().missed_epoch = Some(map_epoch);
        self.merge_or_split_now(None, map_epoch)
    }

    /// Ends the watches of siblings that lag behind a merge or split whose keys arrive here in a snapshot. EXEC would
    /// consult this replica, while only the sibling could notice a change.
    pub(super) async fn abandon_stranded_watches(&self, arriving: KeyspaceShape) {
        let Some(all) = self.siblings() else { return };
        let is_source = |other: &&Arc<Self>| match arriving.extent {
            Extent::All => !other.is_first(),
            _ => other.is_first() && !self.is_first() && !arriving.map_epoch.is_single_partition(),
        };
        for other in all.iter().filter(is_source) {
            let keyspace = &mut other.locked().await.keyspace;
            if arriving.extent == Extent::All || keyspace.map_epoch() < arriving.map_epoch {
                keyspace.abandon_watches();
            }
        }
    }

    /// Drops keys that await a merge, here or (for the first partition) in its siblings, if the first partition is
    /// merged already, by a snapshot or by the start of a generation.
    pub async fn drop_taken(&self) {
        while let Some(busy) = self.drop_taken_now() {
            drop(busy.turn().await);
        }
    }

    /// Drops the keys that await a merge in the siblings, if an arriving snapshot lies beyond that merge. This replica
    /// has discarded its items for that snapshot, so it will never take them over.
    pub(crate) async fn drop_passed_by(&self, arriving: KeyspaceShape) {
        let Some(all) = self.siblings().filter(|_| self.is_first()) else { return };
        for other in all.iter().filter(|other| other.extent() == Extent::Closed) {
            drop_if_closed_by(arriving.map_epoch, &mut other.locked().await);
        }
    }

    /// Drops this replica's keys if they await a merge that the first partition has passed without them.
    pub(crate) async fn drop_if_passed(&self) {
        if let Some(all) = self.siblings().filter(|_| self.extent() == Extent::Closed) {
            let passed = all[0].map_epoch();
            drop_if_closed_by(passed, &mut self.locked().await);
        }
    }

    /// [`Partition::drop_taken`] without waiting. Returns a partition whose offloaded work is in the way.
    pub fn drop_taken_now(&self) -> Option<Arc<Self>> {
        let all = self.siblings()?;
        let mut others = all.iter().filter(|other| !other.is_first() && (self.is_first() || other.id() == self.id()));
        others.find_map(|other| drop_now(&all[0], other).err())
    }
}

/// Runs `drop_if_taken` under both locks. The error is a partition that is busy with offloaded work.
fn drop_now(first: &Arc<Partition>, other: &Arc<Partition>) -> Result<(), Arc<Partition>> {
    match lock_all([first, other].into_iter()) {
        Ok(mut guards) => {
            if let [first, closed] = &mut guards[..] {
                drop_if_taken(first.keyspace.shape(), closed);
            }
            Ok(())
        }
        Err(MergeOutcome::Busy(partition)) => Err(partition),
        Err(_) => Ok(()),
    }
}

/// Empties a closed partition if the first partition, whose shape is `taken`, has been merged without it. Its keys
/// would otherwise stay forever.
fn drop_if_taken(taken: KeyspaceShape, closed: &mut PartitionGuard<'_>) {
    if taken.extent == Extent::All {
        drop_if_closed_by(taken.map_epoch, closed);
    }
}

/// Empties a partition that is closed for the merge to `map_epoch`, or for an earlier one.
fn drop_if_closed_by(map_epoch: PartitionMapEpoch, closed: &mut PartitionGuard<'_>) {
    let waits = closed.keyspace.shape();
    if waits.extent == Extent::Closed && waits.map_epoch <= map_epoch {
        reclaim::later(closed.keyspace.detach_closed());
        closed.give_up_panic_mark();
    }
}

fn try_merge(
    first: &mut PartitionGuard<'_>,
    others: &mut [PartitionGuard<'_>],
    map_epoch: PartitionMapEpoch,
) -> MergeOutcome {
    if first.keyspace.extent() == Extent::All {
        // The split before was skipped, so it has all keys and only takes the epoch.
        first.keyspace.close(map_epoch);
        return MergeOutcome::Done;
    }
    if others.iter().any(|other| other.keyspace.map_epoch() >= map_epoch && other.keyspace.extent() != Extent::Closed) {
        return MergeOutcome::Lost;
    }
    if others.iter().any(|other| other.keyspace.map_epoch() < map_epoch) {
        return MergeOutcome::NotReady;
    }
    merge(first, others, map_epoch);
    MergeOutcome::Done
}

fn merge(first: &mut PartitionGuard<'_>, others: &mut [PartitionGuard<'_>], map_epoch: PartitionMapEpoch) {
    for other in others.iter_mut() {
        let state = &mut **other;
        // Blocked commands are retried in the first partition.
        state.waiters.dismiss(Refusal::NotLeader(None), &mut state.keyspace);
        first.clock = first.clock.max(state.clock);
    }
    let mut keyspaces: Vec<&mut Keyspace> = others.iter_mut().map(|other| &mut other.keyspace).collect();
    first.keyspace.merge(&mut keyspaces, map_epoch);
    others.iter_mut().for_each(|other| first.inherit_panic_mark(other.give_up_panic_mark()));
    tracing::info!("keys are merged into one partition, where commands on several keys are cheapest");
}

fn try_split(
    first: &mut PartitionGuard<'_>,
    others: &mut [PartitionGuard<'_>],
    map_epoch: PartitionMapEpoch,
) -> MergeOutcome {
    // Once snapshots from after the split arrive, waiting for the resyncs of all siblings would hold their keys twice.
    let is_overtaken = others.iter().any(|other| other.keyspace.map_epoch() >= map_epoch);
    // A replica that has not yet applied its part of the previous merge would lose the keys that it is given.
    let is_behind = |other: &PartitionGuard<'_>| {
        let awaits_snapshot = is_overtaken && other.has_lost_track();
        other.role != Role::Absent && other.keyspace.map_epoch() < map_epoch.before() && !awaits_snapshot
    };
    if first.keyspace.extent() == Extent::All && others.iter().any(is_behind) {
        return MergeOutcome::NotReady;
    }
    split(first, others, map_epoch, false);
    MergeOutcome::Done
}

fn try_open(first: &PartitionGuard<'_>, state: &mut PartitionGuard<'_>, map_epoch: PartitionMapEpoch) -> MergeOutcome {
    match state.keyspace.open(map_epoch) {
        true => MergeOutcome::Done,
        false if first.role == Role::Absent || first.keyspace.map_epoch() >= map_epoch => MergeOutcome::Lost,
        false => MergeOutcome::NotReady,
    }
}

fn split(first: &mut PartitionGuard<'_>, others: &mut [PartitionGuard<'_>], map_epoch: PartitionMapEpoch, alone: bool) {
    let state = &mut **first;
    state.waiters.dismiss(Refusal::NotLeader(None), &mut state.keyspace);
    let given = if alone { (Extent::Own, map_epoch) } else { (Extent::Returned, map_epoch.before()) };
    // A replica at this epoch has received its keys in a snapshot, and one that has discarded its items is about to.
    let takes = |other: &PartitionGuard<'_>| {
        other.role != Role::Absent && other.keyspace.map_epoch() < map_epoch && !other.has_discarded_items()
    };
    let takers: Vec<bool> = others.iter().map(takes).collect();
    let keyspaces = others.iter_mut().zip(&takers).map(|(other, takes)| {
        // Its own clock has stood still since the merge, and has missed any step back.
        other.clock = if *takes { state.clock } else { other.clock };
        takes.then_some(&mut other.keyspace)
    });
    let (extent, others_epoch) = given;
    state.keyspace.split(keyspaces.collect(), map_epoch, extent, others_epoch);
    for (other, _) in others.iter_mut().zip(takers).filter(|(_, takes)| *takes) {
        other.give_up_panic_mark();
        other.inherit_panic_mark(state.panic_mark());
    }
    tracing::info!("keys are split over the partitions again");
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::PartitionTable;
    use crate::partition::entry::{LeaderId, LogId, Membership, StoredMembership};
    use larder_base::ids::{Incarnation, PartitionId};
    use larder_keyspace::HashSeed;

    /// Two followers that have merged after the entry 7.
    fn merged() -> Arc<PartitionTable> {
        let new = |id| Arc::new(Partition::new(PartitionId(id), HashSeed([1; 16]), Role::Follower(None)));
        let table = PartitionTable::new([0, 1].map(new));
        for partition in table.initial().iter().rev() {
            set_applied(partition, 7);
            assert!(partition.merge_or_split_now(None, PartitionMapEpoch(1)));
        }
        table
    }

    fn set_applied(partition: &Partition, index: u64) {
        let mut state = partition.lock();
        state.applied = Some(LogId { leader_id: LeaderId { term: 1, node_id: 1 }, index });
        state.publish_memory();
    }

    #[tokio::test]
    async fn closed_keys_make_room_only_once_the_first_partition_passes_their_merge() {
        let rows = [(1, Extent::Closed), (2, Extent::Closed), (3, Extent::Nothing), (4, Extent::Nothing)];
        for ((epoch, left), is_installed) in rows.into_iter().flat_map(|row| [(row, false), (row, true)]) {
            let new = |id| Arc::new(Partition::new(PartitionId(id), HashSeed([1; 16]), Role::Follower(None)));
            let table = PartitionTable::new([0, 1].map(new));
            assert!(table[1].merge_or_split_now(None, PartitionMapEpoch(3)));
            let (shape, meta) = (KeyspaceShape::of(PartitionMapEpoch(epoch), true, 2), table[0].lock().snapshot_meta());
            if is_installed {
                table[0].install(&meta, Keyspace::of_shape(HashSeed([1; 16]), shape), 0, None).await;
                table[1].drop_if_passed().await;
            } else {
                table[0].drop_passed_by(shape).await;
            }
            assert_eq!(table[1].extent(), left, "{epoch}, {is_installed}");
        }
    }

    #[test]
    fn discarded_items_are_not_split_among_the_siblings() {
        for is_discarded in [false, true] {
            let table = merged();
            drop(is_discarded.then(|| table[0].lock().discard_items(9)));
            assert_eq!(table[0].merge_or_split_now(None, PartitionMapEpoch(2)), !is_discarded);
            assert_eq!(table[1].lock().keyspace.extent() == Extent::Returned, !is_discarded);
        }
    }

    #[test]
    fn a_split_passes_on_a_clock_that_has_stepped_back_since_the_merge() {
        let table = merged();
        table[0].lock().clock = 5_000;
        table[1].lock().clock = 3_600_000;
        assert!(table[0].merge_or_split_now(None, PartitionMapEpoch(2)));
        assert_eq!(table[1].lock().clock, 5_000);
    }

    #[test]
    fn a_sibling_that_has_made_room_for_its_snapshot_is_given_no_keys() {
        for is_discarded in [false, true] {
            let table = merged();
            drop(is_discarded.then(|| table[1].lock().discard_items(9)));
            assert!(table[0].merge_or_split_now(None, PartitionMapEpoch(2)));
            assert_eq!(table[1].lock().keyspace.extent() == Extent::Returned, !is_discarded);
        }
    }

    #[tokio::test]
    async fn a_split_does_not_wait_for_resyncs_once_a_snapshot_has_overtaken_it() {
        for (resyncs, is_overtaken) in [(false, true), (true, false), (true, true)] {
            let new = |id| Arc::new(Partition::new(PartitionId(id), HashSeed([1; 16]), Role::Follower(None)));
            let table = PartitionTable::new([0, 1, 2].map(new));
            for (id, epoch) in [(0, 1), (1, if is_overtaken { 2 } else { 1 })] {
                let (shape, meta) =
                    (KeyspaceShape::of(PartitionMapEpoch(epoch), id == 0, 3), table[id].lock().snapshot_meta());
                table[id].install(&meta, Keyspace::of_shape(HashSeed([1; 16]), shape), 0, None).await;
            }
            if resyncs {
                table[2].lock().lose_track();
            }
            assert_eq!(table[0].merge_or_split_now(None, PartitionMapEpoch(2)), resyncs && is_overtaken);
        }
    }

    #[test]
    fn keys_that_lack_lost_writes_are_not_taken_over_within_a_group() {
        for (has_lost, is_grouped) in [(false, true), (true, false), (true, true)] {
            let table = merged();
            // The first partition hands keys over in a split, and the other one in the next merge.
            for (giver, taker, epoch) in [(0, 1, PartitionMapEpoch(2)), (1, 0, PartitionMapEpoch(3))] {
                let giver = &table[giver];
                assert!(if has_lost { giver.make_up_for(epoch) } else { giver.merge_or_split_now(None, epoch) });
                table[taker].grouped.store(is_grouped, Ordering::Relaxed);
                assert_eq!(table[taker].merge_or_split_now(None, epoch), !(has_lost && is_grouped), "{epoch:?}");
                table[taker].grouped.store(false, Ordering::Relaxed);
                assert!(table[taker].merge_or_split_now(None, epoch), "they are better than none");
            }
        }
    }

    #[test]
    fn a_replica_resyncs_for_stale_keys_only_once_its_group_has_a_leader() {
        let (table, epoch) = (merged(), PartitionMapEpoch(2));
        assert!(table[0].make_up_for(epoch));
        table[1].grouped.store(true, Ordering::Relaxed);
        let outcome = || table[1].try_merge_or_split(table.initial(), None, epoch);
        assert!(matches!(outcome(), MergeOutcome::NotReady));
        table[1].lock().role = Role::Follower(Some(NodeNo(2)));
        assert!(matches!(outcome(), MergeOutcome::Lost));
    }

    #[test]
    fn a_split_waits_until_the_siblings_are_on_the_same_nodes() {
        let rows: [(&[u32], &[u32], bool); 6] = [
            (&[1], &[1], true),
            (&[1, 2, 3], &[1, 2], true),
            (&[1, 2], &[1, 2, 3], true),
            (&[1], &[], false),
            (&[1], &[1, 2, 3], false),
            (&[1, 2, 3], &[2, 3], false),
        ];
        for (first, sibling, expected) in rows {
            let table = merged();
            for (partition, nodes) in table.initial().iter().zip([first, sibling]) {
                let voters = nodes.iter().map(|no| ReplicaId { node: NodeNo(*no), incarnation: Incarnation(1) }.pack());
                *partition.lock().membership = StoredMembership::new(None, Membership::new(vec![voters.collect()], []));
            }
            let may_split = table[0].may_order(&table[0].lock(), PartitionMapEpoch(2), NodeNo(1));
            assert_eq!(may_split, expected, "{first:?} and {sibling:?}");
        }
    }

    #[tokio::test]
    async fn a_snapshot_ends_the_watches_of_a_sibling_that_lags() {
        // A split, and then a merge, each of which only the receiver of the keys learns of.
        let table = merged();
        for (receiver, extent, epoch, regions) in [(1, Extent::Own, 2, 1), (0, Extent::All, 3, 2)] {
            let (token, meta) = (Arc::default(), table[receiver].lock().snapshot_meta());
            table[1 - receiver].lock().keyspace.watch(b"key", &token);
            let shape = KeyspaceShape { extent, map_epoch: PartitionMapEpoch(epoch), regions };
            table[receiver].install(&meta, Keyspace::of_shape(HashSeed([1; 16]), shape), 0, None).await;
            assert!(token.load(Ordering::Acquire), "{extent:?}");
        }
    }

    #[tokio::test]
    async fn a_replica_that_waits_for_its_sibling_reports_no_items() {
        let (table, epoch) = (merged(), PartitionMapEpoch(2));
        set_applied(&table[1], 8);
        table[1].grouped.store(true, Ordering::Relaxed);
        assert_eq!(table[1].footprint.reported_index(), 8);
        let log_id = LogId { leader_id: LeaderId { term: 1, node_id: 1 }, index: 9 };
        let entry = Entry { log_id, payload: Payload::Blank };
        let mut splitting = std::pin::pin!(table[1].merge_or_split(&entry, epoch));
        assert!(futures::poll!(&mut splitting).is_pending());
        assert_eq!(table[1].footprint.reported_index(), 0);
        assert!(table[0].merge_or_split_now(None, epoch));
        assert!(splitting.await);
        set_applied(&table[1], 9);
        assert_eq!(table[1].footprint.reported_index(), 9);
    }

    #[test]
    fn the_size_after_a_merge_belongs_to_its_entry() {
        let table = merged();
        assert_eq!(table[0].footprint.settled_index(), None);
        set_applied(&table[0], 8);
        assert_eq!(table[0].footprint.settled_index(), Some(8));
    }
}
