//! A client of protected keys. They have a TTL and are never used again, so they would be the first victims. Once the
//! protection of one is acknowledged, its write enters the history, and the final reads must find it.

use super::client::{Command, KeyKind};
use super::cluster::Cluster;
use super::extras::{Stream, ask};
use crate::linearizability::{Outcome, StringInput, StringOutput};
use crate::process::Value;
use bytes::Bytes;
use larder_keyspace::{EvictionGroup, EvictionPolicy};
use larder_replication::partition::{Partition, Role};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The value of `maxmemory-protect`: the keys whose number begins with 1.
pub const PATTERN: &str = "safe1*";
/// They must leave room for the other clients.
const PROTECTED_MAX: usize = 100;
const VALUE: &[u8] = b"job";

/// Runs the client until the workload ends.
pub async fn run(cluster: Arc<Cluster>, mut stream: Stream) {
    // The stored keys that are not protected yet, with the time of their SET.
    let (mut waiting, mut number, mut protected) = (BTreeMap::new(), 0, 0);
    while !cluster.load_is_over() && protected < PROTECTED_MAX {
        stream.pause(16).await;
        let Some(mut open) = cluster.connect_by(|count| stream.below(count)) else { continue };
        let (key, invoked_ns, returned_ns) = match next_victim(&cluster, &mut waiting) {
            Some((key, invoked_ns)) => {
                let (replies, _, returned_ns) =
                    ask(&cluster, &mut open, &[&[b"BLESS", b"SET", key.as_bytes(), b"NO-EVICT"]], 1000).await;
                let Some([Value::Integer(_)]) = replies.as_deref() else { continue };
                cluster.network.counters.blessed.add(1);
                (key, invoked_ns, returned_ns)
            }
            None => {
                number += 1;
                let key = KeyKind::Protected.key(number + if number % 6 == 0 { 100_000 } else { 200_000 });
                let (replies, invoked_ns, returned_ns) =
                    ask(&cluster, &mut open, &[&[b"SET", key.as_bytes(), VALUE, b"EX", b"99999999"]], 1000).await;
                let Some([Value::Simple(_)]) = replies.as_deref() else { continue };
                if !key.starts_with(PATTERN.trim_end_matches('*')) {
                    waiting.insert(key, invoked_ns);
                    continue;
                }
                (key, invoked_ns, returned_ns)
            }
        };
        protected += 1;
        let (input, outcome) = (StringInput::Set(Bytes::from_static(VALUE)), Outcome::Ok(StringOutput::Done));
        let connection = cluster.next_connection();
        cluster.record(vec![Command {
            connection,
            number: 0,
            key,
            input,
            ttl_ms: None,
            outcome,
            invoked_ns,
            returned_ns,
        }]);
    }
}

/// Keeps the leaders evicting until the workload ends.
pub async fn fill(cluster: Arc<Cluster>, mut stream: Stream) {
    while !cluster.load_is_over() {
        stream.pause(20).await;
        let Some(mut open) = cluster.connect_by(|count| stream.below(count)) else { continue };
        let key = KeyKind::Protected.key(300_000 + stream.below(1000));
        let value = stream.random_value(10_000);
        ask(&cluster, &mut open, &[&[b"SET", key.as_bytes(), &value, b"EX", b"99999999"]], 1000).await;
    }
}

/// Whether the replicas of some node have only keys that may not be evicted.
pub fn lacks_victims(cluster: &Cluster) -> bool {
    let has_none = |partition: &Arc<Partition>| {
        let mut is_found = false;
        partition.lock().keyspace.victims_of(EvictionGroup::Under(EvictionPolicy::VolatileLru), &mut |_| {
            is_found = true;
            false
        });
        !is_found
    };
    cluster.network.nodes().iter().any(|node| node.member.routes.partitions().iter().all(has_none))
}

/// Takes a waiting key that its leader would evict next, so that BLESS races with EVICT.
fn next_victim(cluster: &Cluster, waiting: &mut BTreeMap<String, u64>) -> Option<(String, u64)> {
    let nodes = cluster.network.nodes();
    let partitions = nodes.iter().flat_map(|node| node.member.routes.partitions().iter());
    partitions.filter(|partition| matches!(partition.role(), Role::Leader | Role::Solo)).find_map(|partition| {
        let mut found = None;
        partition.enter()?.keyspace.victims_of(EvictionGroup::Under(EvictionPolicy::VolatileLru), &mut |victim| {
            found = waiting.remove_entry(&*String::from_utf8_lossy(victim.key));
            false
        });
        found
    })
}
