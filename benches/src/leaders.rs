//! Finds out which node leads which keys.

use cluster_harness::process::{Client, SlotRange, leader_ranges};
use larder_protocol::slot_of;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

/// Addresses, each with the keys that may be sent to it; `None` means all keys.
pub type Shards = Vec<(SocketAddr, Option<Vec<u32>>)>;

/// Waits until the slot map has stayed the same for a while. A cluster that has just started still evens its
/// leaderships out, but a cluster at rest is to be measured.
pub(crate) fn settled(seed: SocketAddr) -> io::Result<Vec<SlotRange>> {
    const LOOKS: usize = 6;
    const PAUSE: Duration = Duration::from_millis(500);
    const LOOKS_MAX: usize = 120;
    let mut client = Client::connect(seed, Duration::from_secs(10))?;
    // While a leader is not known, the client port has no answer.
    let mut ranges = leader_ranges(&mut client);
    let mut same = 0;
    for _ in 0..LOOKS_MAX {
        if same == LOOKS {
            return ranges;
        }
        std::thread::sleep(PAUSE);
        let now = leader_ranges(&mut client);
        same = if now.is_ok() && now.as_ref().ok() == ranges.as_ref().ok() { same + 1 } else { 0 };
        ranges = now;
    }
    Err(io::Error::other("the slot map does not come to rest"))
}

/// Assigns the keys 0 to `keys` to the addresses of their slots' leaders. The slot map names them by their ports;
/// `address` maps a port to its address.
pub(crate) fn leaders(address: impl Fn(u16) -> SocketAddr, ranges: &[SlotRange], keys: u32) -> io::Result<Shards> {
    let mut leader_of_slot = vec![None; usize::from(larder_protocol::SLOTS)];
    for range in ranges {
        let leader = range.ports.first().map(|port| address(*port));
        leader_of_slot[usize::from(range.start)..=usize::from(range.end)].fill(leader);
    }
    let mut shards: BTreeMap<SocketAddr, Vec<u32>> = BTreeMap::new();
    for key in 0..keys {
        let slot = slot_of(crate::generator::key_name(key).as_bytes());
        let leader =
            leader_of_slot[usize::from(slot)].ok_or_else(|| io::Error::other(format!("slot {slot} has no leader")))?;
        shards.entry(leader).or_default().push(key);
    }
    Ok(shards.into_iter().map(|(address, keys)| (address, Some(keys))).collect())
}

/// The slots of each partition, with the cluster ports of its leader and then of all its followers. CLUSTER SLOTS omits
/// followers that lead other slots.
pub(crate) fn replica_ranges(seed: SocketAddr) -> io::Result<Vec<SlotRange>> {
    let status = Client::connect(seed, Duration::from_secs(30))?.words("LARDER STATUS JSON")?.text();
    let status: serde_json::Value = serde_json::from_str(&status)?;
    let all = |name: &str| status[name].as_array().into_iter().flatten();
    let port = |number: &serde_json::Value| {
        all("nodes").find(|node| node["no"] == *number)?["cluster"].as_str()?.rsplit(':').next()?.parse().ok()
    };
    let range = |partition: &serde_json::Value| {
        let mut replicas: Vec<_> = partition["copies"].as_array()?.iter().collect();
        replicas.sort_by_key(|number| **number != partition["leader"]);
        let slot = |name: &str| partition[name].as_u64()?.try_into().ok();
        let ports = replicas.into_iter().map(port).collect::<Option<_>>()?;
        Some(SlotRange { start: slot("first_slot")?, end: slot("last_slot")?, ports })
    };
    all("partitions").map(range).collect::<Option<_>>().ok_or_else(|| io::Error::other("the status is incomplete"))
}
