//! The reads of distributed transactions. They change nothing, so a leader with a lease needs no log entry for them.

use super::{MALFORMED, STEP, UNLOCKED, id_of, program};
use crate::exec::cost::{Estimator, Work};
use crate::scripts::Scripts;
use crate::spec::blocking::is_null;
use crate::{CommandError, CommandSpec, Context, Handler};
use larder_keyspace::transactions::Conditions;
use larder_keyspace::{Age, Keyspace};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer, scan};

/// A value with more memory than this stays in its partition, unless a command needs all of it.
const SMALL_BYTES_MAX: usize = 8 * 1024;
/// So do the values of a FETCH beyond this total.
const SMALL_TOTAL_BYTES_MAX: usize = 1024 * 1024;

const READ: CommandSpec =
    CommandSpec { flags: Flags::READONLY, work: Work::Own(Estimator(super::estimate_cost)), ..STEP };

/// FETCH id-or-empty whole [key ...]. Replies with the [`Conditions`] and, for each key, the exported item, 0 if there
/// is none, or the size of one that stays.
pub static FETCH: CommandSpec = CommandSpec {
    name: "fetch",
    id: 0xFF11,
    arity: Arity::AtLeast(3),
    summary: "Send items to the coordinator of a transaction.",
    returns_value: true,
    handler: Handler::Read(fetch),
    ..READ
};

/// DRYRUN id program
pub static DRY_RUN: CommandSpec = CommandSpec {
    name: "dryrun",
    id: 0xFF12,
    arity: Arity::Exactly(3),
    summary: "Run a program on locked keys, and roll it back.",
    returns_value: true,
    handler: Handler::Read(dry_run),
    ..READ
};

/// AGE [key ...]
pub static AGE: CommandSpec = CommandSpec {
    name: "age",
    id: 0xFF13,
    arity: Arity::AtLeast(1),
    summary: "Tell how long keys have been unchanged.",
    work: Work::Little,
    handler: Handler::Read(age),
    ..READ
};

/// AWAIT program. The program is one blocking command, in whose place this waits. Replies null if that command would
/// wait, and OK if it is the turn of its coordinator.
pub static AWAIT: CommandSpec = CommandSpec {
    name: "await",
    id: 0xFF14,
    summary: "Wait until a blocking command could be served.",
    handler: Handler::Read(await_turn),
    ..READ
};

fn current(context: &Context<'_>) -> Conditions {
    Conditions { now: context.now, limits: *context.keyspace.limits() }
}

fn of_lock(context: &Context<'_>, args: Args<'_>) -> Result<Conditions, CommandError> {
    let lock = context.keyspace.transactions().lock_of(id_of(args)?);
    lock.map(|lock| lock.conditions).ok_or(CommandError::text(UNLOCKED))
}

fn fetch(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let conditions = if args[1].is_empty() { current(context) } else { of_lock(context, args)? };
    let (is_whole, mut left, mut encoded) = (&args[2] == b"1", SMALL_TOTAL_BYTES_MAX, Vec::new());
    conditions.encode(&mut encoded);
    reply.array_header(args.len() - 2);
    reply.bulk(&encoded);
    for key in args.from(3).iter() {
        let is_there = context.keyspace.get(key, conditions.now, context.touch).is_some();
        let bytes = context.keyspace.item_bytes(key).filter(|_| is_there).unwrap_or(0);
        if is_there && (is_whole || bytes <= left.min(SMALL_BYTES_MAX)) {
            left = left.saturating_sub(bytes);
            reply.bulk(&context.keyspace.export(key).ok_or(MALFORMED)?);
        } else {
            reply.integer(bytes as i64);
        }
    }
    Ok(())
}

/// About how many bytes a FETCH exports.
pub(super) fn fetched_bytes(args: Args<'_>, keyspace: &Keyspace) -> usize {
    let each_max = if &args[2] == b"1" { usize::MAX } else { SMALL_BYTES_MAX };
    args.from(3).iter().filter_map(|key| keyspace.item_bytes(key)).filter(|bytes| *bytes <= each_max).sum()
}

fn dry_run(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    program::dry_run(context, of_lock(context, args)?, &args[2], reply);
    Ok(())
}

fn age(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let env = context.scripts.and_then(Scripts::host).ok_or(MALFORMED)?.env;
    let keys = (1..args.len()).map(|at| &args[at]);
    let age = context.keyspace.age(keys, context.now, (env.boot_ns)(), context.seed);
    reply.bulk([age.ns.to_le_bytes(), age.version.to_le_bytes()].as_flattened());
    Ok(())
}

/// Decodes the reply to AGE.
pub fn read_age(reply: &[u8]) -> Option<Age> {
    let mut reader = larder_base::byte_reader::ByteReader::new(string_of(reply)?);
    Some(Age { ns: reader.u64()?, version: reader.u64()? })
}

/// The bytes of a reply that is a string.
pub fn string_of(reply: &[u8]) -> Option<&[u8]> {
    let header = scan::header(reply).ok()??;
    let scan::Body::Bytes(length) = header.body else { return None };
    reply.get(header.length..header.length + length)
}

fn await_turn(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let mut replies = ReplyBuffer::default();
    program::dry_run(context, current(context), &args[1], &mut replies);
    (context.hits, context.misses) = (0, 0);
    let first = scan::elements(replies.as_slice()).ok().and_then(|mut all| string_of(all.next()?.ok()?));
    if is_null(first.ok_or(MALFORMED)?) {
        reply.null_array();
    } else {
        reply.ok();
    }
    Ok(())
}
