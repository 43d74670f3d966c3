//! Witnesses: how a node acknowledges a message that it cannot deliver yet.
//!
//! ```text
//! publisher's node --x--> subscriber's node: waits for the batch, or closes its subscribers
//!        \--> "held" --> witness --> "held" --^
//! ```
//! A node that loses contact with a peer cannot tell whether that is dead, or goes on acknowledging messages. So
//! PUBLISH acknowledges a held message only once a quorum knows of its batch. Any two quorums share a node, so the
//! subscriber's node either gets the notice, or lacks a quorum itself. A crash alone thus closes no subscriber of
//! PUBLISH.

use super::gaps;
use crate::CommandError;
use crate::bus::channels::Channels;
use crate::bus::message::{BusMessage, Held, Position};
use crate::bus::peers::{BusPeer, PendingAcks};
use crate::node::NodePort;
use larder_base::ids::NodeNo;
use larder_base::planted::{Bug, planted};
use larder_base::topology::{NodeState, Topology};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long PUBLISH looks for a quorum, and the pause between its attempts.
const QUORUM_WAIT_NS: u64 = 5_000_000_000;
const RETRY_PAUSE: Duration = Duration::from_millis(50);

const CUT_OFF: CommandError =
    CommandError::text("CLUSTERDOWN this node cannot reach a majority of the nodes, so the message was not published");
const UNWITNESSED: CommandError =
    CommandError::text("UNCERTAIN this node cannot reach a majority of the nodes: subscribers may miss the message");

/// Whether this node and the peers that `counts` are a quorum: most members, or half of them with the first one.
pub(super) fn is_quorum(topology: &Topology, counts: impl Fn(NodeNo) -> bool) -> bool {
    let members = topology.nodes.iter().filter(|node| matches!(node.state, NodeState::Up | NodeState::Draining));
    let counted: Vec<bool> = members.map(|node| node.no == topology.me || counts(node.no)).collect();
    let twice = 2 * counted.iter().filter(|counts| **counts).count();
    twice > counted.len() || twice == counted.len() && counted.first() != Some(&false)
}

/// Refuses a message at a node that has been cut off for long.
///
/// # Errors
/// If so. Nothing is sent then.
pub fn admit(node: &dyn NodePort) -> Result<(), CommandError> {
    let clients = node.clients();
    let responds = |other| clients.other_nodes.get(other).is_some_and(|peer| !peer.send_queue.is_unresponsive());
    if clients.gaps.is_cut_off.load(Ordering::Relaxed) && !is_quorum(&node.topology(), responds) {
        Err(CUT_OFF)
    } else {
        Ok(())
    }
}

/// Waits until a published message may be acknowledged. Returns the number of receivers at the peers that have it.
///
/// # Errors
/// If a peer lacks it, and there are too few witnesses.
pub async fn secure(node: Arc<dyn NodePort>, pending: PendingAcks) -> Result<u64, CommandError> {
    let (receivers, held) = pending.settled().await;
    if held.is_empty() || !gaps::are_reported(&*node) || planted(Bug::HeldMessagesHaveNoWitness) {
        return Ok(receivers);
    }
    let env = node.env();
    let deadline_ns = (env.boot_ns)() + QUORUM_WAIT_NS;
    for pending in held {
        let Some(peer) = node.clients().other_nodes.get(pending.node) else { continue };
        while !report(&*node, pending.node, &peer, pending.enqueued.batch).await {
            if (env.boot_ns)() > deadline_ns {
                return Err(UNWITNESSED);
            }
            (env.sleep)(RETRY_PAUSE).await;
        }
    }
    Ok(receivers)
}

/// Tells the other peers that a batch is held for `peer`, which is node `to`. Returns whether enough of them know.
pub(super) async fn report(node: &dyn NodePort, to: NodeNo, peer: &BusPeer, batch: u64) -> bool {
    if peer.witnessed.load(Ordering::Acquire) >= batch || peer.send_queue.is_acknowledged(batch) {
        return true;
    }
    let held = Held { from: node.topology().me, to, until: Position { stream: peer.send_queue.stream, batch } };
    let heard = node.clients().other_nodes.tell_responsive(BusMessage::Held(held)).await;
    let is_witnessed = is_quorum(&node.topology(), |other| heard.contains(&other));
    if is_witnessed {
        peer.witnessed.fetch_max(batch, Ordering::AcqRel);
    }
    is_witnessed
}

/// Passes a notice on to the node that it concerns, or notes it if that is this one.
pub(super) fn pass_on(node: &dyn NodePort, held: Held) {
    let others = &node.clients().other_nodes;
    if held.to != node.topology().me {
        others.notify(held.to, BusMessage::Held(held));
    } else if let Some(peer) = others.get(held.from) {
        peer.inbound.lock().announce(held.until);
    } else {
        gaps::close_subscribers(node, &Channels::all(), 0, "a removed node has held messages");
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use larder_base::ids::{Incarnation, NodeName};
    use larder_base::topology::{HostPort, NodeInfo};

    /// So many members, numbered from 0.
    pub fn members(count: u32) -> Vec<NodeInfo> {
        let address = HostPort { host: String::new(), port: 1 };
        let member = |no| NodeInfo {
            no: NodeNo(no),
            name: NodeName([0; 20]),
            incarnation: Incarnation(1),
            version: String::new(),
            client: address.clone(),
            cluster: address.clone(),
            replica: None,
            peer: address.clone(),
            state: NodeState::Up,
            zone: None,
            connected: true,
        };
        (0..count).map(member).collect()
    }

    #[test]
    fn of_two_sides_exactly_one_is_a_quorum() {
        for count in 2..=6 {
            let is_quorum = |side: u32| {
                let topology = Topology { me: NodeNo(side.ilog2()), nodes: members(count), ..Topology::default() };
                is_quorum(&topology, |node| side >> node.0 & 1 == 1)
            };
            let all = (1 << count) - 1;
            (1..all).for_each(|side| assert_ne!(is_quorum(side), is_quorum(all ^ side), "{side:b} of {count}"));
        }
    }
}
