//! Flow control for long replies (decision 0061).
//!
//! The length of a reply is unknown until it is built, perhaps at another node. So each connection has some *room* for
//! the replies that it asks for at once. For more it takes *credit* from a pool of its node, and returns that when the
//! replies are sent, or fit within `maxmemory-clients`.

use larder_protocol::ReplyBuffer;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The pool is divided into this many units, so that its size may change while credit is out.
const UNITS: usize = 256;
/// The largest credit covers one reply of any length.
const CREDIT_UNITS_MAX: usize = UNITS / 4;
/// The units that connections may have together with those of a lower [`Priority`].
const UNITS_BY_PRIORITY: [usize; 3] = [CREDIT_UNITS_MAX, UNITS - CREDIT_UNITS_MAX, UNITS];
const POOL_BYTES_MIN: usize = 8 * 1024 * 1024;
/// The bounds of a connection's room.
const ROOM_BYTES_MIN: usize = 128 * 1024;
pub const ROOM_BYTES_MAX: usize = 2 * 1024 * 1024;

/// Each priority leaves a part of the pool to the higher ones, so that these do not queue behind it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    /// The client was slow to read its last long reply.
    SlowReader,
    Pipeline,
    SingleCommand,
}

/// The room and the credit of a node's connections.
#[derive(Debug)]
pub struct CreditPool {
    /// The memory that the connections divide as their room, and may have once more as credit.
    bytes: AtomicUsize,
    /// The room of every connection in a simulation; otherwise 0.
    scaled_room_bytes: AtomicUsize,
    pub(super) connections: AtomicUsize,
    waiters: AtomicUsize,
    /// By [`Priority`]. Credit has permits of its own and of all higher ones.
    units: [Arc<Semaphore>; 3],
}

impl Default for CreditPool {
    fn default() -> Self {
        Self {
            bytes: usize::MAX.into(),
            scaled_room_bytes: 0.into(),
            connections: 0.into(),
            waiters: 0.into(),
            units: UNITS_BY_PRIORITY.map(|units| Arc::new(Semaphore::new(units))),
        }
    }
}

/// Permission to hold long replies. Dropping it returns it to the pool.
#[derive(Debug)]
pub struct Credit {
    permits: [Option<OwnedSemaphorePermit>; 3],
    unit_bytes: usize,
    units: usize,
}

/// Replies that a connection sends before the rest of their batch is answered, and the credit for them.
#[derive(Debug)]
pub struct EarlyReplies(pub ReplyBuffer, pub Option<Box<Credit>>);

/// Counts a waiter until it is dropped.
struct Waiter<'a>(&'a AtomicUsize);

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

impl CreditPool {
    /// Sets the size of the pool; `None` without a memory limit.
    pub fn set_bytes(&self, bytes: Option<usize>) {
        self.bytes.store(bytes.map_or(usize::MAX, |bytes| bytes.max(POOL_BYTES_MIN)), Relaxed);
    }

    /// Gives each connection this much room, and the pool 256 times as much, for a simulation with short values.
    pub fn scale_down(&self, room_bytes: usize) {
        self.bytes.store(UNITS * room_bytes, Relaxed);
        self.scaled_room_bytes.store(room_bytes, Relaxed);
    }

    /// Without a memory limit, replies have no limit either, and need no credit.
    #[inline]
    pub fn is_limited(&self) -> bool {
        self.bytes.load(Relaxed) != usize::MAX
    }

    /// The bytes of replies that a connection may ask for at once without credit.
    #[inline]
    pub fn room_bytes(&self) -> usize {
        match self.scaled_room_bytes.load(Relaxed) {
            0 => {
                (self.bytes.load(Relaxed) / self.connections.load(Relaxed).max(1)).clamp(ROOM_BYTES_MIN, ROOM_BYTES_MAX)
            }
            scaled => scaled,
        }
    }

    /// Waits for credit of `bytes`, or for the largest. The caller must hold no other, or waiters could deadlock.
    pub async fn take(&self, bytes: usize, priority: Priority) -> Credit {
        let unit_bytes = self.bytes.load(Relaxed) / UNITS;
        let units = bytes.div_ceil(unit_bytes).clamp(1, CREDIT_UNITS_MAX);
        let mut permits = [None, None, None];
        for (permit, semaphore) in permits.iter_mut().zip(&self.units).skip(priority as usize) {
            *permit = self.acquire(semaphore, units).await;
        }
        Credit { permits, unit_bytes, units }
    }

    async fn acquire(&self, semaphore: &Arc<Semaphore>, units: usize) -> Option<OwnedSemaphorePermit> {
        if let Ok(permit) = Arc::clone(semaphore).try_acquire_many_owned(units as u32) {
            return Some(permit);
        }
        self.waiters.fetch_add(1, Relaxed);
        let _waiter = Waiter(&self.waiters);
        Arc::clone(semaphore).acquire_many_owned(units as u32).await.ok()
    }

    /// The number of connections that wait for credit.
    pub fn waiters(&self) -> usize {
        self.waiters.load(Relaxed)
    }
}

impl Credit {
    pub fn bytes(&self) -> usize {
        self.units * self.unit_bytes
    }

    /// Whether it covers one reply of any length.
    pub fn is_largest(&self) -> bool {
        self.units == CREDIT_UNITS_MAX
    }

    /// Returns to the pool what replies of `bytes` do not need.
    pub fn shrink_to(&mut self, bytes: usize) {
        let spare = self.units.saturating_sub(bytes.div_ceil(self.unit_bytes));
        self.permits.iter_mut().flatten().for_each(|permit| drop(permit.split(spare)));
        self.units -= spare;
    }
}

#[cfg(test)]
mod tests {
    use super::Priority::{Pipeline, SingleCommand, SlowReader};
    use super::*;
    use futures::FutureExt;

    const MIB: usize = 1 << 20;

    #[test]
    fn connections_divide_the_pool_as_their_room() {
        let pool = CreditPool::default();
        for (bytes, connections, room) in [
            (None, 10_000, ROOM_BYTES_MAX),
            (Some(64 * MIB), 0, ROOM_BYTES_MAX),
            (Some(64 * MIB), 128, MIB / 2),
            (Some(1), 32, MIB / 4),
            (Some(64 * MIB), 10_000, ROOM_BYTES_MIN),
        ] {
            pool.set_bytes(bytes);
            pool.connections.store(connections, Relaxed);
            assert_eq!(pool.room_bytes(), room, "{bytes:?} among {connections}");
        }
    }

    #[test]
    fn each_priority_leaves_credit_to_the_higher_ones() {
        let pool = CreditPool::default();
        pool.set_bytes(Some(8 * MIB));
        let slow = pool.take(usize::MAX, SlowReader).now_or_never().unwrap();
        assert!(pool.take(1, SlowReader).now_or_never().is_none());
        let mut held = [(); 2].map(|()| pool.take(usize::MAX, Pipeline).now_or_never().unwrap());
        assert!(held.iter().all(|credit| credit.is_largest() && credit.bytes() == 2 * MIB));
        let mut next = Box::pin(pool.take(MIB, Pipeline));
        assert!((&mut next).now_or_never().is_none() && pool.waiters() == 1);
        assert!(pool.take(100 * MIB, SingleCommand).now_or_never().unwrap().is_largest());
        held[0].shrink_to(MIB);
        let next = next.now_or_never().unwrap();
        assert_eq!((next.bytes(), next.is_largest(), pool.waiters()), (MIB, false, 0));
        assert!(pool.take(1, Pipeline).now_or_never().is_none() && pool.waiters() == 0, "a waiter may give up");
        drop((slow, held, next));
        assert_eq!(pool.units.map(|it| it.available_permits()), UNITS_BY_PRIORITY);
    }
}
