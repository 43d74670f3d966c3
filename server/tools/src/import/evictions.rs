//! Distinguishes evicted keys from expired ones, since both lower the key count.

use super::Target;
use super::handoff::other_nodes;
use crate::endpoint::info;
use crate::endpoint::server::Server;
use futures::future::join_all;
use std::collections::BTreeMap;

/// The eviction counters of the nodes when an import began.
pub struct Evictions(Vec<(Server, u64)>);

impl Evictions {
    /// Reads the counters, and warns of nodes that do not report theirs.
    pub async fn watch(target: &mut Target) -> Self {
        let others = other_nodes(&mut target.connection).await.unwrap_or_default();
        let others = others.into_iter().map(|address| target.server.at(address));
        let nodes: Vec<Server> = std::iter::once(target.server.clone()).chain(others).collect();
        let counts = join_all(nodes.iter().map(counter)).await;
        let mut watched = Vec::new();
        for (node, count) in nodes.into_iter().zip(counts) {
            match count {
                Some(count) => watched.push((node, count)),
                None => (target.report_warning)(format!("{} does not report whether it evicts keys", node.address)),
            }
        }
        Self(watched)
    }

    /// How many keys were evicted since, at least: several replicas may count the same key.
    pub async fn count(&self) -> u64 {
        let counts = join_all(self.0.iter().map(|(node, _)| counter(node))).await;
        // A counter that has dropped belongs to a restarted node.
        let since = |((_, before), now): (&(Server, u64), Option<u64>)| Some(now?.checked_sub(*before).unwrap_or(now?));
        self.0.iter().zip(counts).filter_map(since).max().unwrap_or(0)
    }

    /// The error message for `count` evictions, if there were any.
    pub fn reason(count: u64) -> Option<String> {
        (count > 0).then(|| format!("keys that were evicted: {count} or more. maxmemory is too small for the data"))
    }
}

async fn counter(node: &Server) -> Option<u64> {
    info::field(&info::section(&mut node.connect().await.ok()?, "stats").await.ok()?, "evicted_keys")
}

/// A histogram of the expiry times of stored keys. Its buckets grow with the TTL, so it stays small.
#[derive(Debug, Default)]
pub struct ExpiryTimes(BTreeMap<u64, u64>);

impl ExpiryTimes {
    pub fn add(&mut self, at_ms: u64, now_ms: u64) {
        let width_ms = (at_ms.saturating_sub(now_ms) / 16).max(1024).next_power_of_two();
        *self.0.entry(at_ms - at_ms % width_ms).or_default() += 1;
    }

    /// Upper bound on the number of keys that have expired by `at_ms`.
    pub fn passed(&self, at_ms: u64) -> u64 {
        self.0.range(..=at_ms).map(|(_, count)| count).sum()
    }
}
