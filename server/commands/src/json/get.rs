//! JSON.GET, JSON.MGET and JSON.RESP: <https://redis.io/docs/latest/commands/json.get/>

use super::inspect::reply_for_each;
use super::{Query, READ, at_most, cost};
use larder_engine::exec::cost::Estimator;
use larder_engine::{CommandError, CommandSpec, Context, Fanout, Handler, Work};
use larder_json::{Format, Kind, Number, Value};
use larder_protocol::{Args, Arity, KeySpec, ReplyBuffer};
use smallvec::SmallVec;
use std::collections::BTreeSet;

pub static GET: CommandSpec = CommandSpec {
    name: "json.get",
    id: 518,
    arity: Arity::AtLeast(2),
    usage: "key [INDENT indent] [NEWLINE newline] [SPACE space] [path ...]",
    summary: "Get values as JSON text.",
    differs: "The results for several paths are in the order of the paths.",
    returns_value: true,
    work: Work::Own(Estimator(cost::of_get)),
    handler: Handler::Read(get),
    ..READ
};

pub static MGET: CommandSpec = CommandSpec {
    name: "json.mget",
    id: 519,
    arity: Arity::AtLeast(3),
    keys: KeySpec::Range { first: 1, last: -2, step: 1 },
    usage: "key ... path",
    summary: "Get the values at one path of several documents.",
    work: Work::Own(Estimator(cost::of_mget)),
    handler: Handler::ReadFanout(mget, Fanout::PerKey),
    ..READ
};

pub static RESP: CommandSpec = CommandSpec {
    name: "json.resp",
    id: 520,
    arity: Arity::AtLeast(2),
    usage: "key [path]",
    summary: "Get values as nested replies.",
    handler: Handler::Read(resp),
    ..READ
};

type Paths<'a> = SmallVec<[&'a [u8]; 2]>;

/// The paths of JSON.GET, of which there is at least one, and its format.
pub(super) fn options(args: Args<'_>) -> Result<(Paths<'_>, Format<'_>), CommandError> {
    let (mut paths, mut format, mut words) = (Paths::new(), Format::default(), args.from(2).iter());
    while let Some(word) = words.next() {
        let is = |name: &[u8]| word.eq_ignore_ascii_case(name);
        let option = match () {
            () if is(b"INDENT") => &mut format.indent,
            () if is(b"NEWLINE") => &mut format.newline,
            () if is(b"SPACE") => &mut format.space,
            () => {
                // Clients of RedisJSON 1 send this option, which has no effect any more.
                paths.extend((!is(b"NOESCAPE")).then_some(word));
                continue;
            }
        };
        *option = words.next().ok_or(CommandError::Arity(GET.name.into()))?;
    }
    if paths.is_empty() {
        paths.push(b".");
    }
    Ok((paths, format))
}

/// The text of a reply, which may repeat values any number of times.
struct Text {
    bytes: Vec<u8>,
    /// How much longer than the document it may be.
    excess_max: usize,
}

impl Text {
    fn new(context: &Context<'_>) -> Self {
        Self { bytes: Vec::new(), excess_max: context.result_bytes_max() }
    }

    /// Appends the first match, or an array of all.
    fn add(&mut self, query: &Query<'_>, root: Value<'_>, is_legacy: bool) -> Result<(), CommandError> {
        let mut matches = query.select(root)?;
        if is_legacy {
            matches.first().ok_or_else(|| query.missing(""))?;
            matches.truncate(1);
        }
        let bytes = matches.iter().map(|found| found.value.text_bytes() + 1).sum::<usize>() + 2;
        if (self.bytes.len() + bytes).saturating_sub(root.text_bytes()) > self.excess_max {
            return Err(CommandError::ReplyTooLong);
        }
        self.bytes.reserve(bytes);
        self.bytes.extend((!is_legacy).then_some(b'['));
        for (number, found) in matches.iter().enumerate() {
            self.bytes.extend((number > 0).then_some(b','));
            found.value.write(&mut self.bytes);
        }
        self.bytes.extend((!is_legacy).then_some(b']'));
        Ok(())
    }
}

fn get(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let ((paths, format), mut text) = (options(args)?, Text::new(context));
    let Some(root) = context.read_json(&args[1])? else {
        reply.null();
        return Ok(());
    };
    let queries = paths.iter().map(|path| Query::new(Some(path))).collect::<Result<SmallVec<[_; 2]>, _>>()?;
    let is_legacy = queries.iter().all(|query| query.path.is_legacy);
    if let [query] = &queries[..] {
        text.add(query, root, is_legacy)?;
    } else {
        let mut seen = BTreeSet::new();
        for (number, query) in queries.iter().filter(|query| seen.insert(query.text)).enumerate() {
            text.bytes.push(if number == 0 { b'{' } else { b',' });
            larder_json::quote(&String::from_utf8_lossy(query.text), &mut text.bytes);
            text.bytes.push(b':');
            text.add(query, root, is_legacy)?;
        }
        text.bytes.push(b'}');
    }
    if format != Format::default() {
        let bytes_max = text.excess_max.saturating_add(root.text_bytes());
        text.bytes = format.apply(&text.bytes, bytes_max).ok_or(CommandError::ReplyTooLong)?;
    }
    reply.bulk(&text.bytes);
    Ok(())
}

fn mget(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (keys, mut text) = (args.between(1, args.len() - 1), Text::new(context));
    let query = Query::new(args.get(args.len() - 1))?;
    reply.array_header(keys.len());
    for key in keys.iter() {
        text.bytes.clear();
        // A key of another type, and a legacy path without a match, read as null.
        match context.read_json(key).ok().flatten().map(|root| text.add(&query, root, query.path.is_legacy)) {
            Some(Ok(())) => reply.bulk(&text.bytes),
            None | Some(Err(CommandError::Repeating(_))) => reply.null(),
            Some(Err(error)) => return Err(error),
        }
        if reply.is_over_bound() {
            break;
        }
    }
    Ok(())
}

pub(super) fn write_number(number: Number, reply: &mut ReplyBuffer) {
    match number {
        Number::Integer(number) => reply.integer(number),
        _ => reply.double(number.to_f64()),
    }
}

fn write_nested(value: Value<'_>, reply: &mut ReplyBuffer) {
    match value.kind() {
        _ if reply.is_over_bound() => {}
        Kind::Null => reply.null(),
        Kind::Boolean => reply.simple(if value.as_boolean() == Some(true) { "true" } else { "false" }),
        Kind::Integer | Kind::Float => value.as_number().into_iter().for_each(|number| write_number(number, reply)),
        Kind::String => reply.bulk(value.as_string().unwrap_or_default().as_bytes()),
        Kind::Array => {
            reply.array_header(1 + value.count());
            reply.simple("[");
            value.elements(0).for_each(|element| write_nested(element, reply));
        }
        Kind::Object => {
            reply.array_header(1 + 2 * value.count());
            reply.simple("{");
            value.entries().flat_map(<[_; 2]>::from).for_each(|part| write_nested(part, reply));
        }
    }
}

fn resp(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    at_most(args, 3, &RESP)?;
    let query = Query::new(args.get(2))?;
    let Some(root) = context.read_json(&args[1])? else {
        reply.null();
        return Ok(());
    };
    reply_for_each(
        &query,
        root,
        reply,
        |_| Some(query.missing("")),
        |value, reply| {
            write_nested(value, reply);
            Some(())
        },
    )
}
