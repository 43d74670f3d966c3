//! MODULE: <https://redis.io/docs/latest/commands/module-list/>
//!
//! No module can be loaded. Frameworks ask for the list to see whether they can use JSON, Bloom filters and search, so
//! it has the modules that provide these in Redis.

use super::SERVER;
use crate::{help, tips};
use larder_base::feature_level::FeatureLevel;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::{CommandError, CommandSpec, Family, Handler};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};

pub static MODULE: CommandSpec = CommandSpec {
    name: "module",
    arity: Arity::AtLeast(2),
    since: "4.0.0",
    summary: "Inspect modules. None can be loaded.",
    handler: Handler::Container(&[&HELP, &LIST]),
    ..SERVER
};

static HELP: CommandSpec = help::row(Family::Server, "5.0.0");

static LIST: CommandSpec = CommandSpec {
    name: "list",
    arity: Arity::Exactly(2),
    flags: Flags::ADMIN.union(Flags::NOSCRIPT),
    since: "4.0.0",
    summary: "List the modules whose commands are built in.",
    tips: Some(&[tips::UNORDERED]),
    handler: Handler::Connection(&OnConnection(list)),
    ..SERVER
};

/// The version of the modules in Redis 8.8.0.
pub(super) const VERSION: i64 = 80_800;

pub(super) fn built_in(level: FeatureLevel) -> impl Iterator<Item = &'static str> {
    let search = (level >= FeatureLevel::SEARCH).then_some(Family::Search);
    [Family::Json, Family::Bloom].into_iter().chain(search).filter_map(Family::module)
}

fn list(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    write_list(context.node.level(), reply);
    Ok(Flow::Done)
}

pub(crate) fn write_list(level: FeatureLevel, reply: &mut ReplyBuffer) {
    reply.array_header(built_in(level).count());
    for name in built_in(level) {
        reply.map_header(4);
        ["name", name, "ver"].iter().for_each(|word| reply.bulk(word.as_bytes()));
        reply.integer(VERSION);
        ["path", "", "args"].iter().for_each(|word| reply.bulk(word.as_bytes()));
        reply.array_header(0);
    }
}
