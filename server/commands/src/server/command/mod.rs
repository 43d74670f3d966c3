//! COMMAND: <https://redis.io/docs/latest/commands/command/>
//!
//! All replies derive from the command table, so they agree with what the server does. Cluster clients learn from them
//! where a command has its keys.

mod details;
mod docs;
mod keys;
mod list;

use super::SERVER;
use crate::{help, tips};
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::spec::InScripts;
use larder_engine::spec::lookup::{CommandEntry, Lookup};
use larder_engine::{CommandError, CommandSpec, Family, Handler};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};

const QUERY: Flags = Flags::LOADING.union(Flags::STALE);
const BASE: CommandSpec = CommandSpec {
    family: Family::Server,
    flags: QUERY,
    since: "2.8.13",
    in_scripts: InScripts::AsOnConnection,
    ..SERVER
};

pub static COMMAND: CommandSpec = CommandSpec {
    name: "command",
    summary: "Describe all commands for clients: number of arguments, positions of keys, flags.",
    complexity: "O(N), N commands",
    categories: &["@connection"],
    tips: Some(&[tips::UNORDERED]),
    handler: Handler::Container(&[
        &WITHOUT_SUBCOMMAND,
        &COUNT,
        &docs::DOCS,
        &keys::GETKEYS,
        &keys::GETKEYSANDFLAGS,
        &HELP,
        &details::INFO,
        &list::LIST,
    ]),
    ..BASE
};

static WITHOUT_SUBCOMMAND: CommandSpec = CommandSpec {
    name: "",
    arity: Arity::Exactly(1),
    categories: &["@connection"],
    handler: Handler::Connection(&OnConnection(details::all)),
    ..BASE
};

static COUNT: CommandSpec = CommandSpec {
    name: "count",
    arity: Arity::Exactly(2),
    summary: "Count the commands.",
    categories: &["@connection"],
    handler: Handler::Connection(&OnConnection(count)),
    ..BASE
};

static HELP: CommandSpec = CommandSpec { categories: &["@connection"], ..help::row(Family::Server, "5.0.0") };

/// The command called `name`, in any case; a subcommand is called `container|name`.
fn find(name: &[u8]) -> Option<(&'static str, &'static CommandSpec)> {
    let mut parts = name.splitn(2, |byte| *byte == b'|');
    let mut entry = Lookup::for_clients().command(parts.next()?)?;
    if let Some(wanted) = parts.next() {
        entry = subcommands(entry).find(|sub| sub.spec.name.as_bytes().eq_ignore_ascii_case(wanted))?;
    }
    Some((entry.name, entry.spec))
}

/// The top-level commands that are not disabled. As in Redis, a renamed one is listed under its original name, since
/// the new one may be a secret.
fn enabled() -> &'static [CommandEntry] {
    Lookup::for_clients().entries()
}

fn subcommands(container: &CommandEntry) -> impl Iterator<Item = &CommandEntry> {
    container.subcommands().iter().filter(|sub| !sub.spec.name.is_empty())
}

fn count(_: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    reply.integer(enabled().len() as i64);
    Ok(Flow::Done)
}
