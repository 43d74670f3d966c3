//! Propagation of settings, users, libraries and indexes from the metadata group to each node, and waiting for it.

use super::operations::LOCAL_APPLY_TIMEOUT;
use crate::node::ClusterNode;
use crate::rpc::control::ControlRequest;
use futures::future::{BoxFuture, join_all};
use larder_base::ids::NodeNo;
use larder_base::libraries::Libraries;
use larder_base::search_catalog::CatalogChange;
use larder_base::users::Users;
use larder_config::{CACHE_LRU, Settings, Values, setting};
use larder_engine::node::{CatalogOutcome, UpdateError};
use larder_metadata::{
    Applied, Declaration, Edits, FilesUpdate, MetadataCommand, MetadataError, MetadataState, Refused,
};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How long a change waits for a node that does not answer. That node applies it later.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause after a declaration has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

impl ClusterNode {
    /// Calls `apply` with the metadata, now and after each change.
    pub async fn follow_metadata(self: Arc<Self>, apply: impl Fn(&MetadataState)) {
        let mut states = self.metadata.subscribe();
        loop {
            let state = Arc::clone(&states.borrow_and_update());
            apply(&state);
            self.in_force.send_replace(state.revision());
            if states.changed().await.is_err() {
                return;
            }
        }
    }

    /// Resolves when this node has applied metadata `revision`, or after a timeout.
    pub(crate) async fn await_revision(&self, revision: u64) {
        let _ = timeout(APPLY_TIMEOUT, self.in_force.subscribe().wait_for(|in_force| *in_force >= revision)).await;
    }

    /// Proposes a change, and returns the revision that has it, if it makes one.
    pub(crate) async fn propose_revision(&self, command: MetadataCommand) -> Result<Option<u64>, UpdateError> {
        match self.metadata.propose(command).await {
            Ok(Applied::Revision(revision)) => Ok(Some(revision)),
            Ok(_) => Ok(None),
            Err(error) => Err(update_error(&error)),
        }
    }

    /// Proposes a change, and resolves when all responsive nodes have applied it.
    pub(crate) async fn propose_and_propagate(&self, command: MetadataCommand) -> Result<(), UpdateError> {
        if let Some(revision) = self.propose_revision(command).await? {
            self.propagate(revision).await;
        }
        Ok(())
    }

    /// Resolves when all responsive nodes have applied `revision`.
    async fn propagate(&self, revision: u64) {
        let request = ControlRequest::AwaitRevision(revision);
        let others = self.peers.connected().into_iter().filter(|no| self.is_responsive(*no));
        let others = join_all(others.map(|no| self.ask(no, &request, APPLY_TIMEOUT)));
        futures::join!(self.await_revision(revision), others);
    }

    /// Changes the search indexes. A refusal is propagated too: a client that is told that an index exists goes on to
    /// use it.
    pub fn change_search_catalog(&self, change: CatalogChange) -> BoxFuture<'_, CatalogOutcome> {
        Box::pin(async move {
            // Random, since a counter would repeat itself after a restore. It fits a RESP integer.
            let request = RandomState::new().hash_one(self.no()) >> 1;
            let is_barrier = change == CatalogChange::Barrier;
            let (revision, outcome) =
                match self.metadata.propose(MetadataCommand::ChangeCatalog { request, change }).await {
                    Ok(Applied::Revision(revision)) => (revision, Ok(())),
                    Ok(_) => return Ok(Ok(())),
                    Err(MetadataError::Refused(Refused::Catalog { reason, revision })) => (revision, Err(reason)),
                    Err(error) => return Err(update_error(&error)),
                };
            if !is_barrier {
                self.propagate(revision).await;
            }
            let mut states = self.metadata.subscribe();
            let _ = timeout(LOCAL_APPLY_TIMEOUT, states.wait_for(|state| state.revision() >= revision)).await;
            if is_barrier && self.state().revision() < revision {
                return Err(UpdateError::Undecided("this node's replica of the metadata lags".into()));
            }
            Ok(outcome)
        })
    }

    /// Replaces the libraries if the previous version is still current. Only the difference enters the metadata log.
    pub fn set_libraries(&self, libraries: Libraries) -> BoxFuture<'_, Result<(), UpdateError>> {
        Box::pin(async move {
            let state = self.state();
            if libraries.version != state.libraries.version + 1 {
                return Err(UpdateError::Outdated);
            }
            self.propose_and_propagate(MetadataCommand::ChangeLibraries(libraries.change_from(&state.libraries))).await
        })
    }

    /// Gives cluster-wide settings new values, as CONFIG SET does.
    pub fn set_cluster_settings(&self, settings: Values) -> BoxFuture<'_, Result<(), UpdateError>> {
        let has_patterns = settings.get(larder_config::protection::SETTING).is_some_and(|value| !value.is_empty());
        if has_patterns || settings.get("maxmemory-policy").is_some_and(|policy| policy == CACHE_LRU) {
            return Box::pin(crate::node::protection::set(self, settings));
        }
        Box::pin(self.propose_and_propagate(MetadataCommand::SetClusterSettings { settings, only_new: false }))
    }

    /// The command that declares this node's configuration file and flags; `None` if they are recorded already.
    fn declaration(&self, settings: &Settings, state: &MetadataState) -> Option<MetadataCommand> {
        let (configured, own) = (settings.configured(), settings.own());
        let (node, before) = (self.member.me, state.declarations.by_node.get(&self.no()));
        // CONFIG REWRITE stores this node's effective values. That is not an edit, and may be stale by now.
        let edits = match settings.is_rewritten() {
            true => Edits::default(),
            false => state.edits_of(node.node, &configured, settings.number(setting!("config-revision"))),
        };
        let declaration = Declaration { configured, own, start: Some(node.incarnation) };
        (before != Some(&declaration)).then_some(MetadataCommand::DeclareSettings { node, declaration, edits })
    }

    /// Declares this node's configuration file and flags to the metadata group, and waits until the local metadata
    /// state has the result.
    pub fn declare_settings<'a>(&'a self, settings: &'a Settings) -> BoxFuture<'a, Result<(), MetadataError>> {
        Box::pin(async move {
            let mut states = self.metadata.subscribe();
            let Some(command) = self.declaration(settings, &self.state()) else { return Ok(()) };
            self.metadata.propose(command.clone()).await?;
            if let MetadataCommand::DeclareSettings { edits, .. } = command {
                for (name, value) in edits.changed {
                    tracing::info!(
                        "{name} has changed in this node's configuration: it is now {value:?} for the whole cluster"
                    );
                }
            }
            let is_applied = states.wait_for(|state| self.declaration(settings, state).is_none());
            match timeout(APPLY_TIMEOUT, is_applied).await {
                Ok(_) => Ok(()),
                Err(_) => Err(MetadataError::TimedOut("this node's replica of the metadata lags".into())),
            }
        })
    }

    /// Declares again whenever that is needed, as after a failure.
    pub fn keep_settings_declared(self: Arc<Self>, settings: Arc<Settings>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut states = self.metadata.subscribe();
            loop {
                if let Err(error) = self.declare_settings(&settings).await {
                    larder_base::debug!(%error, "the metadata group has not recorded this node's configuration yet");
                    sleep(RETRY_PAUSE).await;
                } else if states.changed().await.is_err() {
                    return;
                }
            }
        })
    }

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

    /// Records the credentials in this node's files, and waits until the local metadata state has the result.
    ///
    /// # Errors
    /// As [`Self::set_users`].
    pub fn declare_files(&self, update: FilesUpdate) -> BoxFuture<'_, Result<(), UpdateError>> {
        Box::pin(async move {
            let (node, mut states) = (self.member.me, self.metadata.subscribe());
            let (files, version) = (update.files.clone(), update.expected + u64::from(update.change.is_some()));
            self.propose_and_propagate(MetadataCommand::DeclareFiles { node, update: Box::new(update) }).await?;
            let is_applied = states
                .wait_for(|state| state.users.version >= version && state.credentials.files_of(node.node) == files);
            let _ = timeout(LOCAL_APPLY_TIMEOUT, is_applied).await;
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

fn update_error(error: &MetadataError) -> UpdateError {
    match error {
        MetadataError::Refused(Refused::Outdated) => UpdateError::Outdated,
        MetadataError::Refused(_) => UpdateError::Refused(error.to_string()),
        _ => UpdateError::Undecided(error.to_string()),
    }
}
