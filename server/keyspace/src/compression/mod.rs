//! Compression of strings and small hashes, with zstd dictionaries that are trained on a database's own values.
//!
//! ```text
//! write --> fresh queue --+--> job: copy, compress without the lock, install --> compressed
//! plain items --> sweep --+                                                          |
//!           hot queue ----+  <------------------------------------- frequent reads --+
//! ```
//! It is local to a node: no reply, digest, snapshot or eviction order depends on whether a value is compressed.

mod codec;
mod compressor;
mod fast_cover;
mod job;
mod state;
#[cfg(test)]
mod tests;
mod tiers;
mod training;

pub use codec::CompressedValue;
pub(crate) use codec::{Dictionary, VALUE_BYTES};
pub use compressor::{CompressionMode, CompressionStats, Compressor, Keyspaces, PassOutcome, Pressure};
pub(crate) use state::CompressionState;
