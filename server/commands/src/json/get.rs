//! JSON.GET, JSON.MGET and JSON.RESP: <https://redis.io/docs/latest/commands/json.get/>

use super::inspect::reply_for_each;
use super::reply_format::{NEEDS_RESP3, ReplyFormat, WRONG_FORMAT, write_number};
use super::{Query, READ, at_most, compatibility, cost};
use larder_engine::exec::cost::Estimator;
use larder_engine::{CommandError, CommandSpec, Context, Fanout, Handler, Work};
use larder_json::{Format, Kind, Value};
use larder_protocol::{Args, Arity, KeySpec, ProtocolVersion, ReplyBuffer};
use smallvec::SmallVec;
use std::collections::BTreeSet;

pub static GET: CommandSpec = CommandSpec {
    name: "json.get",
    id: 518,
    arity: Arity::AtLeast(2),
    usage: "key [INDENT indent] [NEWLINE newline] [SPACE space] [FORMAT <STRING | EXPAND1 | EXPAND>] [path ...]",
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

/// The arguments of JSON.GET after its key.
#[derive(Default)]
pub(super) struct Options<'a> {
    /// At least one.
    pub paths: SmallVec<&'a [u8], 2>,
    pub layout: Format<'a>,
    pub format: Option<ReplyFormat>,
}

impl<'a> Options<'a> {
    pub fn new(args: Args<'a>, version: ProtocolVersion) -> Result<Self, CommandError> {
        let (mut options, mut words) = (Self::default(), args.from(2).iter().peekable());
        while let Some(word) = words.next() {
            let is = |name: &[u8]| word.eq_ignore_ascii_case(name);
            // `format` is also a legacy path, to a member with a common name.
            let is_format = is(b"FORMAT")
                && words.peek().is_some_and(|next| word == b"FORMAT" || ReplyFormat::named(next).is_some());
            let mut value = || words.next().ok_or(CommandError::Arity(GET.name.into()));
            match () {
                () if is(b"INDENT") => options.layout.indent = value()?,
                () if is(b"NEWLINE") => options.layout.newline = value()?,
                () if is(b"SPACE") => options.layout.space = value()?,
                // Clients of RedisJSON 1 send this option, which has no effect any more.
                () if is(b"NOESCAPE") => {}
                () if !is_format => options.paths.push(word),
                // After a path, Redis ignores it in RESP2.
                () if version == ProtocolVersion::Resp2 && options.paths.is_empty() => return Err(NEEDS_RESP3),
                () => match ReplyFormat::named(value()?) {
                    None | Some(ReplyFormat::Strings) => return Err(WRONG_FORMAT),
                    format => options.format = format,
                },
            }
        }
        if options.paths.is_empty() {
            options.paths.push(b".");
        }
        Ok(options)
    }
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
    let Options { paths, layout, format } = Options::new(args, reply.version())?;
    let (level, mut text) = (context.level, Text::new(context));
    if format.is_some() {
        compatibility::admit_format(level)?;
    }
    let Some(root) = context.read_json(&args[1])? else {
        reply.null();
        return Ok(());
    };
    let queries = paths.iter().map(|path| Query::new(level, Some(path))).collect::<Result<SmallVec<_, 2>, _>>()?;
    let bytes_max = text.excess_max.saturating_add(root.text_bytes());
    if let Some(format @ (ReplyFormat::Expand1 | ReplyFormat::Expand)) = format
        && reply.version() == ProtocolVersion::Resp3
    {
        reply.array_header(queries.len());
        for query in &queries {
            let matches = query.select(root)?;
            reply.array_header(matches.len());
            for found in matches {
                if reply.is_over_bound() {
                    return Ok(());
                }
                format.write_laid_out(found.value, layout, bytes_max, reply)?;
            }
        }
        return Ok(());
    }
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
    if layout != Format::default() {
        text.bytes = layout.apply(&text.bytes, bytes_max).ok_or(CommandError::ReplyTooLong)?;
    }
    reply.bulk(&text.bytes);
    Ok(())
}

fn mget(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (keys, mut text) = (args.between(1, args.len() - 1), Text::new(context));
    let query = Query::new(context.level, args.get(args.len() - 1))?;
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
    let query = Query::new(context.level, args.get(2))?;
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
