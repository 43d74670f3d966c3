//! How a node has the metadata group change the users.

use super::operations::LOCAL_APPLY_TIMEOUT;
use crate::node::ClusterNode;
use futures::future::BoxFuture;
use larder_base::ids::NodeNo;
use larder_base::users::Users;
use larder_engine::node::UpdateError;
use larder_metadata::MetadataCommand;
use tokio::time::timeout;

impl ClusterNode {
    /// Replaces the users. Only the difference enters the metadata log.
    ///
    /// # Errors
    /// If the previous version is no longer current, or the metadata group cannot commit.
    pub fn set_users(&self, users: Users) -> BoxFuture<'_, Result<(), UpdateError>> {
        Box::pin(async move {
            let (version, mut states, state) = (users.version, self.metadata.subscribe(), self.state());
            if version != state.users.version + 1 && users != state.users {
                return Err(UpdateError::Outdated);
            }
            self.propose_and_propagate(MetadataCommand::ChangeUsers(users.change_from(&state.users))).await?;
            // The next change must be based on these users.
            let _ = timeout(LOCAL_APPLY_TIMEOUT, states.wait_for(|state| state.users.version >= version)).await;
            Ok(())
        })
    }

    /// The other nodes that may be serving clients, reachable or not. A node that stopped with the stop permit is
    /// excluded: it registers again before it serves data.
    pub fn serving_peers(&self) -> Vec<NodeNo> {
        let state = self.state();
        let others = state.nodes.values().filter(|node| {
            let may_stop = state
                .stop_permit
                .is_some_and(|holder| (holder.node, holder.incarnation) == (node.no, node.incarnation));
            let is_gone = node.state.is_gone() || may_stop && !self.peers.is_connected(node.no);
            node.no != self.no() && !is_gone
        });
        others.map(|node| node.no).collect()
    }
}
