//! COMMAND DOCS.

use super::{BASE, enabled, find};
use crate::tips;
use crate::usage::{self, Argument, Kind};
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::spec::{key_runs, table};
use larder_engine::{CommandError, CommandSpec, Deprecated, Family, Handler};
use larder_protocol::{Args, Arity, KeySpec, ReplyBuffer};

pub(super) static DOCS: CommandSpec = CommandSpec {
    name: "docs",
    arity: Arity::AtLeast(2),
    since: "7.0.0",
    usage: "[command-name ...]",
    summary: "Get the documentation of commands and their arguments.",
    complexity: "O(N), N commands",
    categories: &["@connection"],
    tips: Some(&[tips::UNORDERED]),
    handler: Handler::Connection(&OnConnection(docs)),
    ..BASE
};

fn docs(_: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let wanted: Vec<(&str, &'static CommandSpec)> = match args.len() {
        2 => enabled().iter().map(|entry| (entry.name, entry.spec)).collect(),
        _ => args.from(2).iter().filter_map(find).collect(),
    };
    reply.map_header(wanted.len());
    for (name, spec) in wanted {
        document(name, spec, reply);
    }
    Ok(Flow::Done)
}

fn document(name: &str, spec: &'static CommandSpec, reply: &mut ReplyBuffer) {
    let subcommands: Vec<_> = table::subcommands(spec).filter(|sub| !sub.name.is_empty()).collect();
    let arguments = usage::parse(spec.usage);
    let is_internal = matches!(name, "pfdebug" | "pfselftest" | "restore-asking");
    let flag = if is_internal { Some("syscmd") } else { spec.deprecated.as_ref().map(|_| "deprecated") };
    let fields = 4
        + usize::from(flag.is_some())
        + 2 * usize::from(spec.deprecated.is_some())
        + usize::from(!arguments.is_empty())
        + usize::from(!subcommands.is_empty());
    reply.bulk(name.as_bytes());
    reply.map_header(fields);
    // It works on a key, as RESTORE does, but Redis lists it in the `server` group.
    let group = if name == "restore-asking" { Family::Server } else { spec.family };
    text(reply, "summary", spec.summary);
    text(reply, "since", spec.since);
    text(reply, "group", group.wire());
    text(reply, "complexity", spec.complexity);
    if let Some(flag) = flag {
        flags(reply, "doc_flags", &[flag]);
    }
    if let Some(Deprecated { since, replaced_by }) = &spec.deprecated {
        text(reply, "deprecated_since", since);
        text(reply, "replaced_by", replaced_by);
    }
    if !arguments.is_empty() {
        reply.bulk(b"arguments");
        // Both words that a key may follow have a specification of their own.
        let runs = match spec.keys {
            KeySpec::WithStore { words, .. } => 1 + words.len(),
            _ => key_runs::runs(spec).len(),
        };
        describe(&arguments, &mut 0, runs, reply);
    }
    if !subcommands.is_empty() {
        reply.bulk(b"subcommands");
        reply.map_header(subcommands.len());
        for sub in subcommands {
            document(&format!("{name}|{}", sub.name), sub, reply);
        }
    }
}

/// Writes the argument descriptions from which clients build hints. `keys` is the number of preceding keys and the
/// number of key runs.
fn describe(arguments: &[Argument], key: &mut usize, runs: usize, reply: &mut ReplyBuffer) {
    reply.array_header(arguments.len());
    for argument in arguments {
        let given = [
            (argument.optional, "optional"),
            (argument.repeated, "multiple"),
            (argument.repeats_token, "multiple_token"),
        ];
        let given: Vec<&str> = given.into_iter().filter(|(is, _)| *is).map(|(_, flag)| flag).collect();
        let parts = match &argument.kind {
            Kind::OneOf(parts) | Kind::Block(parts) => Some(parts),
            Kind::Value(_) | Kind::Word => None,
        };
        let (name, shows) = (argument.name(), matches!(argument.kind, Kind::Value(_)));
        let is_key = argument.type_name() == "key" && runs > 0;
        let fields = 2 + [shows, is_key, argument.token.is_some(), !given.is_empty(), parts.is_some()]
            .into_iter()
            .filter(|is| *is)
            .count();
        reply.map_header(fields);
        text(reply, "name", &name);
        text(reply, "type", argument.type_name());
        if shows {
            text(reply, "display_text", &name);
        }
        if is_key {
            reply.bulk(b"key_spec_index");
            reply.integer((*key).min(runs - 1) as i64);
            *key += 1;
        }
        if let Some(token) = argument.token {
            text(reply, "token", token.trim_matches('"'));
        }
        if !given.is_empty() {
            flags(reply, "flags", &given);
        }
        if let Some(parts) = parts {
            reply.bulk(b"arguments");
            describe(parts, &mut *key, runs, reply);
        }
    }
}

fn text(reply: &mut ReplyBuffer, field: &str, value: &str) {
    reply.bulk(field.as_bytes());
    reply.bulk(value.as_bytes());
}

fn flags(reply: &mut ReplyBuffer, field: &str, flags: &[&str]) {
    reply.bulk(field.as_bytes());
    reply.set_header(flags.len());
    flags.iter().for_each(|flag| reply.simple(flag));
}

#[cfg(test)]
mod tests {
    use crate::stub_node::StubNode;
    use larder_engine::client::PortKind;

    #[test]
    fn documents_come_from_the_table() {
        let node = StubNode::new();
        let mut session = node.connect(PortKind::Client);
        let get = node.run(&mut session, "COMMAND DOCS get nonsense");
        assert!(get.starts_with("*2\r\n$3\r\nget\r\n*10\r\n$7\r\nsummary\r\n"), "{get}");
        let client = node.run(&mut session, "COMMAND DOCS client|id client");
        assert!(client.contains("$9\r\nclient|id\r\n") && client.contains("subcommands"), "{client}");
        assert!(!node.run(&mut session, "COMMAND DOCS").contains("command|\r\n"));
        session.version = larder_protocol::ProtocolVersion::Resp3;
        let getset = node.run(&mut session, "COMMAND DOCS getset");
        let flags =
            "$9\r\ndoc_flags\r\n~1\r\n+deprecated\r\n$16\r\ndeprecated_since\r\n$5\r\n6.2.0\r\n$11\r\nreplaced_by\r\n";
        assert!(getset.contains("getset\r\n%8\r\n") && getset.contains(flags), "{getset}");
    }
}
