//! Starts the first replica of a generation: from the survivor of the previous one, from disk, or empty.

use super::load::LoadedReplica;
use super::plan::{Plan, Source, plan_first};
use super::replay::speculative_entry;
use crate::replicas::assignment::Assignment;
use crate::replicas::manager::ReplicaManager;
use larder_base::clock::UnixMs;
use larder_base::env::Env;
use larder_base::ids::PartitionId;
use larder_base::map_epoch::PartitionMapEpoch;
use larder_keyspace::key_map::{KeyMap, Ownership};
use larder_keyspace::{Extent, Keyspace, KeyspaceShape};
use larder_replication::partition::{Partition, Role};
use larder_replication::persistence_hooks::recorder::{Origin, Recorder};
use larder_replication::raft::{Group, Start};
use openraft::AsyncRuntime;
use std::sync::Arc;

/// The items that a generation begins with, their clock, and where they come from.
type FirstItems = (Keyspace, UnixMs, Origin);

impl<RT: AsyncRuntime> ReplicaManager<RT> {
    /// Starts from the items and the log of a stopped replica.
    pub(crate) async fn begin_from_survivor(
        self: &Arc<Self>,
        id: PartitionId,
        assignment: &Assignment,
        survivor: &Group<RT>,
    ) {
        survivor.until_machine_ends().await;
        survivor.detach().await;
        // Such a replica's node is chosen only for its disk.
        let has_items = !survivor.has_discarded_items();
        if has_items {
            survivor.apply_rest().await;
        }
        let (partition, map_epoch) = (self.partition(id), self.first_epoch(assignment));
        let (last, own_epoch) = (partition.last_applied().filter(|_| has_items), partition.map_epoch());
        // The entries of a merge or split were lost with the majority, and no node will order them again.
        let has_missed_epoch = has_items
            && assignment.last_loss == Some(assignment.generation)
            && id.0 < self.initial_count()
            && own_epoch < map_epoch;
        let is_outdated = has_missed_epoch && !(own_epoch == map_epoch.before() && partition.make_up_for(map_epoch));
        if is_outdated {
            tracing::warn!(partition = id.0, "the surviving replica has missed a merge or split, and is discarded");
        }
        if is_outdated || last.is_none() {
            self.stop(id, true).await;
            if let Plan::NewGeneration(source) = plan_first(assignment, || self.disk_state(id)) {
                self.begin_without_survivor(id, assignment, source).await;
            }
            return;
        }
        let origin = {
            let mut state = partition.locked().await;
            let origin = match has_missed_epoch || state.has_uncommitted() {
                // That step, or the script's effects, are not in any log entry.
                true => Origin::Elsewhere,
                // The group's own generation: that of the slot may have risen before the first replica was chosen.
                false => Origin::earlier(survivor.generation(), last),
            };
            self.prepare_items(id, assignment, &mut state.keyspace, origin)
        };
        if let Some(wal) = self.wal() {
            Recorder::new(Arc::clone(wal), id, assignment.generation, assignment.replica).begin(origin);
        }
        self.start(id, assignment.generation, assignment.replica, Start::Alone).await;
    }

    /// Starts empty, or from disk in a task of its own. The partition has no leader until its items are loaded.
    pub(crate) async fn begin_without_survivor(
        self: &Arc<Self>,
        id: PartitionId,
        assignment: &Assignment,
        source: Source,
    ) {
        let (slot, begun) = (&self.slots[id.index()], Some((assignment.generation, assignment.replica)));
        let map_epoch = self.first_epoch(assignment).max(self.routes.map_epoch());
        let shape = match id.0 < self.initial_count() {
            true => KeyspaceShape::of(map_epoch, id == PartitionId(0), self.initial_count()),
            false => KeyspaceShape::FIRST,
        };
        *slot.begun.lock() = begun;
        if source != Source::Disk {
            return self.begin_with(id, assignment, shape, None).await;
        }
        *slot.loading.lock() = begun;
        self.partition(id).set_loading(true);
        let (replicas, assignment) = (Arc::clone(self), assignment.clone());
        (self.cores[self.core_of(id)])(Box::pin(async move { replicas.begin_from_disk(id, &assignment, shape).await }));
    }

    /// The epoch that a generation must have at least. Once the first partition is split here, it has no keys left to
    /// return to a sibling.
    fn first_epoch(&self, assignment: &Assignment) -> PartitionMapEpoch {
        let is_split = |next: &PartitionMapEpoch| {
            !next.is_single_partition() && self.partition(PartitionId(0)).map_epoch() == *next
        };
        assignment.next_epoch.filter(is_split).unwrap_or(assignment.map_epoch)
    }

    async fn begin_from_disk(&self, id: PartitionId, assignment: &Assignment, shape: KeyspaceShape) {
        let (Some(stored), env) = (self.startup_checkpoint(), self.host.env) else { return };
        // Like a survivor, it keeps the steps of a merge or split that it has taken. Writes may have followed them, and
        // a replay could not repeat a change of shape.
        let saved = assignment.next_epoch.and_then(|next| {
            let saved = stored.section(id).ok().flatten().filter(|_| !stored.is_adopted())?.1.shape()?;
            (saved.map_epoch == next || saved.extent == Extent::Returned && saved.map_epoch == next.before())
                .then_some(saved)
        });
        let shape = saved.unwrap_or(shape);
        // Where keys were never merged, a later start finds the same items in a backup.
        let is_repeatable = stored.is_adopted() && shape == KeyspaceShape::FIRST;
        let origin = if is_repeatable { Origin::Earlier(Default::default()) } else { Origin::Elsewhere };
        let items = self.load(id, Some(shape), move |loaded| apply_tail(loaded, origin, env)).await;
        let (slot, partition) = (&self.slots[id.index()], self.partition(id));
        let _turn = slot.turn.lock().await;
        let loading = (assignment.generation, assignment.replica);
        let is_current = slot.loading.lock().take_if(|now| *now == loading).is_some();
        partition.set_loading(slot.loading.lock().is_some());
        if !is_current || partition.role() != Role::Absent || self.is_stopped() {
            return items.into_iter().for_each(|(keyspace, ..)| stored.give_back(id, keyspace));
        }
        if let Some((keyspace, ..)) = &items {
            tracing::info!(partition = id.0, keys = keyspace.total_len(), "loaded the checkpoint");
        }
        self.begin_with(id, assignment, shape, items).await;
        stored.end(id);
    }

    async fn begin_with(
        &self,
        id: PartitionId,
        assignment: &Assignment,
        shape: KeyspaceShape,
        items: Option<FirstItems>,
    ) {
        let Assignment { generation, replica, .. } = *assignment;
        // Only a group can hold writes back until it has more voters.
        let is_group = self.partition(id).is_rebuilding();
        {
            let mut state = self.partition(id).locked().await;
            let origin = match items {
                Some((keyspace, clock, origin)) => {
                    state.begin_with_items(keyspace, clock);
                    origin
                }
                None => {
                    state.begin_with(shape);
                    Origin::Empty(shape)
                }
            };
            let origin = self.prepare_items(id, assignment, &mut state.keyspace, origin);
            state.role = if is_group { Role::Follower(None) } else { Role::Solo };
            if let Some(wal) = self.wal() {
                let (first, log) = Recorder::new(Arc::clone(wal), id, generation, replica).begin_solo(origin);
                (state.applied, state.solo_log) = (Some(first), Some(log));
            }
        }
        if matches!(shape.extent, Extent::All | Extent::Closed) {
            self.partition(id).drop_taken().await;
        }
        if is_group {
            return self.start(id, generation, replica, Start::Alone).await;
        }
        self.startup_checkpoint().inspect(|stored| stored.outlive(id));
        self.routes.observe_leader(id, 0, Some(self.me.node));
        larder_base::debug!(partition = id.0, generation, "solo");
    }

    /// Adapts the items that a generation begins with to what they may have missed, and returns their origin then.
    fn prepare_items(&self, id: PartitionId, assignment: &Assignment, items: &mut Keyspace, origin: Origin) -> Origin {
        let mut origin = origin;
        let is_before_loss = match origin {
            Origin::Earlier((generation, _)) => Some(generation) < assignment.last_loss,
            _ => assignment.last_loss == Some(assignment.generation),
        };
        if assignment.may_lack_moved_keys && is_before_loss && items.transactions_mut().unlock_unprepared_range() {
            origin = Origin::Elsewhere;
        }
        if assignment.may_lack_moved_keys && items.extent() == Extent::Own && items.ownership().is_none() {
            // Without a key map, it would serve the keys that have migrated to it before they are restored.
            let map = Arc::new(KeyMap::initial(self.initial_count(), self.routes.sharded_map().seed));
            items.set_ownership(Ownership { partition: id, map });
            origin = Origin::Elsewhere;
        }
        // Tagged items may have missed invalidations.
        match origin {
            Origin::Earlier(progress) if is_before_loss && items.drop_tagged() => {
                return Origin::AfterLoss(progress);
            }
            Origin::Elsewhere if assignment.last_loss.is_some() => _ = items.drop_tagged(),
            _ => {}
        }
        origin
    }
}

/// Applies the tail of a replica's log, which may have been acknowledged. `origin` is that of items without a section.
fn apply_tail(LoadedReplica { keyspace, clock, section, raft }: LoadedReplica, origin: Origin, env: Env) -> FirstItems {
    let Some(section) = section else { return (keyspace, clock, origin) };
    let Some(raft) = raft.filter(|raft| !raft.tail().is_empty()) else {
        return (keyspace, clock, Origin::Earlier(section.position.progress()));
    };
    let scratch = Arc::new(Partition::within(env, section.partition, keyspace.seed(), Role::Follower(None)));
    let mut state = scratch.lock();
    // The items keep the settings that they have got.
    state.keyspace.inherit_settings(&keyspace);
    state.begin_with_items(keyspace, clock);
    state.applied = Some(raft.applied);
    state.set_speculative_entry(speculative_entry(&section));
    drop(state);
    let tail = raft.applicable(speculative_entry(&section));
    let is_applied = scratch.apply_rest(tail).is_ok_and(|is_all| is_all && tail.len() == raft.tail().len());
    let mut state = scratch.lock();
    let origin = match is_applied && !state.has_uncommitted() {
        true => Origin::earlier(section.position.generation, state.applied),
        false => Origin::Elsewhere,
    };
    let clock = state.clock;
    (state.reset(), clock, origin)
}
