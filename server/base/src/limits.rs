//! Limits on client requests and replies, and related constants that several modules use. Other limits are defined
//! beside the code that enforces them.

/// Longest bulk string that a client may send, and longest string value (Redis: `proto-max-bulk-len`).
pub const BULK_BYTES_MAX: usize = 512 * 1024 * 1024;
/// Longest inline command (Redis: `PROTO_INLINE_MAX_SIZE`).
pub const INLINE_BYTES_MAX: usize = 64 * 1024;
/// Most commands of one connection that are in flight at once; further ones wait in the socket.
pub const BATCH_COMMANDS_MAX: usize = 1024;
/// Once this many bytes of replies wait, they are sent before the next command of the batch is executed.
pub const OUTPUT_BATCH_BYTES_MAX: usize = 192 * 1024;
/// Most connections of other nodes that watch keys of this one.
pub const REMOTE_WATCHES_MAX: usize = 64 * 1024;
/// Most memory that the commands between MULTI and EXEC take.
pub const TRANSACTION_BYTES_MAX: usize = 1 << 30;
/// Most voters of the metadata group. More would make its writes slower and nothing safer.
pub const METADATA_VOTERS_MAX: usize = 5;
/// Databases unless `databases` says otherwise.
pub const DATABASES_DEFAULT: u16 = 16;
/// Approximate overhead of a command between MULTI and EXEC, besides its arguments.
pub const TRANSACTION_COMMAND_BYTES: usize = 32;
/// Approximate overhead of each argument of such a command, besides its bytes.
pub const TRANSACTION_ARGUMENT_BYTES: usize = 8;
/// Longest reply of a command, and of all commands of a transaction. A longer one is replaced by an error, so that no
/// client's request can take all memory (Redis has no such limit, except `client-output-buffer-limit`).
pub const REPLY_BYTES_MAX: usize = 1 << 30;
/// Most elements that one step of SCAN, HSCAN, SSCAN or ZSCAN visits, whatever COUNT says, which Redis documents as a
/// hint: the partition is locked meanwhile.
pub const SCAN_COUNT_MAX: usize = 10_000;

/// Expiry times that an import holds, in Unix milliseconds: the years 3084 to 3642. Each stands for the time that is
/// earlier by the start of this range (`keyspace::held`).
pub const HELD_EXPIRY_MS: std::ops::Range<u64> = (1 << 45)..(1 << 45) + (1 << 44);

/// The true expiry time behind a held one; `None` if `at_ms` is not held.
#[inline]
pub fn true_expiry_ms(at_ms: u64) -> Option<u64> {
    HELD_EXPIRY_MS.contains(&at_ms).then(|| at_ms - HELD_EXPIRY_MS.start)
}

/// Most keys that a distributed transaction may fetch to its coordinator.
pub const TRANSACTION_KEYS_MAX: usize = 1_000_000;

/// Most network round trips in which a distributed transaction may discover keys or call large collections.
pub const TRANSACTION_ROUNDS_MAX: usize = 1_000_000;

/// Most transactions that a node runs at once as their coordinator. Each may hold a stack, an interpreter and a thread.
pub const COORDINATOR_RUNS_MAX: usize = 256;
