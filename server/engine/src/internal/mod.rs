//! Internal commands, by which nodes change partitions without a client's request.
//!
//! Most of them remove items. The leader of the partition decides which; the decision is replicated in log entries like
//! any other command, so that every replica removes the same items. Internal commands have ids, but no client can call
//! them by name. SETTLE and ATOMICSCAN only read, a request id does nothing, and MESSAGE and its variants publish for a
//! transaction. [`transaction`] has the steps of distributed transactions.

pub mod digest;
pub mod evict;
pub mod expire;
pub mod merge;
pub mod migration;
pub mod request_id;
pub mod settle;
pub mod transaction;

use crate::spec::table;
use crate::{CommandSpec, Handler};
use larder_base::feature_level::FeatureLevel;

/// The first id of the family; commands for clients have lower ids.
pub const FIRST_ID: u16 = 0xFF00;
/// The id of the command that takes the place of SCAN in a script or a transaction.
pub const ATOMIC_SCAN_ID: u16 = 0xFF09;

/// The id of the read that begins a CACHE.GET. Followers serve it.
pub const PROBE_ID: u16 = 0xFF1F;

/// The command that runs when a script calls `spec` at `level`.
#[inline]
pub fn in_script(spec: &'static CommandSpec, level: FeatureLevel) -> &'static CommandSpec {
    match spec.handler {
        Handler::Scan(_) if !spec.scans_cluster && level >= FeatureLevel::ATOMIC_SCAN => {
            table::by_id(ATOMIC_SCAN_ID).unwrap_or(spec)
        }
        _ => spec,
    }
}
