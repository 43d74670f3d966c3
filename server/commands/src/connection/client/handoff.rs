//! CLIENT MAINT_NOTIFICATIONS: client handoff before a shutdown: <https://redis.io/docs/latest/develop/clients/sch/>

use super::{CLIENT_ROW, COMMON};
use crate::connection::arguments::{is, on_or_off};
use larder_config::setting;
use larder_engine::client::HandoffMode;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, ProtocolVersion, ReplyBuffer};

pub(super) static MAINT_NOTIFICATIONS: CommandSpec = CommandSpec {
    name: "maint_notifications",
    arity: Arity::AtLeast(3),
    flags: COMMON,
    since: "0.2.0",
    usage: "<ON | OFF> [moving-endpoint-type <NONE | INTERNAL-IP | INTERNAL-FQDN | EXTERNAL-IP | EXTERNAL-FQDN>]",
    summary: "Request a notification to reconnect before this node shuts down (RESP3).",
    differs: "Redis Cloud and Redis Software have it, redis-server does not. Types other than `NONE` need `client-maint-notifications yes`, and get another node's advertised address, whatever the type.",
    handler: Handler::Connection(&OnConnection(notify)),
    ..CLIENT_ROW
};

const NEEDS_RESP3: CommandError = CommandError::text("ERR notifications need RESP3: send HELLO 3 first");
const NEEDS_CLIENT_PORT: CommandError =
    CommandError::text("ERR there are no such notifications on the cluster port, where nodes redirect clients");
const NEEDS_TCP: CommandError =
    CommandError::text("ERR there are no such notifications on a Unix socket, which leads to one node only");
const NEEDS_SETTING: CommandError = CommandError::text(
    "ERR nodes do not name each other to clients unless 'client-maint-notifications' is yes: use the moving-endpoint-type none",
);

fn notify(context: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let is_on = on_or_off(&args[2])?;
    let wants_address = match (args.get(3), args.get(4), args.len()) {
        (None, ..) => true,
        (Some(option), Some(kind), 5) if is(option, "moving-endpoint-type") => {
            let kinds = ["none", "internal-ip", "internal-fqdn", "external-ip", "external-fqdn"];
            kinds.iter().position(|word| is(kind, word)).ok_or(CommandError::Syntax)? > 0
        }
        _ => return Err(CommandError::Syntax),
    };
    let client = &context.session.client;
    let handoff_mode = match (is_on, wants_address) {
        (false, _) => HandoffMode::Nothing,
        _ if context.session.version != ProtocolVersion::Resp3 => return Err(NEEDS_RESP3),
        _ if context.session.port.is_cluster() => return Err(NEEDS_CLIENT_PORT),
        _ if client.address.is_unix() => return Err(NEEDS_TCP),
        (true, false) => HandoffMode::Leave,
        (true, true) if context.node.settings().get(setting!("client-maint-notifications")) == "yes" => {
            HandoffMode::Elsewhere
        }
        (true, true) => return Err(NEEDS_SETTING),
    };
    client.handoff_mode.set(handoff_mode);
    if is_on {
        // The connection polls its inbox from now on.
        client.open_inbox();
    }
    reply.ok();
    Ok(Flow::Done)
}

#[cfg(test)]
mod tests {
    use crate::stub_node::StubNode;
    use larder_engine::client::{HandoffMode, PortKind};

    #[test]
    fn a_client_chooses_its_handoff_notification() {
        let node = StubNode::new();
        let mut session = node.connect(PortKind::Client);
        let on = "CLIENT MAINT_NOTIFICATIONS ON moving-endpoint-type";
        assert!(node.run(&mut session, &format!("{on} none")).starts_with("-ERR notifications need RESP3"));
        node.run(&mut session, "HELLO 3");
        assert!(node.run(&mut session, &format!("{on} internal-ip")).contains("client-maint-notifications"));
        for wrong in [&format!("{on} somewhere"), on, "CLIENT MAINT_NOTIFICATIONS maybe"] {
            assert_eq!(node.run(&mut session, wrong), "-ERR syntax error\r\n", "{wrong}");
        }
        assert_eq!(session.client.handoff_mode.get(), HandoffMode::Nothing);
        assert_eq!(node.run(&mut session, &format!("{on} NONE")), "+OK\r\n");
        assert_eq!(session.client.handoff_mode.get(), HandoffMode::Leave);
        node.settings.set(&[("client-maint-notifications".into(), "yes".into())]).unwrap();
        assert_eq!(node.run(&mut session, "CLIENT MAINT_NOTIFICATIONS ON"), "+OK\r\n");
        assert_eq!(session.client.handoff_mode.get(), HandoffMode::Elsewhere);
        assert_eq!(node.run(&mut session, "CLIENT MAINT_NOTIFICATIONS OFF"), "+OK\r\n");
        assert_eq!(session.client.handoff_mode.get(), HandoffMode::Nothing);
    }
}
