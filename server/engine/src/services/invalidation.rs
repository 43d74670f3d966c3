//! The parts of client-side caching that need the node: remote redirect targets, and the keys of a whole transaction.

use crate::bus::request::PeerRequest;
use crate::node::NodePort;
use std::sync::Arc;

/// Registers the client with this number as a redirect target on its node. False if there is no such client.
pub async fn register_redirect(node: &Arc<dyn NodePort>, number: u64) -> bool {
    let request = PeerRequest::RegisterRedirect { client: number, from: node.topology().me };
    let Some(replies) = node.ask_other_nodes(&request) else { return false };
    replies.await.iter().any(|reply| !reply.is_empty())
}

/// Collects the keys that a client changes, and broadcasts them when it is dropped.
pub struct BroadcastScope {
    node: Arc<dyn NodePort>,
    client: u64,
}

impl BroadcastScope {
    /// `None` if no client uses BCAST, or if other nodes could delay the command.
    pub fn begin(node: &Arc<dyn NodePort>, client: u64) -> Option<Self> {
        let clients = node.clients();
        let is_wanted = clients.tracking.any() && !clients.other_nodes.any() && clients.tracking.collect(client);
        is_wanted.then(|| Self { node: Arc::clone(node), client })
    }
}

impl Drop for BroadcastScope {
    fn drop(&mut self) {
        let clients = self.node.clients();
        clients.tracking.broadcast_collected(clients, self.client);
    }
}
