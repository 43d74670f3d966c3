//! CLUSTER LINKS.

use super::CLUSTER_ROW;
use crate::tips;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::spec::InScripts;
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, ReplyBuffer};

pub(super) static LINKS: CommandSpec = CommandSpec {
    name: "links",
    arity: Arity::Exactly(2),
    since: "7.0.0",
    summary: "List this node's connections to the others.",
    complexity: "O(N), N nodes",
    differs: "Links that this node knows of; times and buffers are left out where they are not measured.",
    tips: Some(&[tips::VARIES]),
    in_scripts: InScripts::AsOnConnection,
    handler: Handler::Connection(&OnConnection(links)),
    ..CLUSTER_ROW
};

fn links(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let links = context.node.links();
    reply.array_header(links.len());
    for link in links {
        let direction = if link.inbound { "from" } else { "to" };
        let waiting = link.waiting_bytes.filter(|_| !link.inbound);
        let numbers =
            [("create-time", link.created_ms), ("send-buffer-allocated", waiting), ("send-buffer-used", waiting)];
        let numbers: Vec<_> = numbers.into_iter().filter_map(|(name, number)| Some((name, number?))).collect();
        reply.map_header(3 + numbers.len());
        for (name, value) in [
            ("direction", direction),
            ("node", &link.node.to_string()),
            ("events", if waiting.is_some_and(|bytes| bytes > 0) { "rw" } else { "r" }),
        ] {
            reply.bulk(name.as_bytes());
            reply.bulk(value.as_bytes());
        }
        for (name, number) in numbers {
            reply.bulk(name.as_bytes());
            reply.integer(number as i64);
        }
    }
    Ok(Flow::Done)
}
