//! FUNCTION: <https://redis.io/docs/latest/commands/function-load/>

use super::BASE;
use super::library_edit::Edit;
use crate::{help, tips};
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::scripting::propagation;
use larder_engine::scripts::functions::Library;
use larder_engine::{CommandError, CommandSpec, Family, Handler, glob};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};
use std::sync::Arc;

const SINCE: CommandSpec = CommandSpec { since: "7.0.0", flags: Flags::NOSCRIPT, ..BASE };
const CHANGES: Flags = Flags::NOSCRIPT.union(Flags::WRITE);
/// Marks a library in an RDB file.
const RDB_FUNCTION: u8 = 245;

pub static FUNCTION: CommandSpec = CommandSpec {
    name: "function",
    arity: Arity::AtLeast(2),
    flags: Flags::NONE,
    summary: "Manage function libraries.",
    complexity: "Depends on the subcommand",
    handler: Handler::Container(&[
        &DELETE,
        &DUMP,
        &FLUSH,
        &help::row(Family::Scripting, "7.0.0"),
        &KILL,
        &LIST,
        &LOAD,
        &RESTORE,
        &STATS,
    ]),
    ..SINCE
};

static DELETE: CommandSpec = CommandSpec {
    name: "delete",
    arity: Arity::Exactly(3),
    flags: CHANGES,
    usage: "library-name",
    summary: "Delete a library and its functions.",
    tips: Some(&["request_policy:all_shards", tips::ALL_SUCCEED]),
    handler: Handler::Connection(&OnConnection(delete)),
    ..SINCE
};

static DUMP: CommandSpec = CommandSpec {
    name: "dump",
    arity: Arity::Exactly(2),
    summary: "Get all libraries in a form that FUNCTION RESTORE takes.",
    complexity: "O(N), N functions",
    handler: Handler::Connection(&OnConnection(dump)),
    ..SINCE
};

static FLUSH: CommandSpec = CommandSpec {
    name: "flush",
    arity: Arity::AtLeast(2),
    flags: CHANGES,
    usage: "[ASYNC | SYNC]",
    summary: "Delete all libraries.",
    complexity: "O(N), N functions",
    tips: Some(&["request_policy:all_shards", tips::ALL_SUCCEED]),
    handler: Handler::Connection(&OnConnection(flush)),
    ..SINCE
};

static KILL: CommandSpec = CommandSpec {
    name: "kill",
    arity: Arity::Exactly(2),
    flags: Flags::NOSCRIPT.union(Flags::ALLOW_BUSY),
    summary: "Stop a function that takes long and has changed nothing, on whichever node it runs.",
    tips: Some(&["request_policy:all_shards", "response_policy:one_succeeded"]),
    handler: Handler::Connection(&OnConnection(kill)),
    ..SINCE
};

static LIST: CommandSpec = CommandSpec {
    name: "list",
    arity: Arity::AtLeast(2),
    usage: "[LIBRARYNAME pattern] [WITHCODE]",
    summary: "List libraries and their functions.",
    complexity: "O(N), N functions",
    tips: Some(&[tips::UNORDERED]),
    handler: Handler::Connection(&OnConnection(list)),
    ..SINCE
};

static LOAD: CommandSpec = CommandSpec {
    name: "load",
    arity: Arity::AtLeast(3),
    flags: CHANGES.union(Flags::DENYOOM),
    usage: "[REPLACE] library-code",
    summary: "Load a function library on all nodes, permanently.",
    tips: Some(&["request_policy:all_shards", tips::ALL_SUCCEED]),
    handler: Handler::Connection(&OnConnection(load)),
    ..SINCE
};

static RESTORE: CommandSpec = CommandSpec {
    name: "restore",
    arity: Arity::AtLeast(3),
    flags: CHANGES.union(Flags::DENYOOM),
    usage: "payload [FLUSH | APPEND | REPLACE]",
    summary: "Add the libraries of FUNCTION DUMP.",
    complexity: "O(N), N functions",
    tips: Some(&["request_policy:all_shards", tips::ALL_SUCCEED]),
    handler: Handler::Connection(&OnConnection(restore)),
    ..SINCE
};

static STATS: CommandSpec = CommandSpec {
    name: "stats",
    arity: Arity::Exactly(2),
    flags: Flags::NOSCRIPT.union(Flags::ALLOW_BUSY),
    summary: "Show the running function and the number of functions.",
    tips: Some(&["nondeterministic_output", "request_policy:all_shards", "response_policy:special"]),
    handler: Handler::Connection(&OnConnection(stats)),
    ..SINCE
};

/// Redis's error for too many arguments of a subcommand.
fn too_many(args: Args<'_>) -> CommandError {
    let start = b"ERR unknown subcommand or wrong number of arguments for '";
    CommandError::repeating(&[start, &args[1], b"'. Try FUNCTION HELP."])
}

fn load(context: &mut ConnectionContext<'_>, args: Args<'_>, _: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let options = args.between(2, args.len() - 1);
    if let Some(unknown) = options.iter().find(|option| !option.eq_ignore_ascii_case(b"replace")) {
        return Err(CommandError::repeating(&[b"ERR Unknown option given: ", unknown]));
    }
    let replace = !options.is_empty();
    let library = Library::read(&context.node.clients().scripts, &args[args.len() - 1])?;
    let name = library.name.clone();
    Ok(Edit::Add { libraries: vec![library], replace, quote: b"'" }.run(context, |reply| reply.bulk(name.as_bytes())))
}

fn delete(context: &mut ConnectionContext<'_>, args: Args<'_>, _: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    Ok(Edit::Delete(args[2].to_vec()).run(context, ReplyBuffer::ok))
}

fn flush(context: &mut ConnectionContext<'_>, args: Args<'_>, _: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let known = |word: &[u8]| word.eq_ignore_ascii_case(b"async") || word.eq_ignore_ascii_case(b"sync");
    if args.len() > 3 {
        return Err(too_many(args));
    }
    if args.get(2).is_some_and(|word| !known(word)) {
        return Err(CommandError::text("ERR FUNCTION FLUSH only supports SYNC|ASYNC option"));
    }
    Ok(Edit::Reset(Vec::new()).run(context, ReplyBuffer::ok))
}

fn dump(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let mut payload = larder_rdb::Writer::empty();
    for library in context.node.clients().scripts.functions().sorted() {
        payload.raw(&[RDB_FUNCTION]);
        payload.string(&library.text.0);
    }
    reply.bulk(&larder_rdb::seal(payload));
    Ok(Flow::Done)
}

fn restore(context: &mut ConnectionContext<'_>, args: Args<'_>, _: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    const POLICY: CommandError =
        CommandError::text("ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.");
    const TYPE: CommandError = CommandError::text("ERR given type is not a function");
    let (keep, replace) = match args.get(3).map(<[u8]>::to_ascii_lowercase).as_deref() {
        _ if args.len() > 4 => return Err(too_many(args)),
        None | Some(b"append") => (true, false),
        Some(b"flush") => (false, false),
        Some(b"replace") => (true, true),
        Some(_) => return Err(POLICY),
    };
    let opened = larder_rdb::open(&args[2], larder_rdb::PayloadVersions::AnyVersion)
        .ok_or(CommandError::text("ERR DUMP payload version or checksum are wrong"))?;
    let mut reader = larder_rdb::Reader::new(opened.body);
    let mut libraries = Vec::new();
    while !reader.rest().is_empty() {
        if reader.byte() != Ok(RDB_FUNCTION) {
            return Err(TYPE);
        }
        let text = reader.string().map_err(|_| TYPE)?;
        libraries.push(Library::read(&context.node.clients().scripts, &text)?);
    }
    let edit = if keep { Edit::Add { libraries, replace, quote: b"" } } else { Edit::Reset(libraries) };
    Ok(edit.run(context, ReplyBuffer::ok))
}

fn list(context: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let (mut pattern, mut with_code) = (None, false);
    let mut words = args.from(2).iter();
    while let Some(word) = words.next() {
        if !with_code && word.eq_ignore_ascii_case(b"withcode") {
            with_code = true;
        } else if pattern.is_none() && word.eq_ignore_ascii_case(b"libraryname") {
            pattern = Some(words.next().ok_or(CommandError::text("ERR library name argument was not given"))?);
        } else {
            return Err(CommandError::repeating(&[b"ERR Unknown argument ", word]));
        }
    }
    let functions = context.node.clients().scripts.functions();
    let matches = |name: &str| {
        pattern.is_none_or(|pattern| glob::matches(&pattern.to_ascii_lowercase(), name.to_ascii_lowercase().as_bytes()))
    };
    let libraries: Vec<&Arc<Library>> = functions.sorted().into_iter().filter(|one| matches(&one.name)).collect();
    reply.array_header(libraries.len());
    for library in libraries {
        reply.map_header(if with_code { 4 } else { 3 });
        reply.bulk(b"library_name");
        reply.bulk(library.name.as_bytes());
        reply.bulk(b"engine");
        reply.bulk(b"LUA");
        reply.bulk(b"functions");
        reply.array_header(library.functions.len());
        for function in &library.functions {
            reply.map_header(3);
            reply.bulk(b"name");
            reply.bulk(function.name.as_bytes());
            reply.bulk(b"description");
            reply.bulk_or_null(function.description.as_deref());
            reply.bulk(b"flags");
            let flags: Vec<&str> = function.flags.names().collect();
            reply.set_header(flags.len());
            flags.iter().for_each(|flag| reply.simple(flag));
        }
        if with_code {
            reply.bulk(b"library_code");
            reply.bulk(&library.text.0);
        }
    }
    Ok(Flow::Done)
}

fn stats(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let scripts = &context.node.clients().scripts;
    let functions = scripts.functions();
    reply.map_header(2);
    reply.bulk(b"running_script");
    match scripts.running.function() {
        None => reply.null(),
        Some((name, command, duration_ms)) => {
            reply.map_header(3);
            reply.bulk(b"name");
            reply.bulk(name.as_bytes());
            reply.bulk(b"command");
            reply.array_header(command.len());
            command.iter().for_each(|arg| reply.bulk(arg));
            reply.bulk(b"duration_ms");
            reply.integer(duration_ms as i64);
        }
    }
    reply.bulk(b"engines");
    reply.map_header(1);
    reply.bulk(b"LUA");
    reply.map_header(2);
    reply.bulk(b"libraries_count");
    reply.integer(functions.libraries.len() as i64);
    reply.bulk(b"functions_count");
    reply.integer(functions.count() as i64);
    Ok(Flow::Done)
}

fn kill(context: &mut ConnectionContext<'_>, _: Args<'_>, _: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let node = Arc::clone(context.node);
    Ok(Flow::Wait(Box::pin(async move { propagation::kill(&node, true).await.reply(true) })))
}
