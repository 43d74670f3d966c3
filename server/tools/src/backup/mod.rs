//! Backups of a whole cluster, and restoring them. Both use commands on the client port, so they work with any
//! number of nodes and partitions.
//!
//! ```text
//! cluster --LARDER SNAPSHOT--> dump --> RDB file with a manifest --> Archive --> load --RESTORE, EXISTS--> cluster
//!           or SCAN, DUMP                          checkpoint -------^
//! ```

mod archive;
mod checkpoint;
mod client;
mod dump;
mod fit;
mod load;
mod manifest;
mod preflight;
mod snapshot;

pub use archive::Archive;
pub use client::ClusterClient;
pub use dump::{check_databases, dump_keys, dump_libraries};
pub use fit::{Demand, MemoryRules};
pub use load::{Census, load};
pub use manifest::{Manifest, RestoredUsers};
pub use preflight::{Existing, check_indexes, check_target};
