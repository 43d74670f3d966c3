//! BCAST mode: a client gets invalidations for all changed keys that begin with one of its prefixes.
//!
//! The keys that are committed together make one message for each prefix. A command that a single node splits over its
//! partitions has several commits, so its keys are collected until it ends.

use super::{Invalidation, Mode, Table, Tracking};
use crate::client::session::Clients;
use crate::node::NodePort;
use smallvec::SmallVec;
use std::sync::Arc;

/// Collects the keys that a client changes, and broadcasts them when it is dropped.
pub struct BroadcastScope {
    node: Arc<dyn NodePort>,
    client: u64,
}

impl Tracking {
    /// Starts collecting the keys that a client changes. `None` if no client uses BCAST, or if other nodes could delay
    /// the command.
    pub fn broadcast_scope(&self, node: &Arc<dyn NodePort>, client: u64) -> Option<BroadcastScope> {
        if !self.any() || node.clients().other_nodes.any() {
            return None;
        }
        let mut table = self.table.lock();
        (!table.with_prefixes.is_empty()).then(|| {
            table.collected.insert(client, Vec::new());
            BroadcastScope { node: Arc::clone(node), client }
        })
    }
}

impl Drop for BroadcastScope {
    fn drop(&mut self) {
        let clients = self.node.clients();
        let mut table = clients.tracking.table.lock();
        let keys = table.collected.remove(&self.client).unwrap_or_default();
        table.broadcast(clients, &keys.iter().map(|key| (&key[..], self.client)).collect::<Vec<_>>());
    }
}

impl Table {
    /// Sends invalidations to BCAST clients. Each changed key comes with the client that changed it.
    pub(super) fn broadcast(&mut self, clients: &Clients, changes: &[(&[u8], u64)]) {
        if self.with_prefixes.is_empty() {
            return;
        }
        let mut sorted = SmallVec::<[(&[u8], u64); 4]>::new();
        for &(key, by) in changes {
            match self.collected.get_mut(&by) {
                Some(keys) => keys.push(key.to_vec()),
                None => sorted.push((key, by)),
            }
        }
        sorted.sort_unstable();
        for id in &self.with_prefixes {
            let Some(tracked) = self.clients.get_mut(id) else { continue };
            let Mode::Prefixes(prefixes) = &tracked.options.mode else { continue };
            let keys_with = |prefix: &Vec<u8>| {
                let from = &sorted[sorted.partition_point(|(key, _)| *key < &prefix[..])..];
                let matching = from.iter().take_while(|(key, _)| key.starts_with(prefix));
                let wanted = matching.filter(|(_, by)| !(tracked.options.no_loop && by == id));
                let mut keys: Vec<&[u8]> = wanted.map(|(key, _)| *key).collect();
                keys.dedup();
                (!keys.is_empty()).then_some(keys)
            };
            let messages: SmallVec<[_; 2]> = prefixes.iter().filter_map(keys_with).collect();
            messages.iter().for_each(|keys| tracked.notify(clients, Invalidation::Keys(keys)));
        }
    }
}
