//! Internal commands, by which nodes change partitions without a client's request.
//!
//! Most of them remove items. The leader of the partition decides which; the decision is replicated in log entries like
//! any other command, so that every replica removes the same items. Internal commands have ids, but no client can call
//! them by name. SETTLE and ATOMICSCAN only read, a request id does nothing, and MESSAGE and its variants publish for a
//! transaction. [`transaction`] has the steps of distributed transactions. EVICT and SETTLE are in
//! [`exec`](crate::exec), and MESSAGE is in [`transactional`](crate::services::transactional).

pub mod blocked;
pub mod digest;
pub mod expire;
pub mod key_history;
pub mod merge;
pub mod migration;
pub mod pieces;
pub mod request_id;
pub mod transaction;

use crate::spec::Scan;
use crate::spec::table;
pub use crate::spec::table::ATOMIC_SCAN_ID;
use crate::{CommandError, CommandSpec, Handler};
use larder_base::feature_level::FeatureLevel;
use larder_base::panics;
use larder_protocol::Args;
use transaction::{APPLY, COMMIT};

/// The id of the read that begins a CACHE.GET. Followers serve it.
pub const PROBE_ID: u16 = 0xFF1F;

/// The ids of the commands that read and mark the change logs.
pub const LIST_CHANGES_ID: u16 = 0xFF27;
pub const MARK_CHANGES_ID: u16 = 0xFF28;

/// The id of a partition's part of a search.
pub const SEARCH_STEP_ID: u16 = 0xFF2A;

/// The command that runs when a script calls `spec` at `level`.
#[inline]
pub fn in_script(spec: &'static CommandSpec, level: FeatureLevel) -> &'static CommandSpec {
    match spec.handler {
        Handler::Scan(_, Scan::Keys) if level >= FeatureLevel::ATOMIC_SCAN => {
            table::by_id(ATOMIC_SCAN_ID).unwrap_or(spec)
        }
        _ => spec,
    }
}

/// Stands in for a command of a log entry that has ended this process twice, and returns its reply.
#[cold]
pub fn skip(spec: &'static CommandSpec, keyspace: &mut larder_keyspace::Keyspace, args: Args<'_>) -> CommandError {
    panics::count(spec.name, 0);
    if spec.id == APPLY.id
        && let Ok(id) = transaction::id_of(args)
    {
        // Otherwise it would be sent again for as long as the keys are locked.
        keyspace.transactions_mut().unlock(id);
    }
    // The commands behind a COMMIT must not run without its decision.
    if spec.id == COMMIT.id { CommandError::RolledBack } else { CommandError::Panicked(spec.name) }
}
