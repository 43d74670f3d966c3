//! MC.SET, MC.INCR and MC.DEL: memcached's storage commands, `incr`, `decr` and `delete`, and their meta forms.

use super::get::STALE_LEASE_MS;
use super::item::{
    Description, NOT_FOUND, compare, continue_lease, new_version, store_stale, token_of, token_of_lease,
};
use super::options::{Exptime, Mode, Options, unsigned};
use super::{MC, META_LEVEL};
use larder_base::clock::UnixMs;
use larder_engine::exec::events::Event;
use larder_engine::{CommandError, CommandSpec, Context, Handler, KeyAccess};
use larder_keyspace::cache::{Annotation, ClientData, Freshness};
use larder_keyspace::changes::ChangeKind;
use larder_keyspace::{Deadline, ValueRef};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};

pub static SET: CommandSpec = CommandSpec {
    name: "mc.set",
    id: 612,
    arity: Arity::AtLeast(5),
    flags: Flags::WRITE.union(Flags::DENYOOM),
    access: &[KeyAccess::UPDATE],
    usage: "key value flags exptime [ADD | REPLACE | APPEND | PREPEND] [CAS number] [STALE] [MAXLEN bytes] [WITHCAS]",
    summary: "Store a string with memcached flags and a new CAS token.",
    event: Event::Named("set"),
    uses_cache_state: Some(|args| args.from(5).iter().any(|word| word.eq_ignore_ascii_case(b"CAS"))),
    handler: Handler::Write(|context, args, reply| with_status(set(context, args, reply), context, reply)),
    ..MC
};

pub static INCR: CommandSpec = CommandSpec {
    name: "mc.incr",
    id: 613,
    arity: Arity::AtLeast(3),
    flags: Flags::WRITE.union(Flags::DENYOOM).union(Flags::FAST),
    access: &[KeyAccess::CHANGE],
    usage: "key delta [DECR] [INITIAL number exptime] [TTL exptime] [CAS number]",
    summary: "Change an unsigned number, which wraps around at 2^64 and stops at 0.",
    event: Event::Named("incrby"),
    handler: Handler::Write(|context, args, reply| with_status(incr(context, args, reply), context, reply)),
    ..MC
};

pub static DEL: CommandSpec = CommandSpec {
    name: "mc.del",
    id: 614,
    arity: Arity::AtLeast(2),
    flags: Flags::WRITE.union(Flags::FAST),
    access: &[KeyAccess::UPDATE],
    usage: "key [CAS number] [STALE] [TTL exptime]",
    summary: "Delete a key, or make its value stale.",
    // A stale value is absent for other commands, which adds `del`.
    event: Event::By(|_, change| (0, if change.how == ChangeKind::Removed { &["del"] } else { &[""] })),
    uses_cache_state: Some(|_| true),
    handler: Handler::Write(|context, args, reply| with_status(delete(context, args, reply), context, reply)),
    ..MC
};

const NOT_STORED: &str = "NOT_STORED";
const NON_NUMERIC: &str = "NON_NUMERIC";
const VALUE_BYTES_MAX: usize = 512 << 20;

/// Why a command has changed nothing.
enum Refusal {
    Status(&'static str),
    Error(CommandError),
}

impl From<&'static str> for Refusal {
    fn from(status: &'static str) -> Self {
        Self::Status(status)
    }
}

impl From<CommandError> for Refusal {
    fn from(error: CommandError) -> Self {
        Self::Error(error)
    }
}

#[inline]
fn with_status(
    result: Result<(), Refusal>,
    context: &mut Context<'_>,
    reply: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    context.changes = Some(result.is_ok().into());
    match result {
        Ok(()) => {}
        Err(Refusal::Status(status)) => reply.simple(status),
        Err(Refusal::Error(error)) => return Err(error),
    }
    Ok(())
}

/// Gives a string a new value and version. It keeps its flags and tags.
fn rewrite(context: &mut Context<'_>, key: &[u8], value: &[u8], deadline: Deadline) -> ClientData {
    let old = context.keyspace.annotation(key);
    let client = new_version(context, Annotation::of(&old).client().flags);
    context.update_annotated(key, value, Annotation::of(&Annotation::of(&old).with_client(client)), deadline);
    client
}

fn set(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), Refusal> {
    const KNOWN: [&str; 8] = ["WITHCAS", "CAS", "ADD", "REPLACE", "APPEND", "PREPEND", "STALE", "MAXLEN"];
    let (key, value, flags, exptime) = (&args[1], &args[2], unsigned(&args[3])?, Exptime::parse(&args[4])?);
    let (options, hash) = (Options::parse(args.from(5), &KNOWN)?, context.hash(key));
    let mut answer =
        |client, value| reply.integer(if options.with_cas { token_of(hash, client, value) as i64 } else { 0 });
    if matches!(options.mode, Mode::Append | Mode::Prepend) {
        let joined = join(context, key, value, &options)?;
        answer(rewrite(context, key, &joined, Deadline::Keep), &joined);
        return Ok(());
    }
    let client = new_version(context, flags);
    let annotation = Annotation::default().with_client(client);
    match (options.mode, options.cas.map(|token| compare(context, key, token))) {
        (_, Some(Err(status))) if options.stale && status != NOT_FOUND => {
            store_late(context, key, value, Annotation::of(&annotation), exptime);
            match context.keyspace.last_token(key).filter(|_| options.with_cas) {
                Some(lease) => reply.integer(token_of_lease(lease) as i64),
                None => answer(client, value),
            }
            return Ok(());
        }
        (_, Some(compared)) => compared?,
        (Mode::Add, None) if context.keyspace.get(key, context.now, context.touch).is_some() => Err(NOT_STORED)?,
        (Mode::Replace, None) if !context.exists_for_write(key) => Err(NOT_STORED)?,
        _ => {}
    }
    let deadline = exptime.deadline(context.now);
    context.store_annotated(key, value, Annotation::of(&annotation), deadline);
    if matches!(deadline, Deadline::At(at) if at > context.now) {
        context.also(key, "expire");
    }
    answer(client, value);
    Ok(())
}

/// Stores a value whose token is outdated as a stale one. As in memcached, the key keeps its expiry time and stays
/// leased, so that no second client computes it.
fn store_late(context: &mut Context<'_>, key: &[u8], value: &[u8], annotation: Annotation<'_>, exptime: Exptime) {
    let now = context.now;
    let leased_until = context.keyspace.leased_until(key, now).filter(|_| context.level >= META_LEVEL);
    let end = context.keyspace.stale_end(key).filter(|end| *end > now).or(leased_until).unwrap_or(exptime.end(now));
    store_stale(context, key, value, annotation, end);
    if let Some(until) = leased_until {
        // The holder's token is void now, so it can neither complete nor release a long lease.
        continue_lease(context, key, until.min(end).min(now + STALE_LEASE_MS));
    }
}

/// The value after APPEND or PREPEND.
fn join(context: &mut Context<'_>, key: &[u8], value: &[u8], options: &Options) -> Result<Vec<u8>, Refusal> {
    let old = context.string_for_write(key, <[u8]>::to_vec).unwrap_or_default().ok_or(NOT_STORED)?;
    options.cas.map(|token| compare(context, key, token)).transpose()?;
    if old.len() + value.len() > options.bytes_max.unwrap_or(usize::MAX).min(VALUE_BYTES_MAX) {
        Err("TOO_LARGE")?;
    }
    context.admit_growth(Some(old.len()), old.len() + value.len())?;
    Ok(if options.mode == Mode::Append { [&old, value] } else { [value, &old] }.concat())
}

fn incr(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), Refusal> {
    let (key, delta, now) = (&args[1], unsigned::<u64>(&args[2])?, context.now);
    let options = Options::parse(args.from(3), &["DECR", "INITIAL", "TTL", "CAS"])?;
    let number_of = |text: &[u8]| unsigned::<u64>(text.trim_ascii_start().split(u8::is_ascii_whitespace).next()?).ok();
    let old = context.item_for_write(key, |item| match item.value {
        ValueRef::String(text) if !text.is_empty() => Ok((number_of(text), item.deadline)),
        _ => Err(NON_NUMERIC),
    });
    let (number, deadline) = match (old.transpose()?, options.initial) {
        (Some((old, deadline)), _) => {
            options.cas.map(|token| compare(context, key, token)).transpose()?;
            let old = old.ok_or(NON_NUMERIC)?;
            (
                if options.decrements { old.saturating_sub(delta) } else { old.wrapping_add(delta) },
                deadline.map_or(Deadline::Clear, Deadline::At),
            )
        }
        (None, Some((number, exptime))) => (number, exptime.deadline(now)),
        (None, None) => Err(NOT_FOUND)?,
    };
    let (deadline, mut digits) = (options.ttl.map_or(deadline, |exptime| exptime.deadline(now)), itoa::Buffer::new());
    let value = digits.format(number).as_bytes();
    let client = rewrite(context, key, value, deadline);
    let end = if let Deadline::At(at) = deadline { at } else { UnixMs::MAX };
    let (flags, token) = (client.flags, token_of(context.hash(key), client, value));
    let state = if old.is_none() { "N" } else { "" };
    Description { flags, token, value, end, state, ..Description::default() }.write(now, false, reply);
    Ok(())
}

fn delete(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), Refusal> {
    let (key, now, options) = (&args[1], context.now, Options::parse(args.from(2), &["CAS", "STALE", "TTL"])?);
    options.cas.map(|token| compare(context, key, token)).transpose()?;
    let has_value = context.keyspace.freshness(key, now) != Freshness::Absent;
    let is_found = has_value || context.keyspace.leased_until(key, now).is_some();
    let kept = (options.stale && has_value).then(|| context.keyspace.get(key, 0, None)).flatten();
    if let Some(ValueRef::String(value)) = kept.map(|item| item.value) {
        let (value, annotation) = (value.to_vec(), context.keyspace.annotation(key));
        let end = options.ttl.map(|exptime| exptime.end(now)).or(context.keyspace.stale_end(key)).unwrap_or(now);
        let hash = context.hash(key);
        let (_, was_fetched) = context.keyspace.client_data_and_fetched(hash, key);
        store_stale(context, key, &value, Annotation::of(&annotation), end);
        if was_fetched {
            context.keyspace.mark_fetched(hash, key);
        }
    } else {
        // This voids the key's tokens even if it has no value.
        context.remove(key);
    }
    is_found.then(|| reply.ok()).ok_or(NOT_FOUND.into())
}
