//! From the matches in each partition to the reply of FT.SEARCH, FT.AGGREGATE or FT.INFO.
//!
//! Both kinds of query become a plan: a pipeline of stages over rows. Its first stage that needs all rows, a sort or a
//! grouping, is the *collector*. It runs twice, so a partition sends only its best rows or its partial groups.
//!
//! ```text
//! partition:      matches --> APPLY, FILTER --> collector --> content of the rows that remain --> answer
//! client's node:  answers --> collector --> the other stages --> reply, cursor
//! ```

mod collector;
mod cursor;
mod expression;
mod groups;
mod loader;
mod merge;
mod options;
mod partition;
mod plan;
mod reply;
mod request;
mod row;
mod source;
#[cfg(test)]
mod tests;
mod wire;

pub use cursor::{Cursor, Finished};
pub use merge::{Outcome, Search};
pub use partition::{Advance, Task};
pub use request::{Kind, Request};

use crate::Error;

/// The beginning of a client's argument, for an error message.
fn shown(argument: &[u8]) -> String {
    argument[..argument.len().min(64)].escape_ascii().to_string()
}

fn malformed() -> Error {
    Error("ERR malformed message between the nodes of a search".into())
}
