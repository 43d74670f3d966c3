//! The registry of a node's connections.

use super::Client;
use super::address::Address;
use super::client_memory::{ClientMemory, RunningCommandMemory, UnauthenticatedInputs, WaitingReplies};
use crate::bus::peers::BusPeers;
use larder_base::ids::{ClientId, NodeNo};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// All connections of a node by id, the memory that they hold, and the ways to those of other nodes.
#[derive(Debug, Default)]
pub struct Connections {
    next_id: AtomicU64,
    /// Offset that turns a local client id into its cluster-wide [number](Connections::number_of).
    first_number: u64,
    open: Mutex<BTreeMap<u64, Arc<Client>>>,
    /// See [`ClientMemory`].
    large_bytes: Arc<AtomicUsize>,
    /// See [`RunningCommandMemory`].
    running_command_bytes: Arc<AtomicUsize>,
    /// Unsent replies of all clients.
    pub replies: Arc<WaitingReplies>,
    /// Remote subscriptions and send queues, per peer.
    pub other_nodes: BusPeers,
    /// Permits for unauthenticated clients that have sent a partial command.
    pub unauthenticated: UnauthenticatedInputs,
}

/// Bits of the connection number. Up to 8,192 nodes, ids stay below 2^53, exact in JavaScript.
const NUMBER_BITS: u32 = ClientId::LOCAL_BITS;

impl Connections {
    /// Registers a connection.
    pub fn register(&self, address: Address, local_address: Address, now_boot_ms: u64) -> Arc<Client> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed) + 1;
        let client = Arc::new(Client::new(id, address, local_address, now_boot_ms, self.new_account()));
        self.open.lock().insert(id, Arc::clone(&client));
        client
    }

    /// An empty account of memory that is held for a client.
    pub fn new_account(&self) -> ClientMemory {
        ClientMemory::new(Arc::clone(&self.large_bytes), Arc::clone(&self.replies))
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

    pub(crate) fn remove(&self, id: u64) -> Option<Arc<Client>> {
        self.open.lock().remove(&id)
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
