//! The cluster bus, which carries pub/sub and invalidations. A link is a stream: requests arrive in the order in which
//! they were sent, or the link is lost with them, which both of its ends notice.

use super::network::{Network, chance};
use super::runtime::{ENV, Sim, ms, sleep, spawn_on};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use larder_base::ids::NodeNo;
use larder_cluster::rpc::service;
use larder_peer::CallError;
use openraft::AsyncRuntime;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedMutexGuard, oneshot};

/// Messages lost with their link even without faults, per thousand. The link reconnects at once. Single-byte queries
/// are spared, because their sender would notice the loss by itself.
const LOST_PERMILLE: u32 = 20;

/// One direction of a link. Locked while a message is in flight.
type Way = Arc<tokio::sync::Mutex<()>>;

/// The turn of a message among those that go the same way.
type Turn = BoxFuture<'static, OwnedMutexGuard<()>>;

#[derive(Default)]
pub(super) struct Streams {
    /// The ways from one node to another.
    ways: Mutex<BTreeMap<(NodeNo, NodeNo), Way>>,
    /// The pairs of nodes that had a link at the last inspection.
    linked: Mutex<BTreeSet<(NodeNo, NodeNo)>>,
}

impl Streams {
    /// Queues up behind what was sent before.
    fn queue(&self, from: NodeNo, to: NodeNo) -> Turn {
        let way = Arc::clone(self.ways.lock().entry((from, to)).or_default());
        let mut turn = Box::pin(way.lock_owned());
        match (&mut turn).now_or_never() {
            Some(turn) => Box::pin(ready(turn)),
            None => turn,
        }
    }
}

impl Network {
    /// Like [`Network::call`]. The request is on its way after the first poll.
    pub(super) async fn call_in_order(
        self: Arc<Self>,
        from: NodeNo,
        to: NodeNo,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        let turn = self.streams.queue(from, to);
        let (done, answer) = oneshot::channel();
        spawn_on(ENV, async move {
            let _ = done.send(self.carry(from, to, body, turn).await);
        });
        match Sim::timeout(timeout, answer).await {
            Ok(answer) => answer.unwrap_or(Err(CallError::Lost)),
            Err(_) => Err(CallError::Timeout),
        }
    }

    async fn carry(&self, from: NodeNo, to: NodeNo, body: Bytes, turn: Turn) -> Result<Bytes, CallError> {
        self.counters.messages.add(1);
        if !self.is_linked(from, to) {
            sleep(ms(2)).await;
            return Err(CallError::NotSent);
        }
        let sending = turn.await;
        self.arrive(from, to).await?;
        if body.len() > 1 && chance(LOST_PERMILLE) {
            self.lose_link(from, to);
            return Err(CallError::Lost);
        }
        // Nothing else is read from the link before this is answered.
        let answer = self.deliver(from, to, service::MESSAGES, body).ok_or(CallError::Lost)?.await;
        drop(sending);
        let answer = answer.map_err(|_| CallError::Lost)?;
        let _answering = self.streams.queue(to, from).await;
        self.arrive(to, from).await?;
        Ok(answer)
    }

    async fn arrive(&self, from: NodeNo, to: NodeNo) -> Result<(), CallError> {
        sleep(self.delay()).await;
        while self.is_suspended(to) {
            sleep(ms(5)).await;
        }
        if self.passes(from, to) {
            return Ok(());
        }
        self.lose_link(from, to);
        Err(CallError::Lost)
    }

    /// Drops a link and reconnects it.
    pub(super) fn lose_link(&self, one: NodeNo, other: NodeNo) {
        self.judge.note(|| format!("the link between {one} and {other} has changed"));
        self.notify_link_change(one, other);
        self.notify_link_change(other, one);
    }

    fn notify_link_change(&self, to: NodeNo, other: NodeNo) {
        if let Some(node) = self.node(to) {
            node.member.messages.link_changed(other);
        }
    }

    /// Notifies nodes of links that came up or went down.
    pub(super) fn note_links(&self) {
        let nodes: Vec<NodeNo> = self.nodes().iter().map(|node| node.member.me.node).collect();
        let pairs = nodes.iter().flat_map(|one| nodes.iter().map(|other| (*one, *other)));
        let now: BTreeSet<_> = pairs.filter(|(one, other)| one < other && self.is_linked(*one, *other)).collect();
        let before = std::mem::replace(&mut *self.streams.linked.lock(), now.clone());
        before.symmetric_difference(&now).for_each(|(one, other)| self.lose_link(*one, *other));
    }
}
