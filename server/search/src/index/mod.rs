//! The indexes of one replica. They are derived from its items, and no other replica or file has them.

mod checks;
mod documents;
mod evaluation;
mod fields;
mod judging;
mod lists;
mod memo;
mod meter;
mod preparation;
mod reader;
mod scoring;
mod shard;
mod shards;
mod snapshot;
mod terms;
#[cfg(test)]
mod tests;
mod upkeep;
mod words;

pub use checks::{accepts, is_built};
pub use meter::{Meter, SLICE};
pub use preparation::{Preparation, Progress};
pub use reader::{Content, Inquiry, Reader, Snapshots};
pub use scoring::Statistics;
pub use snapshot::{Matches, OpenSnapshot, Place, RowSaver};
pub use upkeep::{Policy, Sacrifice, maintain, shed, usage, words_bytes};
