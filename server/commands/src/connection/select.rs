//! SELECT: <https://redis.io/docs/latest/commands/select/>

use larder_engine::exec::number;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::spec::{Databases, InScripts, Prepares};
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};

pub static SELECT: CommandSpec = CommandSpec {
    name: "select",
    arity: Arity::Exactly(2),
    flags: Flags::LOADING.union(Flags::STALE).union(Flags::FAST),
    usage: "index",
    summary: "Choose the database of this connection.",
    differs: "On the cluster port, too, as in Valkey 9: the slot follows from the key alone.",
    databases: Databases::At(&[1]),
    prepares: Prepares::Database,
    in_scripts: InScripts::Select,
    handler: Handler::Connection(&OnConnection(select)),
    ..CommandSpec::CONNECTION
};

fn select(context: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    context.session.select(number::database(&args[1], context.session.databases)?);
    reply.ok();
    Ok(Flow::Done)
}

#[cfg(test)]
mod tests {
    use crate::stub_node::StubNode;
    use larder_base::ids::DatabaseNo;
    use larder_engine::client::PortKind;

    #[test]
    fn select_checks_the_database_range() {
        let node = StubNode::new();
        for port in [PortKind::Client, PortKind::Cluster] {
            let mut session = node.connect(port);
            assert_eq!(node.run(&mut session, "SELECT 15"), "+OK\r\n");
            for (wrong, why) in [
                ("16", "DB index is out of range"),
                ("-1", "DB index is out of range"),
                ("x", "value is not an integer or out of range"),
                ("99999999999", "value is out of range, value must between -2147483648 and 2147483647"),
            ] {
                assert_eq!(node.run(&mut session, &format!("SELECT {wrong}")), format!("-ERR {why}\r\n"));
            }
            assert_eq!(session.database, DatabaseNo(15));
            assert!(node.run(&mut session, "CLIENT INFO").contains(" db=15 "));
            assert_eq!(node.run(&mut session, "RESET"), "+RESET\r\n");
            assert_eq!(session.database, DatabaseNo(0));
        }
    }
}
