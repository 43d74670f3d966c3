//! The JSON commands that change numbers, booleans and strings:
//! <https://redis.io/docs/latest/commands/json.numincrby/>

use super::compatibility::REVISED;
use super::plan::{reply_with, update, write_count};
use super::reply_format::write_number;
use super::{GROW, Query, WRITE, at_most, parse, wrong_kind};
use larder_engine::{CommandError, CommandSpec, Context, Handler};
use larder_json::Number;
use larder_protocol::{Args, Arity, ProtocolVersion, ReplyBuffer};

const ARITHMETIC: CommandSpec = CommandSpec { arity: Arity::Exactly(4), usage: "key path value", ..WRITE };

pub static NUMINCRBY: CommandSpec = CommandSpec {
    name: "json.numincrby",
    id: 528,
    summary: "Add to numbers.",
    handler: Handler::Write(|context, args, reply| calculate(context, args, reply, (i128::checked_add, |a, b| a + b))),
    ..ARITHMETIC
};

pub static NUMMULTBY: CommandSpec = CommandSpec {
    name: "json.nummultby",
    id: 529,
    summary: "Multiply numbers.",
    handler: Handler::Write(|context, args, reply| calculate(context, args, reply, (i128::checked_mul, |a, b| a * b))),
    ..ARITHMETIC
};

pub static NUMPOWBY: CommandSpec = CommandSpec {
    name: "json.numpowby",
    id: 530,
    summary: "Raise numbers to a power.",
    handler: Handler::Write(|context, args, reply| {
        calculate(context, args, reply, (|base, power| base.checked_pow(power.try_into().ok()?), libm::pow))
    }),
    ..ARITHMETIC
};

pub static TOGGLE: CommandSpec = CommandSpec {
    name: "json.toggle",
    id: 531,
    arity: Arity::Exactly(3),
    usage: "key path",
    summary: "Negate booleans.",
    handler: Handler::Write(toggle),
    ..WRITE
};

pub static STRAPPEND: CommandSpec = CommandSpec {
    name: "json.strappend",
    id: 532,
    arity: Arity::AtLeast(3),
    usage: "key [path] value",
    summary: "Append a JSON string to strings.",
    handler: Handler::Write(strappend),
    ..GROW
};

/// An operation on two integers, and the same on other numbers.
type Operation = (fn(i128, i128) -> Option<i128>, fn(f64, f64) -> f64);

/// As in Redis, only the elements of arrays calculate with unsigned integers. Elsewhere these count as floats.
fn result_of(left: Number, operation: Operation, right: Number, takes_unsigned: bool) -> Result<Number, CommandError> {
    let (on_integers, on_floats) = operation;
    let is_taken = |number: &Number| takes_unsigned || matches!(number, Number::Integer(_));
    if let [Some(left), Some(right)] = [left, right].map(|number| number.as_integer().filter(|_| is_taken(&number))) {
        let result = on_integers(left, right).and_then(Number::of_integer);
        return result.filter(is_taken).ok_or(CommandError::text("ERR numeric overflow"));
    }
    let result = on_floats(left.to_f64(), right.to_f64());
    result.is_finite().then_some(Number::Float(result)).ok_or(CommandError::text("ERR result is not a number"))
}

fn text_of(number: Number) -> Vec<u8> {
    let mut text = Vec::new();
    number.write(&mut text);
    text
}

fn calculate(
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    operation: Operation,
) -> Result<(), CommandError> {
    let mut query = Query::new(context.level, args.get(2))?;
    let operand = parse(&args[3])?.value().as_number().ok_or(CommandError::text("ERR bad input number"))?;
    let is_revised = context.level >= REVISED;
    let results = update(context, args, &query, |found, plan| {
        let takes_unsigned = is_revised && found.at.has_index();
        let result =
            found.value.as_number().map(|old| result_of(old, operation, operand, takes_unsigned)).transpose()?;
        result.map(|result| plan.replace(found, text_of(result))).transpose().map(|_| result)
    })?;
    if reply.version() == ProtocolVersion::Resp3 {
        query.path.is_legacy = false;
        return reply_with(results, &query, "", reply, write_number);
    }
    if query.path.is_legacy {
        let or = " or does not contains a number";
        return reply_with(results, &query, or, reply, |number, reply| reply.bulk(&text_of(number)));
    }
    let texts: Vec<_> = results.into_iter().map(|result| result.map_or_else(|| b"null".to_vec(), text_of)).collect();
    reply.bulk(&[b"[", &texts.join(&b',')[..], b"]"].concat());
    Ok(())
}

fn toggle(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (query, text) = (Query::new(context.level, args.get(2))?, |value| if value { &b"true"[..] } else { b"false" });
    let results = update(context, args, &query, |found, plan| {
        found.value.as_boolean().map(|old| plan.replace(found, text(!old)).map(|()| !old)).transpose()
    })?;
    reply_with(results, &query, " or not a bool", reply, |new, reply| match query.path.is_legacy {
        true => reply.bulk(text(new)),
        false => reply.integer(new.into()),
    })
}

fn strappend(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    at_most(args, 4, &STRAPPEND)?;
    let (query, suffix) =
        (Query::new(context.level, args.get(2).filter(|_| args.len() == 4))?, parse(&args[args.len() - 1])?);
    let suffix_bytes = suffix.value().as_string().map(|string| string.len());
    let results = update(context, args, &query, |found, plan| {
        let (Some(string), Some(text)) = (found.value.as_string(), found.value.as_text()) else { return Ok(None) };
        let length = string.len() + suffix_bytes.ok_or_else(|| wrong_kind("string", suffix.value()))?;
        plan.replace(found, [&text[..text.len() - 1], &suffix.text[1..]].concat()).map(|()| Some(length))
    })?;
    reply_with(results, &query, " or not a string", reply, write_count)
}
