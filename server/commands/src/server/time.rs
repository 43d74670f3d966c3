//! TIME: <https://redis.io/docs/latest/commands/time/>

use super::SERVER;
use crate::tips;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::spec::InScripts;
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};
use std::time::{SystemTime, UNIX_EPOCH};

pub static TIME: CommandSpec = CommandSpec {
    name: "time",
    arity: Arity::Exactly(1),
    flags: Flags::LOADING.union(Flags::STALE).union(Flags::FAST),
    since: "2.6.0",
    summary: "Get the time of this node: seconds and microseconds.",
    tips: Some(&[tips::VARIES]),
    // Only the leader runs a script, so no other replica has to read the same time.
    in_scripts: InScripts::Answered(|_, reply| {
        write_now(reply);
        Ok(())
    }),
    handler: Handler::Connection(&OnConnection(time)),
    ..SERVER
};

fn time(_: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    write_now(reply);
    Ok(Flow::Done)
}

fn write_now(reply: &mut ReplyBuffer) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    reply.array_header(2);
    reply.bulk(now.as_secs().to_string().as_bytes());
    reply.bulk(now.subsec_micros().to_string().as_bytes());
}
