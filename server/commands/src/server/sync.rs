//! SYNC, with which `redis-cli --rdb` asks for all items, and REPLCONF before it.
//!
//! ```text
//! REPLCONF rdb-only 1                     -->  +OK
//! REPLCONF rdb-filter-only functions      -->  +OK, if only these are wanted
//! SYNC                                    -->  line ends while the file is made, "$" length, the file
//! ```
//! `redis-cli --cluster backup` sends CLUSTER NODES and then SYNC, without REPLCONF, to the cluster port of each node.
//! It gets the keys of the slots that this reply gave the node, wherever they are led by now. So the files fit together
//! despite a failover.
//!
//! No replica can follow Larder: any other SYNC is refused.

use super::SERVER;
use crate::connection::arguments::is;
use larder_engine::flow::Flow;
use larder_engine::node::session::SyncOptions;
use larder_engine::node::{ConnectionContext, OnConnection, SentKeys};
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};

const FLAGS: Flags = Flags::ADMIN.union(Flags::NOSCRIPT);
const NOT_FOLLOWED: CommandError =
    CommandError::text("ERR Larder cannot be followed by a replica. redis-cli --rdb and larder export export its data");

pub static REPLCONF: CommandSpec = CommandSpec {
    name: "replconf",
    arity: Arity::AtLeast(1),
    flags: FLAGS.union(Flags::LOADING).union(Flags::STALE).union(Flags::ALLOW_BUSY),
    since: "3.0.0",
    usage: "<option value> ...",
    summary: "Set the options of SYNC.",
    differs: "Only what `redis-cli --rdb` says: `capa`, `rdb-only` and `rdb-filter-only`.",
    handler: Handler::Connection(&OnConnection(replconf)),
    ..SERVER
};

pub static SYNC: CommandSpec = CommandSpec {
    name: "sync",
    arity: Arity::Exactly(1),
    flags: FLAGS.union(Flags::NO_MULTI),
    summary: "Get all items of all nodes as an RDB file.",
    complexity: "O(N), N keys",
    differs: "Only after `REPLCONF rdb-only 1`, as from `redis-cli --rdb`; or on the cluster port after CLUSTER NODES, as from `redis-cli --cluster backup`, for the slots of this node. The file is made in the data directory first.",
    handler: Handler::Connection(&OnConnection(sync)),
    ..SERVER
};

fn replconf(
    context: &mut ConnectionContext<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Flow, CommandError> {
    if args.len().is_multiple_of(2) {
        return Err(CommandError::Syntax);
    }
    context.session.sync_options.slots = None;
    let mut wanted = context.session.sync_options.clone();
    for at in (1..args.len()).step_by(2) {
        let (option, value) = (&args[at], &args[at + 1]);
        match () {
            // Capabilities are ignored: the file is sent in the form that every client understands.
            () if is(option, "capa") => {}
            () if is(option, "rdb-only") => wanted.alone = is(value, "1"),
            () if is(option, "rdb-filter-only") => {
                wanted.functions_only = match () {
                    () if value.is_empty() => false,
                    () if is(value, "functions") => true,
                    () => return Err(CommandError::repeating(&[b"ERR Unsupported rdb-filter-only option: ", value])),
                };
            }
            () => return Err(NOT_FOLLOWED),
        }
    }
    context.session.sync_options = wanted;
    reply.ok();
    Ok(Flow::Done)
}

fn sync(context: &mut ConnectionContext<'_>, _: Args<'_>, _: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let keys = match &context.session.sync_options {
        SyncOptions { alone: true, functions_only: true, .. } => SentKeys::None,
        SyncOptions { alone: true, .. } => SentKeys::All,
        SyncOptions { slots: Some(slots), .. } => SentKeys::OfSlots(slots.clone()),
        SyncOptions { .. } => return Err(NOT_FOLLOWED),
    };
    let sent = context.node.send_items(&context.session.client, context.session.user_name(), keys);
    sent.map_err(|reason| CommandError::Other(reason.into()))?;
    Ok(Flow::Done)
}

#[cfg(test)]
mod tests {
    use crate::stub_node::StubNode;
    use larder_engine::client::PortKind;

    #[test]
    fn sync_requires_rdb_only() {
        let node = StubNode::new();
        let mut session = node.connect(PortKind::Client);
        let mut expect = |line: &str, expected: &str| {
            let reply = node.run(&mut session, line);
            assert!(reply.starts_with(expected), "{line}: {reply}");
        };
        expect("SYNC", "-ERR Larder cannot be followed by a replica");
        expect("REPLCONF listening-port 7000", "-ERR Larder cannot be followed by a replica");
        expect("REPLCONF capa eof capa psync2", "+OK");
        expect("REPLCONF rdb-only", "-ERR syntax error");
        expect("REPLCONF rdb-filter-only keys", "-ERR Unsupported rdb-filter-only option: keys");
        expect("SYNC", "-ERR Larder cannot be followed by a replica");
        expect("REPLCONF rdb-only 1 rdb-filter-only functions", "+OK");
        // The stub node has no items.
        expect("SYNC", "-ERR");
    }
}
