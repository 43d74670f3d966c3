//! CLIENT KILL: <https://redis.io/docs/latest/commands/client-kill/>

use super::filter::{Filter, Purpose};
use super::{ADMIN, CLIENT_ROW, remote};
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, NodePort, OnConnection};
use larder_engine::services::exchange::numbers;
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, ReplyBuffer};

pub(super) static KILL: CommandSpec = CommandSpec {
    name: "kill",
    arity: Arity::AtLeast(3),
    flags: ADMIN,
    since: "2.4.0",
    usage: "<ip:port | [ID client-id ...] [TYPE <NORMAL | MASTER | PRIMARY | REPLICA | PUBSUB>] [USER username] [ADDR ip:port] [LADDR ip:port] [SKIPME <YES | NO>] [MAXAGE maxage] [IDLE seconds] [NAME name] [FLAGS flags] [LIB-NAME libname] [LIB-VER libver] [DB db] [CAPA capabilities] [IP ip] [NOT-ID client-id ...] [NOT-TYPE type] [NOT-USER username] [NOT-ADDR ip:port] [NOT-LADDR ip:port] [NOT-NAME name] [NOT-FLAGS flags] [NOT-LIB-NAME libname] [NOT-LIB-VER libver] [NOT-DB db] [NOT-CAPA capabilities] [NOT-IP ip]>",
    summary: "Close connections.",
    complexity: "O(N), N connections",
    differs: "On the client port it closes those of all nodes. It has the filters of Valkey, but of several ID filters the last one wins, as in Redis.",
    handler: Handler::Connection(&OnConnection(kill)),
    ..CLIENT_ROW
};

pub(super) fn parse<'a>(node: &dyn NodePort, args: Args<'a>) -> Result<Filter<'a>, CommandError> {
    match args.get(2) {
        Some(address) if args.len() == 3 => Ok(Filter::of_address(address)),
        _ => Filter::parse(node, args.from(2), Purpose::Kill),
    }
}

/// Closes the connections of this node that match. Returns how many there are, and whether `me` is one of them, which
/// closes only after the reply.
pub(super) fn close(node: &dyn NodePort, filter: &Filter<'_>, me: Option<u64>) -> (u64, bool) {
    let (mut closed, mut closes_me) = (0, false);
    for client in filter.select(node.clients(), me) {
        closed += 1;
        match me == Some(client.id) {
            true => closes_me = true,
            false => client.kill(),
        }
    }
    (closed, closes_me)
}

fn kill(context: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let (is_old_form, filter) = (args.len() == 3, parse(&**context.node, args)?);
    let (here, closes_me) = close(&**context.node, &filter, Some(context.session.client.id));
    let write = move |closed: u64, reply: &mut ReplyBuffer| match (is_old_form, closed) {
        (true, 0) => reply.error("ERR No such client"),
        (true, _) => reply.ok(),
        (false, closed) => reply.integer(closed as i64),
    };
    let flow = remote::ask(context, args, reply, move |others, reply| {
        write(here + others.into_iter().flat_map(numbers).sum::<u64>(), reply);
    });
    match flow {
        Flow::Done if closes_me => return Ok(Flow::Close),
        _ if closes_me => context.session.client.close_when_idle(),
        _ => {}
    }
    Ok(flow)
}

#[cfg(test)]
mod tests {
    use crate::stub_node::StubNode;
    use larder_engine::client::PortKind;

    #[test]
    fn filters_choose_who_is_closed() {
        let node = StubNode::new();
        let mut session = node.connect(PortKind::Client);
        let other = node.connect(PortKind::Client);
        assert_eq!(node.run(&mut session, "CLIENT KILL ID 2 LADDR 1.1.1.1:1"), ":0\r\n");
        assert_eq!(node.run(&mut session, "CLIENT KILL TYPE pubsub"), ":0\r\n");
        assert_eq!(node.run(&mut session, "CLIENT KILL 1.1.1.1:1"), "-ERR No such client\r\n");
        assert!(!other.client.is_killed());
        assert_eq!(node.run(&mut session, "CLIENT KILL ADDR 127.0.0.1:50000 USER default MAXAGE 1"), ":1\r\n");
        assert!(other.client.is_killed() && !session.client.is_killed());
        let (reply, closed) = node.run_words(&mut session, &[b"CLIENT", b"KILL", b"ID", b"1", b"SKIPME", b"no"]);
        assert_eq!((reply.as_str(), closed), (":1\r\n", true));
        for (line, error) in [
            ("CLIENT KILL ID 0", "ERR client-id should be greater than 0"),
            ("CLIENT KILL ID x", "ERR client-id should be greater than 0"),
            ("CLIENT KILL USER no", "ERR No such user 'no'"),
            ("CLIENT KILL TYPE no", "ERR Unknown client type 'no'"),
            ("CLIENT KILL SKIPME no ID", "ERR syntax error"),
            ("CLIENT KILL MAXAGE x", "ERR maxage is not an integer or out of range"),
        ] {
            assert_eq!(node.run(&mut session, line), format!("-{error}\r\n"));
        }
    }
}
