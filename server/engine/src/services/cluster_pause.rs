//! CLIENT PAUSE across nodes: exchanges the state of the pause, and waits for the writes in flight.

use crate::bus::request::{ClusterPause, PeerRequest};
use crate::client::PortKind;
use crate::client::pause::PauseKind;
use crate::node::NodePort;
use bytes::{Buf, BufMut, Bytes};
use futures::future::OptionFuture;
use larder_base::ids::NodeNo;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// How long CLIENT PAUSE waits for writes that were admitted before it, and how often it checks on them.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
const DRAIN_PERIOD: Duration = Duration::from_millis(2);
/// How often a node checks for new links.
const LINK_PERIOD: Duration = Duration::from_millis(100);

/// Whether a pause that is requested at this port holds the whole cluster.
fn is_everywhere(port: PortKind) -> bool {
    port == PortKind::Client
}

/// Exchanges the state with the nodes that can be reached. Returns whether writes may be in flight: at one of them, or
/// at a leader that has not answered.
pub async fn synchronize(node: &dyn NodePort) -> bool {
    let pause = &node.clients().pause;
    let replies = OptionFuture::from(node.ask_other_nodes(&PeerRequest::Pause(pause.cluster_state()))).await;
    let read = |mut reply: Bytes| {
        pause.merge(ClusterPause::read(&mut reply)?);
        // A node of the previous release does not name itself.
        Some((reply.try_get_u64_le().ok()?, reply.try_get_u32_le().ok().map(NodeNo)))
    };
    let (writers, nodes): (Vec<u64>, Vec<_>) = replies.into_iter().flatten().filter_map(read).unzip();
    let topology = node.topology();
    let has_answered = |leader| leader == topology.me || nodes.iter().any(|node| node.is_none_or(|it| it == leader));
    writers.iter().any(|count| *count > 0) || !topology.owners.iter().filter_map(|it| it.leader).all(has_answered)
}

/// Merges the state that a peer has sent, and returns the reply for its [`synchronize`].
pub fn merge_and_report(node: &dyn NodePort, theirs: ClusterPause) -> Bytes {
    let (pause, mut reply) = (&node.clients().pause, Vec::new());
    pause.merge(theirs);
    pause.cluster_state().write(&mut reply);
    reply.put_u64_le(pause.writers());
    reply.put_u32_le(node.topology().me.0);
    reply.into()
}

/// CLIENT PAUSE, first part: no more commands of this kind are admitted.
pub async fn begin(node: &dyn NodePort, port: PortKind, kind: PauseKind, ms: u64) {
    let (pause, everywhere) = (&node.clients().pause, is_everywhere(port));
    let epoch = pause.state.lock().epoch;
    pause.hold(everywhere, kind, ms);
    if !everywhere {
        return;
    }
    synchronize(node).await;
    if pause.state.lock().epoch != epoch {
        // This node had missed an epoch, so the others have ignored the pause.
        pause.hold(everywhere, kind, ms);
        synchronize(node).await;
    }
}

/// CLIENT PAUSE, second part: waits for the writes that were admitted before. Returns false if some are still in
/// flight.
pub async fn drain(node: &dyn NodePort, port: PortKind) -> bool {
    let (pause, everywhere, begun) = (&node.clients().pause, is_everywhere(port), Instant::now());
    while pause.holds(true) {
        let are_writes_elsewhere = everywhere && synchronize(node).await;
        if !are_writes_elsewhere && pause.writers() == 0 {
            if everywhere {
                pause.change(|state| state.cluster.forwarded = state.cluster.writes);
                synchronize(node).await;
            }
            break;
        }
        if begun.elapsed() > DRAIN_TIMEOUT {
            return false;
        }
        (node.env().sleep)(DRAIN_PERIOD).await;
    }
    true
}

/// CLIENT UNPAUSE: ends the pause of this node and that of the cluster.
pub async fn end(node: &dyn NodePort) {
    synchronize(node).await;
    node.clients().pause.lift();
    synchronize(node).await;
}

/// Exchanges the state whenever a peer link is established, until the node shuts down.
pub async fn follow(node: Weak<dyn NodePort>) {
    let Some((env, pause)) = node.upgrade().map(|node| (node.env(), Arc::clone(&node.clients().pause))) else {
        return;
    };
    let mut links = 0;
    loop {
        env.next_timer_tick(LINK_PERIOD).await;
        let Some(node) = node.upgrade() else { return };
        // Only a node with an active pause starts the exchange.
        let now = node.link_changes();
        if std::mem::replace(&mut links, now) != now && pause.holds(true) {
            synchronize(&*node).await;
        }
    }
}
