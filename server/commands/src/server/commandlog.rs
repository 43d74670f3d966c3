//! COMMANDLOG: <https://valkey.io/commands/commandlog-get/>

use super::SERVER;
use super::slowlog::{DIFFERS, FLAGS, entries};
use crate::{help, tips};
use larder_engine::bus::request::Reason;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::services::command_logs;
use larder_engine::spec::InScripts;
use larder_engine::{CommandError, CommandSpec, Family, Handler};
use larder_protocol::{Args, Arity, ReplyBuffer};

const USAGE: &str = "<SLOW | LARGE-REQUEST | LARGE-REPLY>";

pub static COMMANDLOG: CommandSpec = CommandSpec {
    name: "commandlog",
    arity: Arity::AtLeast(2),
    since: "8.1.0",
    summary: "Inspect the logs of slow commands, large requests and large replies.",
    complexity: "Depends on the subcommand",
    handler: Handler::Container(&[&GET, &help::row(Family::Server, "8.1.0"), &LEN, &RESET]),
    ..SERVER
};

static GET: CommandSpec = CommandSpec {
    name: "get",
    arity: Arity::Exactly(4),
    flags: FLAGS,
    since: "8.1.0",
    usage: "count <SLOW | LARGE-REQUEST | LARGE-REPLY>",
    summary: "Get the latest entries of one log; -1 means all.",
    complexity: "O(N), N entries",
    differs: DIFFERS,
    tips: Some(&[tips::ALL_NODES, tips::VARIES]),
    in_scripts: InScripts::AsOnConnection,
    handler: Handler::Connection(&OnConnection(get)),
    ..SERVER
};

static LEN: CommandSpec = CommandSpec {
    name: "len",
    arity: Arity::Exactly(3),
    flags: FLAGS,
    since: "8.1.0",
    usage: USAGE,
    summary: "Count the entries of one log.",
    differs: DIFFERS,
    tips: Some(&[tips::ALL_NODES, "response_policy:agg_sum", tips::VARIES]),
    in_scripts: InScripts::AsOnConnection,
    handler: Handler::Connection(&OnConnection(|context, args, reply| {
        Ok(command_logs::len(context, reason(&args[2])?, reply))
    })),
    ..SERVER
};

static RESET: CommandSpec = CommandSpec {
    name: "reset",
    arity: Arity::Exactly(3),
    flags: FLAGS,
    since: "8.1.0",
    usage: USAGE,
    summary: "Clear one log.",
    complexity: "O(N), N entries",
    differs: DIFFERS,
    tips: Some(&[tips::ALL_NODES, tips::ALL_SUCCEED]),
    in_scripts: InScripts::AsOnConnection,
    handler: Handler::Connection(&OnConnection(|context, args, reply| {
        Ok(command_logs::reset(context, reason(&args[2])?, reply))
    })),
    ..SERVER
};

fn reason(word: &[u8]) -> Result<Reason, CommandError> {
    Reason::parse(word)
        .ok_or(CommandError::text("ERR type should be one of the following: slow, large-request, large-reply"))
}

fn get(context: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let count = entries(&args[2])?;
    Ok(command_logs::get(context, reason(&args[3])?, count, reply))
}
