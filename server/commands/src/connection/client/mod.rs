//! CLIENT: <https://redis.io/docs/latest/commands/client/>

mod filter;
mod handoff;
mod kill;
mod labels;
pub mod line;
mod modes;
mod remote;
pub mod tracking;
mod unblock;

use crate::help;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::{CommandError, CommandSpec, Family, Handler};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};

pub(super) use labels::check_name;
pub(crate) use remote::run_for_peer;

const COMMON: Flags = Flags::NOSCRIPT.union(Flags::LOADING).union(Flags::STALE);
const ADMIN: Flags = COMMON.union(Flags::ADMIN);

/// Rows of this container. CLIENT PAUSE holds none of them, so that UNPAUSE gets through.
const CLIENT_ROW: CommandSpec = CommandSpec { passes_pause: true, ..CommandSpec::CONNECTION };

pub static CLIENT: CommandSpec = CommandSpec {
    name: "client",
    arity: Arity::AtLeast(2),
    since: "2.4.0",
    summary: "Inspect and control connections.",
    handler: Handler::Container(&[
        &tracking::CACHING,
        &labels::CAPA,
        &labels::GETNAME,
        &tracking::GETREDIR,
        &HELP,
        &ID,
        &line::INFO,
        &kill::KILL,
        &line::LIST,
        &handoff::MAINT_NOTIFICATIONS,
        &modes::NO_EVICT,
        &modes::NO_TOUCH,
        &modes::PAUSE,
        &modes::PIPELINE_ORDER,
        &modes::REPLY,
        &labels::SETINFO,
        &labels::SETNAME,
        &tracking::TRACKING,
        &tracking::TRACKINGINFO,
        &unblock::UNBLOCK,
        &modes::UNPAUSE,
    ]),
    ..CLIENT_ROW
};

static ID: CommandSpec = CommandSpec {
    name: "id",
    arity: Arity::Exactly(2),
    flags: COMMON,
    since: "5.0.0",
    summary: "Get the unique number of this connection.",
    handler: Handler::Connection(&OnConnection(id)),
    ..CLIENT_ROW
};

static HELP: CommandSpec = CommandSpec { passes_pause: true, ..help::row(Family::Connection, "5.0.0") };

fn id(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    reply.integer(context.node.clients().number_of(context.session.client.id) as i64);
    Ok(Flow::Done)
}
