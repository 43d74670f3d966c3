//! COMMAND LIST.

use super::{BASE, enabled, subcommands};
use crate::connection::arguments::is;
use crate::tips;
use larder_engine::flow::Flow;
use larder_engine::glob::Glob;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::spec::categories::categories;
use larder_engine::spec::lookup::CommandEntry;
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, ReplyBuffer};

pub(super) static LIST: CommandSpec = CommandSpec {
    name: "list",
    arity: Arity::AtLeast(2),
    since: "7.0.0",
    usage: "[FILTERBY <MODULE module-name | ACLCAT category | PATTERN pattern>]",
    summary: "List the names of commands.",
    complexity: "O(N), N commands",
    categories: &["@connection"],
    tips: Some(&[tips::UNORDERED]),
    handler: Handler::Connection(&OnConnection(list)),
    ..BASE
};

fn list(_: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let all = enabled().iter().flat_map(|entry| std::iter::once(entry).chain(subcommands(entry)));
    let found: Vec<&CommandEntry> = match (args.len(), args.get(2), args.get(3), args.get(4)) {
        (2, ..) => all.collect(),
        (5, Some(filter), Some(kind), Some(value)) if is(filter, "FILTERBY") => {
            if is(kind, "MODULE") {
                all.filter(|entry| entry.spec.family.module().is_some_and(|name| name.as_bytes() == value)).collect()
            } else if is(kind, "ACLCAT") {
                let category = [&b"@"[..], value].concat().to_ascii_lowercase();
                all.filter(|entry| categories(entry.spec).iter().any(|known| known.as_bytes() == category)).collect()
            } else if is(kind, "PATTERN") {
                let pattern = value.to_ascii_lowercase();
                let glob = Glob::new(&pattern);
                all.filter(|entry| glob.matches(entry.name.as_bytes())).collect()
            } else {
                return Err(CommandError::Syntax);
            }
        }
        _ => return Err(CommandError::Syntax),
    };
    reply.array_header(found.len());
    found.iter().for_each(|entry| reply.bulk(entry.name.as_bytes()));
    Ok(Flow::Done)
}

#[cfg(test)]
mod tests {
    use crate::stub_node::StubNode;
    use larder_engine::client::PortKind;

    #[test]
    fn names_are_filtered() {
        let node = StubNode::new();
        let mut session = node.connect(PortKind::Client);
        let all = node.run(&mut session, "COMMAND LIST");
        assert!(all.contains("\r\nget\r\n") && all.contains("\r\nclient|id\r\n"));
        assert_eq!(node.run(&mut session, "COMMAND LIST FILTERBY PATTERN pin?"), "*1\r\n$4\r\nping\r\n");
        assert_eq!(node.run(&mut session, "COMMAND LIST FILTERBY PATTERN client|i*").matches('$').count(), 2);
        assert!(node.run(&mut session, "COMMAND LIST FILTERBY ACLCAT string").contains("\r\nget\r\n"));
        assert_eq!(node.run(&mut session, "COMMAND LIST FILTERBY MODULE x"), "*0\r\n");
        assert_eq!(node.run(&mut session, "COMMAND LIST FILTERBY x y"), "-ERR syntax error\r\n");
    }
}
