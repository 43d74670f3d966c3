//! Counts the keys of slots, and the memory that they take (CLUSTER SLOT-STATS), and lists the keys of one slot.

use larder_base::clock;
use larder_base::ids::DatabaseNo;
use larder_cluster::routing::routes::Routes;
use larder_engine::node::{SlotKeys, SlotSize};
use larder_protocol::{SLOTS, slot_of};
use larder_replication::partition::Partition;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Items that are visited under one hold of the lock: some tens of microseconds.
const SLICE_ITEMS: usize = 256;
/// How long a listing waits for a log entry whose changes it has seen, and how often it checks.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(1);
const COMMIT_POLL_PERIOD: Duration = Duration::from_millis(1);

/// Counts the keys of a slot, or lists up to `limit` of them.
///
/// A leader that runs scripts all the time nearly always has uncommitted changes, so the scan does not wait for a
/// moment without any. It checks afterwards that those it has seen were committed.
pub(super) async fn keys(partition: Arc<Partition>, database: DatabaseNo, slot: u16, limit: Option<usize>) -> SlotKeys {
    let (mut found, mut position) = (SlotKeys::default(), 0);
    // The first and the last uncommitted entry that the scan has met.
    let mut speculative = None;
    loop {
        {
            let mut state = partition.locked().await;
            if let Some(entry) = state.speculative_entry() {
                speculative.get_or_insert((entry, entry)).1 = entry;
            }
            state.keyspace.select(database);
            position = state.keyspace.scan(position, SLICE_ITEMS, clock::unix_ms(), &mut |key, _| {
                if slot_of(key) == slot {
                    found.count += 1;
                    if limit.is_some_and(|limit| found.keys.len() < limit) {
                        found.keys.push(key.to_vec());
                    }
                }
            });
        }
        if position == 0 || limit.is_some_and(|limit| found.keys.len() >= limit) {
            break;
        }
        tokio::task::yield_now().await;
    }
    let Some((first, last)) = speculative else { return found };
    let is_committed = async {
        loop {
            {
                let state = partition.locked().await;
                if state.speculative_entry() != Some(last) {
                    // Entries are lost only when another leader takes over.
                    return state.applied().is_some_and(|id| id.leader_id == first.leader_id);
                }
            }
            sleep(COMMIT_POLL_PERIOD).await;
        }
    };
    SlotKeys { is_uncommitted: timeout(COMMIT_TIMEOUT, is_committed).await != Ok(true), ..found }
}

/// Counts keys and bytes per slot, in the order of `slots`. Scans each partition involved once.
pub(super) async fn count(routes: Arc<Routes>, database: DatabaseNo, slots: Vec<u16>) -> Vec<(u16, SlotSize)> {
    let mut sizes = vec![SlotSize::default(); usize::from(SLOTS)];
    let mut partitions: Vec<&Arc<Partition>> = slots.iter().map(|slot| routes.partition_of_slot(*slot)).collect();
    partitions.dedup_by_key(|partition| partition.id());
    for partition in partitions {
        let mut position = 0;
        loop {
            {
                let mut state = partition.locked().await;
                let now = clock::unix_ms().max(state.clock);
                state.keyspace.select(database);
                let keyspace = &state.keyspace;
                position = keyspace.scan(position, SLICE_ITEMS, now, &mut |key, _| {
                    let size = &mut sizes[usize::from(slot_of(key))];
                    size.keys += 1;
                    size.bytes += keyspace.item_bytes(key).unwrap_or(0) as u64;
                });
            }
            if position == 0 {
                break;
            }
            tokio::task::yield_now().await;
        }
    }
    slots.into_iter().map(|slot| (slot, sizes[usize::from(slot)])).collect()
}
