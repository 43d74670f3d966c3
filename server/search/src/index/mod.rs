//! The indexes of one replica. They are derived from its items, and no other replica or file has them.

mod checks;
mod documents;
mod evaluation;
mod fields;
mod lists;
mod planning;
mod preparation;
mod reader;
mod scoring;
mod shard;
mod shards;
mod terms;
#[cfg(test)]
mod tests;

pub use checks::{accepts, is_built};
pub use planning::{content_cost, cost};
pub use preparation::{Preparation, Progress};
pub use reader::{Matches, Reader};
pub use scoring::Statistics;
pub use shards::{align_words, maintain, usage};

/// The work under one hold of the lock, in estimated nanoseconds.
const SLICE: u64 = 200_000;
