//! Frees large detached data (a flushed keyspace, a large collection) outside of the partition's lock.
//!
//! The process has one thread for this, started on first use. Dropping millions of items, and returning their memory to
//! the OS, on a serving thread would delay heartbeats. Nothing waits for this thread, so state remains a function of
//! the log entries.

use super::memory::{release_freed_memory, release_unused};
use larder_telemetry::LAZYFREED_OBJECTS;
use std::any::Any;
use std::cell::RefCell;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Sender};

/// The data to drop, and a guard to drop once the memory has been returned to the OS. The guard's `Drop` can signal
/// completion.
type Garbage = (Box<dyn Any + Send>, Box<dyn Any + Send>);

/// The thread's queue; `None` if the thread could not be started.
static QUEUE: LazyLock<Option<Sender<Garbage>>> = LazyLock::new(|| {
    let (queue, garbage) = mpsc::channel::<Garbage>();
    std::thread::Builder::new().name("reclaim".into()).spawn(move || garbage.iter().for_each(dispose)).ok()?;
    Some(queue)
});

thread_local! {
    /// Set on a thread that drops its own garbage.
    static OWN: RefCell<Option<Vec<Garbage>>> = const { RefCell::new(None) };
}

/// Values that wait to be dropped.
static PENDING: AtomicU64 = AtomicU64::new(0);

/// How many values wait to be dropped, and how many were dropped since the start or CONFIG RESETSTAT.
pub fn stats() -> (u64, u64) {
    (PENDING.load(Ordering::Acquire), LAZYFREED_OBJECTS.load(Ordering::Relaxed))
}

/// Counts values as pending until it is dropped, and as freed from then on.
struct Values(u64);

impl Drop for Values {
    fn drop(&mut self) {
        LAZYFREED_OBJECTS.fetch_add(self.0, Ordering::Relaxed);
        PENDING.fetch_sub(self.0, Ordering::Release);
    }
}

/// [`later`] for the values of `count` keys. Only these show in INFO.
pub fn values_later(garbage: impl Send + 'static, count: usize) {
    PENDING.fetch_add(count as u64, Ordering::Relaxed);
    later((garbage, Values(count as u64)));
}

fn dispose((garbage, guard): Garbage) {
    drop(garbage);
    release_freed_memory();
    drop(guard);
}

/// Drops `garbage` soon on the other thread, or at once if there is none.
pub fn later(garbage: impl Send + 'static) {
    later_with_guard(garbage, ());
}

/// Like [`later`], and drops `guard` once the memory has been returned to the OS.
pub fn later_with_guard(garbage: impl Send + 'static, guard: impl Send + 'static) {
    let mut garbage: Option<Garbage> = Some((Box::new(garbage), Box::new(guard)));
    let _ = OWN.try_with(|own| own.borrow_mut().as_mut().map(|own| own.extend(garbage.take())));
    if let Some(garbage) = garbage
        && let Some(queue) = &*QUEUE
    {
        // If sending fails, the error contains the garbage, which is then dropped here.
        drop(queue.send(garbage));
    }
}

/// Drops this thread's garbage, and keeps its further garbage for the next call. A simulation needs that to be
/// repeatable: indexes and dictionaries count as used memory until they are dropped.
pub fn drop_own_garbage() {
    drop(OWN.replace(Some(Vec::new())));
}

/// Schedules the return of freed memory to the OS, on the reclaim thread. Includes the allocator's cache for the
/// calling thread, but not those for other threads.
pub fn give_back() {
    release_unused();
    later(());
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, mpsc};

    #[test]
    fn a_thread_can_drop_its_own_garbage() {
        let garbage = Arc::new(());
        super::drop_own_garbage();
        super::later(Arc::clone(&garbage));
        assert_eq!(Arc::strong_count(&garbage), 2);
        super::drop_own_garbage();
        assert_eq!(Arc::strong_count(&garbage), 1);
    }

    #[test]
    fn garbage_is_dropped_on_another_thread() {
        struct Witness(mpsc::Sender<std::thread::ThreadId>);
        impl Drop for Witness {
            fn drop(&mut self) {
                let _ = self.0.send(std::thread::current().id());
            }
        }
        let (sender, receiver) = mpsc::channel();
        super::later(Witness(sender));
        assert_ne!(receiver.recv().unwrap(), std::thread::current().id());
    }
}
