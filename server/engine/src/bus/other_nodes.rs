//! The pub/sub state for each peer: its remote subscriptions and its send queue.
//!
//! A node sends its subscriber counts to every linked peer: the full table when the link is established, then each
//! change before SUBSCRIBE or UNSUBSCRIBE is answered. The publisher's node can therefore route a message and count its
//! receivers locally, even in a script, which cannot wait for a reply (decision 0035).

use super::audience::Audience;
use super::feed::{Added, Feed, Receipt, Sender};
use super::news::News;
use crate::node::Flow;
use crate::pubsub::subscriptions::{Message, Topic};
use futures::FutureExt;
use larder_base::ids::NodeNo;
use larder_base::level::Level;
use larder_protocol::ReplyBuffer;
use larder_telemetry::WarningLimiter;
use parking_lot::RwLock;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The state for one peer, for the lifetime of one link.
#[derive(Debug, Default)]
pub struct OtherNode {
    pub feed: Feed,
    pub(super) audience: RwLock<Audience>,
}

impl OtherNode {
    /// Whether the peer has reported any subscription.
    pub fn has_subscribers(&self) -> bool {
        self.audience.read().bytes > 0
    }
}

/// The state for all linked peers.
#[derive(Debug, Default)]
pub struct OtherNodes {
    all: RwLock<BTreeMap<NodeNo, Arc<OtherNode>>>,
    any: AtomicBool,
    wants_key_events: AtomicBool,
    dropped: AtomicU64,
}

/// Pending acknowledgements of bus messages, each with the number of receivers on its peer.
#[derive(Debug, Default)]
#[must_use]
pub struct Told {
    receipts: SmallVec<[(Receipt, u64); 2]>,
}

impl Told {
    /// Whether there is anything to wait for.
    pub fn is_awaited(&self) -> bool {
        !self.receipts.is_empty()
    }

    /// Waits for the peers that respond in time, and returns the number of their receivers.
    pub async fn arrived(self) -> u64 {
        let mut sum = 0;
        for (receipt, receivers) in self.receipts {
            sum += receipt.await.map_or(0, |()| receivers);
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

    fn note(&mut self, added: Added, receivers: u64) {
        if let Added::Awaited(receipt) = added {
            self.receipts.push((receipt, receivers));
        }
    }
}

impl OtherNodes {
    /// Whether any peer is linked.
    #[inline]
    pub fn any(&self) -> bool {
        self.any.load(Ordering::Acquire)
    }

    /// The node of this number, if there is a link to it.
    pub fn get(&self, node: NodeNo) -> Option<Arc<OtherNode>> {
        self.all.read().get(&node).cloned()
    }

    /// Drops a node's state and replaces it with `peer`, if given.
    pub(super) fn replace(&self, node: NodeNo, peer: Option<Arc<OtherNode>>) {
        let mut all = self.all.write();
        let before = match peer {
            Some(peer) => all.insert(node, peer),
            None => all.remove(&node),
        };
        self.any.store(!all.is_empty(), Ordering::Release);
        before.into_iter().for_each(|before| before.feed.close());
    }

    /// Enqueues a bus message for one peer, and counts it if it is dropped.
    fn add(&self, (node, peer): (NodeNo, &OtherNode), news: News<'_>, sender: Sender) -> Added {
        let added = peer.feed.add(news, sender);
        if matches!(added, Added::Dropped) {
            self.dropped.fetch_add(1, Ordering::Relaxed);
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

    /// Number of bus messages dropped because a send queue was full.
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    /// Forwards a message to the peers that may have receivers for it.
    pub fn publish(&self, Message { topic, channel, payload, .. }: Message<'_>, sender: Sender) -> Told {
        let mut told = Told::default();
        if self.any() {
            for (node, peer) in &*self.all.read() {
                let audience = peer.audience.read();
                let receivers = audience.receivers(topic, channel);
                if receivers > 0 || !audience.is_complete {
                    told.note(self.add((*node, peer), News::Message { topic, channel, payload }, sender), receivers);
                }
            }
        }
        told
    }

    /// Number of receivers on responsive peers. `None` if the message need not be sent to any peer.
    pub fn receivers(&self, topic: Topic, channel: &[u8]) -> Option<u64> {
        let mut sum = None;
        for peer in self.all.read().values() {
            let audience = peer.audience.read();
            let receivers = audience.receivers(topic, channel);
            if receivers > 0 || !audience.is_complete {
                *sum.get_or_insert(0) += if peer.feed.is_silent() { 0 } else { receivers };
            }
        }
        sum
    }

    /// Passes encoded keyspace notifications on to the nodes that have subscribers for them, or `to_all`.
    pub(crate) fn send_key_events(&self, events: &[u8], to_all: bool, level: Level) {
        let news = if level >= Level::TRANSACTIONAL_MESSAGES {
            News::KeyEvents(events)
        } else {
            News::LegacyKeyEvents(events)
        };
        for (node, peer) in &*self.all.read() {
            if to_all || peer.audience.read().wants_key_events() {
                self.add((*node, peer), news, Sender::Floods);
            }
        }
    }

    /// The pending acknowledgements for the messages of committed transactions and scripts.
    pub fn committed_messages(&self) -> Told {
        Told { receipts: self.all.read().values().filter_map(|peer| Some((peer.feed.of_commits()?, 0))).collect() }
    }

    /// Broadcasts a change of this node's subscribers or monitors. Its acknowledgement also covers all earlier
    /// messages.
    pub fn tell_all(&self, news: News<'_>) -> Told {
        let mut told = Told::default();
        for (node, peer) in &*self.all.read() {
            told.note(self.add((*node, peer), news, Sender::Waits), 0);
        }
        told
    }

    /// Sends a bus message to one peer without waiting for it. False if there is no link.
    pub fn tell(&self, node: NodeNo, news: News<'_>) -> bool {
        self.get(node).map(|peer| self.add((node, &peer), news, Sender::GoesOn)).is_some()
    }

    /// Passes a line on to the nodes that have clients in MONITOR.
    pub fn show(&self, line: &[u8]) {
        for (node, peer) in self.all.read().iter().filter(|(_, peer)| peer.audience.read().monitors > 0) {
            self.add((*node, peer), News::Command(line), Sender::Floods);
        }
    }

    /// Number of subscribers of a name at the nodes that answer.
    pub fn subscribers(&self, topic: Topic, name: &[u8]) -> u64 {
        let all = self.all.read();
        let answering = all.values().filter(|peer| !peer.feed.is_silent());
        answering.map(|peer| peer.audience.read().subscribers(topic, name)).sum()
    }

    /// Visits the names of a topic that have subscribers, once for each node that answers.
    pub fn each_name(&self, topic: Topic, mut visit: impl FnMut(&[u8])) {
        let all = self.all.read();
        let answering = all.values().filter(|peer| !peer.feed.is_silent());
        answering.for_each(|peer| peer.audience.read().names(topic).for_each(&mut visit));
    }

    /// Whether any peer may have subscribers for keyspace notifications.
    #[inline]
    pub fn want_key_events(&self) -> bool {
        self.wants_key_events.load(Ordering::Acquire)
    }

    /// Recomputes the summary flags after a peer or its subscriptions have changed. Returns whether any peer has a
    /// client in MONITOR.
    pub(super) fn sum_up(&self) -> bool {
        // Stored under the write lock, so that the latest result wins.
        let all = self.all.write();
        let wants = all.values().any(|peer| peer.audience.read().wants_key_events());
        self.wants_key_events.store(wants, Ordering::Release);
        all.values().any(|peer| peer.audience.read().monitors > 0)
    }

    /// Memory used by remote subscriptions and send queues.
    pub fn bytes(&self) -> usize {
        self.all.read().values().map(|peer| peer.audience.read().bytes + peer.feed.bytes()).sum()
    }
}
