//! Pub/sub clients: publishers of numbered messages, and subscribers at any nodes. Under any fault, no subscriber gets
//! a message twice, or before an earlier one of the same publisher. At rest, all get each message.

use super::cluster::Cluster;
use super::extras::{Stream, ask};
use super::node::Connection;
use super::runtime::{ms, sleep};
use crate::process::{Value, read_value};
use larder_engine::client::PortKind;
use std::collections::BTreeMap;
use std::sync::Arc;

const REPLY_TIMEOUT_MS: u64 = 3_000;
/// Links, and their messages, are lost even without faults. At rest, one of this many attempts must reach every
/// subscriber.
const TRIES_AT_REST: u64 = 20;

/// A subscriber.
struct Listener {
    open: Connection,
    /// The number of the last message of each publisher.
    received: BTreeMap<u64, u64>,
}

impl Listener {
    async fn subscribe(cluster: &Cluster, mut open: Connection, by_pattern: bool) -> Option<Self> {
        let command: &[&[u8]] = if by_pattern { &[b"PSUBSCRIBE", b"ch?t"] } else { &[b"SUBSCRIBE", b"chat"] };
        ask(cluster, &mut open, &[command], REPLY_TIMEOUT_MS).await.0?;
        Some(Self { open, received: BTreeMap::new() })
    }

    /// Receives the messages that have arrived.
    fn listen(&mut self) {
        while let Ok(messages) = self.open.replies.try_recv() {
            let mut rest = &messages[..];
            while let Ok(message) = read_value(&mut rest) {
                let text = message.elements().last().map(Value::text).unwrap_or_default();
                let numbers = text.split_once('.').and_then(|(one, other)| one.parse().ok().zip(other.parse().ok()));
                let (publisher, number) = numbers.unwrap_or_else(|| panic!("{message:?} was not published"));
                let before = self.received.insert(publisher, number);
                assert!(before < Some(number), "message {text} came after number {before:?}");
            }
        }
    }
}

/// Publishes messages in one batch, and returns the number of receivers of the last one.
async fn publish(cluster: &Cluster, open: &mut Connection, publisher: u64, numbers: &[u64]) -> Option<i64> {
    let texts: Vec<String> = numbers.iter().map(|number| format!("{publisher}.{number}")).collect();
    let commands: Vec<[&[u8]; 3]> = texts.iter().map(|text| [&b"PUBLISH"[..], b"chat", text.as_bytes()]).collect();
    let commands: Vec<&[&[u8]]> = commands.iter().map(|words| &words[..]).collect();
    ask(cluster, open, &commands, REPLY_TIMEOUT_MS).await.0?.last().map(Value::integer)
}

/// Runs a publisher and a subscriber until the workload ends.
pub async fn run(cluster: Arc<Cluster>, mut stream: Stream) {
    let (mut publisher, mut listener) = (None, None::<Listener>);
    for round in (0..).take_while(|_| !cluster.load_is_over()) {
        stream.pause(400).await;
        listener.iter_mut().for_each(Listener::listen);
        if (stream.below(10) == 0 || listener.is_none())
            && let Some(open) = cluster.connect_by(|count| stream.below(count))
        {
            listener = Listener::subscribe(&cluster, open, stream.below(2) == 0).await;
        }
        let mut connect = || Some((cluster.connect_by(|count| stream.below(count))?, cluster.next_connection()));
        if let Some((mut open, number)) = publisher.take().or_else(&mut connect) {
            let answer = publish(&cluster, &mut open, number, &[3 * round, 3 * round + 1, 3 * round + 2]).await;
            publisher = answer.map(|_| (open, number));
        }
    }
}

/// Subscribes at each node, forces a link to reconnect, and publishes at each node.
pub async fn check_at_rest(cluster: &Cluster) -> Result<(), String> {
    let (mut nodes, mut listeners) = (cluster.network.nodes(), Vec::new());
    // A node that was drained and forgotten while it was cut off still runs, but is no member.
    nodes.retain(|node| cluster.metadata.latest_state().nodes.contains_key(&node.member.me.node));
    for (at, node) in nodes.iter().enumerate() {
        let listener = Listener::subscribe(cluster, node.connect(PortKind::Client), at % 2 == 0).await;
        listeners.push(listener.ok_or("SUBSCRIBE is not answered")?);
    }
    if let [one, other, ..] = &nodes[..] {
        cluster.network.lose_link(one.member.me.node, other.member.me.node);
    }
    'nodes: for node in &nodes {
        let (mut open, publisher) = (node.connect(PortKind::Client), cluster.next_connection());
        for number in 0..TRIES_AT_REST {
            let counted = publish(cluster, &mut open, publisher, &[number]).await.ok_or("PUBLISH is not answered")?;
            sleep(ms(100)).await;
            listeners.iter_mut().for_each(Listener::listen);
            let got = listeners.iter().filter(|listener| listener.received.get(&publisher) == Some(&number)).count();
            if counted > got as i64 {
                return Err(format!("PUBLISH has counted {counted} receivers, but {got} have got the message"));
            }
            if counted == listeners.len() as i64 {
                continue 'nodes;
            }
        }
        return Err(format!("PUBLISH at {} never counts all subscribers", node.member.me.node));
    }
    Ok(())
}
