//! Search: <https://redis.io/docs/latest/commands/?group=search>
//!
//! The commands have no keys, so cluster clients send them to any one node, which answers for the whole cluster.

mod access;
mod definitions;
#[cfg(test)]
mod definitions_tests;
pub mod documents;
pub mod queries;
pub mod reference;
pub mod step;
pub mod task;

pub use access::Access;
pub(crate) use definitions::INDEXES;
pub use definitions::{current_catalog, drop_flushed, drop_index};
use larder_base::feature_level::FeatureLevel;
use larder_engine::{CommandError, CommandSpec, Family};

/// Defaults for the rows of this family. `since` is a version of Redis's search module.
const BASE: CommandSpec = CommandSpec {
    level: FeatureLevel::SEARCH,
    family: Family::Search,
    // No invalidation tells a client-side cache that a result has changed.
    tips: Some(&["dont_cache"]),
    ..CommandSpec::BASE
};

pub static COMMANDS: &[&CommandSpec] = &[
    &definitions::ALIASADD,
    &definitions::ALIASDEL,
    &definitions::ALIASUPDATE,
    &definitions::ALTER,
    &definitions::CREATE,
    &definitions::LIST,
    &documents::DROPINDEX,
    &queries::AGGREGATE,
    &queries::CURSOR,
    &queries::INFO,
    &queries::SEARCH,
    &queries::TAGVALS,
];

/// The reply for an error of the search crate or of the catalog.
pub fn failed(error: impl ToString) -> CommandError {
    CommandError::Repeating(error.to_string().into_bytes())
}
