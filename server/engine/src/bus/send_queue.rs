//! The send queue of bus messages for one peer.
//!
//! One batch is in flight at a time while the next one fills. Messages therefore arrive in order regardless of their
//! length, and a busy node sends few requests. `larder_cluster::rpc::bus` transmits the batches.

use super::message::BusMessage;
use super::request::BATCH;
use bytes::{BufMut, Bytes, BytesMut};
use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::Shared;
use parking_lot::Mutex;
use std::collections::VecDeque;
use tokio::sync::Notify;

/// A batch is full at this size.
const BATCH_BYTES: usize = 256 * 1024;
/// Backlog above which messages for an unresponsive peer are dropped.
const BACKLOG_BYTES_MAX: usize = 32 * 1024 * 1024;
/// A batch that has not arrived after this time counts as lost for client-side caching.
const LAG_NS_MAX: u64 = 400_000_000;

/// Resolves when the peer has processed a batch, or with an error when senders should stop waiting for it.
pub type BatchAck = Shared<oneshot::Receiver<()>>;

/// Bus messages that are sent in one request.
#[derive(Debug)]
struct Batch {
    bytes: BytesMut,
    /// The part of `bytes` that is keyspace notifications.
    event_bytes: usize,
    /// Set if a sender waits for the acknowledgement.
    awaited: Option<(oneshot::Sender<()>, BatchAck)>,
}

/// The result of enqueuing a bus message.
#[derive(Debug)]
pub enum EnqueueResult {
    /// Queued, with a future for the acknowledgement.
    Awaited(BatchAck),
    /// Queued; the sender does not wait.
    Queued,
    /// Dropped, because the queue is full or closed.
    Dropped,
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
    batches: VecDeque<Batch>,
    bytes: usize,
    /// The part of `bytes` that is keyspace notifications.
    event_bytes: usize,
    /// Whether the batch in flight has timed out. No sender waits for the peer until it responds again.
    is_unresponsive: bool,
    is_closed: bool,
    /// Whether subscription updates were dropped, so that the peer needs the full table.
    lacks_table: bool,
    commit_ack: Option<BatchAck>,
    /// Number of batches created, and number acknowledged.
    created: u64,
    acknowledged: u64,
    /// The newest batch number at a recent boot time, and that time. Used to detect lag.
    lag_mark: (u64, u64),
    losses: u64,
}

/// The send queue for one peer: see the [module](self).
#[derive(Debug, Default)]
pub struct SendQueue {
    state: Mutex<State>,
    wake: Notify,
}

impl SendQueue {
    /// Enqueues a bus message.
    pub fn add(&self, bus_message: BusMessage<'_>, sender: Backpressure) -> EnqueueResult {
        let mut state = self.state.lock();
        if state.is_closed {
            return EnqueueResult::Dropped;
        }
        // Long messages and the lines of MONITOR must not crowd out keyspace notifications while the node answers.
        let is_event = matches!(bus_message, BusMessage::KeyEvents(_));
        let backlog = if is_event && !state.is_unresponsive { state.event_bytes } else { state.bytes };
        if backlog > BACKLOG_BYTES_MAX && (state.is_unresponsive || sender == Backpressure::Lossy) {
            state.lacks_table |= !is_event
                && !matches!(
                    bus_message,
                    BusMessage::Message { .. } | BusMessage::Command(_) | BusMessage::Invalidate { .. }
                );
            state.losses += 1;
            return EnqueueResult::Dropped;
        }
        if state.batches.is_empty() {
            self.wake.notify_one();
        }
        let State { batches, bytes, event_bytes, is_unresponsive, commit_ack, created, .. } = &mut *state;
        let batch = match batches.back_mut() {
            Some(batch) if batch.bytes.len() < BATCH_BYTES => batch,
            _ => {
                let mut first = BytesMut::with_capacity(1024);
                first.put_u8(BATCH);
                *created += 1;
                *bytes += first.len();
                batches.push_back_mut(Batch { bytes: first, event_bytes: 0, awaited: None })
            }
        };
        let before = batch.bytes.len();
        bus_message.write(&mut batch.bytes);
        let added = batch.bytes.len() - before;
        *bytes += added;
        if is_event {
            batch.event_bytes += added;
            *event_bytes += added;
        }
        if matches!(sender, Backpressure::NoWait | Backpressure::Lossy) || *is_unresponsive {
            return EnqueueResult::Queued;
        }
        let (_, ack) = batch.awaited.get_or_insert_with(|| {
            let (done, ack) = oneshot::channel();
            (done, ack.shared())
        });
        if sender == Backpressure::Commit {
            *commit_ack = Some(ack.clone());
            return EnqueueResult::Queued;
        }
        EnqueueResult::Awaited(ack.clone())
    }

    /// The pending acknowledgement that covers the messages of all committed transactions and scripts, if any.
    pub fn commit_ack(&self) -> Option<BatchAck> {
        let mut state = self.state.lock();
        state.commit_ack.take_if(|ack| ack.peek().is_some());
        state.commit_ack.clone()
    }

    /// Waits until a batch is queued. False if the queue is closed.
    pub async fn wait_for_batch(&self) -> bool {
        loop {
            {
                let state = self.state.lock();
                if state.is_closed || !state.batches.is_empty() {
                    return !state.is_closed;
                }
            }
            self.wake.notified().await;
        }
    }

    /// Dequeues the first batch, with the channel that acknowledges it to waiting senders.
    pub fn take(&self) -> Option<(Bytes, Option<oneshot::Sender<()>>)> {
        let mut state = self.state.lock();
        let Batch { bytes, event_bytes, awaited } = state.batches.pop_front()?;
        state.bytes -= bytes.len();
        state.event_bytes -= event_bytes;
        Some((bytes.freeze(), awaited.map(|(done, _)| done)))
    }

    /// Marks the peer as unresponsive and releases all waiting senders.
    pub fn mark_unresponsive(&self) {
        let mut state = self.state.lock();
        state.is_unresponsive = true;
        state.batches.iter_mut().for_each(|batch| batch.awaited = None);
    }

    /// Whether the peer is unresponsive. Its subscribers are not counted meanwhile.
    pub fn is_unresponsive(&self) -> bool {
        self.state.lock().is_unresponsive
    }

    /// Records that a batch may have been lost.
    pub fn count_loss(&self) {
        self.state.lock().losses += 1;
    }

    /// A counter that increases when the peer misses messages, and on each call while batches are late. Call it
    /// periodically.
    pub fn losses(&self, now_ns: u64) -> u64 {
        let mut state = self.state.lock();
        let (batch, since_ns) = state.lag_mark;
        if state.acknowledged >= batch {
            state.lag_mark = (state.created, now_ns);
        } else if now_ns.saturating_sub(since_ns) > LAG_NS_MAX {
            state.losses += 1;
        }
        state.losses
    }

    /// Records an acknowledgement. Returns whether the peer has missed subscription updates.
    pub fn acknowledge(&self) -> bool {
        let mut state = self.state.lock();
        state.is_unresponsive = false;
        state.acknowledged += 1;
        std::mem::take(&mut state.lacks_table)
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

    fn message(payload: &[u8]) -> BusMessage<'_> {
        BusMessage::Message { topic: Topic::Channel, channel: b"c", payload }
    }

    fn ack(added: EnqueueResult) -> BatchAck {
        let EnqueueResult::Awaited(ack) = added else { panic!("{added:?}") };
        ack
    }

    #[test]
    fn messages_are_batched_in_order() {
        let (send_queue, long) = (SendQueue::default(), vec![7; BATCH_BYTES]);
        let sent = [message(b"1"), message(&long), message(b"3")];
        let acks = sent.map(|bus_message| ack(send_queue.add(bus_message, Backpressure::Waits)));
        let (first, done) = send_queue.take().unwrap();
        let mut rest = &first[1..];
        assert_eq!([(); 3].map(|()| BusMessage::read(&mut rest)), [Some(sent[0]), Some(sent[1]), None]);
        done.unwrap().send(()).unwrap();
        assert_eq!(acks.map(FutureExt::now_or_never), [Some(Ok(())), Some(Ok(())), None]);
        assert_eq!(BusMessage::read(&mut &send_queue.take().unwrap().0[1..]), Some(sent[2]));
        assert!(send_queue.take().is_none() && send_queue.bytes() == 0);
    }

    #[test]
    fn late_batches_count_as_losses_until_they_arrive() {
        let send_queue = SendQueue::default();
        send_queue.add(BusMessage::KeyEvents(b"a"), Backpressure::Lossy);
        assert_eq!(
            [0, LAG_NS_MAX, LAG_NS_MAX + 1, LAG_NS_MAX + 2].map(|now_ns| send_queue.losses(now_ns)),
            [0, 0, 1, 2]
        );
        send_queue.take().unwrap();
        send_queue.acknowledge();
        assert_eq!([2, 9].map(|periods| send_queue.losses(periods * LAG_NS_MAX)), [2, 2]);
    }

    #[test]
    fn key_events_have_a_backlog_of_their_own() {
        let (send_queue, long) = (SendQueue::default(), vec![7; BACKLOG_BYTES_MAX]);
        let is_queued = |events: &[u8]| {
            matches!(send_queue.add(BusMessage::KeyEvents(events), Backpressure::Lossy), EnqueueResult::Queued)
        };
        send_queue.add(message(&long), Backpressure::Commit);
        assert!(is_queued(&long) && !is_queued(b"a"));
        send_queue.take().unwrap();
        assert!(!is_queued(b"a"));
        send_queue.take().unwrap();
        assert!(is_queued(b"a"));
    }

    #[test]
    fn an_unresponsive_peer_blocks_no_sender_and_has_a_bounded_backlog() {
        let (send_queue, long) = (SendQueue::default(), vec![7; BACKLOG_BYTES_MAX]);
        let waiting = ack(send_queue.add(message(b"1"), Backpressure::Waits));
        send_queue.mark_unresponsive();
        assert!(matches!(waiting.now_or_never(), Some(Err(_))));
        assert!(matches!(send_queue.add(message(&long), Backpressure::Waits), EnqueueResult::Queued));
        assert!(matches!(send_queue.add(message(b"2"), Backpressure::Waits), EnqueueResult::Dropped));
        assert!(!send_queue.acknowledge(), "it knows all about subscribers");
        assert!(matches!(send_queue.add(message(b"3"), Backpressure::NoWait), EnqueueResult::Queued));
        assert!(matches!(send_queue.add(BusMessage::Command(b"+"), Backpressure::Lossy), EnqueueResult::Dropped));
        send_queue.mark_unresponsive();
        assert!(matches!(send_queue.add(BusMessage::Monitors(1), Backpressure::Waits), EnqueueResult::Dropped));
        assert!(send_queue.acknowledge() && !send_queue.acknowledge());
        send_queue.close();
        assert_eq!(send_queue.wait_for_batch().now_or_never(), Some(false));
    }
}
