//! The internal commands in which the client's node runs the CACHE commands.
//!
//! ```text
//! CACHE.GET          PROBE at any replica, CLAIM through the log if advised, AWAITLEASE while another client computes
//! CACHE.INVALIDATE   INVALIDATE in all partitions, then CLOSE in all
//! CACHE.FEED         SETFEED in all partitions
//! ```
//! Their numbers are eight bytes, little-endian. A step for all partitions waits for the locks of transactions. It
//! replies with the number of partitions that its own knows of, so that the sender finds new ones.

use super::get::claim;
use super::reader::Reader;
use super::{CACHE, feed};
use larder_base::byte_reader::ByteReader;
use larder_base::clock::UnixMs;
use larder_base::feature_level::FeatureLevel;
use larder_base::random::mix;
use larder_engine::exec::events::Event;
use larder_engine::internal::PROBE_ID;
use larder_engine::spec::blocking::{Blocking, WaitFor};
use larder_engine::{CommandError, CommandSpec, Context, Fanout, Handler};
use larder_keyspace::cache::{FEEDS_MAX, Freshness, Invalidation, Ticket};
use larder_keyspace::changes::ChangeKind;
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

const MALFORMED: CommandError = CommandError::text("ERR malformed step of a CACHE command");
const STEP: CommandSpec = CommandSpec { since: "internal", flags: Flags::WRITE, ..CACHE };

/// PROBE key \[reader\]. Replies with an [`Advice`], and the reply of CACHE.GET without a token.
pub static PROBE: CommandSpec = CommandSpec {
    name: "probe",
    id: PROBE_ID,
    arity: Arity::AtLeast(2),
    flags: Flags::READONLY,
    keys: KeySpec::at(1),
    summary: "Get a value, and tell whether its lease is worth claiming.",
    returns_value: true,
    handler: Handler::Read(probe),
    ..STEP
};

/// CLAIM key milliseconds deadline \[reader\]. The deadline is that of [`Advice::Claim`]. Replies like PROBE.
pub static CLAIM: CommandSpec = CommandSpec {
    name: "claim",
    id: 0xFF20,
    arity: Arity::AtLeast(4),
    keys: KeySpec::at(1),
    summary: "Get a value, and its lease if it still needs to be computed.",
    returns_value: true,
    handler: Handler::Write(claim_if_needed),
    ..STEP
};

/// AWAITLEASE key milliseconds \[reader\]. Replies like PROBE if there is a shared value, and otherwise OK.
pub static AWAIT_LEASE: CommandSpec = CommandSpec {
    name: "awaitlease",
    id: 0xFF21,
    arity: Arity::AtLeast(3),
    flags: Flags::READONLY.union(Flags::BLOCKING),
    keys: KeySpec::at(1),
    summary: "Wait until the lease of a key has ended.",
    waits: Some(&Blocking {
        timeout: |args| number(args, 2).map(WaitFor::Ms),
        keys: |_| (1, 2),
        worth: |_| usize::MAX,
        settle: None,
        ripens: Some(|context, args| Some(context.keyspace.leased_until(&args[1], context.now).unwrap_or(context.now))),
    }),
    handler: Handler::Read(await_lease),
    ..STEP
};

/// INVALIDATE id invalidation. It stays open unless the id is 0. Replies 0 if a key is not here but must be.
pub static INVALIDATE: CommandSpec = CommandSpec {
    name: "invalidate",
    id: 0xFF22,
    arity: Arity::Exactly(3),
    summary: "Hide values, and void their tokens.",
    // A stale value causes its notification when it is expired. Client-side caches learn of it at once.
    event: Event::By(|_, change| (0, if change.how == ChangeKind::Removed { &["del"] } else { &[""] })),
    handler: Handler::WriteAll(invalidate, Fanout::Sum),
    ..STEP
};

/// CLOSE id. Replies 0 if the invalidation has not been open all the time, or one of its keys has migrated.
pub static CLOSE: CommandSpec = CommandSpec {
    name: "close",
    id: 0xFF23,
    arity: Arity::Exactly(2),
    summary: "End an invalidation that all partitions have.",
    handler: Handler::WriteAll(close, Fanout::Sum),
    ..STEP
};

/// SETFEED, with the arguments of CACHE.FEED.
pub static SET_FEED: CommandSpec = CommandSpec {
    name: "setfeed",
    id: 0xFF24,
    arity: Arity::AtLeast(3),
    summary: "Record the progress of a change feed.",
    handler: Handler::WriteAll(set_feed, Fanout::Sum),
    ..STEP
};

/// What follows from a PROBE or CLAIM for a client that wants a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Advice {
    Hit,
    /// Another client has the lease, and there is a stale value; or there is a shared value.
    Stale,
    /// Another client has the lease, and there is no value.
    Wait(Option<Ticket>),
    Granted,
    /// The lease is free. For an early refresh, this is the deadline of the value; otherwise 0.
    Claim(UnixMs),
}

impl Advice {
    const FIXED: [Self; 4] = [Self::Hit, Self::Stale, Self::Wait(None), Self::Granted];

    fn write(self, reply: &mut ReplyBuffer) {
        reply.array_header(2);
        reply.integer(match self {
            Self::Claim(deadline) => deadline as i64,
            Self::Wait(Some(ticket)) => -(ticket.position() as i64),
            _ => -1 - Self::FIXED.iter().position(|advice| *advice == self).unwrap_or(0) as i64,
        });
    }

    /// Divides a reply into its advice and the reply for the client. `None` for an error.
    pub fn read(reply: &[u8]) -> Option<(Self, &[u8])> {
        let rest = reply.strip_prefix(b"*2\r\n:")?;
        let (digits, rest) = rest.split_at(rest.iter().position(|byte| *byte == b'\r')?);
        let advice = match std::str::from_utf8(digits).ok()?.parse::<i64>().ok()? {
            deadline @ 0.. => Self::Claim(deadline as u64),
            other => match Self::FIXED.get((-1 - other) as usize) {
                Some(fixed) => *fixed,
                None => Self::Wait(Ticket::new(other.unsigned_abs())),
            },
        };
        Some((advice, rest.get(2..)?))
    }

    /// The advice while another client has the lease.
    fn if_held(freshness: Freshness, ticket: Option<Ticket>) -> Self {
        match freshness {
            Freshness::Fresh(_) => Self::Hit,
            Freshness::Stale => Self::Stale,
            Freshness::Absent => Self::Wait(ticket),
        }
    }
}

fn number(args: Args<'_>, at: usize) -> Result<u64, CommandError> {
    args.get(at).and_then(|word| ByteReader::new(word).u64()).ok_or(MALFORMED)
}

fn reader(args: Args<'_>, at: usize) -> Reader {
    Reader::from_number(number(args, at).unwrap_or(0))
}

/// Replies with the shared value, if the reader may have one and the key has no fresh one. Returns whether it did.
fn offer_shared(context: &Context<'_>, key: &[u8], reader: Reader, reply: &mut ReplyBuffer) -> bool {
    let value = reader.since.and_then(|since| context.keyspace.shared_value(key, since));
    let value = value.filter(|_| !matches!(context.keyspace.freshness(key, context.now), Freshness::Fresh(_)));
    if let Some(value) = value {
        Advice::Stale.write(reply);
        reader.answer_shared(value, reply);
    }
    value.is_some()
}

/// The test of XFetch (Vattani, Chierichetti and Lowenstein, 2015). The chance that one read refreshes a value falls
/// by a factor of e with each computation time that it still has to live, so only hot values are refreshed early.
pub(super) fn refreshes_early(ttl_ms: u64, compute_ms: u64, random: u64) -> bool {
    let uniform = ((random >> 11) + 1) as f64 / (1u64 << 53) as f64;
    (ttl_ms as f64) < compute_ms as f64 * -uniform.ln()
}

fn probe(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (key, now, keyspace) = (&args[1], context.now, &*context.keyspace);
    let reader = reader(args, 2);
    if offer_shared(context, key, reader, reply) {
        return Ok(());
    }
    let freshness = keyspace.freshness(key, now);
    let is_due = |deadline: UnixMs| refreshes_early(deadline - now, keyspace.compute_ms(key), mix(context.seed));
    let advice = match freshness {
        Freshness::Fresh(deadline) if !deadline.is_some_and(is_due) => Advice::Hit,
        _ if keyspace.leased_until(key, now).is_some() => {
            Advice::if_held(freshness, keyspace.ticket(key, reader.since))
        }
        Freshness::Fresh(deadline) => Advice::Claim(deadline.unwrap_or(0)),
        Freshness::Stale | Freshness::Absent => Advice::Claim(0),
    };
    advice.write(reply);
    reader.answer(context, key, freshness, None, reply)
}

fn claim_if_needed(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (key, ms, deadline) = (&args[1], number(args, 2)?, number(args, 3)?);
    let (freshness, reader) = (context.keyspace.freshness(key, context.now), reader(args, 4));
    let token = match freshness {
        Freshness::Fresh(own) if own != Some(deadline) => None,
        _ if context.level < FeatureLevel::CACHE_LINEAGE => claim(context, key, ms)?,
        _ => claim(context, key, ms)?.and_then(|_| context.keyspace.advance_token(key)),
    };
    let ticket = context.keyspace.ticket(key, reader.since);
    if token.is_some() { Advice::Granted } else { Advice::if_held(freshness, ticket) }.write(reply);
    let answered = reader.answer(context, key, freshness, token, reply);
    // The PROBE has counted the lookup.
    (context.hits, context.misses, context.changes) = (0, 0, Some(0));
    answered
}

fn await_lease(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    if offer_shared(context, &args[1], reader(args, 3), reply) {
        return Ok(());
    }
    match context.keyspace.leased_until(&args[1], context.now) {
        Some(_) => reply.null_array(),
        None => reply.ok(),
    }
    Ok(())
}

fn known_partitions(context: &Context<'_>) -> i64 {
    context.keyspace.ownership().map_or(1, |own| own.map.partition_count().into())
}

fn invalidate(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let id = Some(number(args, 1)?).filter(|id| *id != 0);
    let (invalidation, keyspace) =
        (Invalidation::read(&mut ByteReader::new(&args[2])).ok_or(MALFORMED)?, &mut *context.keyspace);
    keyspace.invalidate(&invalidation, id, context.now);
    let owns_all = invalidation.keys_to_own().all(|key| keyspace.owns(key));
    reply.integer(if owns_all { known_partitions(context) } else { 0 });
    context.changes = Some(1);
    Ok(())
}

fn close(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    context.changes = Some(0);
    let was_open = context.keyspace.close_invalidation(number(args, 1)?, context.now);
    reply.integer(if was_open { known_partitions(context) } else { 0 });
    Ok(())
}

fn set_feed(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    // The client's node has checked the feature level, which this partition may learn later.
    let mut heartbeat = feed::parse(args, FeatureLevel::NEWEST)?;
    heartbeat.progress.iter_mut().for_each(|progress| progress.position = progress.position.min(context.now));
    if !context.keyspace.set_feed(&heartbeat) {
        return Err(super::error(format!("too many feeds: a database has at most {FEEDS_MAX}")));
    }
    // A checkpoint must not bring back a feed that was removed.
    context.changes = Some(heartbeat.progress.is_none().into());
    reply.integer(known_partitions(context));
    Ok(())
}
