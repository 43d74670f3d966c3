//! The state that a node's connections share.

use super::cached_stats::CachedStats;
use super::mirrors::Mirrors;
use super::searches::SearchState;
use crate::acl::Access;
use crate::bus::gap_state::GapState;
use crate::bus::peers::PendingAcks;
use crate::client::Client;
use crate::client::following::Following;
use crate::client::logged_commands::CommandLogs;
use crate::client::monitors::Monitors;
use crate::client::pause::Pause;
use crate::client::registry::Connections;
use crate::exec::key_costs::HotKeys;
use crate::scripts::Scripts;
use crate::sentinel::Sentinel;
use crate::subscriptions::Subscriptions;
use crate::tracking::{RemoteTracking, Tracking};
use larder_base::ids::NodeNo;
use parking_lot::RwLock;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

/// A node's [`Connections`], and the state of each subsystem that serves them.
#[derive(Debug, Default)]
pub struct Clients {
    connections: Connections,
    /// Which commands CLIENT PAUSE holds.
    pub pause: Arc<Pause>,
    /// Whether a follower of another server is the only writer.
    pub following: Arc<Following>,
    /// Pub/sub subscriptions on this node.
    pub subscriptions: Subscriptions,
    /// What this node knows about messages that may be lost.
    pub gaps: GapState,
    /// Clients in MONITOR.
    pub monitors: Monitors,
    /// Client-side caching state (CLIENT TRACKING).
    pub tracking: Arc<Tracking>,
    /// Whether other nodes have tracking clients.
    pub interest: RemoteTracking,
    /// Logs of slow and large commands (SLOWLOG, COMMANDLOG).
    pub command_logs: CommandLogs,
    /// ACL users and their permissions.
    pub access: Access,
    /// Per-key costs, while HOTKEYS is active.
    pub hot_keys: Arc<HotKeys>,
    /// The script cache.
    pub scripts: Arc<Scripts>,
    /// What clients of Redis Sentinel are told.
    pub sentinel: Sentinel,
    /// Whether this node has shown the slots to a client, so that cluster clients seem to be in use.
    pub has_shown_slots: std::sync::atomic::AtomicBool,
    /// What mirrors have reported, to any node.
    pub mirrors: Arc<Mirrors>,
    pub searches: SearchState,
    /// Node stats for the commands that scripts call.
    pub cached_stats: RwLock<CachedStats>,
}

impl Deref for Clients {
    type Target = Connections;

    #[inline]
    fn deref(&self) -> &Connections {
        &self.connections
    }
}

impl Clients {
    /// See [`Connections::new`].
    pub fn new(node: NodeNo, large_bytes: Arc<AtomicUsize>) -> Self {
        Self { connections: Connections::new(node, large_bytes), ..Self::default() }
    }

    /// Removes a closed connection.
    pub fn unregister(&self, id: u64) {
        if let Some(client) = self.connections.remove(id) {
            self.unsubscribe_all(&client);
            self.stop_monitor(&client);
            self.tracking.forget_client(self, &client);
        }
    }

    /// Ends all subscriptions of a client.
    pub fn unsubscribe_all(&self, client: &Client) {
        self.subscriptions.remove_all(client, &self.other_nodes);
    }

    /// MONITOR: shows the client all commands from now on.
    pub fn monitor(&self, client: &Arc<Client>) -> PendingAcks {
        self.monitors.add(client, &self.other_nodes)
    }

    /// Ends [`Clients::monitor`].
    pub fn stop_monitor(&self, client: &Client) {
        self.monitors.remove(client, &self.other_nodes);
    }
}
