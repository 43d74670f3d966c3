//! CLIENT PAUSE across nodes: exchanges the state of the pause, and waits for the writes in flight.

use crate::bus::request::{ClusterPause, PeerRequest};
use crate::client::PortKind;
use crate::client::pause::PauseKind;
use crate::node::NodePort;
use bytes::{Buf, BufMut, Bytes};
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

/// Exchanges the state with the nodes that can be reached. Returns how many writes they have in flight.
pub async fn synchronize(node: &dyn NodePort) -> u64 {
    let pause = &node.clients().pause;
    let Some(replies) = node.ask_other_nodes(&PeerRequest::Pause(pause.cluster_state())) else { return 0 };
    let in_flight = |mut reply: Bytes| {
        pause.merge(ClusterPause::read(&mut reply)?);
        reply.try_get_u64_le().ok()
    };
    replies.await.into_iter().filter_map(in_flight).fold(0, u64::saturating_add)
}

/// Merges the state that a peer has sent, and returns the reply for its [`synchronize`].
pub fn merge_and_report(node: &dyn NodePort, theirs: ClusterPause) -> Bytes {
    let (pause, mut reply) = (&node.clients().pause, Vec::new());
    pause.merge(theirs);
    pause.cluster_state().write(&mut reply);
    reply.put_u64_le(pause.writers());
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
        let elsewhere = if everywhere { synchronize(node).await } else { 0 };
        if elsewhere == 0 && pause.writers() == 0 {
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
