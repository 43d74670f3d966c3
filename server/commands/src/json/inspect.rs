//! The JSON commands that report on values: <https://redis.io/docs/latest/commands/json.type/>

use super::{NO_KEY, Query, READ, at_most, cost, parse, wrong_kind};
use crate::help;
use larder_engine::exec::cost::Estimator;
use larder_engine::exec::number;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, Work};
use larder_json::{Kind, Value};
use larder_protocol::{Args, Arity, Flags, KeySpec, ProtocolVersion, ReplyBuffer};

const INSPECT: CommandSpec = CommandSpec { arity: Arity::AtLeast(2), usage: "key [path]", ..READ };
const LOOKUP: CommandSpec = CommandSpec {
    complexity: "O(N), N values that the path visits",
    work: Work::Own(Estimator(cost::of_lookup)),
    ..INSPECT
};

pub static TYPE: CommandSpec = CommandSpec {
    name: "json.type",
    id: 521,
    summary: "Get the types of values.",
    handler: Handler::Read(type_),
    ..LOOKUP
};

pub static STRLEN: CommandSpec = CommandSpec {
    name: "json.strlen",
    id: 522,
    summary: "Get the lengths of strings, in bytes.",
    handler: Handler::Read(strlen),
    ..INSPECT
};

pub static ARRLEN: CommandSpec = CommandSpec {
    name: "json.arrlen",
    id: 523,
    summary: "Get the lengths of arrays.",
    handler: Handler::Read(arrlen),
    ..LOOKUP
};

pub static OBJLEN: CommandSpec = CommandSpec {
    name: "json.objlen",
    id: 524,
    summary: "Count the keys of objects.",
    handler: Handler::Read(objlen),
    ..LOOKUP
};

pub static OBJKEYS: CommandSpec = CommandSpec {
    name: "json.objkeys",
    id: 525,
    summary: "List the keys of objects.",
    handler: Handler::Read(objkeys),
    ..INSPECT
};

pub static ARRINDEX: CommandSpec = CommandSpec {
    name: "json.arrindex",
    id: 526,
    arity: Arity::AtLeast(4),
    usage: "key path value [start [stop]]",
    summary: "Find the first index of a value in arrays.",
    handler: Handler::Read(arrindex),
    ..READ
};

pub static DEBUG: CommandSpec = CommandSpec {
    name: "json.debug",
    arity: Arity::AtLeast(2),
    flags: Flags::NONE,
    keys: KeySpec::None,
    summary: "Inspect documents.",
    work: Work::Little,
    handler: Handler::Container(&[&help::row(Family::Json, "8.0.0"), &MEMORY]),
    ..LOOKUP
};

static MEMORY: CommandSpec = CommandSpec {
    name: "memory",
    id: 527,
    arity: Arity::AtLeast(3),
    keys: KeySpec::at(2),
    summary: "Get the memory that values take, in bytes.",
    work: Work::Own(Estimator(cost::of_memory)),
    handler: Handler::Read(memory),
    ..LOOKUP
};

/// Lets `answer` reply for each match; it returns `None`, without a reply, for a value of another type. For a legacy
/// path only the first match counts, and `failure` gives the error for its absence or its type, unless that is null.
pub(super) fn reply_for_each(
    query: &Query<'_>,
    root: Value<'_>,
    reply: &mut ReplyBuffer,
    failure: impl FnOnce(Option<Value<'_>>) -> Option<CommandError>,
    answer: impl Fn(Value<'_>, &mut ReplyBuffer) -> Option<()>,
) -> Result<(), CommandError> {
    let matches = query.select(root)?;
    if query.path.is_legacy {
        let first = matches.first().map(|found| found.value);
        if first.and_then(|value| answer(value, reply)).is_none() {
            failure(first).map_or(Ok(()), Err)?;
            reply.null();
        }
        return Ok(());
    }
    reply.array_header(matches.len());
    for found in matches {
        if !reply.is_over_bound() && answer(found.value, reply).is_none() {
            reply.null();
        }
    }
    Ok(())
}

/// [`reply_for_each`] for `COMMAND key [path]`. A missing key is null for a legacy path, and otherwise an error.
fn inspect(
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    spec: &CommandSpec,
    failure: fn(&Query<'_>, Option<Value<'_>>) -> Option<CommandError>,
    answer: impl Fn(Value<'_>, &mut ReplyBuffer) -> Option<()>,
) -> Result<(), CommandError> {
    at_most(args, 3, spec)?;
    let query = Query::new(context.level, args.get(2))?;
    match context.read_json(&args[1])? {
        Some(root) => return reply_for_each(&query, root, reply, |found| failure(&query, found), answer),
        None if query.path.is_legacy || std::ptr::eq(spec, &TYPE) => reply.null(),
        None => return Err(NO_KEY),
    }
    Ok(())
}

fn count_of(kind: Kind) -> impl Fn(Value<'_>, &mut ReplyBuffer) -> Option<()> {
    move |value, reply| (value.kind() == kind).then(|| reply.integer(value.count() as i64))
}

fn type_(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    if reply.version() == ProtocolVersion::Resp3 {
        reply.array_header(1);
    }
    inspect(
        context,
        args,
        reply,
        &TYPE,
        |_, _| None,
        |value, reply| {
            reply.bulk(value.kind().name().as_bytes());
            Some(())
        },
    )
}

fn strlen(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    inspect(
        context,
        args,
        reply,
        &STRLEN,
        |query, found| Some(found.map_or_else(|| query.missing(""), |found| wrong_kind("string", found))),
        |value, reply| value.as_string().map(|string| reply.integer(string.len() as i64)),
    )
}

fn arrlen(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    inspect(
        context,
        args,
        reply,
        &ARRLEN,
        |query, found| Some(query.missing(found.map_or("", |_| " or not an array"))),
        count_of(Kind::Array),
    )
}

fn objlen(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    inspect(context, args, reply, &OBJLEN, |_, found| Some(wrong_kind("object", found?)), count_of(Kind::Object))
}

fn objkeys(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let answer = |value: Value<'_>, reply: &mut ReplyBuffer| {
        (value.kind() == Kind::Object).then(|| {
            reply.array_header(value.count());
            value.entries().for_each(|(key, _)| reply.bulk(key.as_string().unwrap_or_default().as_bytes()));
        })
    };
    inspect(context, args, reply, &OBJKEYS, |query, found| found.map(|_| query.missing(" or not an object")), answer)
}

fn arrindex(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    at_most(args, 6, &ARRINDEX)?;
    let (query, wanted) = (Query::new(context.level, args.get(2))?, parse(&args[3])?);
    let (start, stop) = (args.get(4).map_or(Ok(0), number::integer)?, args.get(5).map_or(Ok(0), number::integer)?);
    let root = context.read_json(&args[1])?.ok_or_else(|| query.missing(""))?;
    let failure =
        |found: Option<Value<'_>>| Some(found.map_or_else(|| query.missing(""), |it| wrong_kind("array", it)));
    reply_for_each(&query, root, reply, failure, |array, reply| {
        let length = (array.kind() == Kind::Array).then(|| array.count() as i64)?;
        let start = if start < 0 { start + length } else { start.min(length - 1) }.max(0);
        let mut elements = (start..if stop > 0 { stop } else { stop + length }).zip(array.elements(start as usize));
        reply.integer(elements.find(|(_, element)| element.equals(wanted.value())).map_or(-1, |(index, _)| index));
        Some(())
    })
}

fn memory(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    at_most(args, 4, &DEBUG)?;
    let query = Query::new(context.level, args.get(3))?;
    match context.read_json(&args[2])? {
        Some(root) => {
            return reply_for_each(
                &query,
                root,
                reply,
                |_| Some(query.missing("")),
                |value, reply| {
                    reply.integer(value.memory_bytes() as i64);
                    Some(())
                },
            );
        }
        None if query.path.is_legacy => reply.integer(0),
        None => reply.array_header(0),
    }
    Ok(())
}
