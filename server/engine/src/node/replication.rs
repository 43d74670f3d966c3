//! Redis's replication protocol: REPLICAOF follows an external server, and SYNC sends the keys to one.

use crate::client::Client;
use std::sync::Arc;

/// Replication from and to servers outside of the cluster.
pub trait ExternalReplication {
    /// Starts replicating from the server at this host and port, with the permissions of `user`, under the
    /// follower's lease `lease_id`. `None` stops replicating.
    ///
    /// # Errors
    /// If replication cannot be started.
    fn follow(&self, source: Option<(String, u16)>, user: &[u8], lease_id: &str) -> Result<(), String>;

    /// The external server that this node replicates from.
    fn followed(&self) -> Option<ReplicationSource>;

    /// Sends keys and functions of the cluster to a client as an RDB file, with the permissions of `user`.
    fn send_items(&self, client: &Arc<Client>, user: &[u8], keys: SentKeys) -> Result<(), String>;
}

/// The external server that the cluster replicates from through this node (REPLICAOF).
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ReplicationSource {
    pub host: String,
    pub port: u16,
    pub state: FollowState,
    /// Progress of the initial sync, in percent of the source's items.
    pub copied_percent: u64,
    /// The last error, until it is resolved.
    pub trouble: Option<String>,
    /// Replication offsets up to which writes were received and applied.
    pub received: u64,
    pub repeated: u64,
}

impl ReplicationSource {
    /// Replication lag: bytes that were received but not applied yet.
    pub fn behind_bytes(&self) -> u64 {
        self.received.saturating_sub(self.repeated)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FollowState {
    /// The source is unreachable or not ready.
    Connecting,
    /// The initial sync is in progress.
    Copying,
    Connected,
}

impl FollowState {
    /// The state's name in ROLE.
    pub fn word(self) -> &'static str {
        match self {
            Self::Connecting => "connect",
            Self::Copying => "sync",
            Self::Connected => "connected",
        }
    }
}

/// The keys that SYNC sends, besides the functions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SentKeys {
    All,
    None,
    /// The keys of these inclusive slot ranges.
    OfSlots(Vec<(u16, u16)>),
}
