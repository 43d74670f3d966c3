//! CONFIG: <https://redis.io/docs/latest/commands/config/>

mod set;

use super::{SERVER, acl};
use crate::{help, tips};
use futures::FutureExt;
use larder_base::topology::Topology;
use larder_config::SETTINGS;
use larder_engine::client::PortKind;
use larder_engine::flow::Flow;
use larder_engine::glob::Glob;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::{CommandError, CommandSpec, Family, Handler};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};
use std::sync::Arc;

const ADMIN: Flags = Flags::ADMIN.union(Flags::NOSCRIPT).union(Flags::LOADING).union(Flags::STALE);

/// The setting by which a backup script finds the file to copy.
const CHECKPOINT_NAME: &str = "dbfilename";
const PARTIAL_CHECKPOINT: &str = "ERR this node saves only a part of the cluster's keys, so a copy of its file is no \
    backup: use `larder backup`, or redis-cli --rdb";

pub static CONFIG: CommandSpec = CommandSpec {
    name: "config",
    arity: Arity::AtLeast(2),
    since: "2.0.0",
    summary: "Read and change settings.",
    handler: Handler::Container(&[&GET, &HELP, &RESETSTAT, &REWRITE, &SET]),
    ..SERVER
};

static GET: CommandSpec = CommandSpec {
    name: "get",
    arity: Arity::AtLeast(3),
    flags: ADMIN,
    since: "2.0.0",
    usage: "parameter ...",
    summary: "Get settings by name or pattern.",
    complexity: "O(N), N settings",
    differs: "Redis's settings that apply here, and Larder's own. Asking for `dbfilename` fails at a node that saves only a part of the keys.",
    handler: Handler::Connection(&OnConnection(get)),
    ..SERVER
};

static SET: CommandSpec = CommandSpec {
    name: "set",
    arity: Arity::AtLeast(4),
    flags: ADMIN,
    since: "2.0.0",
    usage: "<parameter value> ...",
    summary: "Change settings, all of them or none.",
    complexity: "O(N), N settings",
    differs: "Cluster-wide settings change on all nodes, and outlast restarts. `maxmemory-policy` has allkeys-auto, allkeys-gdsf and volatile-gdsf besides Redis's.",
    tips: Some(&[tips::ALL_NODES, tips::ALL_SUCCEED]),
    secrets: Some(|args, at| at > 2 && !at.is_multiple_of(2) && is_secret(&args[at - 1])),
    handler: Handler::Connection(&OnConnection(set::set)),
    ..SERVER
};

static RESETSTAT: CommandSpec = CommandSpec {
    name: "resetstat",
    arity: Arity::Exactly(2),
    flags: ADMIN,
    since: "2.0.0",
    summary: "Set the counters of INFO to zero.",
    tips: Some(&[tips::ALL_NODES, tips::ALL_SUCCEED]),
    handler: Handler::Connection(&OnConnection(reset_stat)),
    ..SERVER
};

static REWRITE: CommandSpec = CommandSpec {
    name: "rewrite",
    arity: Arity::Exactly(2),
    flags: ADMIN,
    since: "2.8.0",
    summary: "Write changed settings to the configuration file.",
    differs: "Only the file of the node that is asked, which may also be TOML. Comments are kept.",
    tips: Some(&[tips::ALL_NODES, tips::ALL_SUCCEED]),
    handler: Handler::Connection(&OnConnection(rewrite)),
    ..SERVER
};

static HELP: CommandSpec = help::row(Family::Server, "5.0.0");

/// Whether the value of this setting is a secret.
fn is_secret(name: &[u8]) -> bool {
    std::str::from_utf8(name).ok().and_then(larder_config::find).is_some_and(|(_, setting)| setting.is_secret)
}

fn get(context: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let patterns = args.from(2);
    // Names are case-insensitive, and in lower case in the table.
    let lowercase: Vec<Vec<u8>> = patterns.iter().map(<[u8]>::to_ascii_lowercase).collect();
    let globs: Vec<Glob<'_>> = lowercase.iter().map(|pattern| Glob::new(pattern)).collect();
    // A name that is given literally, not by a pattern, is returned in the client's spelling.
    let shown = |name: &'static str| {
        let at = globs.iter().position(|glob| glob.matches(name.as_bytes()))?;
        Some(if lowercase[at] == name.as_bytes() { &patterns[at] } else { name.as_bytes() })
    };
    let found = SETTINGS.iter().enumerate().flat_map(|(index, setting)| {
        let names = setting.names().filter_map(&shown);
        names.map(move |shown| (index, setting, shown))
    });
    let mut found: Vec<_> = found.filter(|(index, ..)| !context.node.settings().is_hidden(*index)).collect();
    if let Some(at) = found.iter().position(|(_, setting, _)| setting.name == CHECKPOINT_NAME)
        && !saves_all_keys(&context.node.topology())
    {
        // Tools that list settings by a pattern must go on working.
        if lowercase.iter().any(|pattern| pattern == CHECKPOINT_NAME.as_bytes()) {
            return Err(CommandError::text(PARTIAL_CHECKPOINT));
        }
        found.remove(at);
    }
    reply.map_header(found.len());
    for (index, setting, shown) in found {
        reply.bulk(shown);
        let value = match (setting.name, context.session.port) {
            // The only setting that depends on the connection's port, like INFO's redis_mode.
            ("cluster-enabled", PortKind::Cluster | PortKind::Replica) => "yes".to_string(),
            _ => context.node.settings().at(index),
        };
        reply.bulk(value.as_bytes());
    }
    Ok(Flow::Done)
}

/// Whether the checkpoint of this node has every partition.
fn saves_all_keys(topology: &Topology) -> bool {
    topology.owners.iter().all(|owners| owners.replicas.contains(&topology.me))
}

fn reset_stat(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    context.node.stats().reset();
    reply.ok();
    Ok(Flow::Done)
}

fn rewrite(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    if context.node.settings().file().is_none() {
        return Err(CommandError::text("ERR The server is running without a config file"));
    }
    let node = Arc::clone(context.node);
    let version = reply.version();
    // The file is synced to disk, for which the event loop must not wait.
    let written = async move {
        let writer = Arc::clone(&node);
        let written = tokio::task::spawn_blocking(move || writer.settings().rewrite()).await;
        // The next start must not take the new file for an edit.
        futures::join!(node.configuration_rewritten(), acl::password::rewritten(&node));
        let mut reply = ReplyBuffer::new(version);
        match written {
            Ok(Ok(())) => reply.ok(),
            Ok(Err(error)) => reply.error(&format!("ERR Rewriting config file: {error}")),
            Err(_) => reply.error("ERR Rewriting config file: the node is stopping"),
        }
        reply.take()
    };
    Ok(Flow::Wait(written.boxed()))
}

#[cfg(test)]
mod tests {
    use crate::stub_node::StubNode;
    use larder_engine::client::PortKind;

    #[test]
    fn settings_are_read_by_pattern_and_set_together() {
        let node = StubNode::new();
        let mut session = node.connect(PortKind::Client);
        assert_eq!(node.run(&mut session, "CONFIG GET save"), "*2\r\n$4\r\nsave\r\n$23\r\n3600 1 300 100 60 10000\r\n");
        assert_eq!(node.run(&mut session, "CONFIG GET nothing*"), "*0\r\n");
        for (pattern, names) in [("hash-max-ziplist-value", 1), ("zset-max-*-value", 2), ("set-max-*", 3)] {
            let found = node.run(&mut session, &format!("CONFIG GET {pattern}"));
            assert!(found.starts_with(&format!("*{}\r\n", 2 * names)), "{found}");
        }
        let both = node.run(&mut session, "CONFIG GET maxmemor* timeou?");
        assert!(both.starts_with("*16\r\n") && both.contains("$10\r\nnoeviction"), "{both}");
        assert_eq!(node.run(&mut session, "CONFIG SET maxmemory 1mb timeout 5"), "+OK\r\n");
        assert!(node.run(&mut session, "CONFIG GET maxmemory").contains("1048576"));
        let (refused, _) = node.run_words(&mut session, &[b"CONFIG", b"SET", b"requirepass", b"caf\xe9"]);
        assert!(refused.starts_with("-ERR CONFIG SET failed") && refused.contains("UTF-8"), "{refused}");
        assert!(node.run(&mut session, "CONFIG GET requirepass").ends_with("$0\r\n\r\n"));
        let errors = [
            ("CONFIG SET x 1", "Unknown option or number of arguments for CONFIG SET - 'x'"),
            ("CONFIG SET timeout 1 x", "syntax error"),
            (
                "CONFIG SET timeout x",
                "CONFIG SET failed (possibly related to argument 'timeout') - argument couldn't be parsed into an integer",
            ),
            (
                "CONFIG SET port 1",
                "CONFIG SET failed (possibly related to argument 'port') - can't set immutable config",
            ),
            (
                "CONFIG SET timeout 1 timeout 2",
                "CONFIG SET failed (possibly related to argument 'timeout') - duplicate parameter",
            ),
            (
                "CONFIG SET maxmemory lots",
                "CONFIG SET failed (possibly related to argument 'maxmemory') - argument must be a memory value",
            ),
            (
                "CONFIG SET protected-mode maybe",
                "CONFIG SET failed (possibly related to argument 'protected-mode') - argument must be 'yes' or 'no'",
            ),
            ("CONFIG REWRITE", "The server is running without a config file"),
        ];
        for (line, error) in errors {
            assert_eq!(node.run(&mut session, line), format!("-ERR {error}\r\n"));
        }
        let mut session = node.connect(PortKind::Cluster);
        assert!(node.run(&mut session, "CONFIG GET cluster-enabled").contains("yes"));
    }
}
