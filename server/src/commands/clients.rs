//! All connections of a node, and what they share.

use super::access::Access;
use super::client::Client;
use super::client_memory::{ClientMemory, RunningCommandMemory, UnauthenticatedInputs, WaitingReplies};
use super::key_costs::HotKeys;
use super::pubsub::other_nodes::{OtherNodes, Told};
use super::pubsub::subscriptions::Subscriptions;
use super::scripting::scripts::Scripts;
use super::server::logged_commands::CommandLogs;
use super::server::monitor::Monitors;
use super::tracking::Tracking;
use super::tracking::vigil::Interest;
use crate::ids::NodeNo;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;
use tokio::sync::Notify;

/// All connections of a node, by id, and the state of CLIENT PAUSE.
#[derive(Debug, Default)]
pub struct Clients {
    next_id: AtomicU64,
    /// What comes before the id of a client in its [number](Clients::number_of).
    first_number: u64,
    open: Mutex<BTreeMap<u64, Arc<Client>>>,
    pause: Mutex<Pause>,
    /// Whether a pause may be in force. Without one, this load is all that the check costs a connection for each batch.
    pausing: AtomicBool,
    unpaused: Notify,
    /// See [`ClientMemory`].
    much: Arc<AtomicUsize>,
    /// See [`RunningCommandMemory`].
    passing: Arc<AtomicUsize>,
    /// Replies that wait for the clients.
    pub replies: Arc<WaitingReplies>,
    /// Who has subscribed to messages.
    pub subscriptions: Subscriptions,
    /// Who listens at the other nodes, and what waits for them.
    pub other_nodes: OtherNodes,
    /// Who sees the commands of all others.
    pub monitors: Monitors,
    /// Clients that keep values, and hear when these change (CLIENT TRACKING).
    pub tracking: Arc<Tracking>,
    /// Whether clients of other nodes keep values.
    pub interest: Interest,
    /// Commands that took long or moved much data.
    pub command_logs: CommandLogs,
    /// Who may do what.
    pub access: Access,
    /// What each key costs, while somebody wants to know.
    pub hot_keys: Arc<HotKeys>,
    /// The scripts that clients have brought.
    pub scripts: Arc<Scripts>,
    /// Places for unauthenticated clients that have sent only a part of a command.
    pub unauthenticated: UnauthenticatedInputs,
}

/// Each node can number so many connections, and JavaScript can count 8,000 nodes.
const NUMBER_BITS: u32 = 40;

/// Instants until which commands are held.
#[derive(Debug, Default)]
struct Pause {
    all: Option<Instant>,
    writes: Option<Instant>,
}

/// Which commands CLIENT PAUSE holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PauseKind {
    /// All of them.
    All,
    /// Those that may change data.
    Writes,
}

impl Clients {
    /// Registers a connection.
    pub fn register(&self, address: SocketAddr, local_address: SocketAddr, now_boot_ms: u64) -> Arc<Client> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed) + 1;
        let memory = ClientMemory::new(Arc::clone(&self.much), Arc::clone(&self.replies));
        let client = Arc::new(Client::new(id, address, local_address, now_boot_ms, memory));
        self.open.lock().insert(id, Arc::clone(&client));
        client
    }

    /// The registry of this node. It adds up the large amounts of the clients' memory in `much`: see [`ClientMemory`].
    pub fn new(node: NodeNo, much: Arc<AtomicUsize>) -> Self {
        Self { much, first_number: u64::from(node.0).saturating_sub(1) << NUMBER_BITS, ..Self::default() }
    }

    /// The number by which clients know each other. No two clients of a cluster have the same.
    pub fn number_of(&self, id: u64) -> u64 {
        self.first_number + id
    }

    /// The other node at which the client of this number is, if it is not this one.
    pub fn node_of(&self, number: u64) -> Option<NodeNo> {
        let node = number >> NUMBER_BITS;
        (node != self.first_number >> NUMBER_BITS).then_some(NodeNo(node as u32 + 1))
    }

    /// The client of this node that has this number.
    pub fn numbered(&self, number: u64) -> Option<Arc<Client>> {
        self.find(number.checked_sub(self.first_number)?)
    }

    /// Sum of the large amounts of the clients' memory: see [`ClientMemory`].
    pub fn much(&self) -> usize {
        self.much.load(Ordering::Relaxed)
    }

    /// Accounts for running commands of `bytes` until the result is dropped: see [`RunningCommandMemory`].
    pub fn passes(&self, bytes: usize) -> RunningCommandMemory {
        RunningCommandMemory::new(&self.passing, bytes)
    }

    /// Bytes of all running commands that are accounted for.
    pub fn passing(&self) -> usize {
        self.passing.load(Ordering::Relaxed)
    }

    /// Forgets a connection that has closed.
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
    pub fn monitor(&self, client: &Arc<Client>) -> Told {
        self.monitors.add(client, &self.other_nodes)
    }

    /// Ends [`Clients::monitor`].
    pub fn stop_monitor(&self, client: &Client) {
        self.monitors.remove(client, &self.other_nodes);
    }

    /// All that are open, by id.
    pub fn list(&self) -> Vec<Arc<Client>> {
        self.open.lock().values().cloned().collect()
    }

    /// How many are open.
    pub fn len(&self) -> usize {
        self.open.lock().len()
    }

    /// Whether none is open.
    pub fn is_empty(&self) -> bool {
        self.open.lock().is_empty()
    }

    /// The connection with this id.
    pub fn find(&self, id: u64) -> Option<Arc<Client>> {
        self.open.lock().get(&id).cloned()
    }

    /// CLIENT PAUSE: holds commands until `until`. A longer pause of the same kind that is in force stays.
    pub fn pause(&self, kind: PauseKind, until: Instant) {
        let mut pause = self.pause.lock();
        let end = match kind {
            PauseKind::All => &mut pause.all,
            PauseKind::Writes => &mut pause.writes,
        };
        *end = Some(end.map_or(until, |old| old.max(until)));
        self.pausing.store(true, Ordering::Release);
    }

    /// CLIENT UNPAUSE: lets everything go on.
    pub fn unpause(&self) {
        *self.pause.lock() = Pause::default();
        self.pausing.store(false, Ordering::Release);
        self.unpaused.notify_waiters();
    }

    /// Until when a command that writes, or one that does not, is held; `None` where it may run.
    pub fn paused(&self, is_write: bool) -> Option<Instant> {
        if !self.pausing.load(Ordering::Acquire) {
            return None;
        }
        let mut pause = self.pause.lock();
        let now = Instant::now();
        pause.all = pause.all.filter(|end| *end > now);
        pause.writes = pause.writes.filter(|end| *end > now);
        if pause.all.is_none() && pause.writes.is_none() {
            self.pausing.store(false, Ordering::Release);
        }
        if is_write { pause.all.max(pause.writes) } else { pause.all }
    }

    /// Waits until a command that writes, or one that does not, may run. Every command but those of CLIENT waits here
    /// before it starts, since CLIENT UNPAUSE must get through.
    pub async fn until_unpaused(&self, is_write: bool) {
        loop {
            // Registered before the check, so that an UNPAUSE in between is not missed.
            let mut unpaused = std::pin::pin!(self.unpaused.notified());
            unpaused.as_mut().enable();
            let Some(end) = self.paused(is_write) else { return };
            let _ = tokio::time::timeout_at(end.into(), unpaused).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[tokio::test]
    async fn a_pause_holds_what_it_names_and_ends() {
        let clients = Arc::new(Clients::default());
        assert_eq!(clients.paused(true), None);
        let end = Instant::now() + Duration::from_secs(600);
        clients.pause(PauseKind::Writes, end);
        clients.pause(PauseKind::Writes, Instant::now());
        assert_eq!((clients.paused(true), clients.paused(false)), (Some(end), None), "the longer one stays");
        clients.until_unpaused(false).await;
        let held = tokio::spawn({
            let clients = Arc::clone(&clients);
            async move { clients.until_unpaused(true).await }
        });
        tokio::task::yield_now().await;
        assert!(!held.is_finished());
        clients.unpause();
        held.await.unwrap();
        clients.pause(PauseKind::All, Instant::now());
        assert_eq!(clients.paused(false), None, "over already");
    }
}
