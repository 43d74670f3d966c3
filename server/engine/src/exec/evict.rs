//! EVICT: removes items to free memory.
//!
//! The leader chooses the victims, and writes that are ahead in the log may still change them. So each variant skips
//! the items that its policy no longer allows it to evict.

use super::events::Event;
use crate::{CommandError, CommandSpec, Context, Family, Handler};
use larder_base::feature_level::FeatureLevel;
use larder_base::planted::{Bug, planted};
use larder_keyspace::collections::CollectionKind;
use larder_keyspace::{EvictionPolicy, Keyspace};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

/// EVICT key [key ...]
pub static EVICT: CommandSpec = BASE;

/// The same under a `volatile` policy.
pub static EVICT_VOLATILE: CommandSpec = CommandSpec {
    name: "evict-volatile",
    id: 0xFF33,
    level: FeatureLevel::SPARED_KEYS,
    handler: Handler::Write(|context, args, reply| apply(context, args, reply, has_no_ttl)),
    ..BASE
};

/// The same under `cache-lru`.
pub static EVICT_CACHED: CommandSpec = CommandSpec {
    name: "evict-cached",
    id: 0xFF34,
    level: FeatureLevel::SPARED_KEYS,
    handler: Handler::Write(|context, args, reply| apply(context, args, reply, is_spared_collection)),
    ..BASE
};

const BASE: CommandSpec = CommandSpec {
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
    handler: Handler::Write(|context, args, reply| apply(context, args, reply, |_, _| false)),
    ..CommandSpec::BASE
};

/// The variant for the victims of `policy`.
pub fn command_for(policy: EvictionPolicy, level: FeatureLevel) -> &'static CommandSpec {
    match policy {
        _ if level < FeatureLevel::SPARED_KEYS => &EVICT,
        EvictionPolicy::CacheLru => &EVICT_CACHED,
        _ if policy.is_volatile() => &EVICT_VOLATILE,
        _ => &EVICT,
    }
}

pub fn is_eviction(spec: &CommandSpec) -> bool {
    [EVICT.id, EVICT_VOLATILE.id, EVICT_CACHED.id].contains(&spec.id)
}

fn has_no_ttl(keyspace: &Keyspace, key: &[u8]) -> bool {
    matches!(keyspace.deadline_and_kind(key), Some((None, _)))
}

fn is_spared_collection(keyspace: &Keyspace, key: &[u8]) -> bool {
    matches!(keyspace.deadline_and_kind(key), Some((None, kind)) if kind.is_some_and(CollectionKind::is_spared))
}

fn apply(
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    must_stay: fn(&Keyspace, &[u8]) -> bool,
) -> Result<(), CommandError> {
    let keyspace = &mut *context.keyspace;
    let mut evict = |key: &[u8]| {
        let is_blessed = keyspace.is_blessed(key) && !planted(Bug::EvictionIgnoresBlessing);
        let stays = is_blessed || keyspace.transactions().is_locked(key, None) || must_stay(keyspace, key);
        !stays && keyspace.remove(key)
    };
    let removed = args.iter().skip(1).filter(|key| evict(key)).count();
    reply.integer(removed as i64);
    Ok(())
}
