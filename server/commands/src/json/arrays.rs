//! The JSON commands that change arrays: <https://redis.io/docs/latest/commands/json.arrappend/>

use super::plan::{Plan, check_depth, reply_with, update, write_count};
use super::reply_format::{NEEDS_RESP3, ReplyFormat, WRONG_FORMAT};
use super::{GROW, Query, WRITE, at_most, compatibility, cost, parse};
use larder_engine::exec::cost::Estimator;
use larder_engine::exec::number;
use larder_engine::{CommandError, CommandSpec, Context, Handler, Work};
use larder_json::{Change, Kind, Match, Operation, Value};
use larder_protocol::{Args, Arity, ProtocolVersion, ReplyBuffer};

const COMPLEXITY: &str = "O(N), N values that the path visits, and bytes that are added or removed";
const INSERT: CommandSpec = CommandSpec { complexity: COMPLEXITY, work: Work::Own(Estimator(cost::of_lookup)), ..GROW };

pub static ARRAPPEND: CommandSpec = CommandSpec {
    name: "json.arrappend",
    id: 533,
    arity: Arity::AtLeast(4),
    usage: "key path value ...",
    summary: "Append values to arrays.",
    handler: Handler::Write(|context, args, reply| insert(context, args, reply, None)),
    ..INSERT
};

pub static ARRINSERT: CommandSpec = CommandSpec {
    name: "json.arrinsert",
    id: 534,
    arity: Arity::AtLeast(5),
    usage: "key path index value ...",
    summary: "Insert values into arrays, before an index.",
    handler: Handler::Write(|context, args, reply| insert(context, args, reply, Some(number::integer(&args[3])?))),
    ..INSERT
};

pub static ARRPOP: CommandSpec = CommandSpec {
    name: "json.arrpop",
    id: 535,
    arity: Arity::AtLeast(2),
    flags: WRITE.flags,
    usage: "key [FORMAT <STRINGS | EXPAND1 | EXPAND>] [path [index]]",
    summary: "Remove and get an element of arrays, by default the last.",
    work: Work::Own(Estimator(cost::of_pop)),
    handler: Handler::Write(pop),
    ..INSERT
};

pub static ARRTRIM: CommandSpec = CommandSpec {
    name: "json.arrtrim",
    id: 536,
    arity: Arity::Exactly(5),
    flags: WRITE.flags,
    usage: "key path start stop",
    summary: "Keep only a range of the elements of arrays.",
    handler: Handler::Write(trim),
    ..INSERT
};

/// Lets `change` plan for each array, given its length, and replies with the results.
fn update_arrays<'a, T>(
    context: &mut Context<'_>,
    args: Args<'_>,
    query: &Query<'_>,
    reply: &mut ReplyBuffer,
    mut change: impl FnMut(&Match<'_>, i64, &mut Plan<'a>) -> Result<T, CommandError>,
    write: impl Fn(T, &mut ReplyBuffer),
) -> Result<(), CommandError> {
    let results = update(context, args, query, |found, plan| {
        (found.value.kind() == Kind::Array).then(|| change(found, found.value.count() as i64, plan)).transpose()
    })?;
    reply_with(results, query, " or not an array", reply, write)
}

fn from_start(index: i64, length: i64) -> i64 {
    if index < 0 { index + length } else { index }
}

fn insert(
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    index: Option<i64>,
) -> Result<(), CommandError> {
    let (values, mut elements, mut depth) = (args.from(3 + usize::from(index.is_some())), Vec::new(), 0);
    for (number, value) in values.iter().enumerate() {
        let mut parsed = parse(value)?;
        depth = depth.max(parsed.depth);
        elements.extend((number > 0).then_some(b','));
        elements.append(&mut parsed.text);
    }
    let change = |array: &Match<'_>, length, plan: &mut Plan<'_>| {
        let index = index.map_or(length, |index| from_start(index, length));
        if !(0..=length).contains(&index) {
            return Err(CommandError::text("ERR index out of bounds"));
        }
        check_depth(&array.at, depth + 1)?;
        plan.push(Change {
            at: array.at.element(index as usize),
            operation: Operation::Insert(elements.clone().into()),
        })?;
        Ok(length as usize + values.len())
    };
    update_arrays(context, args, &Query::new(context.level, args.get(2))?, reply, change, write_count)
}

/// The position of the path of JSON.ARRPOP. FORMAT alone, or before an index, is a legacy path.
pub(super) fn pop_path_at(args: Args<'_>) -> usize {
    let has_format = args.len() > 3 && args[2].eq_ignore_ascii_case(b"FORMAT") && number::integer(&args[3]).is_err();
    if has_format { 4 } else { 2 }
}

fn pop(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (path_at, mut format) = (pop_path_at(args), ReplyFormat::Strings);
    if path_at > 2 {
        compatibility::admit_format(context.level)?;
        format = ReplyFormat::named(&args[3]).filter(|format| *format != ReplyFormat::String).ok_or(WRONG_FORMAT)?;
        if reply.version() == ProtocolVersion::Resp2 {
            return Err(NEEDS_RESP3);
        }
    }
    at_most(args, path_at + 2, &ARRPOP)?;
    let index = args.get(path_at + 1).map_or(Ok(-1), number::integer)?;
    let query = Query::new(context.level, args.get(path_at))?;
    if query.path.is_legacy && format != ReplyFormat::Strings {
        return Err(CommandError::text("Legacy paths are supported only with FORMAT STRINGS"));
    }
    let change = |array: &Match<'_>, length: i64, plan: &mut Plan<'_>| {
        let index = from_start(index, length).min(length - 1).max(0) as usize;
        let Some(element) = array.value.elements(index).next() else { return Ok(None) };
        plan.spend(element.text_bytes())?;
        plan.push(Change::remove(array.at.element(index), 1)).map(|()| Some(element.text().into_owned()))
    };
    update_arrays(context, args, &query, reply, change, |popped, reply| match popped {
        Some(text) => format.write(Value::of_canonical(&text), reply),
        None => reply.null(),
    })
}

fn trim(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (start, stop) = (number::integer(&args[3])?, number::integer(&args[4])?);
    let change = |array: &Match<'_>, length: i64, plan: &mut Plan<'_>| {
        let (start, end) = (from_start(start, length).max(0), from_start(stop, length).max(0).min(length - 1) + 1);
        let kept = if start < end { start as usize..end as usize } else { 0..0 };
        for removed in [kept.end..length as usize, 0..kept.start].into_iter().filter(|range| !range.is_empty()) {
            plan.push(Change::remove(array.at.element(removed.start), removed.len()))?;
        }
        Ok(kept.len())
    };
    update_arrays(context, args, &Query::new(context.level, args.get(2))?, reply, change, write_count)
}
