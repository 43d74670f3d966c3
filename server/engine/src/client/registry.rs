//! The registry of a node's connections, and the state that they share.

use super::Client;
use super::address::Address;
use super::client_memory::{ClientMemory, RunningCommandMemory, UnauthenticatedInputs, WaitingReplies};
use super::logged_commands::CommandLogs;
use super::monitors::Monitors;
use super::pause::Pause;
use crate::acl::Access;
use crate::bus::peers::{BusPeers, PendingAcks};
use crate::exec::key_costs::HotKeys;
use crate::pubsub::subscriptions::Subscriptions;
use crate::scripting::scripts::Scripts;
use crate::sentinel::Sentinel;
use crate::tracking::Tracking;
use crate::tracking::watchdog::RemoteTracking;
use larder_base::ids::{ClientId, NodeNo};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// All connections of a node, by id, and the state of CLIENT PAUSE.
#[derive(Debug, Default)]
pub struct Clients {
    next_id: AtomicU64,
    /// Offset that turns a local client id into its cluster-wide [number](Clients::number_of).
    first_number: u64,
    open: Mutex<BTreeMap<u64, Arc<Client>>>,
    /// Which commands CLIENT PAUSE holds.
    pub pause: Arc<Pause>,
    /// See [`ClientMemory`].
    large_bytes: Arc<AtomicUsize>,
    /// See [`RunningCommandMemory`].
    running_command_bytes: Arc<AtomicUsize>,
    /// Unsent replies of all clients.
    pub replies: Arc<WaitingReplies>,
    /// Pub/sub subscriptions on this node.
    pub subscriptions: Subscriptions,
    /// Remote subscriptions and send queues, per peer.
    pub other_nodes: BusPeers,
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
    /// Permits for unauthenticated clients that have sent a partial command.
    pub unauthenticated: UnauthenticatedInputs,
}

/// Bits of the connection number. Up to 8,192 nodes, ids stay below 2^53, exact in JavaScript.
const NUMBER_BITS: u32 = ClientId::LOCAL_BITS;

impl Clients {
    /// Registers a connection.
    pub fn register(&self, address: Address, local_address: Address, now_boot_ms: u64) -> Arc<Client> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed) + 1;
        let memory = ClientMemory::new(Arc::clone(&self.large_bytes), Arc::clone(&self.replies));
        let client = Arc::new(Client::new(id, address, local_address, now_boot_ms, memory));
        self.open.lock().insert(id, Arc::clone(&client));
        client
    }

    /// The registry of this node. It adds up the large amounts of the clients' memory in `large_bytes`: see
    /// [`ClientMemory`].
    pub fn new(node: NodeNo, large_bytes: Arc<AtomicUsize>) -> Self {
        Self { large_bytes, first_number: u64::from(node.0).saturating_sub(1) << NUMBER_BITS, ..Self::default() }
    }

    /// The client id that CLIENT commands use, which is unique in the cluster.
    pub fn number_of(&self, id: u64) -> u64 {
        self.first_number + id
    }

    /// The node of the client with this number; `None` if it is this node.
    pub fn node_of(&self, number: u64) -> Option<NodeNo> {
        let node = number >> NUMBER_BITS;
        (node != self.first_number >> NUMBER_BITS).then_some(NodeNo(node as u32 + 1))
    }

    /// The client of this node that has this number.
    pub fn numbered(&self, number: u64) -> Option<Arc<Client>> {
        self.find(number.checked_sub(self.first_number)?)
    }

    /// Sum of the large amounts of the clients' memory: see [`ClientMemory`].
    pub fn large_bytes(&self) -> usize {
        self.large_bytes.load(Ordering::Relaxed)
    }

    /// Accounts for running commands of `bytes` until the result is dropped: see [`RunningCommandMemory`].
    pub fn account_running_command(&self, bytes: usize) -> RunningCommandMemory {
        RunningCommandMemory::new(&self.running_command_bytes, bytes)
    }

    /// Bytes of all running commands that are accounted for.
    pub fn running_command_bytes(&self) -> usize {
        self.running_command_bytes.load(Ordering::Relaxed)
    }

    /// Removes a closed connection.
    pub fn unregister(&self, id: u64) {
        let client = self.open.lock().remove(&id);
        if let Some(client) = client {
            self.unsubscribe_all(&client);
            self.stop_monitor(&client);
            self.tracking.forget_client(&client);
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

    /// All open connections, ordered by id.
    pub fn list(&self) -> Vec<Arc<Client>> {
        self.open.lock().values().cloned().collect()
    }

    /// Number of open connections.
    pub fn len(&self) -> usize {
        self.open.lock().len()
    }

    pub fn is_empty(&self) -> bool {
        self.open.lock().is_empty()
    }

    /// The connection with this id.
    pub fn find(&self, id: u64) -> Option<Arc<Client>> {
        self.open.lock().get(&id).cloned()
    }
}
