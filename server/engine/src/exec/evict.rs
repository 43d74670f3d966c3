//! EVICT: removes items to free memory.

use super::events::Event;
use crate::{CommandError, CommandSpec, Context, Family, Handler};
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
    // A transaction may have locked a key since the leader chose it.
    let removed =
        args.iter().skip(1).filter(|key| !keyspace.transactions().is_locked(key, None) && keyspace.remove(key)).count();
    reply.integer(removed as i64);
    Ok(())
}
