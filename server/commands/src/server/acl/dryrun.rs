//! ACL DRYRUN.

use super::ADMIN;
use larder_engine::acl::Call;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::services::access;
use larder_engine::spec::lookup::Lookup;
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, ReplyBuffer};

pub(super) static DRYRUN: CommandSpec = CommandSpec {
    name: "dryrun",
    arity: Arity::AtLeast(4),
    since: "7.0.0",
    usage: "username command [arg ...]",
    summary: "Ask whether a user may run a command, without running it.",
    complexity: "O(1)",
    handler: Handler::Connection(&OnConnection(dry_run)),
    ..ADMIN
};

fn dry_run(context: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let (name, args) = (&args[2], args.from(3));
    let user = access::named(&**context.node, name);
    let user = user.ok_or_else(|| CommandError::repeating(&[b"ERR User '", name, b"' not found"]))?;
    let entry = Lookup::for_clients().find(args);
    let entry = entry.map_err(|_| CommandError::repeating(&[b"ERR Command '", &args[0], b"' not found"]))?;
    if !entry.spec.arity.allows(args.len()) {
        return Err(CommandError::Arity(entry.name.into()));
    }
    let call = Call { entry, args, database: context.session.database };
    match user.check(&call) {
        Ok(()) => reply.ok(),
        Err(refused) => reply.bulk(&refused.text(&call, name, true)),
    }
    Ok(Flow::Done)
}
