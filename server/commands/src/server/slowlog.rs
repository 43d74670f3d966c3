//! SLOWLOG: <https://redis.io/docs/latest/commands/slowlog-get/>

use super::SERVER;
use crate::{help, tips};
use larder_engine::bus::request::Reason;
use larder_engine::exec::number;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::services::command_logs;
use larder_engine::spec::InScripts;
use larder_engine::{CommandError, CommandSpec, Family, Handler};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};

pub(super) const FLAGS: Flags = Flags::ADMIN.union(Flags::LOADING).union(Flags::STALE);
pub(super) const DIFFERS: &str = "On the client port, covers all nodes.";
/// GET without a number.
const SHOWN: usize = 10;

pub static SLOWLOG: CommandSpec = CommandSpec {
    name: "slowlog",
    arity: Arity::AtLeast(2),
    since: "2.2.12",
    summary: "Inspect the slow log.",
    complexity: "Depends on the subcommand",
    handler: Handler::Container(&[&GET, &help::row(Family::Server, "6.2.0"), &LEN, &RESET]),
    ..SERVER
};

static GET: CommandSpec = CommandSpec {
    name: "get",
    arity: Arity::AtLeast(2),
    flags: FLAGS,
    since: "2.2.12",
    usage: "[count]",
    summary: "Get the latest entries, 10 unless a number is given; -1 means all.",
    complexity: "O(N), N entries",
    differs: DIFFERS,
    tips: Some(&[tips::ALL_NODES, tips::VARIES]),
    in_scripts: InScripts::AsOnConnection,
    handler: Handler::Connection(&OnConnection(get)),
    ..SERVER
};

static LEN: CommandSpec = CommandSpec {
    name: "len",
    arity: Arity::Exactly(2),
    flags: FLAGS,
    since: "2.2.12",
    summary: "Count the entries.",
    differs: DIFFERS,
    tips: Some(&[tips::ALL_NODES, "response_policy:agg_sum", tips::VARIES]),
    in_scripts: InScripts::AsOnConnection,
    handler: Handler::Connection(&OnConnection(|context, _, reply| {
        Ok(command_logs::len(context, Reason::Slow, reply))
    })),
    ..SERVER
};

static RESET: CommandSpec = CommandSpec {
    name: "reset",
    arity: Arity::Exactly(2),
    flags: FLAGS,
    since: "2.2.12",
    summary: "Clear the slow log.",
    complexity: "O(N), N entries",
    differs: DIFFERS,
    tips: Some(&[tips::ALL_NODES, tips::ALL_SUCCEED]),
    in_scripts: InScripts::AsOnConnection,
    handler: Handler::Connection(&OnConnection(|context, _, reply| {
        Ok(command_logs::reset(context, Reason::Slow, reply))
    })),
    ..SERVER
};

fn get(context: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let count = match args.get(2) {
        None => SHOWN,
        Some(_) if args.len() > 3 => {
            return Err(CommandError::text(
                "ERR unknown subcommand or wrong number of arguments for 'get'. Try SLOWLOG HELP.",
            ));
        }
        Some(count) => entries(count)?,
    };
    Ok(command_logs::get(context, Reason::Slow, count, reply))
}

/// Reads the number of entries to show; -1 means all.
pub(super) fn entries(text: &[u8]) -> Result<usize, CommandError> {
    match number::integer(text) {
        Ok(-1) => Ok(usize::MAX),
        Ok(count @ 0..) => Ok(count as usize),
        _ => Err(CommandError::text("ERR count should be greater than or equal to -1")),
    }
}
