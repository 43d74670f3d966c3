//! CLUSTER KEYSLOT, COUNTKEYSINSLOT and GETKEYSINSLOT.

use super::{CLUSTER_ROW, QUERY};
use crate::tips;
use futures::FutureExt;
use larder_engine::exec::number::integer;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::spec::InScripts;
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, ReplyBuffer, SLOTS, slot_of};

pub(super) static KEYSLOT: CommandSpec = CommandSpec {
    name: "keyslot",
    arity: Arity::Exactly(3),
    flags: QUERY,
    usage: "key",
    summary: "Get the hash slot of a key.",
    complexity: "O(N), N bytes",
    in_scripts: InScripts::AsOnConnection,
    handler: Handler::Connection(&OnConnection(key_slot)),
    ..CLUSTER_ROW
};

pub(super) static COUNTKEYSINSLOT: CommandSpec = CommandSpec {
    name: "countkeysinslot",
    arity: Arity::Exactly(3),
    usage: "slot",
    summary: "Count the keys of a slot.",
    complexity: "O(N), N keys in the partition",
    handler: Handler::Connection(&OnConnection(count_keys)),
    ..CLUSTER_ROW
};

pub(super) static GETKEYSINSLOT: CommandSpec = CommandSpec {
    name: "getkeysinslot",
    arity: Arity::Exactly(4),
    usage: "slot count",
    summary: "Get some keys of a slot.",
    complexity: "O(N), N keys in the partition",
    tips: Some(&[tips::VARIES]),
    handler: Handler::Connection(&OnConnection(get_keys)),
    ..CLUSTER_ROW
};

const UNCOMMITTED: &str = "TRYAGAIN The slot has changes that are not committed";

fn slot(argument: &[u8]) -> Result<Option<u16>, CommandError> {
    Ok(u16::try_from(integer(argument)?).ok().filter(|slot| *slot < SLOTS))
}

fn key_slot(_: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    reply.integer(i64::from(slot_of(&args[2])));
    Ok(Flow::Done)
}

fn count_keys(
    context: &mut ConnectionContext<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Flow, CommandError> {
    let slot = slot(&args[2])?.ok_or(CommandError::text("ERR Invalid slot"))?;
    let version = reply.version();
    let counted = context.node.slot_keys(context.session.database, slot, None).map(move |found| {
        let mut reply = ReplyBuffer::new(version);
        match found.is_uncommitted {
            true => reply.error(UNCOMMITTED),
            false => reply.integer(found.count as i64),
        }
        reply.take()
    });
    Ok(Flow::Wait(counted.boxed()))
}

fn get_keys(
    context: &mut ConnectionContext<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Flow, CommandError> {
    let (slot, limit) = (slot(&args[2])?, usize::try_from(integer(&args[3])?).ok());
    let (Some(slot), Some(limit)) = (slot, limit) else {
        return Err(CommandError::text("ERR Invalid slot or number of keys"));
    };
    let version = reply.version();
    let gathered = context.node.slot_keys(context.session.database, slot, Some(limit)).map(move |found| {
        let mut reply = ReplyBuffer::new(version);
        if found.is_uncommitted {
            reply.error(UNCOMMITTED);
        } else {
            reply.array_header(found.keys.len());
            found.keys.iter().for_each(|key| reply.bulk(key));
        }
        reply.take()
    });
    Ok(Flow::Wait(gathered.boxed()))
}

#[cfg(test)]
mod tests {
    use crate::stub_node::StubNode;
    use larder_engine::client::PortKind;

    #[test]
    fn keys_of_slots_are_counted_and_listed() {
        let node = StubNode::new();
        let mut session = node.connect(PortKind::Cluster);
        assert_eq!(node.run(&mut session, "CLUSTER KEYSLOT foo"), ":12182\r\n");
        assert_eq!(node.run(&mut session, "CLUSTER COUNTKEYSINSLOT 5"), ":2\r\n");
        assert_eq!(node.run(&mut session, "CLUSTER GETKEYSINSLOT 5 1"), "*1\r\n$4\r\nkey5\r\n");
        for (line, error) in [
            ("CLUSTER COUNTKEYSINSLOT 16384", "Invalid slot"),
            ("CLUSTER COUNTKEYSINSLOT x", "value is not an integer or out of range"),
            ("CLUSTER GETKEYSINSLOT 1 -1", "Invalid slot or number of keys"),
        ] {
            assert_eq!(node.run(&mut session, line), format!("-ERR {error}\r\n"));
        }
    }
}
