//! JSON documents (decision 0047).
//!
//! A document is stored as *canonical text*: no white space, no duplicate keys, and one spelling for each string and
//! number. That is also what JSON.GET returns. A small document is just that text. A large one is a [`Document`], which
//! divides the text into pages, so that a lookup or a change touches one page for each level of nesting.
//!
//! ```text
//! input --parse--> canonical text --Document::new--> pages
//!                        \                            /
//!                         +--------> Value <---------+ --Path::select--> matches --> changes --apply-->
//! ```
//! No result depends on how a document is divided, so replicas need not agree on that.

mod branch;
mod bson;
mod change;
mod compatibility;
mod counts;
mod floats;
mod format;
mod key_index;
mod location;
mod merge;
mod number;
mod parse;
mod path;
#[cfg(test)]
mod tests;
mod text;
mod value;

pub use branch::{Document, INLINE_BYTES_MAX};
pub use bson::from_bson;
pub use change::{Change, Operation};
pub use compatibility::Dialect;
pub use floats::FloatType;
pub use format::Format;
pub use location::Location;
pub use merge::{merge, merge_nested};
pub use number::Number;
pub use parse::{Parsed, quote};
pub use path::{Match, Path, Weight};
pub use value::{Kind, Value};

/// The most arrays and objects inside each other.
pub const DEPTH_MAX: usize = 128;
/// The longest canonical text.
pub const DOCUMENT_BYTES_MAX: usize = 256 << 20;
/// The most values that a path may select, and that a command may change.
pub const MATCHES_MAX: usize = 1 << 20;
/// The longest path.
pub const PATH_BYTES_MAX: usize = 64 << 10;

/// Why a text or a path is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("{0}")]
    Syntax(String),
    #[error("invalid JSONPath at position {position}: expected {expected}")]
    Path { position: usize, expected: &'static str },
    #[error("recursion limit exceeded: a document has at most {DEPTH_MAX} levels")]
    TooDeep,
    #[error("the document is too large: the limit is {} MiB", DOCUMENT_BYTES_MAX >> 20)]
    TooLarge,
    #[error("the path selects too many values: the limit is {MATCHES_MAX}")]
    TooManyMatches,
    #[error("the path is too complex")]
    TooComplex,
}
