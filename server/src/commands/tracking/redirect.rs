//! REDIRECT to a client of another node, as happens to the two connections of a program behind a load balancer.
//!
//! The reader's node remembers the keys, and sends invalidations to the target's node. That one keeps watch for the target as for its
//! own readers (`vigil`). While it does not hear from the reader's node, it tells the target to drop everything again and again, since
//! the reader may go on reading.
//!
//! ```text
//! request: 35, number of the target: u64, the reader's node: u32     reply: 1 if the target is there
//! ```

use super::{Tracking, What, push, push_redirected};
use crate::commands::port::NodePort;
use crate::commands::session::{Client, Clients};
use crate::ids::NodeNo;
use bytes::{Buf, Bytes};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The request that makes a client a target.
pub const ASK: u8 = 35;

/// A client to which those of other nodes redirect.
#[derive(Debug)]
pub(super) struct Target {
    client: Arc<Client>,
    /// These nodes.
    from: BTreeSet<NodeNo>,
}

/// Makes the client of this number, which is at another node, a target. False if there is no such client.
pub async fn ask(node: &Arc<dyn NodePort>, number: u64) -> bool {
    let request = [&[ASK][..], &number.to_le_bytes(), &node.topology().me.0.to_le_bytes()].concat();
    let Some(replies) = node.ask_other_nodes(request.into()) else { return false };
    replies.await.iter().any(|reply| !reply.is_empty())
}

/// Answers that request.
pub fn answer(node: &dyn NodePort, mut request: &[u8]) -> Bytes {
    let (clients, tracking) = (node.clients(), &node.clients().tracking);
    let (Ok(number), Ok(from)) = (request.try_get_u64_le(), request.try_get_u32_le()) else { return Bytes::new() };
    // Looked up under the lock: a client that leaves just now is forgotten after this.
    let mut table = tracking.table.lock();
    let Some(target) = clients.numbered(number) else { return Bytes::new() };
    target.open_inbox_for_it();
    table
        .targets
        .entry(target.id)
        .or_insert(Target { client: target, from: BTreeSet::new() })
        .from
        .insert(NodeNo(from));
    tracking.any.store(true, Ordering::SeqCst);
    tracking.wake.notify_one();
    Bytes::from_static(&[1])
}

impl Tracking {
    /// Tells targets to drop everything if one of their readers is at a node whose invalidations `may_be_missing`.
    pub(super) fn warn_targets(&self, may_be_missing: impl Fn(NodeNo) -> bool) {
        for Target { client, from } in self.table.lock().targets.values() {
            if from.iter().copied().any(&may_be_missing) {
                push(client, What::Everything, true);
            }
        }
    }

    /// Tells a target on this node that a key has changed, or all have. False if it has gone.
    pub fn pass_on(&self, clients: &Clients, number: u64, key: Option<&[u8]>) -> bool {
        match key {
            Some(key) => push_redirected(clients, number, What::Keys(&[key])),
            None => push_redirected(clients, number, What::Everything),
        }
    }

    /// Tells the readers that redirect to a client of another node that it has gone.
    pub fn lose_target(&self, number: u64) {
        let mut table = self.table.lock();
        let readers = table.clients.values_mut().filter(|tracked| tracked.options.redirect == Some(number));
        readers.for_each(|tracked| tracked.break_redirect(number));
    }
}
