//! LARDER FOLLOWER: the lease by which an import, or REPLICAOF, is the cluster's only writer.

use super::LARDER_ROW;
use crate::connection::arguments::{is, text};
use futures::FutureExt;
use larder_base::feature_level::FeatureLevel;
use larder_engine::bus::request::FollowerStep::{Begin, End, Release, Renew, Resync};
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::services::follower;
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, ReplyBuffer};

const ID_BYTES_MAX: usize = 64;

pub(super) static FOLLOWER: CommandSpec = CommandSpec {
    name: "follower",
    arity: Arity::AtLeast(3),
    level: FeatureLevel::FOLLOWER_LEASE,
    since: "0.6.0",
    usage: "<WRITE | BEGIN id | RENEW id | RESYNC id | RELEASE id | END id>",
    summary: "Take, renew or end the lease under which all nodes refuse writes, as `larder import --follow` does. WRITE exempts this connection.",
    passes_pause: true,
    handler: Handler::Connection(&OnConnection(run)),
    ..LARDER_ROW
};

fn run(context: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    if args.len() == 3 && is(&args[2], "WRITE") {
        let now_ns = (context.node.env().boot_ns)();
        context.session.follower_epoch = Some(context.node.clients().following.epoch(now_ns));
        reply.ok();
        return Ok(Flow::Done);
    }
    let steps = [("BEGIN", Begin), ("RENEW", Renew), ("RESYNC", Resync), ("RELEASE", Release), ("END", End)];
    let step = steps.into_iter().find(|(name, _)| is(&args[2], name));
    let id = args.get(3).filter(|id| args.len() == 4 && (1..=ID_BYTES_MAX).contains(&id.len()));
    let (Some((_, step)), Some(id)) = (step, id) else { return Err(CommandError::Syntax) };
    if context.node.is_waiting() {
        return Err(CommandError::text("CLUSTERDOWN this node is not a member of a cluster yet"));
    }
    let mut reply = ReplyBuffer::new(reply.version());
    let answered = follower::take(&**context.node, step, &text(id)).map(move |report| {
        reply.bulk(&serde_json::to_vec(&report).unwrap_or_default());
        reply.take()
    });
    Ok(Flow::Wait(answered.boxed()))
}
