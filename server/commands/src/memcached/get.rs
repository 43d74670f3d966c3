//! MC.GET, MC.TOUCH and MC.LOOKUP: memcached's `get`, `gat` and `mg`.

use super::item::{Description, continue_lease, token_of, token_of_lease};
use super::options::{Exptime, Options};
use super::{MC, META_LEVEL};
use crate::cache::get::claim;
use larder_base::clock::{self, UnixMs};
use larder_engine::exec::events::Event;
use larder_engine::{CommandError, CommandSpec, Context, Handler, KeyAccess};
use larder_keyspace::cache::Freshness;
use larder_keyspace::{Deadline, ValueRef};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};

/// The longest lease, and the lease on a stale value if the client names none.
const LEASE_MS_MAX: u64 = 3_600_000;
pub(super) const STALE_LEASE_MS: u64 = 30_000;

pub static GET: CommandSpec = CommandSpec {
    name: "mc.get",
    id: 608,
    arity: Arity::AtLeast(2),
    flags: Flags::READONLY.union(Flags::FAST),
    usage: "key [WITHCAS]",
    summary: "Get a string with its memcached flags and CAS token.",
    returns_value: true,
    handler: Handler::Read(|context, args, reply| {
        let with_cas = args.len() > 2 && Options::parse(args.from(2), &["WITHCAS"])?.with_cas;
        get(context, &args[1], Wanted { with_cas, no_value: false }, reply);
        Ok(())
    }),
    ..MC
};

pub static TOUCH: CommandSpec = CommandSpec {
    name: "mc.touch",
    id: 609,
    arity: Arity::AtLeast(3),
    flags: Flags::WRITE.union(Flags::FAST),
    access: &[KeyAccess::CHANGE],
    usage: "key exptime [NOVALUE]",
    summary: "Get a string like MC.GET, and set its expiry time.",
    event: Event::Named("expire"),
    returns_value: true,
    handler: Handler::Write(touch),
    ..MC
};

pub static LOOKUP: CommandSpec = CommandSpec {
    name: "mc.lookup",
    id: 610,
    flags: Flags::WRITE.union(Flags::FAST),
    access: &[KeyAccess::CHANGE],
    usage: "key [LEASE exptime] [REFRESH exptime] [TTL exptime] [OLDTTL] [WITHCAS] [WITHFETCHED] [NOVALUE] [NOTOUCH] \
            [NOCLAIM]",
    summary: "Describe a fresh or stale string, and get its lease if it needs to be computed.",
    event: Event::Named("expire"),
    handler: Handler::Write(|context, args, reply| look_up(context, args, true, reply)),
    ..LOOKUPS
};

pub static LOOKUP_RO: CommandSpec = CommandSpec {
    name: "mc.lookup_ro",
    id: 611,
    flags: Flags::READONLY.union(Flags::FAST),
    usage: "key [LEASE exptime] [REFRESH exptime] [WITHCAS] [WITHFETCHED] [NOVALUE] [NOTOUCH] [NOCLAIM]",
    summary: "Like MC.LOOKUP, but reply CLAIM where that would get the lease.",
    handler: Handler::Read(|context, args, reply| look_up(context, args, false, reply)),
    ..LOOKUPS
};

const LOOKUPS: CommandSpec =
    CommandSpec { arity: Arity::AtLeast(2), returns_value: true, uses_cache_state: Some(|_| true), ..MC };

/// What a retrieval sends of each item.
#[derive(Clone, Copy)]
struct Wanted {
    with_cas: bool,
    no_value: bool,
}

/// Returns whether there is a string.
#[inline]
fn get(context: &mut Context<'_>, key: &[u8], Wanted { with_cas, no_value }: Wanted, reply: &mut ReplyBuffer) -> bool {
    let hash = context.hash(key);
    let (client, was_fetched) = context.keyspace.client_data_and_fetched(hash, key);
    let Ok(Some(value)) = context.read_string(key) else {
        reply.null();
        return false;
    };
    reply.array_header(3);
    reply.integer(client.flags.into());
    reply.integer(if with_cas { token_of(hash, client, value) as i64 } else { 0 });
    reply.bulk(if no_value { b"" } else { value });
    if !was_fetched
        && context.touch.is_some()
        && let Some(keyspace) = context.keyspace.exclusive()
    {
        keyspace.mark_fetched(hash, key);
    }
    true
}

/// Like any write, this voids the key's tokens. Its lease goes on, or each client that renews the TTL would win it.
fn set_expiry(context: &mut Context<'_>, key: &[u8], exptime: Exptime) {
    let (now, leased_until) = (context.now, context.keyspace.leased_until(key, context.now));
    match exptime.deadline(context.now) {
        Deadline::At(at) => context.store_deadline(key, at),
        _ => _ = context.clear_deadline(key),
    }
    if let Some(until) = leased_until.filter(|_| exptime.end(now) > now) {
        continue_lease(context, key, until);
    }
    context.changes = Some(1);
}

fn touch(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (exptime, options) = (Exptime::parse(&args[2])?, Options::parse(args.from(3), &["NOVALUE"])?);
    context.changes = Some(0);
    if get(context, &args[1], Wanted { with_cas: true, no_value: options.no_value }, reply) {
        set_expiry(context, &args[1], exptime);
    }
    Ok(())
}

/// Until when the client should have the lease of a key, if the key needs to be computed.
fn lease_wanted(freshness: Freshness, options: &Options, now: UnixMs) -> Option<UnixMs> {
    let asked = options.lease.map(|exptime| exptime.end(now));
    match freshness {
        _ if options.no_claim => None,
        Freshness::Fresh(deadline) => deadline.filter(|at| options.refresh.is_some_and(|soon| soon.is_after(*at, now))),
        Freshness::Stale => asked.or(Some(now + STALE_LEASE_MS)),
        Freshness::Absent => asked,
    }
}

fn lookup_options(context: &Context<'_>, args: Args<'_>, writes: bool) -> Result<Options, CommandError> {
    const KNOWN: [&str; 9] =
        ["WITHFETCHED", "WITHCAS", "LEASE", "REFRESH", "NOVALUE", "NOTOUCH", "NOCLAIM", "OLDTTL", "TTL"];
    Options::parse(args.from(2), if writes { &KNOWN[usize::from(context.level < META_LEVEL)..] } else { &KNOWN[..7] })
}

/// Records that a value is read, unless the client declines. Returns whether it had been read before.
fn fetch(context: &mut Context<'_>, key: &[u8], options: &Options) -> bool {
    let hash = context.hash(key);
    let (_, was_fetched) = context.keyspace.client_data_and_fetched(hash, key);
    if !was_fetched && !options.no_touch && context.touch.is_some() {
        context.keyspace.mark_fetched(hash, key);
    }
    was_fetched
}

fn look_up(
    context: &mut Context<'_>,
    args: Args<'_>,
    writes: bool,
    reply: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let (key, now, options) = (&args[1], context.now, lookup_options(context, args, writes)?);
    context.changes = Some(0);
    let before = context.keyspace.freshness(key, now);
    let mut freshness = before;
    let found = context.keyspace.get(key, if freshness == Freshness::Stale { 0 } else { now }, None);
    let (is_string, last_access) = found.map(|it| (matches!(it.value, ValueRef::String(_)), it.last_access)).unzip();
    if is_string == Some(false) || is_string.is_none() && options.lease.is_none() {
        context.peek(key);
        reply.null();
        return Ok(());
    }
    let idle_ms = last_access.map_or(0, |tick| now.saturating_sub(clock::ms_of(tick)));
    let was_fetched = is_string.is_some() && fetch(context, key, &options);
    let begun =
        Description { idle_ms, was_fetched: options.with_fetched.then_some(was_fetched), ..Description::default() };
    // An expiry time that has passed deletes the key, so it is set after the reply.
    let ttl = options.ttl.filter(|_| matches!(freshness, Freshness::Fresh(_)));
    if let Some(exptime) = ttl.filter(|exptime| exptime.end(now) > now) {
        set_expiry(context, key, exptime);
        freshness = context.keyspace.freshness(key, now);
    }
    let is_held = context.keyspace.leased_until(key, now).is_some();
    let has_won = match lease_wanted(freshness, &options, now).filter(|_| !is_held) {
        // The repeated lookup will find the value fetched, so only this reply can tell.
        Some(_) if !writes && options.with_fetched => {
            Description { state: "CLAIM", ..begun }.write(now, true, reply);
            return Ok(());
        }
        Some(_) if !writes => {
            reply.simple("CLAIM");
            return Ok(());
        }
        Some(until) => claim(context, key, until.saturating_sub(now).clamp(1, LEASE_MS_MAX))?.is_some(),
        None => false,
    };
    let state = match (freshness == Freshness::Stale, has_won, is_held) {
        (false, true, _) => "W",
        (false, _, true) => "Z",
        (false, ..) => "",
        (true, true, _) => "XW",
        (true, _, true) => "ZX",
        (true, ..) => "X",
    };
    let shown = if options.old_ttl { before } else { freshness };
    describe(context, key, shown, &options, Description { state, ..begun }, reply);
    ttl.filter(|exptime| exptime.end(now) <= now).into_iter().for_each(|exptime| set_expiry(context, key, exptime));
    Ok(())
}

/// Completes a description, and replies with it. A leased key without a value has an empty one, as in memcached.
fn describe(
    context: &mut Context<'_>,
    key: &[u8],
    freshness: Freshness,
    options: &Options,
    begun: Description<'_>,
    reply: &mut ReplyBuffer,
) {
    let (hash, now) = (context.hash(key), context.now);
    let (client, touch) = (context.keyspace.client_data(hash, key), context.touch.filter(|_| !options.no_touch));
    let token = context.keyspace.last_token(key).map_or(0, token_of_lease);
    let (end, time) = match freshness {
        Freshness::Fresh(deadline) => (deadline.unwrap_or(UnixMs::MAX), now),
        Freshness::Stale => (context.keyspace.stale_end(key).unwrap_or(now), 0),
        Freshness::Absent => (context.keyspace.leased_until(key, now).unwrap_or(now), now),
    };
    context.peek(key);
    let description = match context.keyspace.get_hashed(hash, key, time, touch).map(|item| item.value) {
        Some(ValueRef::String(value)) => {
            let token = if time > 0 && options.with_cas { token_of(hash, client, value) } else { token };
            Description { flags: client.flags, token, value, end, ..begun }
        }
        _ => Description { token, end, ..begun },
    };
    description.write(now, options.no_value, reply);
}
