//! LARDER CHECK: compares the replicas of a partition.

use super::{ADMIN, LARDER_ROW};
use crate::connection::arguments::is;
use futures::FutureExt;
use larder_base::ids::PartitionId;
use larder_engine::exec::number;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};

pub(super) static CHECK: CommandSpec = CommandSpec {
    name: "check",
    arity: Arity::AtLeast(3),
    since: "0.4.0",
    usage: "partition [REPAIR] [JSON]",
    flags: ADMIN.union(Flags::NO_MULTI),
    summary: "Compare the digests of a partition's replicas while clients work; REPAIR resyncs those that differ.",
    complexity: "O(N), N bytes in the partition, in steps of bounded cost",
    handler: Handler::Connection(&OnConnection(check)),
    ..LARDER_ROW
};

fn check(context: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let partition = u16::try_from(number::integer(&args[2])?).map_err(|_| CommandError::NotInteger)?;
    let (mut repair, mut json) = (false, false);
    for option in args.from(3).iter() {
        match option {
            _ if is(option, "REPAIR") => repair = true,
            _ if is(option, "JSON") => json = true,
            _ => return Err(CommandError::Syntax),
        }
    }
    let mut reply = ReplyBuffer::new(reply.version());
    let shown = context.node.check(PartitionId(partition), repair).map(move |check| {
        match check {
            Ok(check) if json => reply.bulk(&serde_json::to_vec(&check).unwrap_or_default()),
            Ok(check) => reply.verbatim(format!("{check}\n").as_bytes()),
            Err(reason) => reply.error(&reason),
        }
        reply.take()
    });
    Ok(Flow::Wait(shown.boxed()))
}
