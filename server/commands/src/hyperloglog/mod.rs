//! HyperLogLogs: strings in Redis's own format, byte for byte, so that GET and SET can copy values from and to Redis.
//!
//! ```text
//! 0      4          5        8                     16
//! "HYLL" encoding   unused   cached cardinality    registers: 16384 of 6 bits (dense), or runs of them (sparse)
//! ```
//! The top bit of the cached cardinality says that it is stale. In Redis PFCOUNT fills the cache, a write that goes to
//! the replicas. Here a read never changes replicated state, so PFCOUNT computes the cardinality each time. Only a
//! value that came from Redis may have a fresh one, which is used.

use larder_engine::CommandSpec;

mod dense;
pub(crate) mod element;
mod estimate;
pub mod pfadd;
pub mod pfcount;
pub mod pfdebug;
pub mod pfmerge;
pub mod pfselftest;
mod sparse;
pub(crate) mod value;

/// Registers of a HyperLogLog: 2^14.
const REGISTERS: usize = 1 << 14;

/// The family's commands. Ids 48 to 55 are reserved for them.
pub static COMMANDS: &[&CommandSpec] =
    &[&pfadd::PFADD, &pfcount::PFCOUNT, &pfdebug::PFDEBUG, &pfmerge::PFMERGE, &pfselftest::PFSELFTEST];
