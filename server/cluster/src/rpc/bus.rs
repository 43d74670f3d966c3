//! Transport of the cluster bus: carries bus messages and requests between nodes. `larder_engine::bus` defines them.

use super::addresses::PeerLinks;
use super::service;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, join_all, ready};
use larder_base::env::Env;
use larder_base::ids::NodeNo;
use larder_base::planted::{Bug, planted};
use larder_engine::bus::message::BusMessage;
use larder_engine::bus::peers::{BusPeer, TABLE_LEASE_WAIT};
use larder_engine::bus::request::PeerRequest;
use larder_engine::bus::send_queue::{Backpressure, Request, SendQueue};
use larder_engine::node::NodePort;
use larder_engine::services::{bus_receiver, exchange, gaps, watchdog};
use larder_peer::CallError;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::mpsc;

/// Maximum interval between batches while either node has subscribers, so that a node that hangs is noticed.
const PROBE_PERIOD: Duration = Duration::from_secs(1);
/// How long a client waits for a node that does not answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// A batch is late after this time. Its senders are released when the receiver's table lease has ended, too.
const LATE_AFTER: Duration = ANSWER_TIMEOUT.saturating_sub(TABLE_LEASE_WAIT);
/// The longest pause before a batch that has failed is sent again. A new link or a batch of the receiver ends it.
const RESEND_PAUSE: Duration = Duration::from_millis(250);
/// The replies to a batch that was processed. A node that does not serve yet sends an empty one.
const WITH_TABLE_LEASE: &[u8] = &[1];
const WITHOUT_TABLE_LEASE: &[u8] = &[2];
/// The timeout grows by 1 ms for this many bytes, the throughput of a 100 Mbit/s link.
const BYTES_PER_MS: usize = 10_000;
/// A batch is awaited for as long as its link lasts; otherwise the next one could overtake it.
const BATCH_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);
/// Maximum backlog for an unresponsive node. Beyond it, no requests are sent to that node.
const UNSENT_BYTES_MAX: usize = 32 * 1024 * 1024;

/// A node for which a send queue was just created.
type NewPeer = (NodeNo, Arc<BusPeer>);

/// A member's endpoint of the cluster bus.
pub struct Messages {
    links: Arc<dyn PeerLinks>,
    env: Env,
    /// Set once the node serves clients.
    node: OnceLock<Weak<dyn NodePort>>,
    /// Passes new peers to the task that drains their send queues. Locked while peers are added or removed.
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

    /// Starts serving the bus for the clients of `node`. Returns the task that spawns the senders and runs the gap
    /// detector, which must run on the core of the links.
    pub fn serve(self: &Arc<Self>, node: &Arc<dyn NodePort>) -> impl Future<Output = ()> + use<> {
        let (sender, mut added) = mpsc::unbounded_channel();
        let mut new_peers = self.new_peers.lock();
        let _ = self.node.set(Arc::downgrade(node));
        self.update_peers(&**node, &sender, None);
        // A node of the previous release does not repeat the batches that it has sent so far.
        node.clients().other_nodes.list().iter().for_each(|(_, peer)| bus_receiver::ask_for_table(peer));
        *new_peers = Some(sender);
        let this = Arc::clone(self);
        async move {
            let (mut detector, mut round) = (gaps::Detector::default(), (this.env.sleep)(gaps::ROUND));
            loop {
                tokio::select! {
                    biased;
                    Some((other, peer)) = added.recv() => {
                        (this.env.spawn)(Box::pin(Arc::clone(&this).send_queue(other, peer)));
                    }
                    () = &mut round => {
                        let Some(node) = this.node() else { return };
                        if let Some(new_peers) = &*this.new_peers.lock() {
                            this.update_peers(&*node, new_peers, Some((this.env.boot_ns)()));
                        }
                        detector.round(&node);
                        round = (this.env.sleep)((this.env.until_timer_tick)(gaps::ROUND));
                    }
                }
            }
        }
    }

    fn node(&self) -> Option<Arc<dyn NodePort>> {
        self.node.get()?.upgrade()
    }

    /// Keeps a send queue for each other node that is a member or linked. Returns the nodes that were added. These
    /// have missed the messages of this node, if it has `served_until_ns`.
    fn update_peers(
        &self,
        node: &dyn NodePort,
        new_peers: &mpsc::UnboundedSender<NewPeer>,
        served_until_ns: Option<u64>,
    ) -> BTreeSet<NodeNo> {
        let (topology, clients) = (node.topology(), node.clients());
        let members = topology.nodes.iter().filter(|other| other.no != topology.me && !other.state.is_gone());
        let mut wanted: BTreeSet<NodeNo> = members.map(|other| other.no).chain(self.links.connected()).collect();
        for (other, peer) in clients.other_nodes.list() {
            if !wanted.remove(&other) {
                bus_receiver::link_changed(clients, &peer, false);
                gaps::remove_peer(node, other, &peer);
            }
        }
        for other in &wanted {
            let peer = clients.other_nodes.add(*other, SendQueue::new((self.env.random)(), served_until_ns));
            bus_receiver::link_changed(clients, &peer, self.links.is_connected(*other));
            let _ = new_peers.send((*other, peer));
        }
        wanted
    }

    /// To be called when a link to a node was made or lost, before anything is read from a new one.
    pub fn link_changed(&self, other: NodeNo) {
        self.link_changes.fetch_add(1, Ordering::Relaxed);
        let new_peers = self.new_peers.lock();
        let (Some(new_peers), Some(node)) = (&*new_peers, self.node()) else { return };
        if !self.update_peers(&*node, new_peers, Some((self.env.boot_ns)())).contains(&other)
            && let Some(peer) = node.clients().other_nodes.get(other)
        {
            bus_receiver::link_changed(node.clients(), &peer, self.links.is_connected(other));
        }
    }

    /// Sends the other nodes what is queued for them, and a goodbye. Call it once clients and replicas have stopped.
    pub async fn stop(&self) {
        if let Some(node) = self.node() {
            gaps::say_goodbye(&*node).await;
        }
    }

    /// Drains the send queue for a node, batch by batch, until it is closed.
    async fn send_queue(self: Arc<Self>, to: NodeNo, peer: Arc<BusPeer>) {
        let queue = &peer.send_queue;
        let is_watched = |node: Arc<dyn NodePort>| {
            peer.has_subscribers() || !node.clients().subscriptions.is_empty() || node.clients().gaps.has_committed()
        };
        loop {
            match self.env.timeout((self.env.until_timer_tick)(PROBE_PERIOD), queue.wait_for_batch()).await {
                Some(true) => {}
                Some(false) => return,
                None if self.node().is_some_and(is_watched) => drop(queue.add(BusMessage::Probe, Backpressure::NoWait)),
                None => continue,
            }
            // Let runnable connections add their messages to the batch.
            tokio::task::yield_now().await;
            let Some(request) = queue.first((self.env.boot_ns)()) else { continue };
            let late_after = LATE_AFTER + Duration::from_millis((request.bytes.len() / BYTES_PER_MS) as u64);
            let mut attempt = pin!(self.send_batch(to, &peer, request));
            let in_time = self.env.timeout(late_after, &mut attempt).await;
            if in_time == Some(true) {
                continue;
            }
            queue.mark_late();
            let mut retries = pin!(async {
                let mut is_done = in_time.is_none() && attempt.await;
                while !is_done {
                    self.env.timeout(RESEND_PAUSE, queue.woken()).await;
                    let Some(request) = queue.first((self.env.boot_ns)()) else { return };
                    is_done = self.send_batch(to, &peer, request).await;
                }
            });
            let has_stopped = peer.inbound.lock().has_stopped && !peer.is_linked();
            if has_stopped || self.env.timeout(TABLE_LEASE_WAIT, &mut retries).await.is_none() {
                queue.mark_unresponsive();
                retries.await;
            }
        }
    }

    /// Sends a request of a send queue once. Returns whether the peer has processed it.
    async fn send_batch(&self, to: NodeNo, peer: &BusPeer, request: Request) -> bool {
        let is_numbered = self.node().is_some_and(|node| gaps::are_reported(&*node));
        let (number, sent_ns) = (request.number, (self.env.boot_ns)());
        let bytes = if is_numbered { request.bytes } else { request.unnumbered() };
        match self.links.call(to, service::MESSAGES, bytes, BATCH_TIMEOUT).await {
            Ok(reply) if !reply.is_empty() => {
                if reply == WITH_TABLE_LEASE {
                    peer.renew_table_lease(sent_ns);
                }
                if peer.send_queue.acknowledge(number)
                    && let Some(node) = self.node()
                {
                    bus_receiver::send_table(node.clients(), peer);
                }
                return true;
            }
            Ok(_) | Err(CallError::NotSent) => {}
            Err(_) if is_numbered && !planted(Bug::LostBatchIsNotResent) => {}
            Err(_) => peer.send_queue.abandon(number),
        }
        false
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
        let peer = node.clients().other_nodes.get(from);
        match (request, peer) {
            (PeerRequest::Batch(_) | PeerRequest::WatchdogPoll, None) => Box::pin(ready(Bytes::new())),
            (PeerRequest::Batch(messages), Some(peer)) => {
                let this = Arc::clone(self);
                Box::pin(async move {
                    let _alone = this.receiver_lock.lock().await;
                    bus_receiver::receive(&*node, from, &peer, &messages).await;
                    let grants = peer.send_queue.grants_table_lease();
                    Bytes::from_static(if grants { WITH_TABLE_LEASE } else { WITHOUT_TABLE_LEASE })
                })
            }
            (PeerRequest::WatchdogPoll, Some(peer)) => Box::pin(watchdog::answer(node, peer)),
            (request, _) => Box::pin(ready(exchange::answer(&*node, request))),
        }
    }

    /// Counts link changes: a link came up or went down, or an unresponsive node replied again.
    pub fn link_changes(&self) -> u64 {
        self.link_changes.load(Ordering::Relaxed)
    }
}
