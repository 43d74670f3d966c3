//! REAP: removes items and hash fields whose deadline has passed.

use crate::exec::events::Event;
use crate::{CommandError, CommandSpec, Context, Family, Handler};
use larder_keyspace::ExpiryOutcome;
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

/// REAP key [key ...]
pub static REMOVE_EXPIRED: CommandSpec = CommandSpec {
    name: "reap",
    id: 0xFF01,
    arity: Arity::AtLeast(2),
    flags: Flags::WRITE,
    keys: KeySpec::from(1, 1),
    family: Family::Generic,
    since: "internal",
    complexity: "O(N), N keys",
    summary: "Remove expired items and hash fields.",
    event: Event::Named("hexpired"),
    handler: Handler::Write(apply),
    ..CommandSpec::BASE
};

/// Removes only items that have expired by the entry's clock, since another entry may have stored the key again after
/// the leader's check. Replies with the number of items removed, and the number of fields removed from other items.
fn apply(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (mut items, mut fields) = (0, 0);
    for key in args.iter().skip(1) {
        if context.keyspace.transactions().is_locked(key, None) {
            continue;
        }
        match context.keyspace.remove_expired(key, context.now) {
            ExpiryOutcome::Nothing => {}
            ExpiryOutcome::Item => items += 1,
            ExpiryOutcome::Fields(count) => fields += count as i64,
        }
    }
    reply.array_header(2);
    reply.integer(items);
    reply.integer(fields);
    Ok(())
}
