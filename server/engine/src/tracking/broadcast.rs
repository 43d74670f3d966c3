//! BCAST mode: a client gets invalidations for all changed keys that begin with one of its prefixes.
//!
//! The keys that are committed together make one message for each prefix. A command that a single node splits over its
//! partitions has several commits, so its keys are collected until it ends.

use super::{Invalidation, Mode, Table, Tracking};
use crate::client::registry::Connections;
use smallvec::SmallVec;

impl Tracking {
    /// Starts collecting the keys that a client changes. False if no client uses BCAST.
    pub(crate) fn collect(&self, client: u64) -> bool {
        let mut table = self.table.lock();
        let is_wanted = !table.with_prefixes.is_empty();
        if is_wanted {
            table.collected.insert(client, Vec::new());
        }
        is_wanted
    }

    /// Broadcasts the keys since [`Tracking::collect`].
    pub(crate) fn broadcast_collected(&self, clients: &Connections, client: u64) {
        let mut table = self.table.lock();
        let keys = table.collected.remove(&client).unwrap_or_default();
        table.broadcast(clients, &keys.iter().map(|key| (&key[..], client)).collect::<Vec<_>>());
    }
}

impl Table {
    /// Sends invalidations to BCAST clients. Each changed key comes with the client that changed it.
    pub(super) fn broadcast(&mut self, clients: &Connections, changes: &[(&[u8], u64)]) {
        if self.with_prefixes.is_empty() {
            return;
        }
        let mut sorted = SmallVec::<(&[u8], u64), 4>::new();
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
            let messages: SmallVec<_, 2> = prefixes.iter().filter_map(keys_with).collect();
            messages.iter().for_each(|keys| tracked.notify(clients, Invalidation::Keys(keys)));
        }
    }
}
