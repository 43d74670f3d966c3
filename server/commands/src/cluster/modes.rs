//! READONLY, READWRITE and ASKING.

use super::CLUSTER_ROW;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::spec::{InScripts, Prepares};
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};

pub static READONLY: CommandSpec = CommandSpec {
    name: "readonly",
    arity: Arity::Exactly(1),
    flags: Flags::LOADING.union(Flags::STALE).union(Flags::FAST),
    summary: "Allow this connection to read from replicas.",
    differs: "Reads at a replica are never stale. A script that tries to write there gets MOVED.",
    categories: &["@connection"],
    in_scripts: InScripts::AsOnConnection,
    handler: Handler::Connection(&OnConnection(readonly)),
    ..CLUSTER_ROW
};

pub static READWRITE: CommandSpec = CommandSpec {
    name: "readwrite",
    arity: Arity::Exactly(1),
    flags: Flags::LOADING.union(Flags::STALE).union(Flags::FAST),
    summary: "Undo READONLY.",
    categories: &["@connection"],
    in_scripts: InScripts::AsOnConnection,
    handler: Handler::Connection(&OnConnection(readwrite)),
    ..CLUSTER_ROW
};

pub static ASKING: CommandSpec = CommandSpec {
    name: "asking",
    arity: Arity::Exactly(1),
    flags: Flags::FAST,
    summary: "Let the next command run on this node although its slot is being moved.",
    categories: &["@connection"],
    prepares: Prepares::Asking,
    in_scripts: InScripts::AsOnConnection,
    handler: Handler::Connection(&OnConnection(asking)),
    ..CLUSTER_ROW
};

fn readonly(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    context.session.set_readonly(true);
    reply.ok();
    Ok(Flow::Done)
}

fn readwrite(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    context.session.set_readonly(false);
    reply.ok();
    Ok(Flow::Done)
}

fn asking(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    context.session.asking = true;
    reply.ok();
    Ok(Flow::Done)
}

#[cfg(test)]
mod tests {
    use crate::stub_node::StubNode;
    use larder_engine::client::PortKind;

    #[test]
    fn modes_are_set() {
        let node = StubNode::new();
        let mut session = node.connect(PortKind::Cluster);
        assert_eq!(node.run(&mut session, "READONLY"), "+OK\r\n");
        assert!(session.readonly);
        assert_eq!(node.run(&mut session, "READWRITE"), "+OK\r\n");
        assert_eq!(node.run(&mut session, "ASKING"), "+OK\r\n");
        assert!(!session.readonly && session.asking);
    }
}
