//! Replays a trace without a server: on exact models of known policies, and on Larder's own keyspace.

use super::trace::{Access, Trace};
use larder_keyspace::{Deadline, EvictionGroup, EvictionPolicy, HashSeed, Keyspace, Policies};
use std::collections::{BTreeSet, VecDeque};

/// The models' bytes for an item's key and header.
const ITEM_BYTES: u64 = 48;
const PARTITIONS: usize = 12;
/// The time between requests, in the keyspace's ticks: 100 us.
const REQUEST_TICKS: u64 = 1000;

/// The hits of a cache that evicts the lowest priority. `priority` gets that of the last victim, and an item's uses
/// per byte. Of equal items the least recently used goes first.
fn by_priority(trace: &Trace, capacity: u64, priority: fn(f64, f64) -> f64) -> usize {
    let (mut order, mut items) = (BTreeSet::new(), vec![None; trace.keys as usize]);
    let (mut hits, mut used, mut floor) = (0, 0, 0.0);
    for (time, Access { key, bytes }) in trace.accesses.iter().enumerate() {
        let (uses, bytes) = if let Some((rank, uses, bytes)) = items[*key as usize] {
            hits += usize::from(order.remove(&rank));
            (uses + 1.0, bytes)
        } else {
            used += u64::from(*bytes) + ITEM_BYTES;
            (1.0, u64::from(*bytes) + ITEM_BYTES)
        };
        let rank = (priority(floor, uses / bytes as f64).to_bits(), time, *key);
        order.insert(rank);
        items[*key as usize] = Some((rank, uses, bytes));
        while used > capacity
            && let Some((lowest, _, victim)) = order.pop_first()
        {
            floor = f64::from_bits(lowest);
            used -= items[victim as usize].take().map_or(0, |(.., bytes)| bytes);
        }
    }
    hits
}

/// The hits of S3-FIFO: new keys pass a small queue, and enter the main one if they are hit there or return soon.
fn s3_fifo(trace: &Trace, capacity: u64) -> usize {
    let (mut queues, mut used) = ([VecDeque::new(), VecDeque::new()], [0, 0]);
    // The hits of cached keys, and for others the bytes that had left the small queue when they did.
    let (mut counts, mut ghosts) = (vec![None::<u8>; trace.keys as usize], vec![None; trace.keys as usize]);
    let (mut hits, mut dropped) = (0, 0);
    for access in &trace.accesses {
        let (key, bytes) = (access.key as usize, u64::from(access.bytes) + ITEM_BYTES);
        if let Some(count) = &mut counts[key] {
            (hits, *count) = (hits + 1, (*count + 1).min(3));
            continue;
        }
        let queue = usize::from(ghosts[key].take().is_some_and(|then: u64| dropped - then < capacity / 10 * 9));
        queues[queue].push_back((key, bytes));
        (used[queue], counts[key]) = (used[queue] + bytes, Some(0));
        while used[0] + used[1] > capacity {
            let queue = usize::from(used[0] <= capacity / 10);
            let Some((key, bytes)) = queues[queue].pop_front() else { break };
            used[queue] -= bytes;
            counts[key] = counts[key].and_then(|count| count.checked_sub(1));
            if counts[key].is_some() {
                queues[1].push_back((key, bytes));
                used[1] += bytes;
            } else if queue == 0 {
                dropped += bytes;
                ghosts[key] = Some(dropped);
            }
        }
    }
    hits
}

/// The hits of real keyspaces, with all their overhead. Victims come from the largest one.
fn real(trace: &Trace, capacity: u64, policy: EvictionPolicy) -> usize {
    let mut keyspaces: Vec<Keyspace> = (0..PARTITIONS).map(|_| Keyspace::new(HashSeed::default())).collect();
    keyspaces.iter_mut().for_each(|keyspace| keyspace.set_policies(&Policies::common(policy)));
    let value = vec![0; trace.accesses.iter().map(|access| access.bytes as usize).max().unwrap_or(0)];
    let mut hits = 0;
    for (access, time) in trace.accesses.iter().zip(1..) {
        let (key, tick) = (format!("{:016}", access.key), Some(time * REQUEST_TICKS));
        let keyspace = &mut keyspaces[usize::from(larder_protocol::slot_of(key.as_bytes())) % PARTITIONS];
        if keyspace.get(key.as_bytes(), 0, tick).is_some() {
            hits += 1;
            continue;
        }
        keyspace.set_string(key.as_bytes(), &value[..access.bytes as usize], Deadline::Clear, tick);
        while keyspaces.iter().map(Keyspace::memory_bytes).sum::<usize>() as u64 > capacity {
            let largest =
                keyspaces.iter_mut().filter(|keyspace| !keyspace.is_empty()).max_by_key(|it| it.memory_bytes());
            let (Some(largest), mut is_first) = (largest, true) else { break };
            largest.remove_victims(EvictionGroup::Under(policy), &mut |_| std::mem::take(&mut is_first));
        }
    }
    hits
}

/// The table of hit ratios, with a row for each capacity in MB.
pub fn report(trace: &Trace, megabytes: &[u64]) -> String {
    let mut table = format!("trace {}: {} requests; hits in %\n\n", trace.name, trace.accesses.len());
    table += "| MB | LRU | S3-FIFO | exact GDSF | allkeys-lru | allkeys-lfu | allkeys-gdsf | allkeys-auto |\n";
    table += "|-|-|-|-|-|-|-|-|\n";
    for megabytes in megabytes {
        let capacity = megabytes.saturating_mul(1_000_000);
        let models = [
            by_priority(trace, capacity, |_, _| 0.0),
            s3_fifo(trace, capacity),
            by_priority(trace, capacity, |floor, density| floor + density),
        ];
        let policies = [
            EvictionPolicy::AllKeysLru,
            EvictionPolicy::AllKeysLfu,
            EvictionPolicy::AllKeysGdsf,
            EvictionPolicy::AllKeysAuto,
        ];
        let hits = models.into_iter().chain(policies.map(|policy| real(trace, capacity, policy)));
        let cells: Vec<_> =
            hits.map(|hits| format!("{:.1}", 100.0 * hits as f64 / trace.accesses.len().max(1) as f64)).collect();
        table += &format!("| {megabytes} | {} |\n", cells.join(" | "));
    }
    table
}
