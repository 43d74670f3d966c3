//! Loads the first replica of a new generation from this node's disk.

use super::checkpoint::raft_state;
use super::replay::speculative_entry;
use super::resume::ResumeState;
use crate::replicas::assignment::Assignment;
use crate::replicas::manager::ReplicaManager;
use larder_base::clock::UnixMs;
use larder_base::env::Env;
use larder_base::ids::PartitionId;
use larder_keyspace::{Keyspace, KeyspaceShape};
use larder_persist::checkpoint::{CheckpointError, StartupCheckpoint};
use larder_replication::partition::{Partition, Role};
use larder_replication::persistence_hooks::recorder::Origin;
use openraft::AsyncRuntime;
use std::sync::Arc;
use tokio::sync::oneshot;

impl<RT: AsyncRuntime> ReplicaManager<RT> {
    /// Starts the sole, still empty replica of a partition from the items on disk. Returns false if there are none. The
    /// partition has no leader until they are loaded.
    pub(crate) fn load(self: &Arc<Self>, id: PartitionId, assignment: &Assignment, shape: KeyspaceShape) -> bool {
        let (generation, replica) = (assignment.generation, assignment.replica);
        let loading = Some((generation, replica));
        let slot = &self.slots[id.index()];
        if *slot.loading.lock() == loading {
            return true;
        }
        let Some(stored) = self.startup_checkpoint.get().cloned() else { return false };
        if assignment.emptied == Some(generation) {
            return false;
        }
        if id.0 >= self.initial_count() && assignment.map_epoch.is_merged() {
            // If the checkpoint is from before the merge, the first partition loads all its keys.
            return false;
        }
        match stored.position(id) {
            // A checkpoint of this same generation is older than the state that the node has lost.
            Ok(position) if position.is_none_or(|position| position.generation >= generation) => return false,
            Ok(Some(position)) if Some(position.generation) < assignment.emptied => return false,
            Ok(_) => {}
            // The next call of `follow` tries again.
            Err(_) => return true,
        }
        *slot.loading.lock() = loading;
        *slot.begun.lock() = loading;
        let partition = Arc::clone(self.partition(id));
        partition.set_loading(true);
        let replicas = Arc::clone(self);
        (self.cores[self.core_of(id)])(Box::pin(async move {
            let turn = replicas.loads.acquire().await;
            let (done, loaded) = oneshot::channel();
            let (partitions, env, asleep) = (replicas.initial_count(), replicas.host.env, Arc::clone(&partition));
            partition.offload(move || {
                let ready = load_first(&stored, &asleep, (partitions, shape), env);
                let _ = done.send(ready);
            });
            let loaded = loaded.await;
            drop(turn);
            let slot = &replicas.slots[id.index()];
            let _turn = slot.turn.lock().await;
            let is_current = slot.loading.lock().take_if(|now| Some(*now) == loading).is_some();
            partition.set_loading(false);
            if !is_current || partition.role() != Role::Absent || replicas.is_stopped() {
                if let (Ok(Ok(Some((keyspace, ..)))), Some(stored)) = (loaded, replicas.startup_checkpoint()) {
                    stored.give_back(id, keyspace);
                }
                return;
            }
            // The file was intact earlier, so an error means that the disk has failed since.
            let loaded = loaded.map_or(Err("the load has panicked".into()), |it| it.map_err(|error| error.to_string()));
            let items = loaded.unwrap_or_else(|error: String| {
                tracing::error!(partition = id.0, %error, "the partition starts without its items");
                replicas.startup_checkpoint().inspect(|stored| stored.preserve_damaged());
                None
            });
            if let Some((keyspace, ..)) = &items {
                tracing::info!(partition = id.0, keys = keyspace.total_len(), "loaded the checkpoint");
            }
            replicas.begin_first(id, (generation, replica), shape, items).await;
            replicas.startup_checkpoint().inspect(|stored| stored.end(id));
        }));
        true
    }

    /// Cancels the loading of a partition whose assignment has changed.
    pub(crate) fn cancel_loading(&self, id: PartitionId) {
        *self.slots[id.index()].loading.lock() = None;
        *self.slots[id.index()].resuming.lock() = ResumeState::Over;
    }
}

/// Loads the initial items of a generation with this shape, and applies the tail of their log, which may have been
/// acknowledged.
fn load_first(
    stored: &StartupCheckpoint,
    partition: &Partition,
    (partitions, shape): (u16, KeyspaceShape),
    env: Env,
) -> Result<Option<(Keyspace, UnixMs, Origin)>, CheckpointError> {
    let (id, seed) = (partition.id(), partition.seed());
    let (position, section) = (stored.position_as(id, shape), stored.section(id)?);
    let mut origin = position.map_or(Origin::Elsewhere, |it| Origin::Earlier((it.generation, it.applied)));
    let Some((mut keyspace, mut clock)) = stored.load(id, partitions, shape, seed, (env.tick)())? else {
        return Ok(None);
    };
    if let Some((file, section)) = section
        && let Some(raft) = raft_state(&file, &section)?.filter(|raft| !raft.tail().is_empty())
    {
        let tail = if position.is_some() { raft.applicable(speculative_entry(&section)) } else { &[] };
        let scratch = Arc::new(Partition::within(env, id, seed, Role::Follower(None)));
        let mut state = scratch.lock();
        state.begin_with_items(keyspace, clock);
        state.applied = Some(raft.applied);
        state.set_speculative_entry(speculative_entry(&section));
        drop(state);
        let is_applied = scratch.apply_rest(tail).is_ok_and(|is_all| is_all && tail.len() == raft.tail().len());
        let mut state = scratch.lock();
        origin = match is_applied && !state.has_uncommitted() {
            true => Origin::earlier(section.position.generation, state.applied),
            false => Origin::Elsewhere,
        };
        (clock, keyspace) = (state.clock, state.reset());
    }
    // Do the slow part before the keyspace is installed under the lock.
    keyspace.inherit_settings(&partition.lock().keyspace);
    Ok(Some((keyspace, clock, origin)))
}
