//! Accounting of client buffers: partly received commands, commands queued between MULTI and EXEC, and unsent replies.
//!
//! These buffers are part of the used memory, as in Redis. Small amounts are summed periodically. Large amounts are
//! charged and released immediately: if the release were noticed a second late, a long command would count in addition
//! to the value that it stored, and too many items would be evicted.

use super::reply_credit::CreditPool;
use larder_base::clock;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

/// Buffers of at least this size are charged immediately.
pub const LARGE_BYTES: u64 = 64 * 1024;

/// From this length on, commands noticeably add to the resident memory while they run: see [`RunningCommandMemory`].
/// Their buffers go back to the system right afterwards; those of shorter commands are reused.
pub const LONG_BYTES: usize = 16 * 1024 * 1024;

/// The kind of a client buffer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientMemoryKind {
    /// Received bytes that have not been executed yet.
    Query,
    /// Commands after MULTI.
    Queued,
    /// Replies that the client's socket has not accepted yet.
    Output,
}

/// The buffer sizes of one client, by kind. Only the client's own task changes them.
#[derive(Debug)]
pub struct ClientMemory {
    bytes: [AtomicU64; 3],
    /// Number of chunks that hold the waiting replies.
    reply_chunks: AtomicU64,
    /// Boot time at which the client last read output, or at which output began to queue.
    taken_ns: AtomicU64,
    /// Whether the client has kept the credit for its last long reply for long.
    pub reads_slowly: AtomicBool,
    /// Sum of all large amounts of the node's clients.
    large_bytes: Arc<AtomicUsize>,
    /// Waiting replies of all clients of the node.
    replies: Arc<WaitingReplies>,
}

impl Default for ClientMemory {
    fn default() -> Self {
        Self::new(Arc::default(), Arc::default())
    }
}

impl ClientMemory {
    /// Creates an empty account. `large_bytes` and `replies` are shared by all clients of a node.
    pub fn new(large_bytes: Arc<AtomicUsize>, replies: Arc<WaitingReplies>) -> Self {
        replies.credit.connections.fetch_add(1, Relaxed);
        let (bytes, reply_chunks, taken_ns) = Default::default();
        Self { bytes, reply_chunks, taken_ns, reads_slowly: false.into(), large_bytes, replies }
    }

    /// Bytes of one kind.
    pub fn get(&self, holding: ClientMemoryKind) -> u64 {
        self.bytes[holding as usize].load(Relaxed)
    }

    /// Sets the bytes of one kind. A large amount changes the node's sum at once.
    #[inline]
    pub fn set(&self, holding: ClientMemoryKind, bytes: u64) {
        let kind = &self.bytes[holding as usize];
        let before = kind.load(Relaxed);
        kind.store(bytes, Relaxed);
        if before.max(bytes) >= LARGE_BYTES {
            self.count(before, bytes);
        }
    }

    /// Sets the size of the queued output. `taken` means that the client has just read some, or that the queue is new.
    pub fn set_replies(&self, bytes: u64, chunks: usize, taken: bool) {
        let before = self.get(ClientMemoryKind::Output);
        // A decrease is added as its two's complement, so the sum comes out right.
        self.replies.bytes.fetch_add(bytes.wrapping_sub(before), Relaxed);
        self.set(ClientMemoryKind::Output, bytes);
        self.reply_chunks.store(chunks as u64, Relaxed);
        if taken {
            self.taken_ns.store(clock::boot_ns(), Relaxed);
        }
    }

    /// Number of chunks that hold the waiting replies.
    pub fn reply_chunks(&self) -> u64 {
        self.reply_chunks.load(Relaxed)
    }

    /// Time since the client last read any of its queued replies.
    pub fn replies_stuck_for(&self) -> Duration {
        match self.get(ClientMemoryKind::Output) {
            0 => Duration::ZERO,
            _ => Duration::from_nanos(clock::boot_ns().saturating_sub(self.taken_ns.load(Relaxed))),
        }
    }

    #[cold]
    fn count(&self, before: u64, now: u64) {
        // A decrease is added as its two's complement, so the sum comes out right.
        self.large_bytes.fetch_add(large_bytes(now).wrapping_sub(large_bytes(before)) as usize, Relaxed);
    }

    /// Sum of the small amounts, which are not charged immediately.
    pub fn small_bytes(&self) -> u64 {
        self.bytes.iter().map(|bytes| bytes.load(Relaxed)).filter(|bytes| *bytes < LARGE_BYTES).sum()
    }

    /// Bytes of all kinds.
    pub fn total(&self) -> u64 {
        self.bytes.iter().map(|bytes| bytes.load(Relaxed)).sum()
    }
}

impl Drop for ClientMemory {
    fn drop(&mut self) {
        self.set(ClientMemoryKind::Query, 0);
        self.set(ClientMemoryKind::Queued, 0);
        self.set_replies(0, 0, false);
        self.replies.credit.connections.fetch_sub(1, Relaxed);
    }
}

/// Total size of the unsent replies of a node's clients, and its limit, `maxmemory-clients`.
#[derive(Debug, Default)]
pub struct WaitingReplies {
    bytes: AtomicU64,
    /// 0: no limit.
    bytes_max: AtomicU64,
    /// Limits the replies that are being built, or are on their way from other nodes.
    pub credit: CreditPool,
}

impl WaitingReplies {
    #[inline]
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    /// The limit; 0 means none.
    #[inline]
    pub fn bytes_max(&self) -> u64 {
        self.bytes_max.load(Relaxed)
    }

    pub fn set_bytes_max(&self, bytes: u64) {
        self.bytes_max.store(bytes, Relaxed);
    }

    /// By how much the replies exceed the limit.
    #[inline]
    pub fn excess_bytes(&self) -> u64 {
        match self.bytes_max() {
            0 => 0,
            most => self.bytes().saturating_sub(most),
        }
    }
}

/// Accounts for the buffers of long commands while they run. The values made from them are counted already, so for a
/// moment the resident memory is higher than the counted memory. Nothing has to be evicted for that.
#[derive(Debug)]
pub struct RunningCommandMemory(Arc<AtomicUsize>, usize);

impl RunningCommandMemory {
    /// Adds `bytes` to `all` until this is dropped.
    pub fn new(all: &Arc<AtomicUsize>, bytes: usize) -> Self {
        all.fetch_add(bytes, Relaxed);
        Self(Arc::clone(all), bytes)
    }
}

impl Drop for RunningCommandMemory {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Relaxed);
    }
}

/// Limits the number of unauthenticated clients for which the node keeps a partly received command. A client whose
/// password takes more than one packet briefly needs a permit.
#[derive(Debug, Default)]
pub struct UnauthenticatedInputs(Arc<AtomicUsize>);

/// A permit to buffer one partial command of an unauthenticated client.
#[derive(Debug)]
pub struct UnauthenticatedInput(Arc<AtomicUsize>);

/// With [`UNAUTHENTICATED_COMMAND_BYTES_MAX`] for each, unauthenticated clients take at most 8 MiB of a node's memory.
const UNAUTHENTICATED_MAX: usize = 256;

/// Longest command of an unauthenticated client: a password of 16 KiB, which is the longest argument, and a name.
pub const UNAUTHENTICATED_COMMAND_BYTES_MAX: u32 = 32 * 1024;

impl UnauthenticatedInputs {
    /// Acquires a permit; `None` if all are in use.
    pub fn place(&self) -> Option<UnauthenticatedInput> {
        let taken = self.0.try_update(Relaxed, Relaxed, |taken| (taken < UNAUTHENTICATED_MAX).then_some(taken + 1));
        taken.is_ok().then(|| UnauthenticatedInput(Arc::clone(&self.0)))
    }
}

impl Drop for UnauthenticatedInput {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

fn large_bytes(bytes: u64) -> u64 {
    if bytes >= LARGE_BYTES { bytes } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_buffers_are_charged_and_released_immediately() {
        let (large_bytes, replies) = (Arc::new(AtomicUsize::new(0)), Arc::new(WaitingReplies::default()));
        let client_memory = || ClientMemory::new(Arc::clone(&large_bytes), Arc::clone(&replies));
        let (one, other) = (client_memory(), client_memory());
        let (few, many) = (LARGE_BYTES - 1, LARGE_BYTES + 1);
        one.set(ClientMemoryKind::Query, few);
        assert_eq!((large_bytes.load(Relaxed), one.small_bytes()), (0, few));
        one.set(ClientMemoryKind::Query, many);
        other.set(ClientMemoryKind::Queued, 10 * many);
        one.set_replies(few, 1, true);
        assert_eq!((large_bytes.load(Relaxed) as u64, one.small_bytes(), one.total()), (11 * many, few, many + few));
        one.set(ClientMemoryKind::Query, 3 * many);
        assert_eq!(large_bytes.load(Relaxed) as u64, 13 * many);
        one.set(ClientMemoryKind::Query, 0);
        one.set_replies(5 * many, 1, true);
        assert_eq!((large_bytes.load(Relaxed) as u64, one.small_bytes()), (15 * many, 0));
        drop((one, other));
        assert_eq!(large_bytes.load(Relaxed), 0);
    }

    #[test]
    fn replies_of_all_clients_are_added_up() {
        let replies = Arc::new(WaitingReplies::default());
        let (one, other) = (
            ClientMemory::new(Arc::default(), Arc::clone(&replies)),
            ClientMemory::new(Arc::default(), Arc::clone(&replies)),
        );
        one.set_replies(100, 1, true);
        other.set_replies(70, 1, true);
        assert_eq!((replies.bytes(), replies.excess_bytes()), (170, 0), "without a limit none are too many");
        replies.set_bytes_max(150);
        assert_eq!(replies.excess_bytes(), 20);
        one.set_replies(40, 1, true);
        assert_eq!((replies.bytes(), replies.excess_bytes()), (110, 0));
        drop(other);
        assert_eq!(replies.bytes(), 40);
        assert_eq!(ClientMemory::default().replies_stuck_for(), Duration::ZERO, "nothing waits");
    }

    #[test]
    fn unauthenticated_input_permits_are_limited() {
        let unauthenticated = UnauthenticatedInputs::default();
        let mut places: Vec<_> = (0..UNAUTHENTICATED_MAX).map(|_| unauthenticated.place().unwrap()).collect();
        assert!(unauthenticated.place().is_none());
        places.pop();
        assert!(unauthenticated.place().is_some());
    }
}
