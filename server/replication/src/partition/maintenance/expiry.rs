//! Removes expired items, and returns a partition to the wall clock after that was ahead.

use super::{Maintenance, SLICE_ITEMS};
use crate::partition::clock::{self, Clocks, Pace};
use crate::partition::{Partition, PartitionGuard, PartitionState, Role};
use larder_base::clock::{UnixMs, tick_of};
use larder_base::ids::DatabaseNo;
use larder_engine::internal::expire::{REMOVE_EXPIRED, Removal, STEP_BACK};
use larder_engine::spec::CommandSpec;
use larder_keyspace::{ExpiryOutcome, Keyspace, clock_step, key_history};
use std::sync::Arc;

/// CLOCKBACK removes the last expired items under one hold of the lock, so it waits until fewer than these are left.
const STEP_ITEMS_MAX: usize = 1024;
/// How far an access may lie in the future. Leaders and followers stamp them by clocks that differ a little.
const ACCESS_LEAD_MS_MAX: u64 = 3000;

impl Maintenance {
    /// Removes a slice of the expired items of every partition. Returns true if more have expired.
    pub(super) fn remove_expired(&self) -> bool {
        let clocks = Clocks {
            wall_ms: self.env.unix_ms(),
            confirmed_ms: (self.env.confirmed_ms)(),
            boot_ms: (self.env.boot_ns)() / 1_000_000,
        };
        let mut more = false;
        for (index, partition) in self.partitions.iter().enumerate() {
            if self.is_busy(index) || partition.is_absent() {
                continue;
            }
            let Some(mut state) = partition.enter() else { continue };
            if !state.has_uncommitted() {
                state.keyspace.date_changes(self.env.boot_ns);
                key_history::drop_abandoned(&mut state.keyspace, self.env.boot_ns);
            }
            clock::choose_pace(&mut state, clocks);
            if clocks.confirmed_ms.is_some_and(|now| has_future_accesses(&state, now)) {
                self.rewind_accesses(partition, state);
            } else if matches!(state.role, Role::Solo | Role::Leader) {
                more |= self.expire_slice(index, state, clocks.wall_ms);
            }
        }
        more
    }

    /// Removes some of a partition's expired items, or all of them to step back. Returns true if more have expired.
    fn expire_slice(&self, index: usize, mut state: PartitionGuard<'_>, wall_ms: UnixMs) -> bool {
        let now = if wall_ms < state.clock { clock::paced_clock(&state) } else { wall_ms };
        if let Pace::Stepping(earlier) = state.pace
            && state.keyspace.expired_keys(now, STEP_ITEMS_MAX).len() < STEP_ITEMS_MAX
        {
            let time = vec![(DatabaseNo::FIRST, earlier.to_le_bytes().to_vec())];
            if state.role != Role::Solo {
                drop(state);
                self.propose(index, &STEP_BACK, time, None, None);
            } else if let Some(removed) =
                state.run_maintenance(&STEP_BACK, |keyspace| clock_step::step_back(keyspace, now, earlier))
            {
                self.stats.expired_keys.add(removed.items);
                self.stats.expired_fields.add(removed.fields);
                state.note_maintenance(&STEP_BACK, now, time);
                state.log_changes();
                clock::step_back(&mut state, earlier);
            }
            return false;
        }
        let expired = state.keyspace.expired_keys(now, SLICE_ITEMS);
        let is_full_slice = expired.len() == SLICE_ITEMS;
        if expired.is_empty() {
            return false;
        }
        let left = self.remove(index, state, &REMOVE_EXPIRED, Keyspace::remove_expired, expired, now);
        // A large hash may have more expired fields.
        is_full_slice || left.is_some_and(|mut state| !state.keyspace.expired_keys(now, 1).is_empty())
    }

    /// Proposes the command `spec` for `keys`. A solo partition runs its `removal` at once, and keeps its lock.
    pub(super) fn remove<'a>(
        &self,
        index: usize,
        mut state: PartitionGuard<'a>,
        spec: &'static CommandSpec,
        removal: Removal,
        keys: Vec<(DatabaseNo, Vec<u8>)>,
        now: UnixMs,
    ) -> Option<PartitionGuard<'a>> {
        if state.role != Role::Solo {
            drop(state);
            self.propose(index, spec, keys, None, None);
            return None;
        }
        state.clock = now;
        for (database, key) in &keys {
            state.keyspace.select(*database);
            match state.run_maintenance(spec, |keyspace| removal(keyspace, key, now)) {
                ExpiryOutcome::Nothing => {}
                ExpiryOutcome::Item => _ = self.stats.expired_keys.add(1),
                ExpiryOutcome::Fields(count) => _ = self.stats.expired_fields.add(count as u64),
            }
        }
        state.note_maintenance(spec, now, keys);
        Some(state)
    }

    /// Moves accesses out of the future. Otherwise their items would outlast all that other partitions use meanwhile.
    fn rewind_accesses(&self, partition: &Arc<Partition>, state: PartitionGuard<'_>) {
        let (work, tick) = (partition.begin_offload(state), self.env.tick);
        partition.offload(move || work.run(|state| clock_step::rewind_accesses(&mut state.keyspace, tick())));
    }
}

/// Whether items were used long after `now`, although the partition's clock is not that far ahead any more.
fn has_future_accesses(state: &PartitionState, now: UnixMs) -> bool {
    let horizon = now + ACCESS_LEAD_MS_MAX;
    state.clock <= horizon && clock_step::latest_access(&state.keyspace) > tick_of(horizon + ACCESS_LEAD_MS_MAX)
}
