//! CLIENT INFO and CLIENT LIST: one line for each connection.

use super::filter::{self, Filter, Purpose};
use super::{ADMIN, CLIENT_ROW, COMMON, remote};
use crate::connection::arguments::is;
use crate::tips;
use bytes::Bytes;
use larder_engine::client::Client;
use larder_engine::exec::number::integer;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, NodePort, OnConnection};
use larder_engine::services::client_line::write_line;
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, ReplyBuffer};

pub(super) static INFO: CommandSpec = CommandSpec {
    name: "info",
    arity: Arity::Exactly(2),
    flags: COMMON,
    since: "6.2.0",
    summary: "Describe this connection, in the format of CLIENT LIST.",
    tips: Some(&[tips::VARIES]),
    handler: Handler::Connection(&OnConnection(info)),
    ..CLIENT_ROW
};

pub(super) static LIST: CommandSpec = CommandSpec {
    name: "list",
    arity: Arity::AtLeast(2),
    flags: ADMIN,
    since: "2.4.0",
    usage: "[ID client-id ...] [TYPE <NORMAL | MASTER | PRIMARY | REPLICA | PUBSUB>] [USER username] [ADDR ip:port] [LADDR ip:port] [SKIPME <YES | NO>] [MAXAGE maxage] [IDLE seconds] [NAME name] [FLAGS flags] [LIB-NAME libname] [LIB-VER libver] [DB db] [CAPA capabilities] [IP ip] [NOT-ID client-id ...] [NOT-TYPE type] [NOT-USER username] [NOT-ADDR ip:port] [NOT-LADDR ip:port] [NOT-NAME name] [NOT-FLAGS flags] [NOT-LIB-NAME libname] [NOT-LIB-VER libver] [NOT-DB db] [NOT-CAPA capabilities] [NOT-IP ip]",
    summary: "Describe the connections, one per line.",
    complexity: "O(N), N connections",
    differs: "On the client port it lists those of all nodes. It has the filters of Valkey. Fields that do not apply are -1 (`fd`) or 0.",
    tips: Some(&[tips::VARIES]),
    handler: Handler::Connection(&OnConnection(list)),
    ..CLIENT_ROW
};

fn info(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let mut line = String::new();
    write_line(&mut line, context.node.clients(), &context.session.client);
    reply.verbatim(line.as_bytes());
    Ok(Flow::Done)
}

fn list(context: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let here = lines(&**context.node, args, Some(context.session.client.id))?;
    Ok(remote::ask(context, args, reply, move |others, reply| {
        let mut nodes = vec![here.into()];
        nodes.extend(others);
        // Ordered by node number.
        nodes.sort_by_key(|lines: &Bytes| number_in(lines));
        reply.verbatim(&nodes.concat());
    }))
}

/// The number of the first client in these lines.
fn number_in(lines: &[u8]) -> u64 {
    let digits = lines.strip_prefix(b"id=").unwrap_or_default().iter().take_while(|byte| byte.is_ascii_digit());
    digits.fold(0, |number, digit| number * 10 + u64::from(digit - b'0'))
}

/// The lines of the clients of this node that CLIENT LIST asks for. `me` is the id of the one that asks, if it is here.
pub(super) fn lines(node: &dyn NodePort, args: Args<'_>, me: Option<u64>) -> Result<String, CommandError> {
    let clients = if args.len() > 3 && is(&args[2], "ID") && !args.from(3).iter().any(filter::is_name) {
        // Redis's form, which keeps the order of the ids.
        let mut clients = Vec::new();
        for id in args.from(3).iter() {
            let id = integer(id).map_err(|_| CommandError::text("ERR Invalid client ID"))?;
            clients.extend(u64::try_from(id).ok().and_then(|number| node.clients().numbered(number)));
        }
        clients
    } else {
        Filter::parse(node, args.from(2), Purpose::List)?.select(node.clients(), me)
    };
    let mut lines = String::with_capacity(clients.len() * 320);
    for client in clients {
        write_line(&mut lines, node.clients(), &client);
    }
    Ok(lines)
}

/// Redis's classes of clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClientType {
    Normal,
    /// Has a pub/sub subscription.
    PubSub,
    /// Links of replication, which never are on the client ports.
    Replication,
}

impl ClientType {
    pub fn of(client: &Client) -> Self {
        if client.is_subscribed() { Self::PubSub } else { Self::Normal }
    }
}

pub(super) fn client_type(word: &[u8]) -> Result<ClientType, CommandError> {
    if is(word, "NORMAL") {
        return Ok(ClientType::Normal);
    }
    if is(word, "PUBSUB") {
        return Ok(ClientType::PubSub);
    }
    if ["MASTER", "PRIMARY", "SLAVE", "REPLICA"].iter().any(|other| is(word, other)) {
        return Ok(ClientType::Replication);
    }
    Err(CommandError::repeating(&[b"ERR Unknown client type '", word, b"'"]))
}

#[cfg(test)]
mod tests {
    use crate::stub_node::StubNode;
    use larder_engine::client::PortKind;

    #[test]
    fn lines_carry_redis_fields() {
        let node = StubNode::new();
        let mut session = node.connect(PortKind::Client);
        let _other = node.connect(PortKind::Client);
        let info = node.run(&mut session, "CLIENT INFO");
        let fields = "id addr laddr fd name age idle flags db sub psub ssub multi watch qbuf qbuf-free argv-mem \
                      multi-mem rbs rbp obl oll omem tot-mem events cmd user redir resp lib-name lib-ver";
        let names: Vec<_> = info.lines().nth(1).unwrap().split(' ').map(|f| f.split('=').next().unwrap()).collect();
        assert_eq!(names.join(" "), fields);
        assert_eq!(node.run(&mut session, "CLIENT LIST").matches("id=").count(), 2);
        assert_eq!(node.run(&mut session, "CLIENT LIST ID 2 9").matches("laddr=").count(), 1);
        assert_eq!(node.run(&mut session, "CLIENT LIST TYPE pubsub"), "$0\r\n\r\n");
        assert_eq!(node.run(&mut session, "CLIENT LIST TYPE x"), "-ERR Unknown client type 'x'\r\n");
        assert_eq!(node.run(&mut session, "CLIENT LIST ID x"), "-ERR Invalid client ID\r\n");
        assert_eq!(node.run(&mut session, "CLIENT LIST x"), "-ERR syntax error\r\n");
        node.run(&mut session, "HELLO 3");
        assert!(node.run(&mut session, "CLIENT INFO").starts_with('='));
    }
}
