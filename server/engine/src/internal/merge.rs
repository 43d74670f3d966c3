//! ARRANGE: merges the keys of all partitions into the first one, or splits them again. Its argument is the new
//! [`PartitionMapEpoch`].
//!
//! ```text
//!             log of each other partition             log of the first partition
//! merge:      ARRANGE: closes it                      then ARRANGE: takes over the keys of the closed partitions
//! split:      then ARRANGE: opens it                  ARRANGE: gives each partition its keys back
//! ```
//! Each replica exchanges keys with its siblings on the same node. Any node may send this command, and it is
//! idempotent. CONSOLIDATE prepares the last split of a cluster (decision 0072).

use super::transaction::{MALFORMED, UNLOCKED};
use crate::exec::events::Event;
use crate::{CommandError, CommandSpec, Context, Family, Handler};
use larder_base::clock::tick_of;
use larder_base::feature_level::FeatureLevel;
use larder_base::map_epoch::PartitionMapEpoch;
use larder_keyspace::key_map::Ownership;
use larder_keyspace::{Extent, consolidation};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

/// ARRANGE
pub static MERGE_OR_SPLIT: CommandSpec = CommandSpec {
    name: "arrange",
    id: 0xFF04,
    arity: Arity::Exactly(2),
    usage: "layout",
    flags: Flags::WRITE,
    keys: KeySpec::None,
    family: Family::Generic,
    since: "internal",
    summary: "Merge the keys of all partitions, or split them again.",
    handler: Handler::Write(acknowledge),
    ..CommandSpec::BASE
};

/// CONSOLIDATE version ownership. Fails unless the first partition holds all keys, under the key map of this version.
pub static CONSOLIDATE: CommandSpec = CommandSpec {
    name: "consolidate",
    id: 0xFF3A,
    level: FeatureLevel::ONE_PARTITION,
    arity: Arity::Exactly(3),
    usage: "version ownership",
    summary: "Move the items that a key map puts into the first partition into its own region.",
    event: Event::Silent,
    handler: Handler::Write(consolidate),
    ..MERGE_OR_SPLIT
};

fn consolidate(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let version = context.keyspace.transactions().ownership().map_or(0, |own| own.map.version);
    if context.keyspace.extent() != Extent::All || args[1] != version.to_le_bytes() {
        return Err(CommandError::text(UNLOCKED));
    }
    let (next, touch) = (Ownership::decode(&args[2]).ok_or(MALFORMED)?, context.touch.or(Some(tick_of(context.now))));
    context.changes = Some(consolidation::advance(&mut context.keyspace, next, touch) as u64);
    reply.ok();
    Ok(())
}

/// The partition map epoch that a command orders, if it is ARRANGE. It is always alone in its log entry.
#[inline]
pub fn map_epoch_of(spec: &CommandSpec, args: Args<'_>) -> Option<PartitionMapEpoch> {
    let digits = args.get(1).filter(|_| spec.id == MERGE_OR_SPLIT.id)?;
    std::str::from_utf8(digits).ok()?.parse().ok().map(PartitionMapEpoch)
}

/// Does nothing: the replica has exchanged its keys before it applies the entry, since that may have to wait for other
/// partitions.
fn acknowledge(_: &mut Context<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    reply.ok();
    Ok(())
}
