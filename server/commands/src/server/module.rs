//! MODULE: <https://redis.io/docs/latest/commands/module-list/>
//!
//! There are no modules. Frameworks ask for the list to see whether there are some that they can use.

use super::SERVER;
use crate::tips;
use larder_engine::node::{ConnectionContext, Flow};
use larder_engine::{CommandError, CommandSpec, Family, Handler};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};

pub static MODULE: CommandSpec = CommandSpec {
    name: "module",
    arity: Arity::AtLeast(2),
    since: "4.0.0",
    summary: "Inspect modules. Larder does not support any.",
    handler: Handler::Container(&[&HELP, &LIST]),
    ..SERVER
};

static HELP: CommandSpec = CommandSpec::help(Family::Server, "5.0.0");

static LIST: CommandSpec = CommandSpec {
    name: "list",
    arity: Arity::Exactly(2),
    flags: Flags::ADMIN.union(Flags::NOSCRIPT),
    since: "4.0.0",
    summary: "List the modules that are loaded: none, since none can be.",
    tips: Some(&[tips::UNORDERED]),
    handler: Handler::Connection(list),
    ..SERVER
};

fn list(_: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    reply.array_header(0);
    Ok(Flow::Done)
}
