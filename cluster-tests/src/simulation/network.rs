//! The network between nodes: delay and so reordering, loss, duplication, and links that are cut one way or both.
//!
//! A message in flight belongs to no node's process: it arrives even if its sender is paused or dead. Messages of Raft
//! groups may be lost, late or duplicated. Requests with a reply (forwarded commands, orders) may be lost with their
//! link but are never duplicated, because a stream delivers each of them once.

use super::judge::{Event, Judge};
use super::metadata::MetadataGroup;
use super::node::Node;
use super::runtime::{ENV, Pid, Sim, current, ms, sleep, spawn_on};
use super::statistics::Counters;
use super::streams::Streams;
use bytes::Bytes;
use larder_base::ids::NodeNo;
use larder_cluster::routing::forwarding;
use larder_cluster::rpc::addresses::{AnnouncedAddresses, MemberAddress, dial_targets};
use larder_cluster::rpc::service;
use larder_metadata::MetadataState;
use larder_peer::CallError;
use larder_replication::raft::codec::Reader;
use larder_replication::raft::read_address;
use openraft::AsyncRuntime;
use parking_lot::Mutex;
use rand::RngExt;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// The kind of message that carries entries; heartbeats are of this kind, too.
pub const APPEND: u8 = 1;
/// Commands lost with a link that are delivered after all, per thousand.
const RETRANSMITTED_PERMILLE: u32 = 500;

/// Delay, loss and duplication rates of the network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NetworkConditions {
    /// Longest ordinary delay in one direction, in microseconds.
    pub delay_us_max: u64,
    /// Messages that take much longer, per thousand.
    pub late_permille: u32,
    /// Messages lost, per thousand.
    pub lost_permille: u32,
    /// Messages delivered twice, per thousand.
    pub doubled_permille: u32,
}

impl NetworkConditions {
    /// Short delays and nothing else.
    pub const FAIR: Self = Self { delay_us_max: 400, late_permille: 0, lost_permille: 0, doubled_permille: 0 };
}

/// What the links of one node add to the delay of each message.
#[derive(Debug, Clone, Copy, Default)]
pub struct Lag {
    pub distance: Duration,
    /// Messages that wait for a retransmission, per thousand.
    pub resent_permille: u32,
}

/// The shortest retransmission timeout of TCP.
const RESEND_TIME: Duration = Duration::from_millis(200);

struct State {
    conditions: NetworkConditions,
    lags: BTreeMap<NodeNo, Lag>,
    nodes: BTreeMap<NodeNo, Arc<Node>>,
    /// The processes of running nodes, registered or not.
    processes: BTreeMap<NodeNo, Pid>,
    /// Directed pairs: messages from the first node to the second are dropped.
    cut: BTreeSet<(NodeNo, NodeNo)>,
    /// Nodes that are cut off from all others, including those that join later, each with the nodes that it can reach
    /// again.
    isolated: BTreeMap<NodeNo, BTreeSet<NodeNo>>,
    /// The addresses of the nodes: a port, since every machine has one of its own.
    addresses: BTreeMap<NodeNo, u16>,
    /// The addresses at which each node looks for others. Of two nodes, the one with the lower number connects.
    sought: BTreeMap<NodeNo, BTreeMap<NodeNo, u16>>,
    /// The peer addresses that each node has learned from announcements.
    announced: BTreeMap<NodeNo, AnnouncedAddresses>,
    /// The nodes that each node knows to be forgotten. It has no link to them.
    forgotten: BTreeMap<NodeNo, BTreeSet<NodeNo>>,
    /// The nodes that a peer has told that they are forgotten.
    dismissed: BTreeSet<NodeNo>,
}

impl State {
    /// Whether no message gets through in this direction.
    fn is_cut(&self, from: NodeNo, to: NodeNo) -> bool {
        let is_refused = self.refuses(from, to) || self.refuses(to, from);
        from != to && (self.is_partitioned(from, to) || is_refused || !self.is_found(from.min(to), from.max(to)))
    }

    /// Whether node `by` refuses a link to node `no`.
    fn refuses(&self, by: NodeNo, no: NodeNo) -> bool {
        self.forgotten.get(&by).is_some_and(|forgotten| forgotten.contains(&no))
    }

    /// Whether a network partition blocks this direction.
    fn is_partitioned(&self, from: NodeNo, to: NodeNo) -> bool {
        let misses = |one, other| self.isolated.get(&one).is_some_and(|found| !found.contains(&other));
        self.cut.contains(&(from, to)) || misses(from, to) || misses(to, from)
    }

    /// Whether node `by` looks for node `no` at its actual address.
    fn is_found(&self, by: NodeNo, no: NodeNo) -> bool {
        self.sought.get(&by).and_then(|sought| sought.get(&no)) == self.addresses.get(&no)
    }
}

/// The network. A node that is not attached cannot be reached.
pub struct Network {
    state: Mutex<State>,
    pub(super) counters: Arc<Counters>,
    pub(super) judge: Arc<Judge>,
    pub(super) streams: Streams,
    /// See [`Network::next_requester`].
    requester: Mutex<Option<oneshot::Sender<NodeNo>>>,
}

impl Network {
    /// A network without nodes.
    pub fn new(conditions: NetworkConditions, counters: Arc<Counters>, judge: Arc<Judge>) -> Arc<Self> {
        let state = State {
            conditions,
            lags: BTreeMap::new(),
            nodes: BTreeMap::new(),
            processes: BTreeMap::new(),
            cut: BTreeSet::new(),
            isolated: BTreeMap::new(),
            addresses: BTreeMap::new(),
            sought: BTreeMap::new(),
            announced: BTreeMap::new(),
            forgotten: BTreeMap::new(),
            dismissed: BTreeSet::new(),
        };
        Arc::new(Self {
            state: Mutex::new(state),
            counters,
            judge,
            streams: Streams::default(),
            requester: Mutex::default(),
        })
    }

    /// Registers the process of a node at an address. False if another process already runs as the same node; a real
    /// node learns this from the others, which have links to that process.
    pub fn starts(&self, no: NodeNo, pid: Pid, port: u16) -> bool {
        let mut state = self.state.lock();
        if *state.processes.entry(no).or_insert(pid) != pid {
            return false;
        }
        if state.addresses.insert(no, port).is_none_or(|old| old != port) {
            state.announced.remove(&no);
        }
        true
    }

    /// Makes node `no` look for its peers at the addresses in the metadata state, or at those that were announced to
    /// it. It closes its links to forgotten nodes.
    pub fn seek(&self, no: NodeNo, state: &MetadataState) {
        let mut this = self.state.lock();
        let places = this.announced.entry(no).or_default().places(state);
        let sought: BTreeMap<_, _> = dial_targets(places).into_iter().map(|(other, peer)| (other, peer.port)).collect();
        let forgotten: BTreeSet<_> =
            this.addresses.keys().copied().filter(|other| state.is_forgotten(*other)).collect();
        if this.sought.get(&no) != Some(&sought) || this.forgotten.get(&no) != Some(&forgotten) {
            this.sought.insert(no, sought);
            this.forgotten.insert(no, forgotten);
            drop(this);
            self.note_links();
        }
    }

    /// A node that has started again announces its address to all nodes that it can reach, and they send it the
    /// addresses of the others, or tell it that it is forgotten.
    pub fn introduce(&self, place: &MemberAddress, metadata: &MetadataGroup) {
        for other in self.answering(place.no) {
            if !self.ask_if_forgotten(place.no, other, metadata) {
                self.exchange(place, other, metadata);
            }
        }
    }

    /// Node `no` asks `other` without a link. Returns whether it is told that it is forgotten.
    pub fn ask_if_forgotten(&self, no: NodeNo, other: NodeNo, metadata: &MetadataGroup) -> bool {
        let is_told = self.answering(no).contains(&other) && metadata.state(other).is_forgotten(no);
        self.state.lock().dismissed.extend(is_told.then_some(no));
        is_told
    }

    /// Whether a peer has told the node that it is forgotten.
    pub fn is_dismissed(&self, no: NodeNo) -> bool {
        self.state.lock().dismissed.contains(&no)
    }

    /// Exchanges addresses with one node.
    pub fn exchange(&self, place: &MemberAddress, other: NodeNo, metadata: &MetadataGroup) {
        let known = metadata.state(other);
        {
            let mut state = self.state.lock();
            let theirs = state.announced.entry(other).or_default();
            theirs.note(place.clone());
            let places = theirs.places(&known);
            let mine = state.announced.entry(place.no).or_default();
            for other in places.into_iter().filter(|other| other.no != place.no) {
                mine.note(other);
            }
        }
        self.seek(other, &known);
        self.seek(place.no, &metadata.state(place.no));
    }

    /// The nodes that `no` reaches if it tries every address.
    fn answering(&self, no: NodeNo) -> Vec<NodeNo> {
        let state = self.state.lock();
        let works = |pid: &Pid| !current().is_paused(*pid);
        let others = state.processes.iter().filter(|(other, pid)| **other != no && works(pid));
        let cut = |other| state.is_partitioned(no, other) || state.is_partitioned(other, no);
        others.map(|(other, _)| *other).filter(|other| !cut(*other)).collect()
    }

    /// Makes a node reachable.
    pub fn attach(&self, node: Arc<Node>) {
        let mut state = self.state.lock();
        state.processes.insert(node.member.me.node, node.pid);
        state.nodes.insert(node.member.me.node, node);
        drop(state);
        self.note_links();
    }

    /// Removes a node whose process has stopped, unless another process runs as the same node.
    pub fn detach(&self, no: NodeNo, pid: Pid) -> Option<Arc<Node>> {
        let mut state = self.state.lock();
        if state.processes.get(&no) != Some(&pid) {
            return None;
        }
        state.processes.remove(&no);
        let node = state.nodes.remove(&no);
        drop(state);
        self.note_links();
        node
    }

    /// The node, if it can be reached.
    pub fn node(&self, no: NodeNo) -> Option<Arc<Node>> {
        self.state.lock().nodes.get(&no).cloned()
    }

    /// All attached nodes.
    pub fn nodes(&self) -> Vec<Arc<Node>> {
        self.state.lock().nodes.values().cloned().collect()
    }

    /// Cuts the link from one node to another, in that direction.
    pub fn cut(&self, from: NodeNo, to: NodeNo) {
        self.state.lock().cut.insert((from, to));
        self.note_links();
    }

    /// Cuts a node off from all others, and from those that join later.
    pub fn isolate(&self, no: NodeNo) {
        self.state.lock().isolated.insert(no, BTreeSet::new());
        self.note_links();
    }

    /// Restores the link between an isolated node and one other node.
    pub fn find(&self, no: NodeNo, other: NodeNo) {
        if let Some(found) = self.state.lock().isolated.get_mut(&no) {
            found.insert(other);
        }
        self.note_links();
    }

    /// Ends the isolation of a node.
    pub fn rejoin(&self, no: NodeNo) {
        self.state.lock().isolated.remove(&no);
        self.note_links();
    }

    /// Heals all cuts and ends all isolation.
    pub fn heal(&self) {
        let mut state = self.state.lock();
        state.cut.clear();
        state.isolated.clear();
        drop(state);
        self.note_links();
    }

    /// Restores the link from one node to another.
    pub fn mend(&self, from: NodeNo, to: NodeNo) {
        self.state.lock().cut.remove(&(from, to));
        self.note_links();
    }

    pub fn set_conditions(&self, conditions: NetworkConditions) {
        self.state.lock().conditions = conditions;
    }

    pub fn set_lag(&self, no: NodeNo, lag: Lag) {
        self.state.lock().lags.insert(no, lag);
    }

    /// Whether two nodes are connected and the process of the second one is not paused.
    pub fn reaches(&self, from: NodeNo, to: NodeNo) -> bool {
        let state = self.state.lock();
        let works = |no| state.processes.get(&no).is_some_and(|pid| !current().is_paused(*pid));
        works(to) && (from == to || !state.is_cut(from, to) && !state.is_cut(to, from))
    }

    /// Whether two nodes have a link; a pause does not break it.
    pub fn is_linked(&self, from: NodeNo, to: NodeNo) -> bool {
        let state = self.state.lock();
        state.processes.contains_key(&to) && !state.is_cut(from, to) && !state.is_cut(to, from)
    }

    pub(super) fn is_suspended(&self, no: NodeNo) -> bool {
        let pid = self.state.lock().processes.get(&no).copied();
        pid.is_some_and(|pid| current().clock_of(pid, |clock, _| clock.suspended_at_ns.is_some()))
    }

    /// Whether a message gets through now: it may meet a cut, or be lost at random.
    pub(super) fn passes(&self, from: NodeNo, to: NodeNo) -> bool {
        let state = self.state.lock();
        if state.is_cut(from, to) {
            self.counters.message_cut.add(1);
            return false;
        }
        let lost = chance(state.conditions.lost_permille);
        if lost {
            self.counters.message_lost.add(1);
        }
        !lost
    }

    /// The next node that sends its Raft group something other than entries, at the moment at which it does.
    pub fn next_requester(&self) -> oneshot::Receiver<NodeNo> {
        let (waiting, requester) = oneshot::channel();
        *self.requester.lock() = Some(waiting);
        requester
    }

    /// The delay of the next message.
    pub fn delay(&self) -> Duration {
        let conditions = self.state.lock().conditions;
        let late = chance(conditions.late_permille);
        if late {
            self.counters.message_late.add(1);
        }
        let longest = if late { 60_000 } else { conditions.delay_us_max };
        Duration::from_micros(current().draw(|rng| rng.random_range(20..=longest.max(21))))
    }

    /// The delay of the next message between two nodes.
    pub fn delay_between(&self, from: NodeNo, to: NodeNo) -> Duration {
        let lags = [from, to].map(|no| self.state.lock().lags.get(&no).copied().unwrap_or_default());
        let added = |lag: Lag| lag.distance + RESEND_TIME * chance(lag.resent_permille).into();
        self.delay() + lags.map(added).iter().sum::<Duration>()
    }

    /// Sends `body` from one node to another and waits for the reply.
    pub async fn call(
        self: Arc<Self>,
        from: NodeNo,
        to: NodeNo,
        service: u8,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        if service == service::MESSAGES {
            return self.call_in_order(from, to, body, timeout).await;
        }
        Sim::timeout(timeout, self.send(from, to, service, body)).await.unwrap_or(Err(CallError::Timeout))
    }

    /// Like `call`, without a timeout.
    pub async fn send(self: Arc<Self>, from: NodeNo, to: NodeNo, service: u8, body: Bytes) -> Result<Bytes, CallError> {
        let (done, answer) = oneshot::channel();
        spawn_on(ENV, self.transit(from, to, service, body, done));
        answer.await.unwrap_or(Err(CallError::Lost))
    }

    async fn transit(
        self: Arc<Self>,
        from: NodeNo,
        to: NodeNo,
        service: u8,
        body: Bytes,
        done: oneshot::Sender<Result<Bytes, CallError>>,
    ) {
        self.counters.messages.add(1);
        if !self.is_linked(from, to) && service != service::GROUP {
            sleep(ms(2)).await;
            let _ = done.send(Err(CallError::NotSent));
            return;
        }
        if service == service::GROUP {
            self.judge.on_event(&Event::GroupMessage { body: &body });
            let is_request = || read_address(&mut Reader(body.clone())).is_ok_and(|(.., kind)| kind != APPEND);
            if let Some(waiting) = self.requester.lock().take_if(|_| is_request()) {
                let _ = waiting.send(from);
            }
        }
        sleep(self.delay_between(from, to)).await;
        // Messages for a suspended machine are retransmitted some time after it resumes.
        let mut missed = false;
        while self.is_suspended(to) {
            missed = true;
            sleep(ms(5)).await;
        }
        if missed {
            sleep(ms(below(400))).await;
        }
        if !self.passes(from, to) {
            self.retransmit(from, to, service, body);
            return self.lose(from, to, service, done).await;
        }
        let doubled = self.state.lock().conditions.doubled_permille;
        if service == service::GROUP && chance(doubled) {
            self.counters.message_doubled.add(1);
            let (network, body, delay) = (Arc::clone(&self), body.clone(), self.delay() + self.delay());
            spawn_on(ENV, async move {
                sleep(delay).await;
                drop(network.deliver(from, to, service, body));
            });
        }
        let Some(answer) = self.deliver(from, to, service, body) else {
            let _ = done.send(Err(CallError::Lost));
            return;
        };
        // A node that dies drops the request that it was serving.
        let Ok(answer) = answer.await else {
            sleep(self.delay()).await;
            let _ = done.send(Err(CallError::Lost));
            return;
        };
        sleep(self.delay_between(to, from)).await;
        if !self.passes(to, from) {
            return self.lose(to, from, service, done).await;
        }
        let _ = done.send(Ok(answer));
    }

    /// Delivers a request long after its connection was abandoned, as a TCP retransmission can. Only commands with a
    /// request id are delivered: the next connection closes the previous one, and other commands have no further
    /// protection.
    fn retransmit(self: &Arc<Self>, from: NodeNo, to: NodeNo, service: u8, body: Bytes) {
        if forwarding::has_request_id(service, &body) && chance(RETRANSMITTED_PERMILLE) {
            let network = Arc::clone(self);
            // No connection reaches a later process of the node.
            let process = move |network: &Self| network.state.lock().processes.get(&to).copied();
            let receiver = process(self);
            spawn_on(ENV, async move {
                sleep(ms(below(3000))).await;
                if network.is_linked(from, to) && process(&network) == receiver {
                    network.counters.message_retransmitted.add(1);
                    drop(network.deliver(from, to, service, body));
                }
            });
        }
    }

    /// Reports a lost message, after the time that it takes to notice a dead link.
    async fn lose(&self, from: NodeNo, to: NodeNo, service: u8, done: oneshot::Sender<Result<Bytes, CallError>>) {
        // Probes are so frequent that no link would last.
        if !matches!(service, service::GROUP | service::PROBE) {
            self.lose_link(from, to);
        }
        sleep(ms(if service == service::GROUP { 3000 } else { 800 })).await;
        let _ = done.send(Err(CallError::Lost));
    }

    pub(super) fn deliver(
        &self,
        from: NodeNo,
        to: NodeNo,
        service: u8,
        body: Bytes,
    ) -> Option<oneshot::Receiver<Bytes>> {
        let node = self.node(to)?;
        let (done, answer) = oneshot::channel();
        spawn_on(node.pid, async move {
            let _ = done.send(node.serve(from, service, body).await);
        });
        Some(answer)
    }
}

/// True with a probability of `permille` in a thousand.
pub fn chance(permille: u32) -> bool {
    permille > 0 && current().draw(|rng| rng.random_range(0..1000)) < permille
}

/// A number below `end`.
pub fn below(end: u64) -> u64 {
    current().draw(|rng| rng.random_range(0..end.max(1)))
}
