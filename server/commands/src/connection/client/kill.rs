//! CLIENT KILL: <https://redis.io/docs/latest/commands/client-kill/>

use super::super::arguments::is;
use super::line::{ClientType, client_type};
use super::{ADMIN, CLIENT_ROW, remote};
use larder_base::clock;
use larder_engine::acl::user::DEFAULT;
use larder_engine::bus::exchange::numbers;
use larder_engine::client::session::{Client, Clients};
use larder_engine::exec::number::integer;
use larder_engine::node::{ConnectionContext, Flow, NodePort};
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, ReplyBuffer};

pub(super) static KILL: CommandSpec = CommandSpec {
    name: "kill",
    arity: Arity::AtLeast(3),
    flags: ADMIN,
    since: "2.4.0",
    usage: "<ip:port | [ID client-id] [TYPE <NORMAL | MASTER | REPLICA | PUBSUB>] [USER username] [ADDR ip:port] [LADDR ip:port] [SKIPME <YES | NO>] [MAXAGE maxage]>",
    summary: "Close connections.",
    complexity: "O(N), N connections",
    differs: "On the client port it closes those of all nodes.",
    handler: Handler::Connection(kill),
    ..CLIENT_ROW
};

/// Selects the connections that match every filter that is set.
#[derive(Debug, Default)]
pub(super) struct Filter<'a> {
    number: Option<u64>,
    kind: Option<ClientType>,
    address: Option<&'a [u8]>,
    local_address: Option<&'a [u8]>,
    age_seconds_min: Option<u64>,
    user: Option<&'a [u8]>,
    skip_me: bool,
}

impl Filter<'_> {
    fn admits(&self, clients: &Clients, client: &Client, me: Option<u64>, now_boot_ms: u64) -> bool {
        self.number.is_none_or(|number| clients.number_of(client.id) == number)
            && self.kind.is_none_or(|kind| kind == ClientType::of(client))
            && self.address.is_none_or(|address| client.address.to_string().as_bytes() == address)
            && self.local_address.is_none_or(|address| client.local_address.to_string().as_bytes() == address)
            && self.age_seconds_min.is_none_or(|age| client.age_ms(now_boot_ms) / 1000 >= age)
            && self.user.is_none_or(|name| client.user().as_ref().map_or(DEFAULT, |user| &user.name) == name)
            && !(self.skip_me && me == Some(client.id))
    }
}

pub(super) fn parse<'a>(node: &dyn NodePort, args: Args<'a>) -> Result<Filter<'a>, CommandError> {
    if args.len() == 3 {
        return Ok(Filter { address: args.get(2), ..Filter::default() });
    }
    let mut filter = Filter { skip_me: true, ..Filter::default() };
    let mut at = 2;
    while let Some(option) = args.get(at) {
        let value = args.get(at + 1).ok_or(CommandError::Syntax)?;
        at += 2;
        if is(option, "ID") {
            let id = integer(value).ok().filter(|id| *id > 0);
            filter.number = Some(id.ok_or(CommandError::text("ERR client-id should be greater than 0"))? as u64);
        } else if is(option, "MAXAGE") {
            let age = integer(value).map_err(|_| CommandError::text("ERR maxage is not an integer or out of range"))?;
            if age <= 0 {
                return Err(CommandError::text("ERR maxage should be greater than 0"));
            }
            filter.age_seconds_min = Some(age as u64);
        } else if is(option, "TYPE") {
            filter.kind = Some(client_type(value)?);
        } else if is(option, "ADDR") {
            filter.address = Some(value);
        } else if is(option, "LADDR") {
            filter.local_address = Some(value);
        } else if is(option, "USER") {
            if value != DEFAULT && node.clients().access.find(value).is_none() {
                return Err(CommandError::repeating(&[b"ERR No such user '", value, b"'"]));
            }
            filter.user = Some(value);
        } else if is(option, "SKIPME") {
            filter.skip_me = match value {
                word if is(word, "YES") => true,
                word if is(word, "NO") => false,
                _ => return Err(CommandError::Syntax),
            };
        } else {
            return Err(CommandError::Syntax);
        }
    }
    Ok(filter)
}

/// Closes the connections of this node that match. Returns how many there are, and whether `me` is one of them, which
/// closes only after the reply.
pub(super) fn close(node: &dyn NodePort, filter: &Filter<'_>, me: Option<u64>) -> (u64, bool) {
    let (clients, now_boot_ms) = (node.clients(), clock::boot_ms());
    let (mut closed, mut closes_me) = (0, false);
    for client in clients.list() {
        if filter.admits(clients, &client, me, now_boot_ms) {
            closed += 1;
            match me == Some(client.id) {
                true => closes_me = true,
                false => client.kill(),
            }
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
    use larder_engine::client::session::PortKind;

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
