//! A mirror learns which keys of a source have changed, and copies their present state to a target.
//!
//! ```text
//! Feed: LARDER CHANGES, or keyspace notifications --> Backlog: names --> read at the source --> Target
//!                       |                                ^
//!                       +--> at a start or a gap: Scan --+
//! ```
//! `docs/internals/mirrors.md` has the rules.

mod backlog;
pub mod copier;
pub mod equality;
mod large;
pub mod notifications;
mod scan;
pub mod sink;
pub mod target;
mod touched;
mod transfer;
