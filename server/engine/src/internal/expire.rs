//! REAP removes items and hash fields whose deadline has passed. RELEASETTLS first ends their [hold](held).
//! CLOCKBACK removes all of them, so that the partition's clock can step back.

use crate::exec::cost::{Cost, Estimator, Work};
use crate::exec::events::Event;
use crate::{CommandError, CommandSpec, Context, Family, Handler};
use larder_base::clock::UnixMs;
use larder_base::feature_level::FeatureLevel;
use larder_keyspace::{ExpiryOutcome, Keyspace, clock_step, held};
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
    handler: Handler::Write(|context, args, reply| apply(context, args, reply, Keyspace::remove_expired)),
    ..CommandSpec::BASE
};

/// RELEASETTLS key [key ...]
pub static RELEASE_TTLS: CommandSpec = CommandSpec {
    name: "releasettls",
    id: 0xFF36,
    level: FeatureLevel::FOLLOWER_LEASE,
    summary: "Give items and hash fields their true expiry times, and remove the overdue ones.",
    event: Event::Named("expire"),
    handler: Handler::Write(|context, args, reply| apply(context, args, reply, held::release)),
    ..REMOVE_EXPIRED
};

/// What REAP or RELEASETTLS does to one key.
pub type Removal = fn(&mut Keyspace, &[u8], UnixMs) -> ExpiryOutcome;

/// CLOCKBACK time. Unless it fails, the caller sets the partition's clock to [that time](step_target).
pub static STEP_BACK: CommandSpec = CommandSpec {
    name: "clockback",
    id: 0xFF37,
    level: FeatureLevel::CLOCK_STEPS,
    arity: Arity::Exactly(2),
    keys: KeySpec::None,
    complexity: "O(N), N keys",
    summary: "Remove all that has expired, and set the partition's clock back.",
    // It may have to finish the sweep of an invalidation.
    work: Work::Own(Estimator(|_, _, _| Cost::MAX)),
    handler: Handler::Write(step_back),
    ..REMOVE_EXPIRED
};

/// The time to which a CLOCKBACK sets the clock.
pub fn step_target(args: Args<'_>) -> Option<UnixMs> {
    Some(UnixMs::from_le_bytes(args.get(1)?.try_into().ok()?))
}

/// Replies as REAP does.
fn step_back(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let earlier = step_target(args).filter(|earlier| *earlier < context.now);
    let removed = earlier.and_then(|earlier| clock_step::step_back(&mut context.keyspace, context.now, earlier));
    let removed = removed.ok_or(CommandError::text("ERR the clock cannot step back now"))?;
    reply.array_header(2);
    reply.integer(removed.items as i64);
    reply.integer(removed.fields as i64);
    Ok(())
}

/// Removes only items that have expired by the entry's clock, since another entry may have stored the key again after
/// the leader's check. Replies with the number of items removed, and the number of fields removed from other items.
fn apply(
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    remove: Removal,
) -> Result<(), CommandError> {
    let (mut items, mut fields) = (0, 0);
    for key in args.iter().skip(1) {
        if context.keyspace.transactions().is_locked(key, None) {
            continue;
        }
        match remove(&mut context.keyspace, key, context.now) {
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
