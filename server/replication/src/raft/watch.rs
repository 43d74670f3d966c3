//! A watch channel to which sending is cheap.
//!
//! openraft sends half a dozen values in each turn of a group's loop, to channels that rarely have a waiter. Each time,
//! tokio's channel checks eight lists of waiters, each under a lock; this one checks a flag.

use openraft::async_runtime::watch::{RecvError, SendError, Watch, WatchReceiver, WatchSender};
use openraft::{OptionalSend, OptionalSync};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};

/// The channels of [`super::AlignedTickRuntime`].
#[derive(Debug)]
pub struct FlagWatch;

struct Channel<T> {
    value: RwLock<T>,
    /// Counts changes.
    version: AtomicU64,
    senders: AtomicUsize,
    receivers: AtomicUsize,
    receiver_ids: AtomicU64,
    /// Whether `waiting` has any entries.
    awaited: AtomicBool,
    /// How often `waiting` was emptied.
    wakeups: AtomicU64,
    /// At most one entry per receiver.
    waiting: Mutex<Vec<(u64, Waker)>>,
}

impl<T> Channel<T> {
    fn receiver(self: &Arc<Self>, seen: u64) -> FlagReceiver<T> {
        self.receivers.fetch_add(1, Ordering::Relaxed);
        let id = self.receiver_ids.fetch_add(1, Ordering::Relaxed);
        FlagReceiver { channel: Arc::clone(self), seen, id, registered: None }
    }

    fn changed(&self) {
        self.version.fetch_add(1, Ordering::SeqCst);
        self.wake_all();
    }

    /// Wakes all receivers that wait. None can miss a change: a receiver sets the flag first, and then checks for a
    /// change once more.
    #[inline]
    fn wake_all(&self) {
        if self.awaited.load(Ordering::SeqCst) {
            self.wake_waiting();
        }
    }

    #[inline(never)]
    fn wake_waiting(&self) {
        let mut waiting = self.waiting.lock();
        self.awaited.store(false, Ordering::SeqCst);
        self.wakeups.store(self.wakeups.load(Ordering::Relaxed) + 1, Ordering::Release);
        waiting.drain(..).for_each(|(_, waker)| waker.wake());
    }

    #[inline]
    fn registration(&self, waker: &Waker) -> Registration {
        let waker = [waker.data().addr(), std::ptr::from_ref(waker.vtable()).addr()];
        Registration { wakeups: self.wakeups.load(Ordering::Acquire), waker }
    }

    #[inline(never)]
    fn wait(&self, receiver: u64, waker: &Waker) -> Registration {
        let mut waiting = self.waiting.lock();
        let at = waiting.iter().position(|(id, _)| *id == receiver).unwrap_or(waiting.len());
        match waiting.get_mut(at) {
            Some((_, known)) => known.clone_from(waker),
            None => waiting.push((receiver, waker.clone())),
        }
        self.awaited.store(true, Ordering::SeqCst);
        self.registration(&waiting[at].1)
    }
}

/// The sending half of a [`FlagWatch`] channel.
pub struct FlagSender<T>(Arc<Channel<T>>);

/// The receiving half of a [`FlagWatch`] channel.
pub struct FlagReceiver<T> {
    channel: Arc<Channel<T>>,
    seen: u64,
    id: u64,
    registered: Option<Registration>,
}

/// Identifies a receiver's entry in the wait list. Most polls find it still there, and need no lock.
#[derive(PartialEq)]
struct Registration {
    wakeups: u64,
    /// The addresses that [`Waker::will_wake`] compares.
    waker: [usize; 2],
}

impl<T> Clone for FlagSender<T> {
    fn clone(&self) -> Self {
        self.0.senders.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(&self.0))
    }
}

impl<T> Drop for FlagSender<T> {
    fn drop(&mut self) {
        if self.0.senders.fetch_sub(1, Ordering::SeqCst) == 1 {
            self.0.wake_all();
        }
    }
}

impl<T> Clone for FlagReceiver<T> {
    fn clone(&self) -> Self {
        self.channel.receiver(self.seen)
    }
}

impl<T> Drop for FlagReceiver<T> {
    fn drop(&mut self) {
        self.channel.receivers.fetch_sub(1, Ordering::Relaxed);
        if self.registered.is_some() {
            self.channel.waiting.lock().retain(|(id, _)| *id != self.id);
        }
    }
}

impl<T> FlagReceiver<T> {
    /// The result for a receiver that waits for a change; `None` if it has to wait on.
    fn check_change(&mut self) -> Option<Result<(), RecvError>> {
        // In this order, so that the last change before the sender is dropped is still reported.
        let gone = self.channel.senders.load(Ordering::SeqCst) == 0;
        let version = self.channel.version.load(Ordering::SeqCst);
        if version != self.seen {
            self.seen = version;
            return Some(Ok(()));
        }
        gone.then_some(Err(RecvError(())))
    }

    fn poll_changed(&mut self, context: &mut Context<'_>) -> Poll<Result<(), RecvError>> {
        if let Some(change) = self.check_change() {
            return Poll::Ready(change);
        }
        if self.registered == Some(self.channel.registration(context.waker())) {
            return Poll::Pending;
        }
        self.registered = Some(self.channel.wait(self.id, context.waker()));
        self.check_change().map_or(Poll::Pending, Poll::Ready)
    }
}

impl Watch for FlagWatch {
    type Sender<T: OptionalSend + OptionalSync> = FlagSender<T>;
    type Receiver<T: OptionalSend + OptionalSync> = FlagReceiver<T>;
    type Ref<'a, T: OptionalSend + 'a> = RwLockReadGuard<'a, T>;

    fn channel<T: OptionalSend + OptionalSync>(init: T) -> (FlagSender<T>, FlagReceiver<T>) {
        let channel = Arc::new(Channel {
            value: RwLock::new(init),
            version: AtomicU64::new(0),
            senders: AtomicUsize::new(1),
            receivers: AtomicUsize::new(0),
            receiver_ids: AtomicU64::new(0),
            awaited: AtomicBool::new(false),
            wakeups: AtomicU64::new(0),
            waiting: Mutex::new(Vec::new()),
        });
        let receiver = channel.receiver(0);
        (FlagSender(channel), receiver)
    }
}

impl<T: OptionalSend + OptionalSync> WatchSender<FlagWatch, T> for FlagSender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        if self.0.receivers.load(Ordering::Acquire) == 0 {
            return Err(SendError(value));
        }
        // The old value is dropped after the lock was released.
        let _old = std::mem::replace(&mut *self.0.value.write(), value);
        self.0.changed();
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        let modified = modify(&mut self.0.value.write());
        if modified {
            self.0.changed();
        }
        modified
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.0.value.read()
    }

    fn subscribe(&self) -> FlagReceiver<T> {
        self.0.receiver(self.0.version.load(Ordering::SeqCst))
    }
}

impl<T: OptionalSend + OptionalSync> WatchReceiver<FlagWatch, T> for FlagReceiver<T> {
    fn changed(&mut self) -> impl Future<Output = Result<(), RecvError>> + Send {
        std::future::poll_fn(|context| self.poll_changed(context))
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.channel.value.read()
    }

    fn borrow_and_update(&mut self) -> RwLockReadGuard<'_, T> {
        // The version is read before the value, so a newer value may be reported again, but is never missed.
        self.seen = self.channel.version.load(Ordering::SeqCst);
        self.channel.value.read()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn receivers_see_the_newest_value_and_the_end() {
        let (sender, mut receiver) = FlagWatch::channel(1);
        let mut other = receiver.clone();
        assert!(receiver.changed().now_or_never().is_none());
        sender.send(2).unwrap();
        sender.send(3).unwrap();
        assert_eq!(receiver.changed().now_or_never(), Some(Ok(())));
        assert_eq!(*receiver.borrow_watched(), 3);
        assert!(receiver.changed().now_or_never().is_none());
        assert_eq!(*other.borrow_and_update(), 3);
        assert!(other.changed().now_or_never().is_none());
        assert!(!sender.send_if_modified(|_| false));
        assert!(sender.send_if_greater(4) && !sender.send_if_different(4));
        let second = sender.clone();
        drop(sender);
        assert_eq!(receiver.changed().now_or_never(), Some(Ok(())));
        assert!(receiver.changed().now_or_never().is_none());
        assert!(second.subscribe().changed().now_or_never().is_none());
        drop(second);
        assert_eq!(receiver.changed().now_or_never(), Some(Err(RecvError(()))));
    }

    #[test]
    fn sending_without_receivers_fails() {
        let (sender, receiver) = FlagWatch::channel(1);
        drop(receiver);
        assert_eq!(sender.send(2), Err(SendError(2)));
        assert_eq!(*sender.borrow_watched(), 1);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_change_is_missed_across_threads() {
        const LAST: u32 = 20_000;
        let (sender, mut receiver) = FlagWatch::channel(0);
        let (echo, mut echoed) = FlagWatch::channel(0);
        let answering = tokio::spawn(async move {
            while *receiver.borrow_watched() < LAST {
                receiver.changed().await.unwrap();
                let seen = *receiver.borrow_and_update();
                let _ = echo.send(seen);
            }
        });
        for number in 1..=LAST {
            sender.send(number).unwrap();
            while *echoed.borrow_watched() < number {
                if echoed.changed().await.is_err() {
                    break;
                }
            }
        }
        answering.await.unwrap();
    }

    #[test]
    fn a_dropped_receiver_leaves_the_wait_list() {
        let (sender, receiver) = FlagWatch::channel(0);
        for _ in 0..10 {
            let mut transient = receiver.clone();
            assert!(transient.changed().now_or_never().is_none());
        }
        assert!(sender.0.waiting.lock().is_empty());
    }
}
