//! Hang detector: finds nodes that are connected but do not respond.
//!
//! Usually another node soon takes over the partitions of a hung leader. If none can, because the majority is gone,
//! clients must still get an error. So a request that has waited long probes the node. While the probe fails, nothing
//! is sent to that node.

use super::forwarder::Forwarder;
use crate::rpc::service;
use bytes::Bytes;
use larder_base::ids::NodeNo;
use larder_peer::{CallError, Path, Urgency};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How long a request waits before it probes the node.
const PATIENCE: Duration = Duration::from_secs(1);
/// Probe timeout: longer than a busy machine stalls a process.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause between probes of a hung node.
const PAUSE: Duration = Duration::from_millis(50);

/// The nodes that have failed a probe.
#[derive(Default)]
pub(crate) struct HungNodes {
    any: AtomicBool,
    nodes: Mutex<BTreeSet<NodeNo>>,
}

impl HungNodes {
    #[inline]
    pub fn has(&self, node: NodeNo) -> bool {
        self.any.load(Ordering::Acquire) && self.nodes.lock().contains(&node)
    }

    /// Marks a node as hung. Returns false if it already was.
    fn add(&self, node: NodeNo) -> bool {
        let mut nodes = self.nodes.lock();
        self.any.store(true, Ordering::Release);
        nodes.insert(node)
    }

    fn remove(&self, node: NodeNo) {
        let mut nodes = self.nodes.lock();
        nodes.remove(&node);
        self.any.store(!nodes.is_empty(), Ordering::Release);
    }
}

impl Forwarder {
    /// Resolves when a node is found to hang. The request has `waited` already.
    pub(super) async fn until_hung(self: &Arc<Self>, node: NodeNo, mut waited: Duration) {
        loop {
            (self.env.sleep)(PATIENCE.saturating_sub(std::mem::take(&mut waited))).await;
            if self.hung.has(node) {
                return;
            }
            if !self.answers(node).await {
                if self.hung.add(node) {
                    (self.env.spawn)(Box::pin(Arc::clone(self).until_responsive(node)));
                }
                return;
            }
        }
    }

    async fn until_responsive(self: Arc<Self>, node: NodeNo) {
        while !self.answers(node).await {
            (self.env.sleep)(PAUSE).await;
        }
        self.hung.remove(node);
    }

    /// Probes a node with a clock request. A disconnected node does not count as hung: requests to it fail at once.
    async fn answers(&self, node: NodeNo) -> bool {
        let connection = self.links.connection(node, Path::Main);
        match connection.and_then(|it| it.call(service::CLOCK, &Bytes::new(), Urgency::Now, ANSWER_TIMEOUT)) {
            Ok(call) => call.await != Err(CallError::Timeout),
            Err(_) => true,
        }
    }
}
