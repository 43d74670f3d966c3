//! Pub/sub clients: publishers of numbered messages, and subscribers at any nodes.
//!
//! Under any fault, no subscriber gets a message twice, or before an earlier one of the same publisher. It gets each
//! acknowledged message and keyspace notification, or loses its connection.

use super::cluster::Cluster;
use super::extras::{Stream, Words, ask_words};
use super::faults::{both_ways, crash_one, cut_for, others, record_fault};
use super::network::{below, chance};
use super::node::{Connection, Node};
use super::runtime::{Pid, Sim, current, ms, sleep};
use crate::process::{Value, read_value};
use futures::future::join_all;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::NodeNo;
use larder_engine::client::PortKind;
use openraft::AsyncRuntime;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::mpsc::error::TryRecvError;

const REPLY_TIMEOUT_MS: u64 = 7_000;
const PUBLISHERS: u64 = 3;
const LISTENERS: usize = 6;
/// How long a subscriber of a settled cluster may stay connected without a message.
const VERDICT_MS: u64 = 15_000;
/// Links are lost even without faults, and the last fault may still close subscribers. At rest, one of this many
/// attempts must count every subscriber.
const TRIES_AT_REST: u64 = 40;

/// How a message comes about. Each way has a channel of its own, so that a loss closes only its subscribers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Way {
    Publish,
    Transaction,
    Script,
    Notification,
}

impl Way {
    fn draw(stream: &mut Stream) -> Self {
        [Self::Publish, Self::Publish, Self::Transaction, Self::Script, Self::Notification][stream.below(5) as usize]
    }

    fn subscription(self, by_pattern: bool) -> Words {
        match self {
            Self::Notification => words("PSUBSCRIBE __keyspace@0__:note:*"),
            _ if by_pattern => words(&format!("PSUBSCRIBE ch?t:{self:?}")),
            _ => words(&format!("SUBSCRIBE chat:{self:?}")),
        }
    }

    fn commands(self, (publisher, number): MessageId) -> Vec<Words> {
        let message = format!("chat:{self:?} {publisher}.{number}");
        let lines = match self {
            Self::Publish => format!("PUBLISH {message}"),
            Self::Transaction => format!("MULTI\nSET said:{publisher} 1 PX 500\nPUBLISH {message}\nEXEC"),
            Self::Script => format!("EVAL return(redis.call('PUBLISH',unpack(ARGV))) 1 said:{publisher} {message}"),
            Self::Notification => format!("SET note:{publisher}.{number} 1 PX 500"),
        };
        lines.lines().map(words).collect()
    }
}

fn words(line: &str) -> Words {
    line.split(' ').map(str::to_owned).collect()
}

/// The publisher's connection, and its number for the message.
type MessageId = (u64, u64);

/// An acknowledged message.
#[derive(Debug)]
struct Published {
    id: MessageId,
    way: Way,
    sent_ns: u64,
}

/// A subscriber.
struct Listener {
    open: Connection,
    way: Way,
    confirmed_ns: u64,
    /// The numbers of each publisher's messages.
    received: BTreeMap<u64, BTreeSet<u64>>,
}

impl Listener {
    async fn subscribe(cluster: &Cluster, mut open: Connection, way: Way, by_pattern: bool) -> Option<Self> {
        let (replies, _, confirmed_ns) =
            ask_words(cluster, &mut open, &[way.subscription(by_pattern)], REPLY_TIMEOUT_MS).await;
        replies.map(|_| Self { open, way, confirmed_ns, received: BTreeMap::new() })
    }

    /// Receives the messages that have arrived. Returns whether the connection is open.
    fn listen(&mut self) -> bool {
        loop {
            let messages = match self.open.replies.try_recv() {
                Ok(messages) => messages,
                Err(error) => return error == TryRecvError::Empty,
            };
            let mut rest = &messages[..];
            while let Ok(message) = read_value(&mut rest) {
                self.receive(&message);
            }
        }
    }

    fn receive(&mut self, message: &Value) {
        let is_event = self.way == Way::Notification;
        let text = message.elements().iter().nth_back(usize::from(is_event)).map(Value::text).unwrap_or_default();
        let id = text.rsplit(':').next().and_then(|id| id.split_once('.'));
        let id = id.and_then(|(publisher, number)| publisher.parse().ok().zip(number.parse().ok()));
        let (publisher, number) = id.unwrap_or_else(|| panic!("{message:?} was not published"));
        let numbers = self.received.entry(publisher).or_default();
        // Commits are announced by their leaders, which may differ from one to the next.
        assert!(self.way != Way::Publish || numbers.last() < Some(&number), "message {text} came after {numbers:?}");
        assert!(numbers.insert(number), "message {text} came twice");
    }

    fn has(&self, (publisher, number): MessageId) -> bool {
        self.received.get(&publisher).is_some_and(|numbers| numbers.contains(&number))
    }

    /// The first message that was published after the subscription, and has not arrived.
    fn first_missing<'a>(&self, published: &'a [Published]) -> Option<&'a Published> {
        published.iter().find(|it| it.way == self.way && it.sent_ns > self.confirmed_ns && !self.has(it.id))
    }
}

/// The subscribers that are still connected, and the messages that they are owed.
#[derive(Default)]
pub struct Chat {
    listeners: Vec<Listener>,
    published: Vec<Published>,
}

/// Publishes a message. Returns the last reply if it was acknowledged.
async fn publish(cluster: &Cluster, open: &mut Connection, way: Way, id: MessageId) -> Option<Value> {
    let (replies, sent_ns, _) = ask_words(cluster, open, &way.commands(id), REPLY_TIMEOUT_MS).await;
    let reply = replies?.pop()?;
    if [&reply].into_iter().chain(reply.elements()).any(|value| matches!(value, Value::Error(_))) {
        return None;
    }
    // The previous release makes no such promise.
    if cluster.initial_level() >= FeatureLevel::RELIABLE_BUS {
        cluster.chat.lock().published.push(Published { id, way, sent_ns });
    }
    Some(reply)
}

/// Runs the publishers and subscribers until the workload ends.
pub async fn run(cluster: Arc<Cluster>, mut stream: Stream) {
    let publishers =
        (0..PUBLISHERS).map(|number| keep_publishing(&cluster, Stream::new(stream.below(1 << 60), number)));
    let publishers = join_all(publishers.collect::<Vec<_>>());
    futures::future::join(publishers, keep_listening(&cluster, stream)).await;
}

async fn keep_publishing(cluster: &Cluster, mut stream: Stream) {
    while !cluster.load_is_over() {
        stream.pause(100).await;
        let Some(mut open) = cluster.connect_by(|count| stream.below(count)) else { continue };
        let (publisher, way) = (cluster.next_connection(), Way::draw(&mut stream));
        for number in 0..1 + stream.below(6) {
            if cluster.load_is_over() || publish(cluster, &mut open, way, (publisher, number)).await.is_none() {
                break;
            }
            stream.pause(100).await;
        }
    }
}

async fn keep_listening(cluster: &Cluster, mut stream: Stream) {
    while !cluster.load_is_over() {
        stream.pause(300).await;
        cluster.chat.lock().listeners.retain_mut(Listener::listen);
        if stream.below(10) == 0 {
            cluster.chat.lock().listeners.truncate(LISTENERS - 1);
        }
        if cluster.chat.lock().listeners.len() < LISTENERS
            && let Some(open) = cluster.connect_by(|count| stream.below(count))
        {
            let listener = Listener::subscribe(cluster, open, Way::draw(&mut stream), stream.below(2) == 0).await;
            cluster.chat.lock().listeners.extend(listener);
        }
    }
}

/// Keeps a node from hearing another one, or all, for longer than messages are kept for it.
pub async fn silence(cluster: &Arc<Cluster>, index: usize, no: NodeNo, pid: Pid) {
    let time = ms(7_000 + below(3_000));
    if chance(300) {
        record_fault(cluster, format!("node {no} is paused for {time:?}"));
        current().pause(pid);
        sleep(time).await;
        return current().resume(pid);
    }
    let peers = others(cluster, no).take(if chance(700) { 1 } else { usize::MAX });
    cut_for(cluster, both_ways(no, peers), time);
    sleep(time / 2).await;
    if chance(500) {
        // The messages that it holds for the others end with it.
        crash_one(cluster, index, no);
    }
    sleep(time / 2).await;
}

/// Checks the promise to the subscribers of the run, and then what holds without faults.
pub async fn check_at_rest(cluster: &Cluster) -> Result<(), String> {
    check_promise(cluster).await?;
    let mut nodes = cluster.network.nodes();
    // A node that was drained and forgotten while it was cut off still runs, but is no member.
    nodes.retain(|node| cluster.metadata.latest_state().nodes.contains_key(&node.member.me.node));
    for node in &nodes {
        let mut tries = 0..TRIES_AT_REST;
        while !counts_all_subscribers(cluster, node, &nodes).await? {
            tries.next().ok_or(format!("PUBLISH at {} never counts all subscribers", node.member.me.node))?;
            sleep(ms(300)).await;
        }
        check_invalidation_comes_first(cluster, node).await?;
    }
    Ok(())
}

/// Waits until each subscriber has all its messages, or has lost its connection.
async fn check_promise(cluster: &Cluster) -> Result<(), String> {
    let Chat { mut listeners, published } = std::mem::take(&mut *cluster.chat.lock());
    let deadline_ns = current().now_ns() + VERDICT_MS * 1_000_000;
    loop {
        listeners.retain_mut(|listener| listener.listen() && listener.first_missing(&published).is_some());
        let Some(listener) = listeners.first() else { return Ok(()) };
        if current().now_ns() > deadline_ns {
            let (pid, missing) = (listener.open.pid, listener.first_missing(&published));
            return Err(format!("a subscriber at process {pid:?} stays connected without {missing:?}"));
        }
        sleep(ms(100)).await;
    }
}

/// Subscribes at all nodes, forces a link to reconnect, and publishes at one node.
async fn counts_all_subscribers(cluster: &Cluster, at: &Arc<Node>, nodes: &[Arc<Node>]) -> Result<bool, String> {
    let mut listeners = Vec::new();
    for (index, node) in nodes.iter().enumerate() {
        let listener = Listener::subscribe(cluster, node.connect(PortKind::Client), Way::Publish, index % 2 == 0).await;
        listeners.extend(listener);
    }
    if let Some(other) = nodes.iter().find(|other| !Arc::ptr_eq(at, other)) {
        cluster.network.lose_link(at.member.me.node, other.member.me.node);
        sleep(ms(100)).await;
    }
    let id = (cluster.next_connection(), 0);
    let Some(counted) = publish(cluster, &mut at.connect(PortKind::Client), Way::Publish, id).await else {
        return Ok(false);
    };
    sleep(ms(100)).await;
    listeners.retain_mut(Listener::listen);
    let (counted, got) = (counted.integer() as usize, listeners.iter().filter(|listener| listener.has(id)).count());
    if listeners.len() == nodes.len() && counted > got {
        return Err(format!("PUBLISH has counted {counted} receivers, but {got} have got the message"));
    }
    Ok(counted == nodes.len() && got == nodes.len())
}

/// A client that caches a key must learn of a write to it before a message that follows the write.
async fn check_invalidation_comes_first(cluster: &Cluster, node: &Arc<Node>) -> Result<(), String> {
    let (key, mut reader) = (format!("said:{}", cluster.next_connection()), node.connect(PortKind::Client));
    let lines = format!("HELLO 3\nCLIENT TRACKING ON\nGET {key}\nSUBSCRIBE changed");
    for line in lines.lines() {
        let mut request = Vec::new();
        crate::process::encode(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>(), &mut request);
        _ = reader.requests.send(request);
        match Sim::timeout(ms(REPLY_TIMEOUT_MS), reader.replies.recv()).await {
            Ok(Some(reply)) if !reply.starts_with(b"-") && !is_invalidation(&reply) => {}
            // The client caches nothing.
            _ => return Ok(()),
        }
    }
    let mut writer = node.connect(PortKind::Client);
    let commands = [words(&format!("SET {key} 1 PX 500")), words("PUBLISH changed 1")];
    let (replies, ..) = ask_words(cluster, &mut writer, &commands, REPLY_TIMEOUT_MS).await;
    if cluster.initial_level() < FeatureLevel::RELIABLE_BUS || replies.is_none_or(|it| it[0].text() != "OK") {
        return Ok(());
    }
    match Sim::timeout(ms(REPLY_TIMEOUT_MS), reader.replies.recv()).await {
        Ok(Some(first)) if !is_invalidation(&first) => Err(format!("{first:?} has overtaken an invalidation")),
        _ => Ok(()),
    }
}

fn is_invalidation(push: &[u8]) -> bool {
    push.starts_with(b">2\r\n$10\r\ninvalidate")
}
