//! SCRIPT: <https://redis.io/docs/latest/commands/script-load/>

use super::{BASE, eval};
use crate::{help, tips};
use futures::FutureExt;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::scripting::propagation;
use larder_engine::{CommandError, CommandSpec, Family, Handler};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};
use std::sync::Arc;

pub static SCRIPT: CommandSpec = CommandSpec {
    name: "script",
    arity: Arity::AtLeast(2),
    summary: "Manage the script cache.",
    complexity: "Depends on the subcommand",
    handler: Handler::Container(&[
        &DEBUG,
        &EXISTS,
        &FLUSH,
        &help::row(Family::Scripting, "5.0.0"),
        &KILL,
        &LOAD,
        &SHOW,
    ]),
    ..BASE
};

static DEBUG: CommandSpec = CommandSpec {
    name: "debug",
    arity: Arity::Exactly(3),
    flags: Flags::NOSCRIPT,
    since: "3.2.0",
    usage: "<YES | SYNC | NO>",
    summary: "Debug scripts.",
    differs: "There is no debugger: only NO is accepted.",
    handler: Handler::Connection(&OnConnection(debug)),
    ..BASE
};

static EXISTS: CommandSpec = CommandSpec {
    name: "exists",
    arity: Arity::AtLeast(3),
    flags: Flags::NOSCRIPT,
    usage: "sha1 [sha1 ...]",
    summary: "Check by their digests which scripts are cached.",
    complexity: "O(N), N digests",
    tips: Some(&[tips::ALL_SHARDS, "response_policy:agg_logical_and"]),
    handler: Handler::Connection(&OnConnection(exists)),
    ..BASE
};

static FLUSH: CommandSpec = CommandSpec {
    name: "flush",
    arity: Arity::AtLeast(2),
    flags: Flags::NOSCRIPT,
    usage: "[ASYNC | SYNC]",
    summary: "Empty the script cache on all nodes.",
    complexity: "O(N), N scripts",
    tips: Some(&["request_policy:all_nodes", tips::ALL_SUCCEED]),
    handler: Handler::Connection(&OnConnection(flush)),
    ..BASE
};

static KILL: CommandSpec = CommandSpec {
    name: "kill",
    arity: Arity::Exactly(2),
    flags: Flags::NOSCRIPT.union(Flags::ALLOW_BUSY),
    summary: "Stop a script that takes long and has changed nothing, on whichever node it runs.",
    tips: Some(&[tips::ALL_SHARDS, "response_policy:one_succeeded"]),
    handler: Handler::Connection(&OnConnection(kill)),
    ..BASE
};

static LOAD: CommandSpec = CommandSpec {
    name: "load",
    arity: Arity::Exactly(3),
    flags: Flags::NOSCRIPT.union(Flags::STALE),
    usage: "script",
    summary: "Load a script into the script cache of all nodes, and get its digest.",
    complexity: "O(N), N bytes",
    tips: Some(&["request_policy:all_nodes", tips::ALL_SUCCEED]),
    handler: Handler::Connection(&OnConnection(load)),
    ..BASE
};

static SHOW: CommandSpec = CommandSpec {
    name: "show",
    arity: Arity::Exactly(3),
    flags: Flags::NOSCRIPT.union(Flags::STALE),
    since: "8.0.0",
    usage: "sha1",
    summary: "Get the text of a cached script.",
    differs: "From Valkey.",
    handler: Handler::Connection(&OnConnection(show)),
    ..BASE
};

fn debug(_: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let is = |word: &[u8]| args[2].eq_ignore_ascii_case(word);
    if is(b"no") {
        reply.ok();
        return Ok(Flow::Done);
    }
    Err(CommandError::text(match is(b"yes") || is(b"sync") {
        true => "ERR there is no debugger for scripts",
        false => "ERR Use SCRIPT DEBUG YES/SYNC/NO",
    }))
}

fn exists(context: &mut ConnectionContext<'_>, args: Args<'_>, _: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let node = Arc::clone(context.node);
    let digests: Vec<Vec<u8>> = args.from(2).iter().map(<[u8]>::to_vec).collect();
    Ok(Flow::Wait(Box::pin(async move {
        let mut reply = ReplyBuffer::default();
        reply.array_header(digests.len());
        for digest in digests {
            reply.integer(i64::from(propagation::find(&node, &digest).await.is_some()));
        }
        reply.take()
    })))
}

fn show(context: &mut ConnectionContext<'_>, args: Args<'_>, _: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let (node, digest) = (Arc::clone(context.node), args[2].to_vec());
    Ok(Flow::Wait(Box::pin(async move {
        let mut reply = ReplyBuffer::default();
        match propagation::find(&node, &digest).await {
            Some(script) => reply.bulk(script.text()),
            None => reply.error("NOSCRIPT No matching script."),
        }
        reply.take()
    })))
}

fn ok() -> bytes::Bytes {
    bytes::Bytes::from_static(b"+OK\r\n")
}

fn flush(context: &mut ConnectionContext<'_>, args: Args<'_>, _: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let known = |word: &[u8]| word.eq_ignore_ascii_case(b"async") || word.eq_ignore_ascii_case(b"sync");
    if args.len() > 3 || args.get(2).is_some_and(|word| !known(word)) {
        return Err(CommandError::text("ERR SCRIPT FLUSH only support SYNC|ASYNC option"));
    }
    context.node.clients().scripts.flush();
    let node = Arc::clone(context.node);
    Ok(Flow::Wait(Box::pin(async move { propagation::flush(&node).map(|()| ok()).await })))
}

fn kill(context: &mut ConnectionContext<'_>, _: Args<'_>, _: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let node = Arc::clone(context.node);
    Ok(Flow::Wait(Box::pin(async move { propagation::kill(&node, false).await.reply(false) })))
}

fn load(context: &mut ConnectionContext<'_>, args: Args<'_>, _: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let script = eval::learn(&context.node.clients().scripts, &args[2], true)?;
    // The other nodes have the script before the client gets its digest.
    let replies = context.node.ask_other_nodes(&propagation::add_request(&script));
    Ok(Flow::Wait(Box::pin(async move {
        if let Some(replies) = replies {
            replies.await;
        }
        let mut reply = ReplyBuffer::default();
        reply.bulk(&script.digest);
        reply.take()
    })))
}

#[cfg(test)]
mod tests {
    use crate::stub_node::StubNode;
    use larder_engine::client::PortKind;

    #[test]
    fn a_cached_script_is_shown() {
        let node = StubNode::new();
        let mut session = node.connect(PortKind::Client);
        let show = "SCRIPT SHOW E0E1F9FABFC9D4800C877A703B823AC0578FF8DB";
        assert_eq!(node.run(&mut session, show), "-NOSCRIPT No matching script.\r\n");
        node.run_words(&mut session, &[b"SCRIPT", b"LOAD", b"return 1"]);
        assert_eq!(node.run(&mut session, show), "$8\r\nreturn 1\r\n");
    }
}
