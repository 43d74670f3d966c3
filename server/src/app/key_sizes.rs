//! Scans the items that this node leads for big keys, memory use by prefix ([`SizeScan`]), and protected keys.
//!
//! The scan takes less than 1 % of a core, and runs only if the data has changed.

use super::node::Node;
use larder_base::clock;
use larder_base::ids::DatabaseNo;
use larder_commands::server::save::writes;
use larder_config::setting;
use larder_engine::node::protection::{BLESSED, ProtectedKeys, SPARED};
use larder_engine::node::{Bus, NodeStats};
use larder_keyspace::{EvictionPolicy, Keyspace};
use larder_replication::partition::{Partition, PartitionState, Role};
use larder_telemetry::{KeyUse, ScannedItem, SizeScan};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Approximate number of items visited per lock hold: some tens of microseconds.
const SLICE_ITEMS: usize = 256;
/// The pause after each of these slices.
const PAUSE: Duration = Duration::from_millis(5);
/// The shortest pause after a walk. After a long one the pause is as long as the walk.
const REST: Duration = Duration::from_secs(5);

/// Repeats the scan until the task is dropped.
pub(super) async fn run(node: Arc<Node>) {
    let mut before = None;
    loop {
        let begun = Instant::now();
        let dataset: usize = node.partitions().iter().map(|partition| partition.memory_bytes()).sum();
        let eviction = (node.maintenance.protection(), node.settings.live().policy());
        let settings = (node.settings.get(setting!("key-prefix-delimiter")), eviction);
        let state = Some((writes(&node.stats), node.log_position(), node.leader_fingerprint(), dataset, settings));
        if state != before {
            before = state;
            for partition in node.partitions() {
                let (found, protected) = scan_partition(partition, &node.stats.key_use).await.unzip();
                *partition.protected.lock() = protected.unwrap_or_default();
                node.stats.key_use.set_sizes(partition.id().0, found, clock::boot_ns());
                tokio::time::sleep(PAUSE).await;
            }
        } else {
            node.stats.key_use.confirm_sizes(clock::boot_ns());
        }
        clock::next_timer_tick(REST.max(begun.elapsed())).await;
    }
}

fn leads(state: &PartitionState) -> bool {
    matches!(state.role, Role::Solo | Role::Leader)
}

/// The first rule that keeps `key` of the selected `database` from being evicted.
fn protecting_rule<'a>(keyspace: &'a Keyspace, database: DatabaseNo, key: &[u8]) -> Option<&'a str> {
    let policies = keyspace.policies();
    let is_spared = || policies.of(database) == EvictionPolicy::CacheLru && keyspace.is_spared(key);
    let pattern = policies.protection.as_ref().and_then(|rules| rules.rule_of(key));
    pattern.or_else(|| keyspace.is_blessed(key).then_some(BLESSED)).or_else(|| is_spared().then_some(SPARED))
}

/// Scans one partition; `None` if this node does not lead it.
async fn scan_partition(partition: &Partition, key_use: &KeyUse) -> Option<(SizeScan, ProtectedKeys)> {
    let (mut sizes, mut protected) = (key_use.begin_sizes(), ProtectedKeys::default());
    let databases = {
        let state = partition.locked().await;
        if !leads(&state) {
            return None;
        }
        state.keyspace.stats(state.clock)
    };
    for (database, _) in databases {
        let mut position = Some(0);
        while let Some(from) = position {
            {
                let mut state = partition.locked().await;
                if !leads(&state) {
                    return None;
                }
                let now = clock::unix_ms().max(state.clock);
                state.keyspace.select(database);
                position = state.keyspace.survey(from, SLICE_ITEMS, now, &mut |key, item, bytes| {
                    let item = ScannedItem {
                        database: database.0,
                        key,
                        kind: item.type_name(),
                        elements: item.length() as u64,
                        saved_bytes: item.saved_bytes() as u64,
                        bytes: bytes as u64,
                    };
                    sizes.add(&item);
                    if let Some(rule) = protecting_rule(&state.keyspace, database, key) {
                        protected.add(rule, &item);
                    }
                });
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
    Some((sizes, protected))
}

#[cfg(test)]
mod tests {
    use super::*;
    use larder_base::ids::PartitionId;
    use larder_keyspace::{Deadline, HashSeed};

    #[tokio::test]
    async fn the_scan_finds_the_items_of_a_leader() {
        let partition = Partition::new(PartitionId(0), HashSeed::default(), Role::Solo);
        {
            let mut state = partition.lock();
            for number in 0..3 * SLICE_ITEMS {
                let key = format!("user:{number}");
                state.keyspace.set_string(key.as_bytes(), &vec![b'x'; number], Deadline::Clear, None);
            }
            state.keyspace.select(DatabaseNo(3));
            state.keyspace.set_string(b"other", &[b'x'; 5000], Deadline::Clear, None);
            state.keyspace.set_string(b"due", &[b'x'; 9000], Deadline::At(1), None);
            state.keyspace.select(DatabaseNo(0));
        }
        let key_use = KeyUse::default();
        key_use.configure(":", 1);
        key_use.set_sizes(0, scan_partition(&partition, &key_use).await.map(|(sizes, _)| sizes), 0);
        let report = key_use.report(0);
        let biggest = &report.big[0];
        assert_eq!((&biggest.name.key[..], biggest.name.database, biggest.elements), (&b"other"[..], 3, 5000));
        assert_eq!((report.prefixes[0].1.keys, report.without.keys), (3 * SLICE_ITEMS as u64, 1));
        partition.lock().role = Role::Follower(None);
        assert!(scan_partition(&partition, &key_use).await.is_none());
    }
}
