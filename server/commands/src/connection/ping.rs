//! PING and ECHO: <https://redis.io/docs/latest/commands/ping/>, <https://redis.io/docs/latest/commands/echo/>

use crate::tips;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::spec::InScripts;
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};

pub static PING: CommandSpec = CommandSpec {
    name: "ping",
    flags: Flags::FAST,
    usage: "[message]",
    summary: "Get PONG, or the message, back.",
    tips: Some(&[tips::ALL_SHARDS, tips::ALL_SUCCEED]),
    for_subscribers: true,
    in_scripts: InScripts::Answered(pong),
    handler: Handler::Connection(&OnConnection(ping)),
    ..CommandSpec::CONNECTION
};

pub static ECHO: CommandSpec = CommandSpec {
    name: "echo",
    arity: Arity::Exactly(2),
    flags: Flags::LOADING.union(Flags::STALE).union(Flags::FAST),
    usage: "message",
    summary: "Get the message back.",
    in_scripts: InScripts::Answered(|args, reply| {
        reply.bulk(&args[1]);
        Ok(())
    }),
    handler: Handler::Connection(&OnConnection(echo)),
    ..CommandSpec::CONNECTION
};

fn ping(context: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    if context.node.is_loading() {
        return Err(CommandError::text("LOADING Larder is loading the dataset in memory"));
    }
    if context.session.only_messages() && args.len() <= 2 {
        // It has to look like a message.
        reply.array_header(2);
        reply.bulk(b"pong");
        reply.bulk(args.get(1).unwrap_or_default());
        return Ok(Flow::Done);
    }
    pong(args, reply)?;
    Ok(Flow::Done)
}

fn pong(args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    match (args.len(), args.get(1)) {
        (1, _) => reply.simple("PONG"),
        (2, Some(message)) => reply.bulk(message),
        _ => return Err(CommandError::Arity("ping".into())),
    }
    Ok(())
}

fn echo(_: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    reply.bulk(&args[1]);
    Ok(Flow::Done)
}

#[cfg(test)]
mod tests {
    use crate::stub_node::StubNode;
    use larder_engine::client::PortKind;

    #[test]
    fn ping_and_echo_answer() {
        let node = StubNode::new();
        let mut session = node.connect(PortKind::Client);
        assert_eq!(node.run(&mut session, "PING"), "+PONG\r\n");
        assert_eq!(node.run(&mut session, "ping hi"), "$2\r\nhi\r\n");
        assert_eq!(node.run(&mut session, "ping a b"), "-ERR wrong number of arguments for 'ping' command\r\n");
        assert_eq!(node.run(&mut session, "ECHO hi"), "$2\r\nhi\r\n");
    }
}
