//! Transport of the cluster bus: carries bus messages and requests between nodes. `larder_engine::bus` defines them.

use super::addresses::PeerLinks;
use super::service;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, join_all, ready};
use larder_base::env::Env;
use larder_base::ids::NodeNo;
use larder_engine::bus::message::BusMessage;
use larder_engine::bus::peers::BusPeer;
use larder_engine::bus::request::PeerRequest;
use larder_engine::bus::send_queue::Backpressure;
use larder_engine::node::NodePort;
use larder_engine::services::{bus_receiver, exchange, watchdog};
use larder_peer::CallError;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::mpsc;

/// Maximum interval between batches to a node with subscribers, so that they stop being counted if the node hangs.
const PROBE_PERIOD: Duration = Duration::from_secs(1);
/// How long a client waits for a node that does not answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout grows by 1 ms for this many bytes, the throughput of a 100 Mbit/s link.
const BYTES_PER_MS: usize = 10_000;
/// A batch is awaited for as long as its link lasts; otherwise the next one could overtake it.
const BATCH_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);
/// Maximum backlog for an unresponsive node. Beyond it, no requests are sent to that node.
const UNSENT_BYTES_MAX: usize = 32 * 1024 * 1024;

/// A newly connected node.
type NewPeer = (NodeNo, Arc<BusPeer>);

/// A member's endpoint of the cluster bus.
pub struct Messages {
    links: Arc<dyn PeerLinks>,
    env: Env,
    /// Set once the node serves clients.
    node: OnceLock<Weak<dyn NodePort>>,
    /// Passes newly connected nodes to the task that drains their send queues. Locked while the queues are replaced.
    new_peers: Mutex<Option<mpsc::UnboundedSender<NewPeer>>>,
    /// Nodes that have timed out. They still get requests, but callers do not wait for them until they reply again.
    unresponsive: Mutex<BTreeSet<NodeNo>>,
    /// Held while a batch is applied, so that the first batch of a new link does not overtake the last one of the old
    /// link.
    receiver_lock: tokio::sync::Mutex<()>,
    link_changes: AtomicU64,
}

impl Messages {
    pub(crate) fn new(links: Arc<dyn PeerLinks>, env: Env) -> Arc<Self> {
        Arc::new(Self {
            links,
            env,
            node: OnceLock::new(),
            new_peers: Mutex::default(),
            unresponsive: Mutex::default(),
            receiver_lock: tokio::sync::Mutex::default(),
            link_changes: AtomicU64::new(0),
        })
    }

    /// Starts serving the bus for the clients of `node`. Returns the task that spawns the senders, which must run on
    /// the core of the links.
    pub fn serve(self: &Arc<Self>, node: &Arc<dyn NodePort>) -> impl Future<Output = ()> + use<> {
        let (sender, mut connected) = mpsc::unbounded_channel();
        let mut new_peers = self.new_peers.lock();
        let _ = self.node.set(Arc::downgrade(node));
        for other in self.links.connected() {
            let peer = bus_receiver::link_made(node.clients(), other);
            // The messages that the peer has sent so far were dropped.
            bus_receiver::ask_for_table(&peer);
            let _ = sender.send((other, peer));
        }
        *new_peers = Some(sender);
        let this = Arc::clone(self);
        async move {
            while let Some((other, peer)) = connected.recv().await {
                (this.env.spawn)(Box::pin(Arc::clone(&this).send_queue(other, peer)));
            }
        }
    }

    fn node(&self) -> Option<Arc<dyn NodePort>> {
        self.node.get()?.upgrade()
    }

    /// To be called when a link to a node was made or lost, before anything is read from a new one.
    pub fn link_changed(&self, other: NodeNo) {
        self.link_changes.fetch_add(1, Ordering::Relaxed);
        let new_peers = self.new_peers.lock();
        let (Some(new_peers), Some(node)) = (&*new_peers, self.node()) else { return };
        match self.links.is_connected(other) {
            true => drop(new_peers.send((other, bus_receiver::link_made(node.clients(), other)))),
            false => bus_receiver::link_lost(node.clients(), other),
        }
    }

    /// Drains the send queue for a node, batch by batch, until the link closes.
    async fn send_queue(self: Arc<Self>, to: NodeNo, peer: Arc<BusPeer>) {
        loop {
            match self.env.timeout((self.env.until_timer_tick)(PROBE_PERIOD), peer.send_queue.wait_for_batch()).await {
                Some(true) => {}
                Some(false) => return,
                None if peer.has_subscribers() => drop(peer.send_queue.add(BusMessage::Probe, Backpressure::NoWait)),
                None => continue,
            }
            // Let runnable connections add their messages to the batch.
            tokio::task::yield_now().await;
            let Some((batch, mut done)) = peer.send_queue.take() else { continue };
            let timeout = ANSWER_TIMEOUT + Duration::from_millis((batch.len() / BYTES_PER_MS) as u64);
            let mut call = self.links.call(to, service::MESSAGES, batch, BATCH_TIMEOUT);
            let answer = match self.env.timeout(timeout, &mut call).await {
                Some(answer) => answer,
                None => {
                    done = None;
                    peer.send_queue.mark_unresponsive();
                    call.await
                }
            };
            match (answer, done) {
                (Ok(_), Some(done)) => drop(done.send(())),
                (Ok(_), None) => {}
                (Err(_), _) => peer.send_queue.count_loss(),
            }
            if peer.send_queue.acknowledge()
                && let Some(node) = self.node()
            {
                bus_receiver::send_table(node.clients(), &peer);
            }
        }
    }

    /// Sends a request to all nodes that there is a link to. Returns their replies; `None` if there is no link.
    pub fn ask_others(self: &Arc<Self>, request: &PeerRequest) -> Option<BoxFuture<'static, Vec<Bytes>>> {
        let (this, nodes) = (Arc::clone(self), self.links.connected());
        if nodes.is_empty() {
            return None;
        }
        let request = request.encode();
        Some(Box::pin(async move {
            let replies = nodes.into_iter().map(|node| this.ask(node, request.clone()));
            join_all(replies).await.into_iter().flatten().collect()
        }))
    }

    async fn ask(self: &Arc<Self>, node: NodeNo, request: Bytes) -> Option<Bytes> {
        if self.unresponsive.lock().contains(&node) {
            if self.links.unsent_bytes(node) < UNSENT_BYTES_MAX {
                let this = Arc::clone(self);
                let mut call = Box::pin(async move {
                    let answer = this.links.call(node, service::MESSAGES, request, ANSWER_TIMEOUT).await;
                    if answer != Err(CallError::Timeout) && this.unresponsive.lock().remove(&node) {
                        this.link_changes.fetch_add(1, Ordering::Relaxed);
                    }
                });
                // Sent at once, so that the next request does not overtake it.
                if (&mut call).now_or_never().is_none() {
                    (self.env.spawn)(call);
                }
            }
            return None;
        }
        match self.links.call(node, service::MESSAGES, request, ANSWER_TIMEOUT).await {
            Ok(reply) => Some(reply),
            Err(CallError::Timeout) => {
                self.unresponsive.lock().insert(node);
                None
            }
            Err(CallError::NotSent | CallError::Lost) => None,
        }
    }

    /// Answers a request of another node. Everything except batches is executed before this returns, and so in link
    /// order.
    pub fn answer(self: &Arc<Self>, from: NodeNo, request: Bytes) -> BoxFuture<'static, Bytes> {
        let (Some(node), Some(request)) = (self.node(), PeerRequest::decode(request)) else {
            return Box::pin(ready(Bytes::new()));
        };
        let peer = node.clients().other_nodes.get(from).unwrap_or_default();
        match request {
            PeerRequest::Batch(messages) => {
                let this = Arc::clone(self);
                Box::pin(async move {
                    let _alone = this.receiver_lock.lock().await;
                    bus_receiver::receive(&*node, from, &peer, &messages).await;
                    Bytes::from_static(&[1])
                })
            }
            PeerRequest::WatchdogPoll => Box::pin(ready(watchdog::answer(&*node, &peer))),
            request => Box::pin(ready(exchange::answer(&*node, request))),
        }
    }

    /// Counts link changes: a link came up or went down, or an unresponsive node replied again.
    pub fn link_changes(&self) -> u64 {
        self.link_changes.load(Ordering::Relaxed)
    }
}
