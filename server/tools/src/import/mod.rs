//! Imports data from Redis or Valkey: from files, or from running servers, whose writes can then be replicated.
//!
//! ```text
//!                                    items, as an RDB file
//! Origin --> primary --PSYNC--> Link ------------------------> Target --> a node of the cluster
//!                                |                              ^  ^
//!                                +--> Spool --> Feed: writes ---+  |      Follower: this for each primary
//! Files: RDB, AOF, appendonlydir --> items, then commands ---------+
//! ```
//! While writes are replayed, no key is removed for its TTL, and no client writes: a [`Hold`] lasts from the first
//! item to the last write.

mod aof;
mod currency;
mod deletion;
mod evictions;
mod expiry;
mod feed;
pub(crate) mod files;
mod follower;
mod handoff;
mod hold;
mod link;
mod manifest;
mod sample;
pub mod sentinels;
mod spool;
mod status;
pub mod survey;
mod target;
mod untouched;
mod writes;

pub use evictions::Evictions;
pub use files::Files;
pub use follower::SourceFollower;
pub use hold::{ADVICE, Hold};
pub use sample::{Sample, SampledKey};
pub use status::{Phase, Status};
pub use target::{ImportStats, LoadProgress, Target};
pub use untouched::holds_only_first_load;
