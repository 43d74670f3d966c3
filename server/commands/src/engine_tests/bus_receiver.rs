//! Tests with two nodes whose batches are transferred by hand.

use crate::stub_node::StubNode;
use futures::FutureExt;
use larder_base::ids::NodeNo;
use larder_engine::bus::message::{Message, Position, Topic};
use larder_engine::bus::peers::BusPeer;
use larder_engine::bus::send_queue::{Backpressure, Request, SendQueue};
use larder_engine::client::PortKind;
use larder_engine::flow::Flow;
use larder_engine::node::session::Session;
use larder_engine::node::{ConnectionContext, NodePort};
use larder_engine::services::bus_receiver::*;
use larder_engine::services::{delivery, gaps};
use larder_protocol::ReplyBuffer;
use proptest::prelude::*;
use std::sync::Arc;

struct Pair {
    nodes: [Arc<StubNode>; 2],
    /// Each node's state for the other one.
    peers: [Arc<BusPeer>; 2],
}

/// The number of the node that is not the one at `at`.
fn other(at: usize) -> NodeNo {
    NodeNo(2 - at as u32)
}

/// Gives a node a new peer with a link.
pub(super) fn link(node: &StubNode, other: NodeNo) -> Arc<BusPeer> {
    let peer = node.clients().other_nodes.add(other, SendQueue::new(0, None));
    link_changed(node.clients(), &peer, true);
    peer
}

impl Pair {
    fn new() -> Self {
        Self::linked([StubNode::new(), StubNode::new()])
    }

    fn linked(nodes: [Arc<StubNode>; 2]) -> Self {
        Self { peers: [0, 1].map(|at| link(&nodes[at], other(at))), nodes }
    }

    /// Transfers batches both ways until none is left, and returns their total size.
    fn carry(&self) -> usize {
        let next = || (0..2).find_map(|from| Some((1 - from, self.peers[from].send_queue.first(0)?)));
        let carry = |(to, request): (usize, Request)| {
            receive(&*self.nodes[to], other(to), &self.peers[to], &request.bytes.slice(1..)).now_or_never().unwrap();
            self.peers[1 - to].send_queue.acknowledge(request.number);
            request.bytes.len()
        };
        let bytes = std::iter::from_fn(next).map(carry).sum();
        self.peers.iter().for_each(|peer| peer.renew_table_lease(u64::MAX / 2));
        bytes
    }

    /// Runs a command on the second node and transfers the resulting batches.
    fn run(&self, session: &mut Session, line: &str) {
        let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        let node = Arc::clone(&self.nodes[1]) as Arc<dyn NodePort>;
        let flow =
            StubNode::begin(&mut ConnectionContext { session, node: &node }, &words, &mut ReplyBuffer::default());
        self.carry();
        if let Flow::Wait(reply) = flow {
            assert!(reply.now_or_never().is_some(), "{line}");
        }
    }

    /// Publishes on the first node and returns its receiver count.
    fn publish(&self, topic: Topic, channel: &str) -> u64 {
        drop(delivery::send(&*self.nodes[0], Message::new(topic, channel.as_bytes(), b"hello"), Backpressure::NoWait));
        self.nodes[0].clients().other_nodes.receivers(topic, channel.as_bytes(), 0).unwrap_or(0)
    }
}

fn waiting(session: &Session) -> usize {
    session.client.inbox().map_or(0, |inbox| inbox.len())
}

#[test]
fn messages_go_to_peers_with_subscribers_or_an_incomplete_table() {
    let pair = Pair::new();
    let mut subscriber = pair.nodes[1].connect(PortKind::Client);
    pair.run(&mut subscriber, "SUBSCRIBE news");
    assert_eq!((pair.publish(Topic::Channel, "other"), pair.carry()), (0, 0));
    assert_eq!((pair.publish(Topic::ShardChannel, "news"), pair.carry()), (0, 0));
    assert!(!pair.nodes[0].clients().other_nodes.want_key_events(0));
    let pair = Pair::linked(pair.nodes);
    assert!(pair.nodes[0].clients().other_nodes.want_key_events(0));
    pair.publish(Topic::Channel, "news");
    pair.carry();
    assert_eq!(waiting(&subscriber), 1);
}

#[test]
fn a_batch_that_is_sent_again_is_delivered_once() {
    let pair = Pair::new();
    let mut subscriber = pair.nodes[1].connect(PortKind::Client);
    pair.run(&mut subscriber, "SUBSCRIBE news");
    pair.publish(Topic::Channel, "news");
    let request = pair.peers[0].send_queue.first(0).unwrap();
    receive(&*pair.nodes[1], other(1), &pair.peers[1], &request.bytes.slice(1..)).now_or_never().unwrap();
    assert!(pair.carry() > 0 && waiting(&subscriber) == 1);
}

#[test]
fn a_gap_closes_the_subscribers_of_its_channels_and_no_others() {
    let pair = Pair::new();
    let lines = ["SUBSCRIBE news", "PSUBSCRIBE n*", "SUBSCRIBE other", "SSUBSCRIBE news", "PING"];
    let mut sessions = lines.map(|_| pair.nodes[1].connect(PortKind::Client));
    sessions.iter_mut().zip(lines).for_each(|(session, line)| pair.run(session, line));
    let (queue, now_ns) = (&pair.peers[0].send_queue, 0);
    pair.publish(Topic::Channel, "news");
    queue.mark_unresponsive();
    [now_ns, now_ns + 60_000_000_000].into_iter().for_each(|now_ns| queue.expire(now_ns));
    pair.carry();
    assert_eq!(sessions.each_ref().map(|session| session.client.is_killed()), [true, true, false, false, false]);
}

#[test]
fn the_removal_of_a_node_that_holds_messages_closes_the_subscribers() {
    for is_held in [false, true] {
        let pair = Pair::new();
        let mut subscriber = pair.nodes[1].connect(PortKind::Client);
        pair.run(&mut subscriber, "SUBSCRIBE news");
        pair.peers[1].inbound.lock().announce(Position { stream: 0, batch: if is_held { 99 } else { 1 } });
        gaps::remove_peer(&*pair.nodes[1], other(1), &pair.peers[1]);
        assert_eq!(subscriber.client.is_killed(), is_held);
    }
}

#[test]
fn only_some_names_may_get_key_events() {
    for (line, wanted) in [
        ("SUBSCRIBE __keyevent@0__:expired", true),
        ("PSUBSCRIBE *", true),
        ("PSUBSCRIBE __key*__:*", true),
        ("PSUBSCRIBE _[_]k*", true),
        ("PSUBSCRIBE \\__key*", true),
        ("PSUBSCRIBE socket.io#*", false),
        ("SUBSCRIBE __redis__:invalidate", false),
        ("SSUBSCRIBE __keyevent@0__:expired", false),
    ] {
        let pair = Pair::new();
        let mut subscriber = pair.nodes[1].connect(PortKind::Client);
        let (there, here) = (&pair.nodes[0].clients().other_nodes, &pair.nodes[1].clients().subscriptions);
        pair.run(&mut subscriber, line);
        assert_eq!((there.want_key_events(0), here.want_key_events()), (wanted, wanted), "{line}");
        pair.run(&mut subscriber, "RESET");
        assert!(!there.want_key_events(0) && !here.want_key_events() && there.bytes() == 0, "{line}");
    }
}

#[test]
fn commands_are_forwarded_to_monitors_on_the_client_port() {
    let pair = Pair::new();
    let is_watched = || pair.nodes[0].clients().monitors.any();
    let [mut all, mut own] = [PortKind::Client, PortKind::Cluster].map(|port| pair.nodes[1].connect(port));
    pair.run(&mut own, "MONITOR");
    assert!(!is_watched());
    pair.run(&mut all, "MONITOR");
    assert!(is_watched());
    pair.nodes[0].clients().other_nodes.show(b"+1.0 [0 lua] \"PING\"\r\n");
    pair.carry();
    assert_eq!((waiting(&all), waiting(&own)), (1, 0));
    link_changed(pair.nodes[0].clients(), &pair.peers[0], false);
    assert!(!is_watched());
}

proptest! {
    /// The publisher's node counts the receivers exactly, across any sequence of subscriptions and reconnects.
    #[test]
    fn receivers_are_counted_where_the_message_is_published(steps in prop::collection::vec((0..9usize, 0..3usize, 0..4usize), 0..40)) {
        const NAMES: [&str; 4] = ["a", "ab", "a*", "?"];
        const WORDS: [&str; 6] = ["SUBSCRIBE", "PSUBSCRIBE", "SSUBSCRIBE", "UNSUBSCRIBE", "PUNSUBSCRIBE", "SUNSUBSCRIBE"];
        let mut pair = Pair::new();
        let mut sessions = [(); 3].map(|()| pair.nodes[1].connect(PortKind::Client));
        for (step, client, name) in steps {
            match step {
                0..6 => pair.run(&mut sessions[client], &format!("{} {}", WORDS[step], NAMES[name])),
                6 => pair.run(&mut sessions[client], "RESET"),
                7 => pair = Pair::linked(pair.nodes),
                _ => ask_for_table(&pair.peers[0]),
            }
            pair.carry();
            for (topic, channel) in [Topic::Channel, Topic::ShardChannel].into_iter().flat_map(|topic| NAMES.map(|name| (topic, name))) {
                let before: usize = sessions.iter().map(waiting).sum();
                let expected = pair.publish(topic, channel);
                prop_assert_eq!(pair.carry() > 0, expected > 0);
                prop_assert_eq!(sessions.iter().map(waiting).sum::<usize>() - before, expected as usize);
            }
        }
    }
}
