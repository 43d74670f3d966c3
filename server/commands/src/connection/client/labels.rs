//! CLIENT SETNAME, GETNAME, SETINFO and CAPA: what a client says about itself.

use super::{CLIENT_ROW, COMMON};
use crate::connection::arguments::is;
use crate::tips;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};

pub(super) static GETNAME: CommandSpec = CommandSpec {
    name: "getname",
    arity: Arity::Exactly(2),
    flags: COMMON,
    since: "2.6.9",
    summary: "Get the name that this connection has given itself.",
    handler: Handler::Connection(&OnConnection(get_name)),
    ..CLIENT_ROW
};

pub(super) static SETNAME: CommandSpec = CommandSpec {
    name: "setname",
    arity: Arity::Exactly(3),
    flags: COMMON,
    since: "2.6.9",
    usage: "connection-name",
    summary: "Give this connection a name, for CLIENT LIST.",
    beyond_maxclients: true,
    tips: Some(&[tips::ALL_NODES, tips::ALL_SUCCEED]),
    handler: Handler::Connection(&OnConnection(set_name)),
    ..CLIENT_ROW
};

pub(super) static SETINFO: CommandSpec = CommandSpec {
    name: "setinfo",
    arity: Arity::Exactly(4),
    flags: COMMON,
    since: "7.2.0",
    usage: "<LIB-NAME libname | LIB-VER libver>",
    summary: "Set the name and version of the client library, for CLIENT LIST.",
    beyond_maxclients: true,
    tips: Some(&[tips::ALL_NODES, tips::ALL_SUCCEED]),
    handler: Handler::Connection(&OnConnection(set_info)),
    ..CLIENT_ROW
};

pub(super) static CAPA: CommandSpec = CommandSpec {
    name: "capa",
    arity: Arity::AtLeast(3),
    flags: COMMON.union(Flags::ALLOW_BUSY),
    since: "8.0.0",
    usage: "capability ...",
    summary: "Declare what the client can handle.",
    differs: "From Valkey. `redirect` only adds `capa=r` to the line in CLIENT LIST: a node forwards commands, and never replies with REDIRECT.",
    beyond_maxclients: true,
    handler: Handler::Connection(&OnConnection(declare)),
    ..CLIENT_ROW
};

/// Unknown capabilities are ignored.
fn declare(context: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    context.session.client.labels.lock().follows_redirects |= args.from(2).iter().any(|word| is(word, "REDIRECT"));
    reply.ok();
    Ok(Flow::Done)
}

fn printable(label: &[u8]) -> bool {
    label.iter().all(|byte| (b'!'..=b'~').contains(byte))
}

/// Whether `name` may be a connection's name: it must not break the lines of CLIENT LIST.
pub(in crate::connection) fn check_name(name: &[u8]) -> Result<(), CommandError> {
    if printable(name) {
        return Ok(());
    }
    Err(CommandError::text("ERR Client names cannot contain spaces, newlines or special characters."))
}

fn get_name(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let labels = context.session.client.labels.lock();
    reply.bulk_or_null(Some(labels.name.as_slice()).filter(|name| !name.is_empty()));
    Ok(Flow::Done)
}

fn set_name(
    context: &mut ConnectionContext<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Flow, CommandError> {
    check_name(&args[2])?;
    context.session.client.labels.lock().name = args[2].to_vec();
    reply.ok();
    Ok(Flow::Done)
}

fn set_info(
    context: &mut ConnectionContext<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Flow, CommandError> {
    let (attribute, value) = (&args[2], &args[3]);
    let valid = |name: &str| {
        let error = format!("ERR {name} cannot contain spaces, newlines or special characters.");
        if printable(value) { Ok(value.to_vec()) } else { Err(CommandError::Other(error.into())) }
    };
    if is(attribute, "LIB-NAME") {
        context.session.client.labels.lock().library_name = valid("lib-name")?;
    } else if is(attribute, "LIB-VER") {
        context.session.client.labels.lock().library_version = valid("lib-ver")?;
    } else {
        return Err(CommandError::repeating(&[b"ERR Unrecognized option '", attribute, b"'"]));
    }
    reply.ok();
    Ok(Flow::Done)
}

#[cfg(test)]
mod tests {
    use crate::stub_node::StubNode;
    use larder_engine::client::PortKind;

    #[test]
    fn labels_are_kept_and_checked() {
        let node = StubNode::new();
        let mut session = node.connect(PortKind::Client);
        assert_eq!(node.run(&mut session, "CLIENT GETNAME"), "$-1\r\n");
        assert_eq!(node.run(&mut session, "CLIENT SETNAME me"), "+OK\r\n");
        assert_eq!(node.run(&mut session, "CLIENT GETNAME"), "$2\r\nme\r\n");
        let spaced = node.run_words(&mut session, &[b"CLIENT", b"SETNAME", b"a b"]).0;
        assert_eq!(spaced, "-ERR Client names cannot contain spaces, newlines or special characters.\r\n");
        assert_eq!(node.run(&mut session, "CLIENT SETINFO LIB-NAME redis-py(x_v1)"), "+OK\r\n");
        assert_eq!(node.run(&mut session, "CLIENT SETINFO lib-ver 1.2"), "+OK\r\n");
        assert_eq!(node.run(&mut session, "CLIENT SETINFO x y"), "-ERR Unrecognized option 'x'\r\n");
        let spaced = node.run_words(&mut session, &[b"CLIENT", b"SETINFO", b"LIB-VER", b"a\nb"]).0;
        assert_eq!(spaced, "-ERR lib-ver cannot contain spaces, newlines or special characters.\r\n");
        assert_eq!(node.run_words(&mut session, &[b"CLIENT", b"SETNAME", b""]).0, "+OK\r\n");
        assert_eq!(node.run(&mut session, "CLIENT GETNAME"), "$-1\r\n");
    }
}
