//! QUIT: <https://redis.io/docs/latest/commands/quit/>

use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::{CommandError, CommandSpec, Deprecated, Handler};
use larder_protocol::{Args, Flags, ReplyBuffer};

pub static QUIT: CommandSpec = CommandSpec {
    name: "quit",
    flags: Flags::ALLOW_BUSY
        .union(Flags::NOSCRIPT)
        .union(Flags::LOADING)
        .union(Flags::STALE)
        .union(Flags::FAST)
        .union(Flags::NO_AUTH),
    summary: "Close this connection.",
    deprecated: Some(Deprecated { since: "7.2.0", replaced_by: "closing the connection" }),
    runs_in_multi: true,
    for_subscribers: true,
    beyond_maxclients: true,
    handler: Handler::Connection(&OnConnection(quit)),
    ..CommandSpec::CONNECTION
};

fn quit(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    if let Some(inbox) = context.session.client.inbox() {
        inbox.note_quit();
    }
    reply.ok();
    Ok(Flow::Close)
}
