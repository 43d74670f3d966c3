//! The trait through which a cluster member uses the metadata group. Simulations replace [`MetadataGroup`] with their
//! own implementation.

use super::command::{Applied, MetadataCommand};
use super::group::{MetadataError, MetadataGroup};
use super::state::MetadataState;
use futures::future::BoxFuture;
use larder_base::ids::NodeNo;
use std::collections::BTreeSet;
use std::sync::Arc;

pub trait MetadataPort: Send + Sync + 'static {
    /// The local metadata state.
    fn state(&self) -> Arc<MetadataState>;

    /// Resolves when the state is no longer `known`.
    fn changed<'a>(&'a self, known: &'a Arc<MetadataState>) -> BoxFuture<'a, ()>;

    /// Whether this node leads the metadata group, as far as it knows.
    fn leads(&self) -> bool;

    /// The metadata voters and learners.
    fn members(&self) -> (BTreeSet<NodeNo>, BTreeSet<NodeNo>);

    /// Asks a quorum whether this node still leads the metadata group, and gives the term that orders carry.
    fn confirm_leadership(&self) -> BoxFuture<'_, Result<u64, MetadataError>>;

    /// Proposes a command to the metadata group and waits for the result.
    fn propose(&self, command: MetadataCommand) -> BoxFuture<'_, Result<Applied, MetadataError>>;

    fn add_node(&self, no: NodeNo) -> BoxFuture<'_, Result<(), MetadataError>>;

    /// Removes a node from the metadata group.
    fn remove_node(&self, no: NodeNo) -> BoxFuture<'_, Result<(), MetadataError>>;

    /// Reselects the metadata voters, excluding `without` if given.
    fn balance(&self, without: Option<NodeNo>) -> BoxFuture<'_, Result<(), MetadataError>>;

    /// Hands the leadership of the metadata group to one of these nodes, if it is a voter that has caught up.
    fn hand_over<'a>(&'a self, heirs: &'a BTreeSet<NodeNo>) -> BoxFuture<'a, ()>;

    /// The transient reason, if any, why this node's metadata replica cannot commit at present.
    fn obstacle(&self) -> Option<String>;
}

impl MetadataPort for MetadataGroup {
    fn state(&self) -> Arc<MetadataState> {
        self.state()
    }

    fn changed<'a>(&'a self, known: &'a Arc<MetadataState>) -> BoxFuture<'a, ()> {
        let mut states = self.subscribe();
        Box::pin(async move {
            if states.wait_for(|state| !Arc::ptr_eq(state, known)).await.is_err() {
                std::future::pending::<()>().await;
            }
        })
    }

    fn leads(&self) -> bool {
        self.leads()
    }

    fn members(&self) -> (BTreeSet<NodeNo>, BTreeSet<NodeNo>) {
        self.members()
    }

    fn confirm_leadership(&self) -> BoxFuture<'_, Result<u64, MetadataError>> {
        self.confirm_leadership()
    }

    fn propose(&self, command: MetadataCommand) -> BoxFuture<'_, Result<Applied, MetadataError>> {
        self.propose(command)
    }

    fn add_node(&self, no: NodeNo) -> BoxFuture<'_, Result<(), MetadataError>> {
        self.add_node(no)
    }

    fn remove_node(&self, no: NodeNo) -> BoxFuture<'_, Result<(), MetadataError>> {
        self.remove_node(no)
    }

    fn balance(&self, without: Option<NodeNo>) -> BoxFuture<'_, Result<(), MetadataError>> {
        self.balance(without)
    }

    fn hand_over<'a>(&'a self, heirs: &'a BTreeSet<NodeNo>) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if let Some(heir) = self.members().0.intersection(heirs).copied().find(|no| self.is_fit(*no)) {
                let _ = self.transfer_leadership(heir).await;
            }
        })
    }

    fn obstacle(&self) -> Option<String> {
        self.obstacle()
    }
}
