//! A bounded channel that is cheap while it is empty.
//!
//! A group's loop looks into three channels a dozen times for each log entry, and mostly finds nothing. Here that is
//! one load. Senders and receiver are on one core, so the lock is not contended.

use openraft::OptionalSend;
use openraft::async_runtime::{Mpsc, MpscReceiver, MpscSender, MpscWeakSender, SendError, TryRecvError};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Poll, Waker};

/// The capacity that marks the channel to a group's state machine. Its sender, the group's loop, waits a moment for the
/// receiver to finish. So it takes the result in the same iteration, each of which has a high fixed cost.
pub(super) const HANDOFF_CAPACITY: usize = 1001;
/// The most turns that it waits.
const HANDOFF_TURNS: u8 = 2;

/// The channels of [`super::AlignedTickRuntime`].
#[derive(Debug)]
pub struct Queue;

struct Channel<T> {
    state: Mutex<State<T>>,
    capacity: usize,
    /// Whether there is a message, or no sender. It changes under the lock.
    is_ready: AtomicBool,
    senders: AtomicUsize,
}

struct State<T> {
    messages: VecDeque<T>,
    receiver: Option<Waker>,
    /// The senders that wait for room.
    blocked: Vec<Waker>,
    is_closed: bool,
}

pub struct QueueSender<T>(Arc<Channel<T>>);
pub struct WeakQueueSender<T>(Arc<Channel<T>>);
pub struct QueueReceiver<T>(Arc<Channel<T>>);

impl Mpsc for Queue {
    type Sender<T: OptionalSend> = QueueSender<T>;
    type Receiver<T: OptionalSend> = QueueReceiver<T>;
    type WeakSender<T: OptionalSend> = WeakQueueSender<T>;

    fn channel<T: OptionalSend>(capacity: usize) -> (QueueSender<T>, QueueReceiver<T>) {
        let state = State { messages: VecDeque::new(), receiver: None, blocked: Vec::new(), is_closed: false };
        let channel =
            Arc::new(Channel { state: Mutex::new(state), capacity, is_ready: false.into(), senders: 1.into() });
        (QueueSender(Arc::clone(&channel)), QueueReceiver(channel))
    }

    fn buffer_size_range() -> std::ops::RangeInclusive<usize> {
        1..=usize::MAX
    }
}

impl<T> Channel<T> {
    fn wake_receiver(&self, mut state: parking_lot::MutexGuard<'_, State<T>>) {
        self.is_ready.store(true, Ordering::Release);
        let receiver = state.receiver.take();
        drop(state);
        receiver.into_iter().for_each(Waker::wake);
    }

    /// If it is empty, `waker` is woken when that changes.
    fn pop(&self, waker: Option<&Waker>) -> Result<T, TryRecvError> {
        let mut state = self.state.lock();
        let has_senders = self.senders.load(Ordering::Acquire) > 0;
        if state.messages.is_empty() {
            if let Some(waker) = waker.filter(|new| !state.receiver.as_ref().is_some_and(|old| old.will_wake(new))) {
                state.receiver = Some(waker.clone());
            }
            return Err(if has_senders { TryRecvError::Empty } else { TryRecvError::Disconnected });
        }
        self.is_ready.store(state.messages.len() > 1 || !has_senders, Ordering::Release);
        if !state.blocked.is_empty() {
            state.blocked.drain(..).for_each(Waker::wake);
        }
        state.messages.pop_front().ok_or(TryRecvError::Empty)
    }
}

impl<T: OptionalSend> MpscSender<Queue, T> for QueueSender<T> {
    fn send(&self, message: T) -> impl Future<Output = Result<(), SendError<T>>> + Send {
        let (mut message, mut turns) = (Some(message), 0);
        poll_fn(move |context| {
            let mut state = self.0.state.lock();
            if message.is_some() && !state.is_closed && state.messages.len() >= self.0.capacity {
                state.blocked.push(context.waker().clone());
                return Poll::Pending;
            }
            match message.take() {
                Some(message) if state.is_closed => return Poll::Ready(Err(SendError(message))),
                Some(message) => {
                    state.messages.push_back(message);
                    self.0.wake_receiver(state);
                }
                None if state.receiver.is_some() => return Poll::Ready(Ok(())),
                None => drop(state),
            }
            if self.0.capacity != HANDOFF_CAPACITY || turns == HANDOFF_TURNS {
                return Poll::Ready(Ok(()));
            }
            turns += 1;
            context.waker().wake_by_ref();
            Poll::Pending
        })
    }

    fn downgrade(&self) -> WeakQueueSender<T> {
        WeakQueueSender(Arc::clone(&self.0))
    }
}

impl<T: OptionalSend> MpscWeakSender<Queue, T> for WeakQueueSender<T> {
    fn upgrade(&self) -> Option<QueueSender<T>> {
        let add = |senders| (senders > 0).then_some(senders + 1);
        self.0.senders.try_update(Ordering::AcqRel, Ordering::Acquire, add).ok()?;
        Some(QueueSender(Arc::clone(&self.0)))
    }
}

impl<T: OptionalSend> MpscReceiver<T> for QueueReceiver<T> {
    fn recv(&mut self) -> impl Future<Output = Option<T>> + Send {
        poll_fn(|context| match self.0.pop(Some(context.waker())) {
            Err(TryRecvError::Empty) => Poll::Pending,
            popped => Poll::Ready(popped.ok()),
        })
    }

    #[inline]
    fn try_recv(&mut self) -> Result<T, TryRecvError> {
        if self.0.is_ready.load(Ordering::Acquire) { self.0.pop(None) } else { Err(TryRecvError::Empty) }
    }
}

impl<T> Clone for QueueSender<T> {
    fn clone(&self) -> Self {
        self.0.senders.fetch_add(1, Ordering::AcqRel);
        Self(Arc::clone(&self.0))
    }
}

impl<T> Clone for WeakQueueSender<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T> Drop for QueueSender<T> {
    fn drop(&mut self) {
        if self.0.senders.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.0.wake_receiver(self.0.state.lock());
        }
    }
}

impl<T> Drop for QueueReceiver<T> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.is_closed = true;
        let (messages, blocked) = (std::mem::take(&mut state.messages), std::mem::take(&mut state.blocked));
        // A message may hold a sender of this channel, or answer a request as it is dropped.
        drop(state);
        drop(messages);
        blocked.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn either_end_notices_that_the_other_is_gone() {
        let (sender, mut receiver) = Queue::channel(1);
        let weak = sender.downgrade();
        assert_eq!(receiver.try_recv(), Err(TryRecvError::Empty));
        assert!(weak.upgrade().unwrap().send(1).now_or_never().is_some());
        assert!(sender.send(2).now_or_never().is_none(), "it is full");
        drop(sender);
        assert!(weak.upgrade().is_none());
        assert_eq!([(); 2].map(|()| receiver.try_recv()), [Ok(1), Err(TryRecvError::Disconnected)]);

        let (sender, receiver) = Queue::channel(1);
        let message = Arc::new(());
        assert!(sender.send(Arc::clone(&message)).now_or_never().is_some());
        drop(receiver);
        assert_eq!(Arc::strong_count(&message), 1);
        assert!(matches!(sender.send(message).now_or_never(), Some(Err(_))));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_message_is_missed_across_threads() {
        const COUNT: u32 = 20_000;
        let (sender, mut receiver) = Queue::channel(2);
        for (id, sender) in [sender.clone(), sender].into_iter().enumerate() {
            tokio::spawn(async move {
                for number in 0..COUNT {
                    assert!(sender.send((id, number)).await.is_ok());
                }
            });
        }
        let mut next = [0; 2];
        while let Some((id, number)) = receiver.recv().await {
            assert_eq!(std::mem::replace(&mut next[id], number + 1), number);
        }
        assert_eq!(next, [COUNT; 2]);
    }
}
