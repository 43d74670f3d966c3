//! Search over hashes and JSON documents (decision 0059). This crate knows no Raft, no network and no clock of its own.
//!
//! ```text
//! FT.CREATE --schema--> Schema            writes --> dirty keys --document, text--> index (one for each region)
//!                         |                                                           |  vector
//! FT.SEARCH --query--> Query --results::Search--> a step for each partition --> index::Reader
//!                                     ^------------------- rows ----------------------+
//! ```

pub mod document;
pub mod index;
pub mod query;
pub mod results;
pub mod schema;
pub mod text;
pub mod vector;

/// The number of a document in one region's index. Numbers are dense: the last document replaces a removed one.
pub type DocumentNo = u32;
/// The position of a field in its schema.
pub type FieldNo = usize;

/// The text of an error reply.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(pub String);

impl Error {
    pub fn timeout() -> Self {
        let causes = "a partition is unreachable, the index is being built, the query is too broad for its TIMEOUT, or \
                      it scans a TEXT field for whose index maxmemory has no room";
        Self(format!("ERR Timeout limit was reached: {causes}"))
    }
}

pub type Result<T, E = Error> = std::result::Result<T, E>;
