//! The trait through which a cluster member uses the metadata group. Simulations replace [`Directory`] with their own
//! implementation.

use super::command::{Applied, DirectoryCommand};
use super::group::{Directory, DirectoryError};
use super::state::DirectoryState;
use futures::future::BoxFuture;
use larder_base::ids::NodeNo;
use std::collections::BTreeSet;
use std::sync::Arc;

pub trait DirectoryPort: Send + Sync + 'static {
    /// The local metadata state.
    fn state(&self) -> Arc<DirectoryState>;

    /// Resolves when the state is no longer `known`.
    fn changed<'a>(&'a self, known: &'a Arc<DirectoryState>) -> BoxFuture<'a, ()>;

    /// Whether this node leads the metadata group, as far as it knows.
    fn leads(&self) -> bool;

    /// The metadata voters and learners.
    fn members(&self) -> (BTreeSet<NodeNo>, BTreeSet<NodeNo>);

    /// Asks a quorum whether this node still leads the metadata group, and gives the term that orders carry.
    fn confirm_leadership(&self) -> BoxFuture<'_, Result<u64, DirectoryError>>;

    /// Proposes a command to the metadata group and waits for the result.
    fn propose(&self, command: DirectoryCommand) -> BoxFuture<'_, Result<Applied, DirectoryError>>;

    fn add_node(&self, no: NodeNo) -> BoxFuture<'_, Result<(), DirectoryError>>;

    /// Removes a node from the metadata group.
    fn remove_node(&self, no: NodeNo) -> BoxFuture<'_, Result<(), DirectoryError>>;

    /// Reselects the metadata voters, excluding `without` if given.
    fn balance(&self, without: Option<NodeNo>) -> BoxFuture<'_, Result<(), DirectoryError>>;

    /// The transient reason, if any, why this node's metadata replica cannot commit at present.
    fn obstacle(&self) -> Option<String>;
}

impl DirectoryPort for Directory {
    fn state(&self) -> Arc<DirectoryState> {
        self.state()
    }

    fn changed<'a>(&'a self, known: &'a Arc<DirectoryState>) -> BoxFuture<'a, ()> {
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

    fn confirm_leadership(&self) -> BoxFuture<'_, Result<u64, DirectoryError>> {
        Box::pin(self.confirm_leadership())
    }

    fn propose(&self, command: DirectoryCommand) -> BoxFuture<'_, Result<Applied, DirectoryError>> {
        Box::pin(self.propose(command))
    }

    fn add_node(&self, no: NodeNo) -> BoxFuture<'_, Result<(), DirectoryError>> {
        Box::pin(self.add_node(no))
    }

    fn remove_node(&self, no: NodeNo) -> BoxFuture<'_, Result<(), DirectoryError>> {
        Box::pin(self.remove_node(no))
    }

    fn balance(&self, without: Option<NodeNo>) -> BoxFuture<'_, Result<(), DirectoryError>> {
        Box::pin(self.balance(without))
    }

    fn obstacle(&self) -> Option<String> {
        self.obstacle()
    }
}
