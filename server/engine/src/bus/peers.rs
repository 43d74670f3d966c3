//! The pub/sub state for each peer: its remote subscriptions and its send queue.
//!
//! A node sends its subscriber counts to every linked peer: the full table when the link is established, then each
//! change before SUBSCRIBE or UNSUBSCRIBE is answered. The publisher's node can therefore route a message and count its
//! receivers locally, even in a script, which cannot wait for a reply (decision 0035). It relies on the table only
//! under a *table lease*, which comes with the acknowledgement of a batch. Without one, the peer is sent every message.

use super::inbound::Inbound;
use super::message::{BusMessage, Message, Topic};
use super::remote_subscriptions::RemoteSubscriptions;
use super::send_queue::{Backpressure, Enqueued, SendQueue};
use crate::flow::Flow;
use futures::FutureExt;
use futures::future::OptionFuture;
use larder_base::ids::NodeNo;
use larder_protocol::ReplyBuffer;
use larder_telemetry::WarningLimiter;
use parking_lot::{Mutex, RwLock};
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// How long a table lease lasts, from the request whose acknowledgement grants it.
const TABLE_LEASE_NS: u64 = 400_000_000;
/// When a table lease has certainly ended, by the clock of its grantor.
pub const TABLE_LEASE_WAIT: Duration = Duration::from_millis(500);

/// The state for one peer, for as long as that is a member or linked.
#[derive(Debug, Default)]
pub struct BusPeer {
    pub send_queue: SendQueue,
    pub inbound: Mutex<Inbound>,
    pub(crate) remote_subscriptions: RwLock<RemoteSubscriptions>,
    pub(crate) is_linked: AtomicBool,
    /// The last batch of the send queue that enough [witnesses](crate::services::witnesses) know of.
    pub(crate) witnessed: AtomicU64,
}

impl BusPeer {
    /// Whether the peer has reported any subscription.
    pub fn has_subscribers(&self) -> bool {
        self.remote_subscriptions.read().bytes > 0
    }

    pub fn is_linked(&self) -> bool {
        self.is_linked.load(Ordering::Acquire)
    }

    /// Notes the table lease that the peer has granted for a request sent at `sent_ns`.
    pub fn renew_table_lease(&self, sent_ns: u64) {
        self.remote_subscriptions.write().lease_until_ns = sent_ns + TABLE_LEASE_NS;
    }

    /// The number of receivers of a message at this peer. `None` if it certainly has none.
    fn receivers(&self, topic: Topic, channel: &[u8], now_ns: u64) -> Option<u64> {
        let remote_subscriptions = self.remote_subscriptions.read();
        let receivers = remote_subscriptions.receivers(topic, channel);
        if receivers > 0 || !remote_subscriptions.is_current(now_ns) {
            return Some(receivers);
        }
        // The lease is renewed early, so that a steady publisher never waits for a peer without receivers.
        if !remote_subscriptions.is_current(now_ns + TABLE_LEASE_NS / 2) && self.send_queue.is_empty() {
            self.send_queue.add(BusMessage::Probe, Backpressure::NoWait);
        }
        None
    }
}

/// The state for all peers.
#[derive(Debug, Default)]
pub struct BusPeers {
    all: RwLock<BTreeMap<NodeNo, Arc<BusPeer>>>,
    any: AtomicBool,
}

/// A bus message that a peer has yet to acknowledge.
#[derive(Debug)]
pub(crate) struct PendingAck {
    pub node: NodeNo,
    pub enqueued: Enqueued,
    /// The number of its receivers at the peer.
    receivers: u64,
}

/// Pending acknowledgements of bus messages.
#[derive(Debug, Default)]
#[must_use]
pub struct PendingAcks {
    acks: SmallVec<PendingAck, 2>,
}

impl PendingAcks {
    /// Whether there is anything to wait for.
    pub fn is_awaited(&self) -> bool {
        !self.acks.is_empty()
    }

    /// Waits for the peers that respond in time, and returns the number of their receivers.
    pub async fn arrived(self) -> u64 {
        self.settled().await.0
    }

    /// Like [`PendingAcks::arrived`], but also returns the messages for the other peers.
    pub(crate) async fn settled(self) -> (u64, Vec<PendingAck>) {
        let (mut sum, mut held) = (0, Vec::new());
        for mut pending in self.acks {
            match OptionFuture::from(pending.enqueued.ack.take()).await {
                Some(Ok(())) => sum += pending.receivers,
                _ => held.push(pending),
            }
        }
        (sum, held)
    }

    /// Builds the command's reply with `write`, and holds it back until the peers have acknowledged.
    pub fn confirm(self, reply: &mut ReplyBuffer, write: impl FnOnce(&mut ReplyBuffer)) -> Flow {
        if !self.is_awaited() {
            write(reply);
            return Flow::Done;
        }
        let mut reply = ReplyBuffer::new(reply.version());
        write(&mut reply);
        Flow::Wait(Box::pin(self.arrived().map(move |_| reply.take())))
    }

    fn note(&mut self, node: NodeNo, enqueued: Option<Enqueued>) {
        let awaited = enqueued.filter(|enqueued| enqueued.ack.is_some());
        self.acks.extend(awaited.map(|enqueued| PendingAck { node, enqueued, receivers: 0 }));
    }
}

impl BusPeers {
    /// Whether there is any peer.
    #[inline]
    pub fn any(&self) -> bool {
        self.any.load(Ordering::Acquire)
    }

    /// The peer of this number.
    pub fn get(&self, node: NodeNo) -> Option<Arc<BusPeer>> {
        self.all.read().get(&node).cloned()
    }

    /// Whether there is a link to a node.
    pub fn is_linked(&self, node: NodeNo) -> bool {
        self.all.read().get(&node).is_some_and(|peer| peer.is_linked())
    }

    /// All peers, by number.
    pub fn list(&self) -> Vec<(NodeNo, Arc<BusPeer>)> {
        self.all.read().iter().map(|(node, peer)| (*node, Arc::clone(peer))).collect()
    }

    /// Creates the state for a new peer. The caller transmits the send queue.
    pub fn add(&self, node: NodeNo, send_queue: SendQueue) -> Arc<BusPeer> {
        let peer = Arc::new(BusPeer { send_queue, ..BusPeer::default() });
        self.all.write().insert(node, Arc::clone(&peer));
        self.any.store(true, Ordering::Release);
        peer
    }

    /// Drops the state for a node that is gone.
    pub fn remove(&self, node: NodeNo) {
        let mut all = self.all.write();
        all.remove(&node).into_iter().for_each(|peer| peer.send_queue.close());
        self.any.store(!all.is_empty(), Ordering::Release);
    }

    /// Enqueues a bus message whose sender may outpace the link. Warns and returns false if it is dropped.
    fn offer(node: NodeNo, peer: &BusPeer, bus_message: BusMessage<'_>) -> bool {
        static DROPPED: WarningLimiter = WarningLimiter::new();
        let is_queued = peer.send_queue.add(bus_message, Backpressure::Lossy).is_some();
        if !is_queued && let Some(silent) = DROPPED.may_repeat() {
            tracing::warn!(
                peer = node.0,
                silent,
                "dropping messages for the clients of another node: its send queue is full"
            );
        }
        is_queued
    }

    /// Forwards a message to the peers that may have receivers for it. A sender that waits also gets the peers that
    /// are unresponsive, unless witnesses know of the message's batch.
    pub fn publish(&self, message: Message<'_>, sender: Backpressure, now_ns: u64) -> PendingAcks {
        let (Message { topic, channel, payload, .. }, mut pending) = (message, PendingAcks::default());
        for (node, peer) in &*self.all.read() {
            if let Some(receivers) = peer.receivers(topic, channel, now_ns)
                && let Some(enqueued) = peer.send_queue.add(BusMessage::Message { topic, channel, payload }, sender)
                && sender == Backpressure::Waits
                && (enqueued.ack.is_some() || enqueued.batch > peer.witnessed.load(Ordering::Acquire))
            {
                pending.acks.push(PendingAck { node: *node, enqueued, receivers });
            }
        }
        pending
    }

    /// Number of receivers on responsive peers. `None` if the message need not be sent to any peer.
    pub fn receivers(&self, topic: Topic, channel: &[u8], now_ns: u64) -> Option<u64> {
        let mut sum = None;
        for peer in self.all.read().values() {
            if let Some(receivers) = peer.receivers(topic, channel, now_ns) {
                *sum.get_or_insert(0) += if peer.send_queue.is_unresponsive() { 0 } else { receivers };
            }
        }
        sum
    }

    /// Passes encoded keyspace notifications on to the nodes that may have subscribers for them, or `to_all`. If a
    /// queue is too full for them, its peer is told so, provided that it `knows_gaps`.
    pub(crate) fn send_key_events(&self, events: &[u8], to_all: bool, now_ns: u64, knows_gaps: impl Fn() -> bool) {
        for (node, peer) in &*self.all.read() {
            let is_wanted = to_all || peer.remote_subscriptions.read().wants_key_events(now_ns);
            if is_wanted && !Self::offer(*node, peer, BusMessage::KeyEvents(events)) && knows_gaps() {
                peer.send_queue.report_dropped_events();
            }
        }
    }

    /// The pending acknowledgements for the messages of committed transactions and scripts.
    pub fn committed_messages(&self) -> PendingAcks {
        let mut pending = PendingAcks::default();
        for (node, peer) in &*self.all.read() {
            pending.note(*node, Some(Enqueued { batch: 0, ack: peer.send_queue.commit_ack() }));
        }
        pending
    }

    /// The pending acknowledgements for all that is queued.
    pub fn queued(&self) -> PendingAcks {
        let mut pending = PendingAcks::default();
        for (node, peer) in self.all.read().iter().filter(|(_, peer)| !peer.send_queue.is_empty()) {
            pending.note(*node, peer.send_queue.add(BusMessage::Probe, Backpressure::Waits));
        }
        pending
    }

    /// Sends a bus message to all peers. Its acknowledgement also covers all earlier messages.
    pub fn notify_all(&self, bus_message: BusMessage<'_>) -> PendingAcks {
        let mut pending = PendingAcks::default();
        for (node, peer) in &*self.all.read() {
            pending.note(*node, peer.send_queue.add(bus_message, Backpressure::Waits));
        }
        pending
    }

    /// Sends a bus message to the responsive peers, and returns those that acknowledge it.
    pub(crate) async fn tell_responsive(&self, bus_message: BusMessage<'_>) -> Vec<NodeNo> {
        let mut pending = PendingAcks::default();
        for (node, peer) in self.all.read().iter().filter(|(_, peer)| !peer.send_queue.is_unresponsive()) {
            pending.note(*node, peer.send_queue.add(bus_message, Backpressure::Waits));
        }
        let mut told: Vec<NodeNo> = pending.acks.iter().map(|pending| pending.node).collect();
        let (_, held) = pending.settled().await;
        told.retain(|node| held.iter().all(|pending| pending.node != *node));
        told
    }

    /// Sends a bus message to one peer without waiting for it. False if the peer is unknown, or has no link and is
    /// unresponsive.
    pub fn notify(&self, node: NodeNo, bus_message: BusMessage<'_>) -> bool {
        let Some(peer) = self.get(node) else { return false };
        peer.send_queue.add(bus_message, Backpressure::NoWait);
        peer.is_linked() || !peer.send_queue.is_unresponsive()
    }

    /// Passes a line on to the nodes that have clients in MONITOR.
    pub fn show(&self, line: &[u8]) {
        for (node, peer) in self.all.read().iter().filter(|(_, peer)| peer.remote_subscriptions.read().monitors > 0) {
            Self::offer(*node, peer, BusMessage::Command(line));
        }
    }

    /// Number of subscribers of a name on responsive peers.
    pub fn subscribers(&self, topic: Topic, name: &[u8]) -> u64 {
        let all = self.all.read();
        let responsive = all.values().filter(|peer| !peer.send_queue.is_unresponsive());
        responsive.map(|peer| peer.remote_subscriptions.read().subscribers(topic, name)).sum()
    }

    /// Visits the names of a topic that have subscribers, once for each responsive peer.
    pub fn each_name(&self, topic: Topic, mut visit: impl FnMut(&[u8])) {
        let all = self.all.read();
        let responsive = all.values().filter(|peer| !peer.send_queue.is_unresponsive());
        responsive.for_each(|peer| peer.remote_subscriptions.read().names(topic).for_each(&mut visit));
    }

    /// Whether any peer may have subscribers for keyspace notifications.
    pub fn want_key_events(&self, now_ns: u64) -> bool {
        self.any() && self.all.read().values().any(|peer| peer.remote_subscriptions.read().wants_key_events(now_ns))
    }

    /// Whether any peer has a client in MONITOR.
    pub(crate) fn have_monitors(&self) -> bool {
        self.all.read().values().any(|peer| peer.remote_subscriptions.read().monitors > 0)
    }

    /// Memory used by remote subscriptions and send queues.
    pub fn bytes(&self) -> usize {
        self.all.read().values().map(|peer| peer.remote_subscriptions.read().bytes + peer.send_queue.bytes()).sum()
    }
}
