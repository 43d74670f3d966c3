//! The send queue of bus messages for one peer. It outlives the links to that peer.
//!
//! One batch is in flight at a time while the next one fills. Messages therefore arrive in order regardless of their
//! length, and a busy node sends few requests. A batch stays in the queue until the peer has acknowledged it, and has a
//! number, so it can be sent again. If the peer stays away, a *gap* replaces the oldest batches: a list of their
//! channels. `larder_cluster::rpc::bus` transmits the batches.

use super::channels::Channels;
use super::message::{BusMessage, Held, Position};
use super::request::BATCH;
use bytes::{BufMut, Bytes, BytesMut};
use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::Shared;
use larder_base::ids::NodeNo;
use larder_base::planted::{Bug, planted};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use tokio::sync::Notify;

/// A batch is full at this size.
const BATCH_BYTES: usize = 256 * 1024;
/// The opcode and the position that begin a batch.
const HEADER_BYTES: usize = 18;
/// The most that is kept for an unresponsive peer, and the longest.
const BACKLOG_BYTES_MAX: usize = 32 * 1024 * 1024;
const BACKLOG_NS_MAX: u64 = 5_000_000_000;

/// Resolves when the peer has processed a batch, or with an error when senders should stop waiting for it.
pub type BatchAck = Shared<oneshot::Receiver<()>>;

/// Bus messages that are sent in one request.
#[derive(Debug, Default)]
struct Batch {
    number: u64,
    /// The request, while messages are added to it.
    open: BytesMut,
    /// The request, once it is closed.
    closed: Bytes,
    /// Boot time at which it was closed.
    closed_ns: Option<u64>,
    /// The bytes of its keyspace notifications.
    event_bytes: usize,
    /// Whether it reports that keyspace notifications were dropped.
    has_event_gap: bool,
    /// Set if a sender waits for the acknowledgement.
    awaited: Option<(oneshot::Sender<()>, BatchAck)>,
}

impl Batch {
    fn close(&mut self, now_ns: u64) {
        if self.closed_ns.is_none() {
            (self.closed, self.closed_ns) = (std::mem::take(&mut self.open).freeze(), Some(now_ns));
        }
    }

    fn bytes(&self) -> &[u8] {
        if self.closed_ns.is_some() { &self.closed } else { &self.open }
    }
}

/// What the peer is told in place of dropped batches.
#[derive(Debug, Default)]
struct Gap {
    /// The number of the last of them, under which the gap is sent.
    number: u64,
    /// Boot time by which all their messages were queued, once it is known.
    until_ns: Option<u64>,
    channels: Channels,
    /// The latest notice about each node that was to be passed on.
    notices: BTreeMap<NodeNo, Held>,
    has_unsent_commits: bool,
}

impl Gap {
    /// Takes the place of a batch. Returns whether that had changes of the sender's subscriptions or monitors.
    fn cover(&mut self, batch: &Batch) -> bool {
        (self.number, self.until_ns) = (batch.number, batch.closed_ns);
        let (mut rest, mut has_table) = (&batch.bytes()[HEADER_BYTES..], false);
        while let Some(bus_message) = BusMessage::read(&mut rest) {
            match bus_message {
                BusMessage::Message { topic, channel, .. } => self.channels.add(topic, channel),
                BusMessage::KeyEvents(_) => self.channels.has_key_events = true,
                BusMessage::Gap { channels, .. } => self.channels.merge(&Channels::decode(channels)),
                BusMessage::Held(held) => drop(self.notices.insert(held.from, held)),
                BusMessage::UnsentCommits => self.has_unsent_commits = true,
                BusMessage::Command(_) | BusMessage::Invalidate { .. } | BusMessage::Gone { .. } => {}
                _ => has_table = true,
            }
        }
        has_table
    }

    fn write(&mut self, now_ns: u64, out: &mut BytesMut) {
        let age_ms = now_ns.saturating_sub(*self.until_ns.get_or_insert(now_ns)) / 1_000_000;
        if !planted(Bug::GapIsNotReported) {
            BusMessage::Gap { age_ms: age_ms.min(u32::MAX.into()) as u32, channels: &self.channels.encode() }
                .write(out);
        }
        self.notices.values().for_each(|held| BusMessage::Held(*held).write(out));
        if self.has_unsent_commits {
            BusMessage::UnsentCommits.write(out);
        }
    }
}

/// A queued bus message.
#[derive(Debug)]
pub struct Enqueued {
    /// The number of its batch.
    pub batch: u64,
    /// Set if the sender [waits](Backpressure::Waits), and the peer responds.
    pub ack: Option<BatchAck>,
}

/// The next request to the peer.
#[derive(Debug)]
pub struct Request {
    /// What to [acknowledge](SendQueue::acknowledge) when the peer has processed it.
    pub number: u64,
    pub bytes: Bytes,
    is_gap: bool,
}

impl Request {
    /// The request for a peer that knows neither positions nor gaps.
    pub fn unnumbered(&self) -> Bytes {
        [&[BATCH][..], if self.is_gap { &[][..] } else { &self.bytes[HEADER_BYTES..] }].concat().into()
    }
}

/// How a sender is subject to backpressure, which bounds the queue while the peer responds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Backpressure {
    Waits,
    /// Does not wait, but its volume is proportional to that of senders that do.
    NoWait,
    /// A transaction or script that commits under a partition's lock. Its reply waits instead, for
    /// [`SendQueue::commit_ack`].
    Commit,
    /// Does not wait and may outpace the link indefinitely, so its messages may be dropped.
    Lossy,
}

#[derive(Debug, Default)]
struct State {
    /// Precedes the batches.
    gap: Option<Gap>,
    batches: VecDeque<Batch>,
    bytes: usize,
    /// The part of `bytes` that is keyspace notifications.
    event_bytes: usize,
    /// Whether the first batch is late. The peer gets no table lease meanwhile.
    is_late: bool,
    /// Whether it has timed out. No sender waits for the peer until it responds again.
    is_unresponsive: bool,
    is_closed: bool,
    /// Whether subscription updates were dropped, so that the peer needs the full table.
    lacks_table: bool,
    /// The last batch that may have a confirmed subscription which the peer does not know.
    table_batch: u64,
    commit_ack: Option<BatchAck>,
    /// The last batch with a message of a transaction or script.
    commit_batch: u64,
    /// Number of batches created, and number acknowledged.
    created: u64,
    acknowledged: u64,
    losses: u64,
}

impl State {
    /// Appends a bus message, and returns its batch.
    fn append(&mut self, stream: u64, bus_message: BusMessage<'_>) -> &mut Batch {
        if !self.batches.back().is_some_and(|batch| batch.closed_ns.is_none() && batch.open.len() < BATCH_BYTES) {
            self.created += 1;
            self.bytes += HEADER_BYTES;
            let open = header(Position { stream, batch: self.created });
            self.batches.push_back(Batch { number: self.created, open, ..Batch::default() });
        }
        let last = self.batches.len() - 1;
        let batch = &mut self.batches[last];
        let before = batch.open.len();
        bus_message.write(&mut batch.open);
        let added = batch.open.len() - before;
        self.bytes += added;
        if matches!(bus_message, BusMessage::KeyEvents(_)) {
            batch.event_bytes += added;
            self.event_bytes += added;
        }
        batch
    }

    fn pop(&mut self) -> Option<Batch> {
        let batch = self.batches.pop_front()?;
        self.bytes -= batch.bytes().len();
        self.event_bytes -= batch.event_bytes;
        Some(batch)
    }

    /// Replaces the oldest batches by a gap, while the peer is unresponsive and the backlog too large or too old.
    fn trim(&mut self, now_ns: u64) {
        let is_old = |batch: &Batch| batch.closed_ns.is_some_and(|closed_ns| closed_ns + BACKLOG_NS_MAX < now_ns);
        while self.is_unresponsive
            && (self.bytes > BACKLOG_BYTES_MAX || self.batches.front().is_some_and(is_old))
            && let Some(batch) = self.pop()
        {
            self.lacks_table |= self.gap.get_or_insert_default().cover(&batch);
            self.losses += 1;
        }
    }

    fn is_empty(&self) -> bool {
        self.batches.is_empty() && self.gap.is_none()
    }
}

fn header(position: Position) -> BytesMut {
    let mut out = BytesMut::with_capacity(1024);
    out.put_u8(BATCH);
    BusMessage::Position(position).write(&mut out);
    out
}

/// The send queue for one peer: see the [module](self).
#[derive(Debug, Default)]
pub struct SendQueue {
    /// See [`Position::stream`].
    pub stream: u64,
    state: Mutex<State>,
    wake: Notify,
}

impl SendQueue {
    /// If this node has served clients without knowing of the peer until some time, the queue begins with a gap.
    pub fn new(stream: u64, unknown_until_ns: Option<u64>) -> Self {
        let gap = |ns| Gap { number: 1, until_ns: Some(ns), channels: Channels::all(), ..Gap::default() };
        let gap = unknown_until_ns.map(gap);
        let state = State { created: u64::from(gap.is_some()), gap, ..State::default() };
        Self { stream, state: Mutex::new(state), ..Self::default() }
    }

    /// Enqueues a bus message. `None` if the queue is closed, or too full for a lossy sender.
    pub fn add(&self, bus_message: BusMessage<'_>, sender: Backpressure) -> Option<Enqueued> {
        let state = &mut *self.state.lock();
        // Long messages and the lines of MONITOR must not crowd out keyspace notifications.
        let backlog = if matches!(bus_message, BusMessage::KeyEvents(_)) { state.event_bytes } else { state.bytes };
        if state.is_closed || sender == Backpressure::Lossy && backlog > BACKLOG_BYTES_MAX {
            state.losses += 1;
            return None;
        }
        if state.is_empty() {
            self.wake.notify_one();
        }
        let is_awaited = matches!(sender, Backpressure::Waits | Backpressure::Commit) && !state.is_unresponsive;
        let batch = state.append(self.stream, bus_message);
        let channel = || {
            let (done, ack) = oneshot::channel();
            (done, ack.shared())
        };
        let mut ack = is_awaited.then(|| batch.awaited.get_or_insert_with(channel).1.clone());
        if sender == Backpressure::Commit {
            (state.commit_ack, state.commit_batch) = (ack.take(), state.created);
        }
        if state.is_unresponsive {
            state.table_batch = state.created;
            state.trim(0);
        }
        Some(Enqueued { batch: state.created, ack })
    }

    /// Tells the peer that keyspace notifications were dropped, once in each batch.
    pub(super) fn report_dropped_events(&self) {
        let mut state = self.state.lock();
        if !state.is_closed && !state.batches.back().is_some_and(|last| last.has_event_gap && last.closed_ns.is_none())
        {
            let gap = BusMessage::Gap { age_ms: 0, channels: &Channels::key_events().encode() };
            state.append(self.stream, gap).has_event_gap = true;
        }
    }

    /// The pending acknowledgement that covers the messages of all committed transactions and scripts, if any.
    pub fn commit_ack(&self) -> Option<BatchAck> {
        let mut state = self.state.lock();
        state.commit_ack.take_if(|ack| ack.peek().is_some());
        state.commit_ack.clone()
    }

    /// The last batch with messages of transactions or scripts, if it waits for an unresponsive peer.
    pub fn held_commits(&self) -> Option<u64> {
        let state = self.state.lock();
        (state.is_unresponsive && state.commit_batch > state.acknowledged).then_some(state.commit_batch)
    }

    /// Waits until a batch is queued. False if the queue is closed.
    pub async fn wait_for_batch(&self) -> bool {
        loop {
            {
                let state = self.state.lock();
                if state.is_closed || !state.is_empty() {
                    return !state.is_closed;
                }
            }
            self.wake.notified().await;
        }
    }

    /// Waits for a reason to repeat a request that has failed.
    pub async fn woken(&self) {
        self.wake.notified().await;
    }

    /// Ends [`SendQueue::woken`], since the peer may respond now.
    pub fn wake_if_late(&self) {
        if self.state.lock().is_late {
            self.wake.notify_one();
        }
    }

    /// The first request that is not acknowledged.
    pub fn first(&self, now_ns: u64) -> Option<Request> {
        let mut state = self.state.lock();
        if let Some(gap) = &mut state.gap {
            let mut out = header(Position { stream: self.stream, batch: gap.number });
            gap.write(now_ns, &mut out);
            return Some(Request { number: gap.number, bytes: out.freeze(), is_gap: true });
        }
        let batch = state.batches.front_mut()?;
        batch.close(now_ns);
        Some(Request { number: batch.number, bytes: batch.closed.clone(), is_gap: false })
    }

    /// Removes a request that the peer has processed. Returns whether the peer has missed subscription updates: it
    /// gets no table lease until the full table was [added](SendQueue::note_table).
    pub fn acknowledge(&self, number: u64) -> bool {
        let mut state = self.state.lock();
        (state.is_late, state.is_unresponsive, state.acknowledged) = (false, false, number);
        state.gap.take_if(|gap| gap.number == number);
        if state.batches.front().is_some_and(|batch| batch.number == number)
            && let Some((done, _)) = state.pop().and_then(|batch| batch.awaited)
        {
            let _ = done.send(());
        }
        state.lacks_table
    }

    /// Gives up a request that may have arrived, for a peer that would not recognize it the second time.
    pub fn abandon(&self, number: u64) {
        let mut state = self.state.lock();
        if state.batches.front().is_some_and(|batch| batch.number == number) {
            state.pop();
            (state.acknowledged, state.losses) = (number, state.losses + 1);
            // The next request shows whether the peer responds.
            state.append(self.stream, BusMessage::Probe);
        }
    }

    /// The number of the newest batch.
    pub fn last_batch(&self) -> u64 {
        self.state.lock().created
    }

    /// Whether the peer has processed a batch, or the gap that has replaced it.
    pub fn is_acknowledged(&self, batch: u64) -> bool {
        self.state.lock().acknowledged >= batch
    }

    /// Whether the peer has processed everything.
    pub fn is_empty(&self) -> bool {
        self.state.lock().is_empty()
    }

    /// Notes that the full table of subscriptions was just added.
    pub fn note_table(&self) {
        let mut state = self.state.lock();
        (state.lacks_table, state.table_batch) = (false, state.created);
    }

    /// Whether the peer knows each subscription that was confirmed, and later ones will wait for it until a table
    /// lease that begins now has ended.
    pub fn grants_table_lease(&self) -> bool {
        let state = self.state.lock();
        !state.is_late && !state.lacks_table && state.acknowledged >= state.table_batch
    }

    /// Notes that the first request is late or has failed.
    pub fn mark_late(&self) {
        self.state.lock().is_late = true;
    }

    /// Marks the peer as unresponsive and releases all waiting senders. Its table lease must have ended.
    pub fn mark_unresponsive(&self) {
        let mut state = self.state.lock();
        (state.is_late, state.is_unresponsive, state.table_batch) = (true, true, state.created);
        state.batches.iter_mut().for_each(|batch| batch.awaited = None);
    }

    /// Whether the peer is unresponsive. Its subscribers are not counted meanwhile.
    pub fn is_unresponsive(&self) -> bool {
        self.state.lock().is_unresponsive
    }

    /// Drops what has waited too long for an unresponsive peer. Call it periodically.
    pub fn expire(&self, now_ns: u64) {
        let mut state = self.state.lock();
        if state.is_unresponsive {
            state.batches.iter_mut().for_each(|batch| batch.close(now_ns));
            state.trim(now_ns);
            state.gap.iter_mut().for_each(|gap| _ = gap.until_ns.get_or_insert(now_ns));
        }
    }

    /// A counter that increases when the peer misses messages.
    pub fn losses(&self) -> u64 {
        self.state.lock().losses
    }

    /// Records that the peer may be without messages that it should have by now.
    pub fn count_loss(&self) {
        self.state.lock().losses += 1;
    }

    /// Drops the queued batches and rejects further messages.
    pub fn close(&self) {
        *self.state.lock() = State { is_closed: true, ..State::default() };
        self.wake.notify_one();
    }

    /// Size of the queued batches.
    pub fn bytes(&self) -> usize {
        self.state.lock().bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bus::message::Topic;

    fn message<'a>(channel: &'a str, payload: &'a [u8]) -> BusMessage<'a> {
        BusMessage::Message { topic: Topic::Channel, channel: channel.as_bytes(), payload }
    }

    fn ack(added: Option<Enqueued>) -> BatchAck {
        added.and_then(|added| added.ack).expect("the sender waits")
    }

    /// The bus messages that follow the position.
    fn read(request: &Request) -> Vec<BusMessage<'_>> {
        let mut rest = &request.bytes[1..];
        let position = Position { stream: 0, batch: request.number };
        assert_eq!(BusMessage::read(&mut rest), Some(BusMessage::Position(position)));
        std::iter::from_fn(|| BusMessage::read(&mut rest)).collect()
    }

    #[test]
    fn messages_are_batched_in_order_and_stay_until_they_are_acknowledged() {
        let (send_queue, long) = (SendQueue::default(), vec![7; BATCH_BYTES]);
        let sent = [message("c", b"1"), message("c", &long), message("c", b"3")];
        let acks = sent.map(|bus_message| ack(send_queue.add(bus_message, Backpressure::Waits)));
        let [first, again] = [(); 2].map(|()| send_queue.first(0).unwrap());
        assert_eq!((read(&first), &first.bytes), (sent[..2].to_vec(), &again.bytes));
        assert_eq!(BusMessage::read(&mut &first.unnumbered()[1..]), Some(sent[0]));
        send_queue.acknowledge(first.number);
        assert_eq!(acks.map(FutureExt::now_or_never), [Some(Ok(())), Some(Ok(())), None]);
        let second = send_queue.first(0).unwrap();
        send_queue.add(message("c", b"4"), Backpressure::NoWait);
        assert_eq!(read(&send_queue.first(0).unwrap()), [sent[2]], "a batch that was sent does not grow");
        (second.number..=second.number + 1).for_each(|number| _ = send_queue.acknowledge(number));
        assert!(send_queue.is_empty() && send_queue.bytes() == 0);
    }

    #[test]
    fn key_events_have_a_backlog_of_their_own_and_their_loss_is_reported() {
        let (send_queue, long) = (SendQueue::default(), vec![7; BACKLOG_BYTES_MAX]);
        let is_queued = |events: &[u8]| send_queue.add(BusMessage::KeyEvents(events), Backpressure::Lossy).is_some();
        send_queue.add(message("c", &long), Backpressure::Commit);
        assert!(is_queued(&long) && !is_queued(b"a"));
        (0..2).for_each(|_| send_queue.report_dropped_events());
        send_queue.acknowledge(1);
        assert!(!is_queued(b"a"));
        send_queue.acknowledge(2);
        let gap = BusMessage::Gap { age_ms: 0, channels: &Channels::key_events().encode() };
        assert_eq!(read(&send_queue.first(0).unwrap()), [gap]);
        assert!(is_queued(b"a"));
    }

    #[test]
    fn an_unresponsive_peer_blocks_no_sender_and_gets_a_gap_for_the_oldest_messages() {
        let (send_queue, long) = (SendQueue::default(), vec![7; BACKLOG_BYTES_MAX]);
        let waiting = ack(send_queue.add(message("large", &long), Backpressure::Waits));
        send_queue.mark_unresponsive();
        assert!(matches!(waiting.now_or_never(), Some(Err(_))));
        let held = BusMessage::Held(Held { from: NodeNo(1), to: NodeNo(2), until: Position { stream: 1, batch: 1 } });
        for bus_message in [message("old", b"1"), held] {
            assert!(send_queue.add(bus_message, Backpressure::Waits).unwrap().ack.is_none());
        }
        assert!(send_queue.bytes() < BATCH_BYTES);
        send_queue.expire(0);
        send_queue.add(message("new", b"2"), Backpressure::Waits);
        send_queue.expire(BACKLOG_NS_MAX + 1);
        let mut lost = Channels::default();
        ["large", "old"].iter().for_each(|channel| lost.add(Topic::Channel, channel.as_bytes()));
        let gap = send_queue.first(7_000_000_000).unwrap();
        assert_eq!(read(&gap), [BusMessage::Gap { age_ms: 7000, channels: &lost.encode() }, held]);
        assert!(!send_queue.acknowledge(gap.number), "it knows all about subscribers");
        assert_eq!(read(&send_queue.first(0).unwrap()), [message("new", b"2")]);
        send_queue.close();
        assert_eq!(send_queue.wait_for_batch().now_or_never(), Some(false));
    }

    #[test]
    fn a_peer_gets_no_table_lease_while_it_may_lack_a_confirmed_subscription() {
        let send_queue = SendQueue::default();
        let subscribe = || {
            let subscribers = BusMessage::Subscribers { topic: Topic::Channel, name: b"c", number: 1 };
            send_queue.add(subscribers, Backpressure::Waits).unwrap().batch
        };
        let first = subscribe();
        assert!(send_queue.grants_table_lease(), "SUBSCRIBE still waits");
        send_queue.mark_late();
        assert!(!send_queue.grants_table_lease());
        send_queue.mark_unresponsive();
        send_queue.expire(0);
        let second = subscribe();
        assert!(!send_queue.acknowledge(first) && !send_queue.grants_table_lease());
        send_queue.mark_unresponsive();
        [0, BACKLOG_NS_MAX + 1].into_iter().for_each(|now_ns| send_queue.expire(now_ns));
        assert!(send_queue.acknowledge(second) && !send_queue.grants_table_lease(), "the change was dropped");
        let table = subscribe();
        send_queue.note_table();
        assert!(!send_queue.acknowledge(table) && send_queue.grants_table_lease());
    }
}
