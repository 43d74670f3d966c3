//! EVICT: removes items to free memory.

use super::events::Event;
use crate::{CommandError, CommandSpec, Context, Family, Handler};
use larder_base::planted::{Bug, planted};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

/// EVICT key [key ...]
pub static EVICT: CommandSpec = CommandSpec {
    name: "evict",
    id: 0xFF00,
    arity: Arity::AtLeast(2),
    flags: Flags::WRITE,
    keys: KeySpec::from(1, 1),
    family: Family::Generic,
    since: "internal",
    complexity: "O(N), N keys",
    summary: "Remove items that the partition's leader chose to evict.",
    event: Event::By(|_, _| (0, &["evicted"])),
    handler: Handler::Write(apply),
    ..CommandSpec::BASE
};

fn apply(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let keyspace = &mut *context.keyspace;
    // A key may have been locked or blessed since the leader chose it.
    let mut evict = |key: &[u8]| {
        let is_blessed = keyspace.is_blessed(key) && !planted(Bug::EvictionIgnoresBlessing);
        !is_blessed && !keyspace.transactions().is_locked(key, None) && keyspace.remove(key)
    };
    let removed = args.iter().skip(1).filter(|key| evict(key)).count();
    reply.integer(removed as i64);
    Ok(())
}
