//! ACL CAT.

use super::NON_ADMIN;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::spec::categories::{NAMES, categories};
use larder_engine::spec::table;
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, ReplyBuffer};

pub(super) static CAT: CommandSpec = CommandSpec {
    name: "cat",
    arity: Arity::AtLeast(2),
    usage: "[category]",
    summary: "List the categories of commands, or the commands of one.",
    complexity: "O(N), N commands",
    handler: Handler::Connection(&OnConnection(cat)),
    ..NON_ADMIN
};

fn cat(_: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let Some(wanted) = args.get(2) else {
        reply.array_header(NAMES.len());
        NAMES.iter().for_each(|name| reply.bulk(&name.as_bytes()[1..]));
        return Ok(Flow::Done);
    };
    if args.len() > 3 {
        return Err(CommandError::Arity("acl|cat".into()));
    }
    let category = NAMES.iter().find(|name| name.as_bytes()[1..].eq_ignore_ascii_case(wanted));
    let category = category.ok_or_else(|| CommandError::repeating(&[b"ERR Unknown category '", wanted, b"'"]))?;
    let found: Vec<&str> = table::named()
        .iter()
        .filter(|(_, spec)| !spec.name.is_empty() && categories(spec).contains(category))
        .map(|(name, _)| name.as_str())
        .collect();
    reply.array_header(found.len());
    found.iter().for_each(|name| reply.bulk(name.as_bytes()));
    Ok(Flow::Done)
}
