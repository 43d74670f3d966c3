//! AUTH: <https://redis.io/docs/latest/commands/auth/>

use crate::server::sentinel;
use larder_config::setting;
use larder_engine::acl::denials::{Denial, Origin, Reason};
use larder_engine::acl::user::DEFAULT;
use larder_engine::client::PortKind;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::services::access;
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};

pub static AUTH: CommandSpec = CommandSpec {
    name: "auth",
    arity: Arity::AtLeast(2),
    flags: Flags::ALLOW_BUSY
        .union(Flags::NOSCRIPT)
        .union(Flags::LOADING)
        .union(Flags::STALE)
        .union(Flags::FAST)
        .union(Flags::NO_AUTH),
    usage: "[username] password",
    summary: "Authenticate this connection.",
    beyond_maxclients: true,
    secrets: Some(|_, at| at > 0),
    handler: Handler::Connection(&OnConnection(auth)),
    ..CommandSpec::CONNECTION
};

fn auth(context: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    match args.len() {
        2 => {
            // The form without a user name is for `requirepass` only, and fails if that is not set.
            if !takes_bare_password(context, &args[1]) {
                // redis-py compares the whole text.
                return Err(CommandError::text(
                    "ERR AUTH <password> called without any password configured for the default user. \
                     Are you sure your configuration is correct?",
                ));
            }
            authenticate(context, DEFAULT, &args[1], &args[0])?;
        }
        3 => authenticate(context, &args[1], &args[2], &args[0])?,
        _ => return Err(CommandError::Syntax),
    }
    reply.ok();
    Ok(Flow::Done)
}

/// Whether AUTH without a user name applies. A Sentinel port without a password also takes that of the data, since many
/// deployments give their Sentinels the same one.
fn takes_bare_password(context: &ConnectionContext<'_>, password: &[u8]) -> bool {
    let node = &**context.node;
    if context.session.port != PortKind::Sentinel {
        return access::needs_password(node);
    }
    node.settings().text(setting!("sentinel-password")).is_some()
        || access::needs_password(node) && access::authenticate(node, DEFAULT, password).is_some()
}

/// Checks a user and a password, and lets the connection act for the user. `command` is what ACL LOG shows.
pub(super) fn authenticate(
    context: &mut ConnectionContext<'_>,
    user: &[u8],
    password: &[u8],
    command: &[u8],
) -> Result<(), CommandError> {
    if context.session.port == PortKind::Sentinel {
        if sentinel::port::accepts(&**context.node, user, password) {
            context.session.has_sentinel_login = true;
            return Ok(());
        }
    } else if let Some(known) = access::authenticate(&**context.node, user, password) {
        context.session.log_in(known);
        return Ok(());
    }
    let denial =
        Denial { reason: Reason::Auth, origin: Origin::TopLevel, object: command.to_vec(), user: user.to_vec() };
    access::note(&**context.node, denial, Some(&context.session.client));
    Err(CommandError::text("WRONGPASS invalid username-password pair or user is disabled."))
}

#[cfg(test)]
mod tests {
    use crate::stub_node::StubNode;
    use larder_engine::client::PortKind;

    #[test]
    fn passwords_are_checked() {
        let node = StubNode::new();
        let mut session = node.connect(PortKind::Client);
        assert!(node.run(&mut session, "AUTH x").starts_with("-ERR AUTH <password> called without any password"));
        node.settings.set(&[("requirepass".into(), "x".into())]).unwrap();
        session.authenticated = false;
        for wrong in ["AUTH y", "AUTH default y", "AUTH other x"] {
            let reply = node.run(&mut session, wrong);
            assert_eq!(reply, "-WRONGPASS invalid username-password pair or user is disabled.\r\n");
        }
        assert!(!session.authenticated);
        assert_eq!(node.run(&mut session, "AUTH default x"), "+OK\r\n");
        assert!(session.authenticated);
        assert_eq!(node.run(&mut session, "AUTH a b c"), "-ERR syntax error\r\n");
    }
}
