//! A subscriber's subscriptions and its queue of outgoing messages.

use crate::bus::message::{Message, Topic};
use bytes::{BufMut, Bytes, BytesMut};
use larder_base::shards::Endpoint;
use larder_base::topology::Topology;
use larder_protocol::{ProtocolVersion, ReplyBuffer, Slot};
use parking_lot::Mutex;
use std::cell::Cell;
use std::collections::{BTreeSet, VecDeque};
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use tokio::sync::Notify;

/// Memory overhead of a queued shared message.
const DELIVERY_BYTES: u64 = 64;
/// Messages whose channel and payload are longer than this together are shared by their subscribers, shorter ones are
/// copied.
const COPIED_BYTES_MAX: usize = 512;
/// Capacity of a run, a buffer of consecutive short messages.
const RUN_BYTES: usize = 16 * 1024;
const RUN_BYTES_MIN: usize = 256;

/// An element of a client's queue.
#[derive(Debug)]
enum Delivery {
    /// Encoded short messages, and their number.
    Run(BytesMut, usize),
    /// A message, and the pattern that its channel matches, if the client subscribed to that.
    Shared(Arc<SharedMessage>, Option<Bytes>),
    /// Pre-encoded output: a MONITOR line or a push notification.
    Line(Bytes),
}

/// Encodes a message.
fn write(message: Message<'_>, pattern: Option<&[u8]>, out: &mut ReplyBuffer) {
    match pattern {
        Some(pattern) => {
            out.push_header(4);
            out.bulk(b"pmessage");
            out.bulk(pattern);
        }
        None => {
            out.push_header(3);
            out.bulk(if message.topic == Topic::ShardChannel { b"smessage" } else { b"message" });
        }
    }
    out.bulk(message.channel);
    out.bulk(message.payload);
}

thread_local! {
    /// The buffer of the last [`Frame`], for the next one.
    static BUFFER: Cell<ReplyBuffer> = Cell::default();
}

/// A short message encoded in RESP2. RESP3 differs only in the first byte.
#[derive(Default)]
pub(crate) struct Frame(ReplyBuffer);

impl Frame {
    pub fn new(message: Message<'_>, pattern: Option<&[u8]>) -> Self {
        let mut out = BUFFER.take();
        write(message, pattern, &mut out);
        Self(out)
    }
}

impl Deref for Frame {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.0.as_slice()
    }
}

impl Drop for Frame {
    fn drop(&mut self) {
        self.0.truncate(0);
        BUFFER.set(std::mem::take(&mut self.0));
    }
}

fn first_byte(version: ProtocolVersion) -> u8 {
    if version == ProtocolVersion::Resp3 { b'>' } else { b'*' }
}

/// Converts the messages of a run to another protocol version by rewriting their first bytes.
fn convert(run: &mut [u8], version: ProtocolVersion) {
    let mut at = 0;
    let number = |run: &[u8], at: &mut usize| {
        let digits = run[*at + 1..].iter().take_while(|byte| byte.is_ascii_digit());
        let (length, number) =
            digits.fold((0, 0), |(length, number), byte| (length + 1, 10 * number + usize::from(byte - b'0')));
        *at += length + 3;
        number
    };
    while at < run.len() {
        run[at] = first_byte(version);
        for _ in 0..number(run, &mut at) {
            let length = number(run, &mut at);
            at += length + 2;
        }
    }
}

impl Delivery {
    fn bytes(&self) -> u64 {
        match self {
            Self::Run(run, _) => run.len() as u64,
            Self::Shared(waiting, _) => waiting.bytes() as u64 + DELIVERY_BYTES,
            Self::Line(line) => line.len() as u64 + DELIVERY_BYTES,
        }
    }

    fn count(&self) -> usize {
        if let Self::Run(_, count) = self { *count } else { 1 }
    }

    fn write(&self, out: &mut ReplyBuffer) {
        match self {
            Self::Run(run, _) => out.raw(run),
            Self::Shared(waiting, pattern) => write(waiting.message(), pattern.as_deref(), out),
            Self::Line(line) => out.raw(line),
        }
    }
}

/// A client's queued messages.
#[derive(Debug, Default)]
struct Queue {
    version: ProtocolVersion,
    deliveries: VecDeque<Delivery>,
}

impl Queue {
    fn copy(&mut self, frame: &[u8]) {
        if !matches!(self.deliveries.back(), Some(Delivery::Run(run, _)) if run.len() + frame.len() <= RUN_BYTES) {
            self.deliveries.push_back(Delivery::Run(BytesMut::with_capacity(RUN_BYTES_MIN.max(frame.len())), 0));
        }
        let Some(Delivery::Run(run, count)) = self.deliveries.back_mut() else { return };
        let start = run.len();
        run.put_slice(frame);
        run[start] = first_byte(self.version);
        *count += 1;
    }
}

/// The subscriptions of one client, and its messages. Publishers add messages, the client's own task takes them.
#[derive(Debug, Default)]
pub struct Inbox {
    /// Names by [`Topic`].
    names: Mutex<[BTreeSet<Bytes>; 3]>,
    /// Number of names.
    count: AtomicUsize,
    waiting: Mutex<Queue>,
    bytes: AtomicU64,
    /// The node-wide counter that copied messages are charged to. Set at the first subscription.
    copied: OnceLock<Arc<AtomicUsize>>,
    /// Whether a message with a large fan-out has arrived since the last check.
    is_among_many: AtomicBool,
    /// On the cluster port: the slots that this node led when the client subscribed to keyspace notifications.
    followed: Mutex<BTreeSet<(Slot, Slot)>>,
    /// Whether the client has ever got the invalidations of client-side caching.
    is_caching: AtomicBool,
    /// Whether the client has sent QUIT.
    has_quit: AtomicBool,
    arrived: Notify,
}

impl Inbox {
    /// Adds a subscription; false if it already existed.
    pub fn add(&self, topic: Topic, name: &Bytes) -> bool {
        let is_new = self.names.lock()[topic as usize].insert(name.clone());
        self.count.fetch_add(usize::from(is_new), Ordering::Relaxed);
        is_new
    }

    /// Removes a subscription; false if there was none.
    pub(crate) fn remove(&self, topic: Topic, name: &[u8]) -> bool {
        let was_there = self.names.lock()[topic as usize].remove(name);
        self.count.fetch_sub(usize::from(was_there), Ordering::Relaxed);
        if !self.is_subscribed() {
            self.followed.lock().clear();
        }
        was_there
    }

    /// Whether it has this subscription.
    pub fn has(&self, topic: Topic, name: &[u8]) -> bool {
        self.names.lock()[topic as usize].contains(name)
    }

    /// Makes the client receive the keyspace notifications of the slots that `here` has now, even after they move.
    pub fn follow_slots_of(&self, here: Endpoint, topology: &Topology) {
        let own = topology.shown().ranges().into_iter().filter(|(slots, _)| topology.has_slot(here, slots.start));
        self.followed.lock().extend(own.map(|(slots, _)| (slots.start, slots.end)));
    }

    /// See [`Inbox::follow_slots_of`].
    pub(crate) fn follows(&self, slot: Slot) -> bool {
        self.followed.lock().iter().any(|(first, end)| (*first..*end).contains(&slot))
    }

    /// Records that the client gets invalidations, so that its messages are [held](crate::held_messages).
    pub(crate) fn note_caching(&self) {
        self.is_caching.store(true, Ordering::Release);
    }

    /// See [`Inbox::note_caching`].
    pub(crate) fn is_caching(&self) -> bool {
        self.is_caching.load(Ordering::Acquire)
    }

    /// Records that the client has quit and reads no more messages, although its connection may linger.
    pub fn note_quit(&self) {
        self.has_quit.store(true, Ordering::Release);
    }

    /// See [`Inbox::note_quit`].
    pub fn has_quit(&self) -> bool {
        self.has_quit.load(Ordering::Acquire)
    }

    /// Drops the queued pub/sub messages.
    pub(crate) fn discard_messages(&self) {
        self.waiting.lock().deliveries.retain(|delivery| {
            let stays = matches!(delivery, Delivery::Line(_));
            if !stays {
                self.forget(delivery);
            }
            stays
        });
    }

    /// The subscribed names of a topic, sorted.
    pub fn names(&self, topic: Topic) -> Vec<Bytes> {
        self.names.lock()[topic as usize].iter().cloned().collect()
    }

    /// Number of subscriptions to channels, patterns and shard channels.
    pub fn counts(&self) -> [usize; 3] {
        self.names.lock().each_ref().map(BTreeSet::len)
    }

    /// Whether there is any subscription.
    pub fn is_subscribed(&self) -> bool {
        self.count.load(Ordering::Relaxed) > 0
    }

    /// Charges copied messages to `sum` until they are dequeued.
    pub(crate) fn charge_copies_to(&self, sum: &Arc<AtomicUsize>) {
        self.copied.get_or_init(|| Arc::clone(sum));
    }

    /// Enqueues a copy of a short message's [`Frame`], which the caller has already charged. Returns the queue size in
    /// bytes.
    pub(crate) fn copy(&self, frame: &[u8]) -> u64 {
        self.add_to(frame.len() as u64, |waiting| waiting.copy(frame))
    }

    /// Enqueues a shared message and returns the queue size in bytes. The message counts in full for each subscriber,
    /// although it is stored once.
    pub(crate) fn share(&self, waiting: &Arc<SharedMessage>, pattern: Option<&Bytes>) -> u64 {
        self.deliver(Delivery::Shared(Arc::clone(waiting), pattern.cloned()))
    }

    /// Records that the next message has a large fan-out on this node.
    pub(crate) fn note_large_fanout(&self) {
        self.is_among_many.store(true, Ordering::Relaxed);
    }

    /// Returns and clears the flag that [`Inbox::note_large_fanout`] sets.
    pub fn was_among_many(&self) -> bool {
        self.is_among_many.swap(false, Ordering::Relaxed)
    }

    /// Enqueues pre-encoded output. Returns the queue size in bytes.
    pub fn push_line(&self, line: &Bytes) -> u64 {
        self.deliver(Delivery::Line(line.clone()))
    }

    /// Whether a queued line begins with `prefix`.
    pub(crate) fn has_line(&self, prefix: &[u8]) -> bool {
        let waiting = self.waiting.lock();
        waiting.deliveries.iter().any(|delivery| matches!(delivery, Delivery::Line(line) if line.starts_with(prefix)))
    }

    fn deliver(&self, delivery: Delivery) -> u64 {
        self.add_to(delivery.bytes(), |waiting| waiting.deliveries.push_back(delivery))
    }

    fn add_to(&self, length: u64, add: impl FnOnce(&mut Queue)) -> u64 {
        let mut waiting = self.waiting.lock();
        let before = self.bytes.fetch_add(length, Ordering::Relaxed);
        add(&mut waiting);
        drop(waiting);
        if before == 0 {
            self.arrived.notify_one();
        }
        before + length
    }

    /// Sets the protocol version, also for queued messages. Only for the client's own task.
    pub fn set_version(&self, version: ProtocolVersion) {
        let mut waiting = self.waiting.lock();
        if std::mem::replace(&mut waiting.version, version) != version {
            for delivery in &mut waiting.deliveries {
                if let Delivery::Run(run, _) = delivery {
                    convert(run, version);
                }
            }
        }
    }

    /// Size of the queued messages.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Number of queued messages.
    pub fn len(&self) -> usize {
        self.waiting.lock().deliveries.iter().map(Delivery::count).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.bytes() == 0
    }

    /// Waits until a message is queued. Only for the client's own task.
    pub async fn arrives(&self) {
        while self.is_empty() {
            self.arrived.notified().await;
        }
    }

    /// Moves messages to `out` until the queue is empty or `out` reaches `length`.
    pub fn take(&self, out: &mut ReplyBuffer, length: usize) {
        while out.len() < length {
            let Some(next) = self.waiting.lock().deliveries.pop_front() else { return };
            next.write(out);
            self.forget(&next);
        }
    }

    fn forget(&self, delivery: &Delivery) {
        self.bytes.fetch_sub(delivery.bytes(), Ordering::Relaxed);
        if let (Delivery::Run(run, _), Some(copied)) = (delivery, self.copied.get()) {
            copied.fetch_sub(run.len(), Ordering::Relaxed);
        }
    }
}

impl Drop for Inbox {
    fn drop(&mut self) {
        for delivery in std::mem::take(&mut self.waiting.get_mut().deliveries) {
            self.forget(&delivery);
        }
    }
}

/// A queued message that subscribers share. Its bytes are charged until the last of them has dequeued it.
#[derive(Debug)]
pub(crate) struct SharedMessage {
    topic: Topic,
    channel: Bytes,
    payload: Bytes,
    sum: Arc<AtomicUsize>,
}

impl SharedMessage {
    pub(crate) fn new(message: Message<'_>, sum: &Arc<AtomicUsize>) -> Arc<Self> {
        sum.fetch_add(message.bytes(), Ordering::Relaxed);
        let keep = |part| message.buffer.map_or_else(|| Bytes::copy_from_slice(part), |buffer| buffer.slice_ref(part));
        let (channel, payload) = (keep(message.channel), keep(message.payload));
        Arc::new(Self { topic: message.topic, channel, payload, sum: Arc::clone(sum) })
    }

    pub(super) fn bytes(&self) -> usize {
        self.channel.len() + self.payload.len()
    }

    pub(super) fn message(&self) -> Message<'_> {
        let Self { topic, channel, payload, .. } = self;
        Message { topic: *topic, channel, payload, key_slot: None, buffer: None }
    }
}

impl Drop for SharedMessage {
    fn drop(&mut self) {
        self.sum.fetch_sub(self.bytes(), Ordering::Relaxed);
    }
}

/// Whether a message is copied for each subscriber, which takes less time than sharing it.
pub(crate) fn is_short(message: Message<'_>) -> bool {
    message.bytes() <= COPIED_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn message(payload: &[u8]) -> Message<'_> {
        Message { topic: Topic::Channel, channel: b"c", payload, key_slot: None, buffer: None }
    }

    proptest! {
        /// Messages of any length are sent in order and in the current protocol version, even if it changes while they
        /// are queued.
        #[test]
        fn messages_are_sent_as_the_protocol_has_them(
            messages in prop::collection::vec((prop::collection::vec(any::<u8>(), 0..40), any::<bool>(), any::<bool>()), 1..20),
            changes in prop::collection::vec(0usize..20, 0..4),
            length in 1usize..400,
        ) {
            let (inbox, sum) = (Inbox::default(), Arc::default());
            inbox.charge_copies_to(&sum);
            let mut version = ProtocolVersion::Resp2;
            for (at, (payload, is_long, by_pattern)) in messages.iter().enumerate() {
                let (message, pattern) = (message(payload), by_pattern.then(|| Bytes::from_static(b"*")));
                if *is_long {
                    inbox.share(&SharedMessage::new(message, &sum), pattern.as_ref());
                } else {
                    let frame = Frame::new(message, pattern.as_deref());
                    sum.fetch_add(frame.len(), Ordering::Relaxed);
                    inbox.copy(&frame);
                }
                if changes.contains(&at) {
                    version = if version == ProtocolVersion::Resp2 { ProtocolVersion::Resp3 } else { ProtocolVersion::Resp2 };
                    inbox.set_version(version);
                }
            }
            prop_assert_eq!(inbox.len(), messages.len());
            let (mut expected, mut sent) = (ReplyBuffer::new(version), Vec::new());
            for (payload, _, by_pattern) in messages {
                write(message(&payload), by_pattern.then_some(b"*"), &mut expected);
            }
            while !inbox.is_empty() {
                let mut out = ReplyBuffer::new(version);
                inbox.take(&mut out, length);
                sent.extend_from_slice(out.as_slice());
            }
            prop_assert_eq!(&sent[..], expected.as_slice());
            prop_assert_eq!((inbox.len(), sum.load(Ordering::Relaxed)), (0, 0));
        }
    }

    #[test]
    fn dropping_an_inbox_releases_its_bytes() {
        let sum = Arc::default();
        let inbox = Inbox::default();
        inbox.charge_copies_to(&sum);
        let frame = Frame::new(message(b"hello"), None);
        sum.fetch_add(frame.len(), Ordering::Relaxed);
        assert_eq!(inbox.copy(&frame), frame.len() as u64);
        drop(inbox);
        assert_eq!(sum.load(Ordering::Relaxed), 0);
    }
}
