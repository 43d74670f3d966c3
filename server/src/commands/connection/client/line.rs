//! CLIENT INFO and CLIENT LIST: one line for each connection.

use super::super::arguments::{integer, is, text};
use super::{ADMIN, CLIENT_ROW, COMMON, elsewhere};
use crate::clock;
use crate::commands::access::user::DEFAULT;
use crate::commands::client_memory::ClientMemoryKind;
use crate::commands::port::{ConnectionContext, Flow, NodePort};
use crate::commands::pubsub::inbox::Inbox;
use crate::commands::session::{Client, Clients};
use crate::commands::tracking::Mode;
use crate::commands::{CommandError, CommandSpec, Handler, tips};
use bytes::Bytes;
use larder_protocol::{Args, Arity, ReplyBuffer};
use std::sync::atomic::Ordering::Relaxed;

pub(super) static INFO: CommandSpec = CommandSpec {
    name: "info",
    arity: Arity::Exactly(2),
    flags: COMMON,
    since: "6.2.0",
    summary: "Describe this connection, in the format of CLIENT LIST.",
    tips: Some(&[tips::VARIES]),
    handler: Handler::Connection(info),
    ..CLIENT_ROW
};

pub(super) static LIST: CommandSpec = CommandSpec {
    name: "list",
    arity: Arity::AtLeast(2),
    flags: ADMIN,
    since: "2.4.0",
    usage: "[TYPE <NORMAL | MASTER | REPLICA | PUBSUB>] [ID client-id ...]",
    summary: "Describe the connections, one per line.",
    complexity: "O(N), N connections",
    differs: "On the client port it lists those of all nodes. Fields that do not apply are -1 (`fd`) or 0.",
    tips: Some(&[tips::VARIES]),
    handler: Handler::Connection(list),
    ..CLIENT_ROW
};

fn info(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let mut line = String::new();
    write_line(&mut line, context.node.clients(), &context.session.client, context.session.readonly);
    reply.verbatim(line.as_bytes());
    Ok(Flow::Done)
}

fn list(context: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let here = lines(&**context.node, args, context.session.readonly.then_some(context.session.client.id))?;
    Ok(elsewhere::ask(context, args, reply, move |others, reply| {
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

/// The lines of the clients of this node that CLIENT LIST asks for. `readonly` is the id of one that has sent READONLY.
pub(super) fn lines(node: &dyn NodePort, args: Args<'_>, readonly: Option<u64>) -> Result<String, CommandError> {
    let clients = match (args.len(), args.get(2)) {
        (2, _) => node.clients().list(),
        (4, Some(word)) if is(word, "TYPE") => {
            let wanted = client_type(&args[3])?;
            let mut clients = node.clients().list();
            clients.retain(|client| ClientType::of(client) == wanted);
            clients
        }
        (4.., Some(word)) if is(word, "ID") => {
            let mut clients = Vec::new();
            for id in args.from(3).iter() {
                let id = integer(id).map_err(|_| CommandError::text("ERR Invalid client ID"))?;
                clients.extend(u64::try_from(id).ok().and_then(|number| node.clients().numbered(number)));
            }
            clients
        }
        _ => return Err(CommandError::Syntax),
    };
    let mut lines = String::with_capacity(clients.len() * 320);
    for client in clients {
        write_line(&mut lines, node.clients(), &client, readonly == Some(client.id));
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
    if ["MASTER", "SLAVE", "REPLICA"].iter().any(|other| is(word, other)) {
        return Ok(ClientType::Replication);
    }
    Err(CommandError::repeating(&[b"ERR Unknown client type '", word, b"'"]))
}

/// The line of a client, as CLIENT INFO has it.
pub fn describe(clients: &Clients, client: &Client) -> String {
    let mut line = String::new();
    write_line(&mut line, clients, client, false);
    line.truncate(line.trim_end().len());
    line
}

/// Redis's line for one client. Parsers expect every field; what Larder does not have (descriptors by number, buffers
/// apart from input and output) is -1 or 0.
fn write_line(out: &mut String, clients: &Clients, client: &Client, readonly: bool) {
    use std::fmt::Write;
    let tracked = clients.tracking.options(client);
    let by_prefix = tracked.as_ref().is_some_and(|(options, _)| matches!(options.mode, Mode::Prefixes(_)));
    let redirect = tracked.as_ref().map_or(-1, |(options, _)| options.redirect.unwrap_or(0) as i64);
    let now_boot_ms = clock::boot_ms();
    let labels = client.labels.lock().clone();
    let multi = client.multi.load(Relaxed);
    let mut flags = String::new();
    for (set, flag) in [
        (client.is_subscribed(), 'P'),
        (multi > 0, 'x'),
        (client.is_blocked(), 'b'),
        (readonly, 'r'),
        (client.no_evict.load(Relaxed), 'e'),
        (client.no_touch.load(Relaxed), 'T'),
        (client.is_killed(), 'A'),
        (clients.monitors.has(client), 'O'),
        (tracked.is_some(), 't'),
        (tracked.as_ref().is_some_and(|(_, is_broken)| *is_broken), 'R'),
        (by_prefix, 'B'),
    ] {
        if set {
            flags.push(flag);
        }
    }
    if flags.is_empty() {
        flags.push('N');
    }
    let [query, queued] = [ClientMemoryKind::Query, ClientMemoryKind::Queued].map(|holding| client.memory.get(holding));
    let (output, messages) = (client.waiting_bytes(), client.inbox().map_or(0, Inbox::len));
    let [channels, patterns, shard_channels] = client.inbox().map_or([0; 3], Inbox::counts);
    let _ = writeln!(
        out,
        "id={} addr={} laddr={} fd=-1 name={} age={} idle={} flags={flags} db={} sub={channels} psub={patterns} ssub={shard_channels} multi={} watch={} \
         qbuf={query} qbuf-free=0 argv-mem=0 multi-mem={queued} rbs=0 rbp=0 obl=0 oll={} omem={output} tot-mem={} \
         events={} cmd={} user={} redir={redirect} resp={} lib-name={} lib-ver={}",
        clients.number_of(client.id),
        client.address,
        client.local_address,
        text(&labels.name),
        client.age_ms(now_boot_ms) / 1000,
        client.idle_ms(now_boot_ms) / 1000,
        client.database.load(Relaxed),
        multi as i64 - 1,
        client.watching.load(Relaxed),
        client.memory.reply_chunks() + messages as u64,
        query + queued + output + size_of::<Client>() as u64,
        if output > 0 { "rw" } else { "r" },
        if labels.last_command.is_empty() { "NULL" } else { labels.last_command },
        text(client.user().as_ref().map_or(DEFAULT, |user| &user.name)),
        client.resp.load(Relaxed),
        text(&labels.library_name),
        text(&labels.library_version),
    );
}

#[cfg(test)]
mod tests {
    use crate::commands::port_stub::StubNode;
    use crate::commands::session::PortKind;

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
