//! One connection between two nodes: the frames that wait to be sent, and the requests that wait for replies. It does
//! no I/O: [`driver`](super::driver) connects it to a socket, and the simulation to its network.
//!
//! A request makes no task, channel or timer. It is encoded into the send buffer, which is written once in a turn of
//! the event loop, and one timer serves all requests.

use super::bulk::{self, BULK_BYTES_MIN, Lane};
use super::calls::{Calls, NEVER};
use super::frame::{self, Body, FrameType};
use super::{CallError, Traffic};
use bytes::{Bytes, BytesMut};
use larder_base::env::Env;
use parking_lot::{Mutex, MutexGuard};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// If more bytes than this wait for a peer that does not read, the connection is closed. That is more than the longest
/// message and what is sent while it is in progress.
const OUT_BYTES_MAX: usize = 3 * 1024 * 1024 * 1024;

/// If more bytes than this wait for a peer, replies that may be big are held back: those to forwarded commands, since
/// limiting their number does not limit their size. Far below `OUT_BYTES_MAX`, since the groups' messages share the
/// connection.
pub(super) const ANSWER_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Longest delay of a batched frame. It is only reached if no other frame takes it along.
const BATCHING_DELAY_NS: u64 = 5_000_000;

/// Requests time out on a timer tick of this period, at which the core wakes up anyway.
const TIMEOUT_TICK: Duration = Duration::from_millis(50);

/// How a request is sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Urgency {
    /// With the next write.
    Now,
    /// The same, and it is read after the earlier requests of this lane, however long they are.
    InOrder(Lane),
    /// Its reply may be delayed for a moment, to be sent with those to other such requests.
    Batched,
}

/// Everything about a frame but its body.
#[derive(Clone, Copy)]
struct Envelope {
    kind: FrameType,
    service: u8,
    id: u64,
    lane: Option<Lane>,
    may_wait: bool,
}

#[derive(Default)]
struct State {
    /// Frames for the next write.
    frames: BytesMut,
    /// Long messages, of which each write takes one part.
    bulk: bulk::Outbox,
    /// Whether something has to be written. Otherwise `frames` only has batched ones, which are due at `batched_ns`.
    is_pressing: bool,
    batched_ns: Option<u64>,
    /// Bytes that were queued and are not written yet.
    unwritten: usize,
    calls: Calls,
    /// No call has an earlier deadline.
    deadline_ns: u64,
    is_closed: bool,
    /// The tasks that wait for frames, for an earlier deadline, and for room or the close.
    writer: Option<Waker>,
    timer: Option<Waker>,
    reader: Option<Waker>,
}

impl State {
    /// When the timer is due next. Batched frames are due within moments, so a deadline can wait for them.
    fn next_due_ns(&self) -> u64 {
        self.batched_ns.unwrap_or(self.deadline_ns)
    }

    /// Notes that bytes were written or withdrawn. Returns the reader if it may wait for that.
    fn count_gone(&mut self, bytes: usize) -> Option<Waker> {
        let was_full = self.unwritten >= ANSWER_BYTES_MAX;
        self.unwritten -= bytes;
        self.reader.take_if(|_| was_full)
    }

    /// Queues a frame. `long` is its body, if that has to be sent in parts.
    fn push(&mut self, Envelope { kind, service, id, lane, .. }: Envelope, body: &dyn Body, long: Option<Bytes>) {
        let before = self.frames.len();
        let long = long
            .or_else(|| lane.filter(|lane| self.bulk.holds(*lane)).map(|_| body.to_bytes()))
            .or_else(|| frame::write(&mut self.frames, kind, service, id, body).err());
        self.unwritten += self.frames.len() - before;
        if let Some(long) = long {
            self.unwritten += long.len();
            self.bulk.push(lane, kind, service, id, long);
        }
    }
}

fn register(slot: &mut Option<Waker>, waker: &Waker) {
    if !slot.as_ref().is_some_and(|known| known.will_wake(waker)) {
        *slot = Some(waker.clone());
    }
}

pub struct Connection {
    state: Mutex<State>,
    env: Env,
    pub(super) traffic: Arc<Traffic>,
}

/// A request that was sent. It yields the reply; after [`CallError::Timeout`] it may be polled again, and then waits
/// without a limit. If it is dropped, the reply is ignored, and a long request that has not started to go out is not
/// sent at all.
pub struct Call {
    connection: Arc<Connection>,
    id: u64,
    is_pending: bool,
}

impl Future for Call {
    type Output = Result<Bytes, CallError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let polled = self.connection.state.lock().calls.poll(self.id, context.waker());
        self.is_pending = matches!(polled, Poll::Pending | Poll::Ready(Err(CallError::Timeout)));
        polled
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        if self.is_pending {
            let mut state = self.connection.state.lock();
            let unsent = state.bulk.cancel(self.id);
            let (reader, _waker) = (state.count_gone(unsent), state.calls.abandon(self.id));
            drop(state);
            reader.into_iter().for_each(Waker::wake);
        }
    }
}

impl Connection {
    pub fn new(env: Env, traffic: Arc<Traffic>) -> Arc<Self> {
        Arc::new(Self { state: Mutex::new(State { deadline_ns: NEVER, ..State::default() }), env, traffic })
    }

    pub(super) fn is_closed(&self) -> bool {
        self.state.lock().is_closed
    }

    /// Bytes that were queued for sending and are not written yet.
    pub(super) fn unsent_bytes(&self) -> usize {
        self.state.lock().unwritten
    }

    /// Closes the connection. Calls that wait for a reply fail.
    pub(super) fn close(&self) {
        let mut state = self.state.lock();
        state.is_closed = true;
        let (calls, tasks) = (state.calls.lose_all(), [state.writer.take(), state.timer.take(), state.reader.take()]);
        drop(state);
        calls.into_iter().chain(tasks.into_iter().flatten()).for_each(Waker::wake);
    }

    /// Sends a request.
    ///
    /// # Errors
    /// [`CallError::NotSent`] if the connection is closed.
    pub fn call(
        self: Arc<Self>,
        service: u8,
        body: &dyn Body,
        urgency: Urgency,
        timeout: Duration,
    ) -> Result<Call, CallError> {
        let deadline_ns = (self.env.boot_ns)().saturating_add(timeout.as_nanos().try_into().unwrap_or(NEVER));
        let (mut state, long) = self.lock_for(body).ok_or(CallError::NotSent)?;
        let (kind, lane) = match urgency {
            Urgency::Now => (FrameType::Request, None),
            Urgency::InOrder(lane) => (FrameType::Request, Some(lane)),
            Urgency::Batched => (FrameType::BatchedRequest, None),
        };
        let id = state.calls.open(deadline_ns);
        let timer = if deadline_ns < state.deadline_ns { state.timer.take() } else { None };
        state.deadline_ns = state.deadline_ns.min(deadline_ns);
        self.queue(state, Envelope { kind, service, id, lane, may_wait: false }, body, long);
        timer.into_iter().for_each(Waker::wake);
        Ok(Call { connection: self, id, is_pending: true })
    }

    /// Sends a message that has no reply.
    pub(super) fn send_one_way(&self, service: u8, body: &Bytes) {
        self.send(Envelope { kind: FrameType::OneWay, service, id: 0, lane: None, may_wait: false }, body);
    }

    /// Sends the reply to the peer's request `id`. If it `may_wait`, it is sent with the next other frame.
    pub(super) fn reply(&self, service: u8, id: u64, body: &dyn Body, may_wait: bool) {
        self.send(Envelope { kind: FrameType::Response, service, id, lane: None, may_wait }, body);
    }

    fn send(&self, envelope: Envelope, body: &dyn Body) {
        if let Some((state, long)) = self.lock_for(body) {
            self.queue(state, envelope, body, long);
        }
    }

    /// Locks an open connection. A long body is encoded before that.
    fn lock_for(&self, body: &dyn Body) -> Option<(MutexGuard<'_, State>, Option<Bytes>)> {
        let long = (body.size_hint() >= BULK_BYTES_MIN).then(|| body.to_bytes());
        let state = self.state.lock();
        if state.unwritten > OUT_BYTES_MAX {
            drop(state);
            self.close();
            return None;
        }
        (!state.is_closed).then_some((state, long))
    }

    fn queue(&self, mut state: MutexGuard<'_, State>, envelope: Envelope, body: &dyn Body, long: Option<Bytes>) {
        state.push(envelope, body, long);
        state.is_pressing |= !envelope.may_wait || !state.bulk.is_empty();
        let waker = match state.batched_ns {
            _ if state.is_pressing => state.writer.take(),
            Some(_) => None,
            None => {
                state.batched_ns = Some((self.env.boot_ns)() + BATCHING_DELAY_NS);
                state.timer.take()
            }
        };
        drop(state);
        self.traffic.messages.add(1);
        waker.into_iter().for_each(Waker::wake);
    }

    /// Completes the call `id`, unless it was answered or abandoned.
    pub fn complete(&self, id: u64, result: Result<Bytes, CallError>) {
        let waker = self.state.lock().calls.complete(id, result);
        waker.into_iter().for_each(Waker::wake);
    }

    /// Waits until something has to be written. Returns false if the connection is closed instead.
    pub async fn until_pressing(&self) -> bool {
        poll_fn(|context| {
            let mut state = self.state.lock();
            if state.is_pressing || state.is_closed {
                return Poll::Ready(state.is_pressing);
            }
            register(&mut state.writer, context.waker());
            Poll::Pending
        })
        .await
    }

    /// Moves what has to be written into the empty buffer `out`. Returns how many of its bytes were counted as
    /// unwritten, and the part of a long message that is to be written right after it.
    pub(super) fn take_output(&self, out: &mut BytesMut) -> (usize, Option<Bytes>) {
        let mut state = self.state.lock();
        if !state.is_pressing {
            return (0, None);
        }
        std::mem::swap(&mut state.frames, out);
        let taken = (out.len(), state.bulk.next_part(out));
        (state.is_pressing, state.batched_ns) = (!state.bulk.is_empty(), None);
        taken
    }

    /// Notes that bytes from [`Connection::take_output`] are written.
    pub(super) fn note_written(&self, bytes: usize) {
        let reader = self.state.lock().count_gone(bytes);
        self.traffic.writes.add(1);
        reader.into_iter().for_each(Waker::wake);
    }

    /// Whether the peer has read most of what it was sent; `None` if the connection is closed. The task is woken when
    /// room is made, or at the close.
    pub(super) fn has_room(&self, waker: &Waker) -> Option<bool> {
        let mut state = self.state.lock();
        register(&mut state.reader, waker);
        (!state.is_closed).then_some(state.unwritten < ANSWER_BYTES_MAX)
    }

    /// Times out calls and sends batched frames when they are due, until the connection is closed.
    pub async fn run_timer(self: Arc<Self>) {
        while let Some((due_ns, wait)) = self.expire() {
            let changed = poll_fn(|context| {
                let mut state = self.state.lock();
                register(&mut state.timer, context.waker());
                if state.is_closed || state.next_due_ns() != due_ns { Poll::Ready(()) } else { Poll::Pending }
            });
            match wait {
                Some(wait) => _ = self.env.timeout(wait, changed).await,
                None => changed.await,
            }
        }
    }

    /// Does what is due. Returns when the next thing is, and how long to wait for that.
    fn expire(&self) -> Option<(u64, Option<Duration>)> {
        let now_ns = (self.env.boot_ns)();
        let mut state = Some(self.state.lock()).filter(|state| !state.is_closed)?;
        let mut wakers = Vec::new();
        if state.deadline_ns <= now_ns {
            (wakers, state.deadline_ns) = state.calls.expire(now_ns);
        }
        if state.batched_ns.take_if(|due_ns| *due_ns <= now_ns).is_some() {
            state.is_pressing = true;
            wakers.extend(state.writer.take());
        }
        let (due_ns, is_batched) = (state.next_due_ns(), state.batched_ns.is_some());
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
        let wait = (due_ns != NEVER).then(|| {
            let left = Duration::from_nanos(due_ns - now_ns);
            let first_tick = (self.env.until_relaxed_tick)(TIMEOUT_TICK);
            let further = left.saturating_sub(first_tick).as_nanos().next_multiple_of(TIMEOUT_TICK.as_nanos());
            if is_batched { left } else { first_tick + Duration::from_nanos(further as u64) }
        });
        Some((due_ns, wait))
    }

    /// Takes the messages that have to be written, each with its service and id.
    #[cfg(any(test, feature = "testing"))]
    pub fn take_messages(&self) -> Vec<(u8, u64, Bytes)> {
        let (mut wire, mut out) = (Vec::new(), BytesMut::new());
        while self.state.lock().is_pressing {
            let (counted, part) = self.take_output(&mut out);
            let part = part.unwrap_or_default();
            wire.extend([&out.split()[..], &part].concat());
            self.note_written(counted + part.len());
        }
        let frames = super::whole_frames(&wire, usize::MAX);
        frames.into_iter().map(|frame| (frame.service, frame.id, frame.body)).collect()
    }
}
