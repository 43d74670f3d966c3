//! The pub/sub state for each peer: its remote subscriptions and its send queue.
//!
//! A node sends its subscriber counts to every linked peer: the full table when the link is established, then each
//! change before SUBSCRIBE or UNSUBSCRIBE is answered. The publisher's node can therefore route a message and count its
//! receivers locally, even in a script, which cannot wait for a reply (decision 0035).

use super::message::{BusMessage, Message, Topic};
use super::remote_subscriptions::RemoteSubscriptions;
use super::send_queue::{Backpressure, BatchAck, EnqueueResult, SendQueue};
use crate::flow::Flow;
use futures::FutureExt;
use larder_base::ids::NodeNo;
use larder_protocol::ReplyBuffer;
use larder_telemetry::WarningLimiter;
use parking_lot::RwLock;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The state for one peer, for the lifetime of one link.
#[derive(Debug, Default)]
pub struct BusPeer {
    pub send_queue: SendQueue,
    pub(crate) remote_subscriptions: RwLock<RemoteSubscriptions>,
}

impl BusPeer {
    /// Whether the peer has reported any subscription.
    pub fn has_subscribers(&self) -> bool {
        self.remote_subscriptions.read().bytes > 0
    }
}

/// The state for all linked peers.
#[derive(Debug, Default)]
pub struct BusPeers {
    all: RwLock<BTreeMap<NodeNo, Arc<BusPeer>>>,
    any: AtomicBool,
    wants_key_events: AtomicBool,
}

/// Pending acknowledgements of bus messages, each with the number of receivers on its peer.
#[derive(Debug, Default)]
#[must_use]
pub struct PendingAcks {
    acks: SmallVec<(BatchAck, u64), 2>,
}

impl PendingAcks {
    /// Whether there is anything to wait for.
    pub fn is_awaited(&self) -> bool {
        !self.acks.is_empty()
    }

    /// Waits for the peers that respond in time, and returns the number of their receivers.
    pub async fn arrived(self) -> u64 {
        let mut sum = 0;
        for (ack, receivers) in self.acks {
            sum += ack.await.map_or(0, |()| receivers);
        }
        sum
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

    fn note(&mut self, added: EnqueueResult, receivers: u64) {
        if let EnqueueResult::Awaited(ack) = added {
            self.acks.push((ack, receivers));
        }
    }
}

impl BusPeers {
    /// Whether any peer is linked.
    #[inline]
    pub fn any(&self) -> bool {
        self.any.load(Ordering::Acquire)
    }

    /// The node of this number, if there is a link to it.
    pub fn get(&self, node: NodeNo) -> Option<Arc<BusPeer>> {
        self.all.read().get(&node).cloned()
    }

    /// Drops a node's state and replaces it with `peer`, if given.
    pub(crate) fn replace(&self, node: NodeNo, peer: Option<Arc<BusPeer>>) {
        let mut all = self.all.write();
        let before = match peer {
            Some(peer) => all.insert(node, peer),
            None => all.remove(&node),
        };
        self.any.store(!all.is_empty(), Ordering::Release);
        before.into_iter().for_each(|before| before.send_queue.close());
    }

    /// Enqueues a bus message for one peer, and warns if it is dropped.
    fn add(&self, node: NodeNo, peer: &BusPeer, bus_message: BusMessage<'_>, sender: Backpressure) -> EnqueueResult {
        let added = peer.send_queue.add(bus_message, sender);
        if matches!(added, EnqueueResult::Dropped) {
            static DROPPED: WarningLimiter = WarningLimiter::new();
            if let Some(silent) = DROPPED.may_repeat() {
                tracing::warn!(
                    peer = node.0,
                    silent,
                    "dropping messages for the clients of another node: its send queue is full"
                );
            }
        }
        added
    }

    /// Forwards a message to the peers that may have receivers for it.
    pub fn publish(&self, Message { topic, channel, payload, .. }: Message<'_>, sender: Backpressure) -> PendingAcks {
        let mut pending = PendingAcks::default();
        if self.any() {
            for (node, peer) in &*self.all.read() {
                let remote_subscriptions = peer.remote_subscriptions.read();
                let receivers = remote_subscriptions.receivers(topic, channel);
                if receivers > 0 || !remote_subscriptions.is_complete {
                    pending.note(
                        self.add(*node, peer, BusMessage::Message { topic, channel, payload }, sender),
                        receivers,
                    );
                }
            }
        }
        pending
    }

    /// Number of receivers on responsive peers. `None` if the message need not be sent to any peer.
    pub fn receivers(&self, topic: Topic, channel: &[u8]) -> Option<u64> {
        let mut sum = None;
        for peer in self.all.read().values() {
            let remote_subscriptions = peer.remote_subscriptions.read();
            let receivers = remote_subscriptions.receivers(topic, channel);
            if receivers > 0 || !remote_subscriptions.is_complete {
                *sum.get_or_insert(0) += if peer.send_queue.is_unresponsive() { 0 } else { receivers };
            }
        }
        sum
    }

    /// Passes encoded keyspace notifications on to the nodes that have subscribers for them, or `to_all`.
    pub(crate) fn send_key_events(&self, events: &[u8], to_all: bool) {
        for (node, peer) in &*self.all.read() {
            if to_all || peer.remote_subscriptions.read().wants_key_events() {
                self.add(*node, peer, BusMessage::KeyEvents(events), Backpressure::Lossy);
            }
        }
    }

    /// The pending acknowledgements for the messages of committed transactions and scripts.
    pub fn committed_messages(&self) -> PendingAcks {
        PendingAcks {
            acks: self.all.read().values().filter_map(|peer| Some((peer.send_queue.commit_ack()?, 0))).collect(),
        }
    }

    /// Broadcasts a change of this node's subscribers or monitors. Its acknowledgement also covers all earlier
    /// messages.
    pub fn notify_all(&self, bus_message: BusMessage<'_>) -> PendingAcks {
        let mut pending = PendingAcks::default();
        for (node, peer) in &*self.all.read() {
            pending.note(self.add(*node, peer, bus_message, Backpressure::Waits), 0);
        }
        pending
    }

    /// Sends a bus message to one peer without waiting for it. False if there is no link.
    pub fn notify(&self, node: NodeNo, bus_message: BusMessage<'_>) -> bool {
        self.get(node).map(|peer| self.add(node, &peer, bus_message, Backpressure::NoWait)).is_some()
    }

    /// Passes a line on to the nodes that have clients in MONITOR.
    pub fn show(&self, line: &[u8]) {
        for (node, peer) in self.all.read().iter().filter(|(_, peer)| peer.remote_subscriptions.read().monitors > 0) {
            self.add(*node, peer, BusMessage::Command(line), Backpressure::Lossy);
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
    #[inline]
    pub fn want_key_events(&self) -> bool {
        self.wants_key_events.load(Ordering::Acquire)
    }

    /// Recomputes the summary flags after a peer or its subscriptions have changed. Returns whether any peer has a
    /// client in MONITOR.
    pub(crate) fn refresh_summary(&self) -> bool {
        // Stored under the write lock, so that the latest result wins.
        let all = self.all.write();
        let wants = all.values().any(|peer| peer.remote_subscriptions.read().wants_key_events());
        self.wants_key_events.store(wants, Ordering::Release);
        all.values().any(|peer| peer.remote_subscriptions.read().monitors > 0)
    }

    /// Memory used by remote subscriptions and send queues.
    pub fn bytes(&self) -> usize {
        self.all.read().values().map(|peer| peer.remote_subscriptions.read().bytes + peer.send_queue.bytes()).sum()
    }
}
