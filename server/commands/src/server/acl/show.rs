//! ACL GETUSER, LIST, USERS and WHOAMI.

use super::{ADMIN, NON_ADMIN};
use larder_engine::acl::{self, User};
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::services::access;
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, ReplyBuffer};

pub(super) static GETUSER: CommandSpec = CommandSpec {
    name: "getuser",
    arity: Arity::Exactly(3),
    usage: "username",
    summary: "Get the rules of a user.",
    complexity: "O(N), N rules",
    handler: Handler::Connection(&OnConnection(get_user)),
    ..ADMIN
};

pub(super) static LIST: CommandSpec = CommandSpec {
    name: "list",
    arity: Arity::Exactly(2),
    summary: "List all users with their rules, as ACL files have them.",
    complexity: "O(N), N users",
    handler: Handler::Connection(&OnConnection(|context, _, reply| {
        Ok(show(context, reply, |user| [b"user ", &user.name[..], b" ", &user.rules()].concat()))
    })),
    ..ADMIN
};

pub(super) static USERS: CommandSpec = CommandSpec {
    name: "users",
    arity: Arity::Exactly(2),
    summary: "List the names of all users.",
    complexity: "O(N), N users",
    handler: Handler::Connection(&OnConnection(|context, _, reply| Ok(show(context, reply, |user| user.name.clone())))),
    ..ADMIN
};

pub(super) static WHOAMI: CommandSpec = CommandSpec {
    name: "whoami",
    arity: Arity::Exactly(2),
    summary: "Get the name of this connection's user.",
    handler: Handler::Connection(&OnConnection(|context, _, reply| {
        reply.bulk(context.session.user_name());
        Ok(Flow::Done)
    })),
    ..NON_ADMIN
};

fn show(context: &ConnectionContext<'_>, reply: &mut ReplyBuffer, text: fn(&User) -> Vec<u8>) -> Flow {
    let users = access::all(&**context.node);
    reply.array_header(users.len());
    users.iter().for_each(|user| reply.bulk(&text(user)));
    Flow::Done
}

fn get_user(
    context: &mut ConnectionContext<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Flow, CommandError> {
    let Some(user) = access::named(&**context.node, &args[2]) else {
        reply.null();
        return Ok(Flow::Done);
    };
    let [own, others @ ..] = user.selectors() else { return Err(CommandError::Syntax) };
    let is_bound = user.is_bound_to_databases();
    let selector = |reply: &mut ReplyBuffer, selector: &acl::Selector| {
        let fields = [
            ("commands", selector.commands().into_bytes()),
            ("keys", selector.keys()),
            ("channels", selector.channels()),
            ("databases", selector.databases().unwrap_or_else(|| "alldbs".to_owned()).into_bytes()),
        ];
        // Redis has no per-database permissions, so they are shown only where there are some.
        for (name, value) in fields.into_iter().take(if is_bound { 4 } else { 3 }) {
            reply.bulk(name.as_bytes());
            reply.bulk(&value);
        }
    };
    reply.map_header(if is_bound { 7 } else { 6 });
    reply.bulk(b"flags");
    let flags = user.flags();
    reply.set_header(flags.len());
    flags.iter().for_each(|flag| reply.bulk(flag.as_bytes()));
    reply.bulk(b"passwords");
    reply.array_header(user.passwords().len());
    user.passwords().iter().for_each(|digest| reply.bulk(digest.as_bytes()));
    selector(reply, own);
    reply.bulk(b"selectors");
    reply.array_header(others.len());
    for other in others {
        reply.map_header(if is_bound { 4 } else { 3 });
        selector(reply, other);
    }
    Ok(Flow::Done)
}
