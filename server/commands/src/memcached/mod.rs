//! The MC commands, which the requests on `memcached-port` are translated to (decision 0048).
//!
//! They work on strings, and treat a key of another type like one that they may only replace or delete. A condition
//! that fails is no error, but a status: NOT_FOUND, NOT_STORED, EXISTS, NON_NUMERIC or TOO_LARGE. An item is replied as
//! ```text
//! flags, CAS token, value                               MC.GET, MC.TOUCH
//! flags, CAS token, value, TTL, size, idle time, state  MC.LOOKUP, MC.INCR
//! ```
//! WITHFETCHED adds an eighth field: 1 if an MC command has read the value from this replica before, or else 0.

mod get;
pub(crate) mod item;
mod options;
mod store;
#[cfg(test)]
mod tests;

use larder_base::feature_level::FeatureLevel;
use larder_engine::{CommandSpec, Family};
use larder_protocol::KeySpec;

/// The family's commands. Ids 608 to 623 are reserved for them.
pub static COMMANDS: &[&CommandSpec] =
    &[&store::DEL, &get::GET, &store::INCR, &get::LOOKUP, &get::LOOKUP_RO, &store::SET, &get::TOUCH];

/// From this level on, the lookups take WITHFETCHED, the lower 32 bits of a CAS token stand for it, and a key stays
/// leased when MC.SET stores a stale value.
const META_LEVEL: FeatureLevel = FeatureLevel(4);

const MC: CommandSpec = CommandSpec {
    level: FeatureLevel::MEMCACHED,
    keys: KeySpec::at(1),
    family: Family::String,
    since: "0.3.0",
    differs: "Only in Larder.",
    ..CommandSpec::BASE
};
