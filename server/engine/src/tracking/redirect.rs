//! REDIRECT to a client of another node, which happens when a load balancer separates an application's two connections.
//!
//! The reader's node tracks the keys and sends invalidations to the target's node, whose invalidation watchdog
//! covers the target like a local reader. While the reader's node does not respond, the watchdog flushes the
//! target's cache repeatedly, because the reader may still be reading.

use super::{Invalidation, Tracking, push, push_redirected};
use crate::client::Client;
use crate::client::registry::Connections;
use larder_base::ids::NodeNo;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// A local client that clients of other nodes redirect to.
#[derive(Debug)]
pub(super) struct Target {
    client: Arc<Client>,
    /// The nodes of those clients.
    from: BTreeSet<NodeNo>,
}

/// Registers the local client with this number as the target of a reader on node `from`. False if there is no such
/// client.
pub fn register_target(tracking: &Tracking, clients: &Connections, number: u64, from: NodeNo) -> bool {
    // Looked up under the lock, so that the cleanup of a disconnecting client comes after the insertion.
    let mut table = tracking.table.lock();
    let Some(target) = clients.numbered(number) else { return false };
    target.open_inbox().note_caching();
    target.open_inbox_and_wake();
    table.targets.entry(target.id).or_insert(Target { client: target, from: BTreeSet::new() }).from.insert(from);
    tracking.any.store(true, Ordering::SeqCst);
    tracking.wake.notify_one();
    true
}

impl Tracking {
    /// Whether clients of other nodes redirect to one of this node.
    pub(crate) fn has_targets(&self) -> bool {
        !self.table.lock().targets.is_empty()
    }

    /// Flushes the cache of each target that has a reader on a node whose invalidations `may_be_missing`.
    pub(crate) fn warn_targets(&self, may_be_missing: impl Fn(NodeNo) -> bool) {
        for Target { client, from } in self.table.lock().targets.values() {
            if from.iter().copied().any(&may_be_missing) {
                push(client, Invalidation::Everything, true);
            }
        }
    }

    /// Delivers an invalidation of one key, or of all, from node `from` to a local target. False if the target has
    /// disconnected. After a restart its number may be that of another client, which must get nothing.
    pub fn pass_on(&self, clients: &Connections, number: u64, from: NodeNo, key: Option<&[u8]>) -> bool {
        let Some(client) = clients.numbered(number) else { return false };
        if !self.table.lock().targets.get(&client.id).is_some_and(|target| target.from.contains(&from)) {
            return false;
        }
        match key {
            Some(key) => push_redirected(clients, number, Invalidation::Keys(&[key])),
            None => push_redirected(clients, number, Invalidation::Everything),
        }
    }

    /// Notifies the readers that redirect to a client of another node that it has disconnected.
    pub fn lose_target(&self, number: u64) {
        let mut table = self.table.lock();
        let readers = table.clients.values_mut().filter(|tracked| tracked.options.redirect == Some(number));
        readers.for_each(|tracked| tracked.break_redirect(number));
    }
}
