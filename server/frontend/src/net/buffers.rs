//! A connection's input and output buffers. They are borrowed from a per-core pool while there is input, so idle
//! connections hold none.

use bytes::BytesMut;
use larder_engine::client::Client;
use larder_engine::client::client_memory::{ClientMemoryKind, LONG_BYTES, RunningCommandMemory};
use larder_engine::node::NodePort;
use larder_keyspace::reclaim;
use larder_protocol::{CommandBatch, ReplyBuffer};
use std::cell::{Cell, RefCell};

/// Initial size of an input buffer.
const INPUT_BYTES: usize = 16 * 1024;
/// With less room than this, a buffer grows before the next read.
const SPARE_BYTES_MIN: usize = 2 * 1024;
/// Maximum bytes per read: a command of 64 KiB with its framing.
const READ_BYTES_MAX: usize = 128 * 1024;
/// A buffer that has grown beyond this is not pooled. A core keeps one pair of longer ones, up to `LONG_KEPT_BYTES`.
pub(super) const KEPT_BYTES_MAX: usize = 64 * 1024;
const LONG_KEPT_BYTES: usize = 2560 * 1024;
/// The most that is reserved for an argument before it arrives.
const TRUSTED_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Limits of a core's pool: buffers, and bytes of all of them.
const KEPT: usize = 64;
const KEPT_BYTES: usize = 4 * 1024 * 1024;

thread_local! {
    // Boxed, so that a connection's task holds no more than a pointer while it is idle.
    #[expect(clippy::vec_box, reason = "boxes move between the pool and the tasks without copying")]
    static POOL: RefCell<(Vec<Box<Buffers>>, usize)> = const { RefCell::new((Vec::new(), 0)) };
    static LONG: Cell<Option<Box<Buffers>>> = const { Cell::new(None) };
}

/// Adaptive size of a client's next read. It doubles when a read fills the buffer and shrinks slowly while reads are
/// small, so that a batch of commands is read, and answered, in one piece.
#[derive(Debug, Clone, Copy)]
pub(super) struct ReadSizeEstimate {
    read_bytes: u32,
    /// The length of the client's last batch, up to [`TRUSTED_BYTES_MAX`].
    batch_bytes: u32,
}

impl Default for ReadSizeEstimate {
    fn default() -> Self {
        Self { read_bytes: INPUT_BYTES as u32, batch_bytes: 0 }
    }
}

impl ReadSizeEstimate {
    /// `length` bytes were read into a buffer that had room for `room`.
    pub fn learn(&mut self, length: usize, room: usize) {
        let now = self.read_bytes as usize;
        // A TLS read may return slightly more than `room`.
        if length >= room {
            self.read_bytes = now.max((room * 2).min(READ_BYTES_MAX)) as u32;
        } else if length < now / 4 {
            self.read_bytes = (now - now / 8).max(INPUT_BYTES) as u32;
        }
    }

    /// Complete commands of `bytes` were decoded, if any.
    #[inline]
    pub fn note_batch(&mut self, bytes: usize) {
        if bytes > 0 {
            self.batch_bytes = bytes.min(TRUSTED_BYTES_MAX) as u32;
        }
    }

    /// The bytes to reserve for an argument that lacks `missing`, beyond what the client's buffer justifies. A client
    /// that stores long values thus gets its buffer at once, not by doubling and copying.
    #[inline]
    fn trusted(self, missing: usize) -> usize {
        if missing <= self.batch_bytes as usize && missing > INPUT_BYTES { missing } else { 0 }
    }
}

/// Input, its commands, and their replies.
#[derive(Debug, Default)]
pub(super) struct Buffers {
    pub input: BytesMut,
    pub batch: CommandBatch,
    pub output: ReplyBuffer,
    /// Accounts for the memory of long commands ([`LONG_BYTES`]) while they are executed.
    pub passing: Option<RunningCommandMemory>,
    /// Accounts for the memory of a command that will be refused for its length, or has just been.
    pub oversized: Option<RunningCommandMemory>,
}

impl Buffers {
    /// Takes buffers from this thread's pool.
    pub fn take() -> Box<Self> {
        POOL.with_borrow_mut(|(pool, bytes)| {
            let taken = pool.pop()?;
            *bytes -= taken.bytes();
            Some(taken)
        })
        .unwrap_or_default()
    }

    /// Takes buffers for a client whose last batch was long. Reused memory needs no page faults, and is likely cached.
    pub fn take_long() -> Box<Self> {
        LONG.take().unwrap_or_else(Self::take)
    }

    /// Lets other tasks run. A long output buffer, which must be empty, is in the pool meanwhile: otherwise each
    /// connection that streams long replies would hold one.
    pub async fn yield_output(&mut self) {
        let is_long = self.output.capacity() > KEPT_BYTES_MAX;
        let mut exchange = |mut spare: Box<Self>| {
            std::mem::swap(self.output.bytes_mut(), spare.output.bytes_mut());
            spare.give_back();
        };
        if is_long {
            exchange(Self::take());
        }
        tokio::task::yield_now().await;
        if is_long {
            exchange(Self::take_long());
        }
    }

    /// Returns buffers to the pool. Their content is discarded.
    pub fn give_back(mut self: Box<Self>) {
        let accounts = (self.passing.take(), self.oversized.take());
        if accounts.0.is_some() || accounts.1.is_some() {
            return reclaim::later_with_guard(self, accounts);
        }
        self.input.clear();
        self.batch.clear();
        self.output.truncate(0);
        // Makes the consumed bytes at the front usable again: `capacity` does not count them.
        let _ = self.input.try_reclaim(self.input.capacity() + 1);
        POOL.with_borrow_mut(|(pool, bytes)| {
            let own = self.bytes();
            let is_short = self.input.capacity().max(self.output.capacity()) <= KEPT_BYTES_MAX;
            if is_short && pool.len() < KEPT && *bytes + own <= KEPT_BYTES {
                *bytes += own;
                pool.push(self);
            } else if !is_short && own <= LONG_KEPT_BYTES {
                // A command with many arguments has grown this, too.
                self.batch = CommandBatch::default();
                LONG.set(Some(self));
            }
        });
    }

    /// Bytes of both buffers.
    fn bytes(&self) -> usize {
        self.input.capacity() + self.output.capacity()
    }

    /// Accounts for the input received so far. `missing` is the number of bytes that the current argument still lacks.
    ///
    /// A command longer than the memory limit will be refused, so it must not cause evictions first, neither by its
    /// buffer nor by its effect on resident memory. That effect may be four times the buffer: during growth the old and
    /// the new buffer coexist, and the one before them is still being freed.
    pub fn account(&mut self, missing: usize, read_size: ReadSizeEstimate, client: &Client, node: &dyn NodePort) {
        let (held, limit) = (self.input.len(), node.settings().live().maxmemory());
        let is_oversized = limit > 0 && (held + missing) as u64 > limit;
        self.oversized = is_oversized.then(|| node.clients().account_running_command(4 * self.input.capacity()));
        let bytes = if is_oversized { 0 } else { held + read_size.trusted(missing) };
        client.memory.set(ClientMemoryKind::Query, bytes as u64);
    }

    /// Reserves space for the next read. `missing` is the number of bytes that the current argument still lacks, 0 if
    /// unknown.
    ///
    /// The length that a client announces is not trusted: the buffer grows by at most what it holds already, so a
    /// client has to send half of what it makes the server reserve. Only what its earlier input justifies
    /// (`read_size`) is reserved in advance ([`Buffers::shrunk_to_content`]).
    pub fn reserve(&mut self, missing: usize, read_size: ReadSizeEstimate) {
        let held = self.input.len();
        if held == 0 {
            if !self.input.try_reclaim(read_size.read_bytes as usize) {
                self.input = BytesMut::with_capacity(read_size.read_bytes as usize);
            }
        } else if missing > 0 {
            self.input.reserve(missing.min(held.max(INPUT_BYTES)).max(read_size.trusted(missing)));
        } else if self.input.capacity() - held < SPARE_BYTES_MIN {
            self.input.reserve(held.max(INPUT_BYTES));
        }
    }

    /// Shrinks the buffers of a client that has stopped in the middle of a command, in proportion to what it has sent.
    /// Decoded commands that still wait to be executed stay valid, and so do their positions in the input.
    pub fn shrunk_to_content(mut self: Box<Self>, missing: usize, read_size: ReadSizeEstimate) -> Box<Self> {
        let held = self.input.len() + read_size.trusted(missing);
        // A long buffer that has just doubled takes no memory for its empty half, but a copy of it would.
        let factor = if held >= LONG_BYTES { 4 } else { 2 };
        if self.bytes() <= (factor * held).max(2 * INPUT_BYTES) {
            return self;
        }
        let mut input = BytesMut::with_capacity(held.max(INPUT_BYTES));
        input.extend_from_slice(&self.input);
        let small = Box::new(Self {
            input,
            batch: std::mem::take(&mut self.batch),
            // The command is still arriving.
            oversized: self.oversized.take(),
            ..Self::default()
        });
        self.give_back();
        small
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reads_of(bytes: usize) -> ReadSizeEstimate {
        ReadSizeEstimate { read_bytes: bytes as u32, batch_bytes: 0 }
    }

    #[test]
    fn an_argument_is_reserved_whole_only_after_a_batch_as_long() {
        let capacity = |batch_bytes: usize, missing: usize| {
            let (mut buffers, mut read_size) = (Box::<Buffers>::default(), ReadSizeEstimate::default());
            read_size.note_batch(batch_bytes);
            buffers.input.extend_from_slice(b"*3");
            buffers.reserve(missing, read_size);
            buffers.shrunk_to_content(missing, read_size).input.capacity()
        };
        assert!(capacity(1 << 20, 1 << 20) > 1 << 20);
        assert!(capacity(1 << 19, 1 << 20) <= 2 * INPUT_BYTES);
        assert!(capacity(1 << 30, TRUSTED_BYTES_MAX + 1) <= 2 * INPUT_BYTES);
    }

    #[test]
    fn the_read_size_grows_with_input_and_decays() {
        let mut read_size = ReadSizeEstimate::default();
        let room = |read_size: ReadSizeEstimate| read_size.read_bytes as usize;
        (0..10).for_each(|_| read_size.learn(room(read_size), room(read_size)));
        assert_eq!(room(read_size), READ_BYTES_MAX);
        read_size.learn(READ_BYTES_MAX / 2, READ_BYTES_MAX);
        assert_eq!(room(read_size), READ_BYTES_MAX);
        (0..20).for_each(|_| read_size.learn(100, READ_BYTES_MAX));
        assert_eq!(room(read_size), INPUT_BYTES);
    }

    #[test]
    fn buffers_shrink_when_a_client_stalls_mid_command() {
        let mut buffers = Buffers::take();
        buffers.reserve(0, reads_of(READ_BYTES_MAX));
        buffers.input.extend_from_slice(b"*1");
        let mut buffers = buffers.shrunk_to_content(0, ReadSizeEstimate::default());
        assert_eq!((&buffers.input[..], buffers.bytes()), (&b"*1"[..], INPUT_BYTES));
        buffers.input.extend_from_slice(&[b'x'; 40_000]);
        let bytes = buffers.bytes();
        assert_eq!(buffers.shrunk_to_content(0, ReadSizeEstimate::default()).bytes(), bytes);
    }

    #[test]
    fn shrinking_keeps_decoded_commands() {
        let mut buffers = Buffers::take();
        buffers.reserve(0, reads_of(READ_BYTES_MAX));
        buffers.input.extend_from_slice(b"blpop a 0\r\nping x\r\n");
        let Buffers { input, batch, .. } = &mut *buffers;
        assert_eq!(larder_protocol::RequestDecoder::default().decode(input, batch, 10), Ok(input.len()));
        let buffers = buffers.shrunk_to_content(0, ReadSizeEstimate::default());
        assert_eq!((buffers.batch.len(), buffers.input.capacity()), (2, INPUT_BYTES));
        assert_eq!(&buffers.batch.args(&buffers.input, 1)[1], b"x");
    }

    #[test]
    fn the_pool_of_a_core_is_bounded() {
        let filled = |read_size: usize| {
            let mut buffers = Buffers::take();
            buffers.reserve(0, reads_of(read_size));
            buffers.input.extend_from_slice(&vec![0; read_size - 1]);
            bytes::Buf::advance(&mut buffers.input, read_size - 1);
            buffers.output.raw(&vec![0; KEPT_BYTES_MAX]);
            buffers
        };
        let all: Vec<_> = (0..KEPT).map(|_| filled(KEPT_BYTES_MAX)).collect();
        all.into_iter().for_each(Buffers::give_back);
        let kept = || POOL.with_borrow(|(pool, bytes)| (pool.len(), *bytes));
        assert_eq!(kept(), (KEPT_BYTES / KEPT_BYTES_MAX / 2, KEPT_BYTES));
        let taken = Buffers::take();
        assert_eq!(kept(), (KEPT_BYTES / KEPT_BYTES_MAX / 2 - 1, KEPT_BYTES - 2 * KEPT_BYTES_MAX));
        // A larger one is not pooled.
        filled(READ_BYTES_MAX).give_back();
        assert_eq!(kept().0, KEPT_BYTES / KEPT_BYTES_MAX / 2 - 2);
        taken.give_back();
    }
}
