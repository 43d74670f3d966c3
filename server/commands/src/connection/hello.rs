//! HELLO: <https://redis.io/docs/latest/commands/hello/>

use super::arguments::is;
use super::auth;
use super::client::check_name;
use larder_config::setting;
use larder_engine::client::PortKind;
use larder_engine::exec::number::integer;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::scripts::vm::REDIS_VERSION;
use larder_engine::services::access;
use larder_engine::spec::secrets;
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Flags, ProtocolVersion, ReplyBuffer};

pub static HELLO: CommandSpec = CommandSpec {
    name: "hello",
    flags: Flags::ALLOW_BUSY
        .union(Flags::NOSCRIPT)
        .union(Flags::LOADING)
        .union(Flags::STALE)
        .union(Flags::FAST)
        .union(Flags::NO_AUTH),
    since: "6.0.0",
    usage: "[protover [AUTH username password] [SETNAME clientname]]",
    summary: "Choose RESP2 or RESP3, and authenticate.",
    beyond_maxclients: true,
    secrets: Some(|args, at| secrets::follows(args, at, 2, "auth", 2)),
    handler: Handler::Connection(&OnConnection(hello)),
    ..CommandSpec::CONNECTION
};

fn hello(context: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let version = match args.get(1).map(integer) {
        None => None,
        Some(Ok(2)) => Some(ProtocolVersion::Resp2),
        Some(Ok(3)) => Some(ProtocolVersion::Resp3),
        Some(Ok(_)) => return Err(CommandError::text("NOPROTO unsupported protocol version")),
        Some(Err(_)) => {
            return Err(CommandError::text("ERR Protocol version is not an integer or out of range"));
        }
    };
    let (mut credentials, mut name) = (None, None);
    let mut at = 2;
    while let Some(option) = args.get(at) {
        match (option, args.get(at + 1), args.get(at + 2)) {
            (word, Some(user), Some(password)) if is(word, "AUTH") => {
                credentials = Some((user, password));
                at += 3;
            }
            (word, Some(given), _) if is(word, "SETNAME") => {
                check_name(given)?;
                name = Some(given.to_vec());
                at += 2;
            }
            _ => {
                return Err(CommandError::repeating(&[b"ERR Syntax error in HELLO option '", option, b"'"]));
            }
        }
    }
    if let Some((user, password)) = credentials {
        auth::authenticate(context, user, password, &args[0])?;
    }
    if !context.session.authenticated && !access::admits_sentinel_client(&**context.node, context.session) {
        return Err(CommandError::text(
            "NOAUTH HELLO must be called with the client already authenticated: send AUTH first, or HELLO <protover> \
             AUTH <username> <password>",
        ));
    }
    if let Some(name) = name {
        context.session.client.labels.lock().name = name;
    }
    if let Some(version) = version {
        context.session.version = version;
        context.session.client.set_version(version);
        reply.set_version(version);
    }
    greet(context, reply);
    Ok(Flow::Done)
}

fn resp_number(version: ProtocolVersion) -> u64 {
    match version {
        ProtocolVersion::Resp2 => 2,
        ProtocolVersion::Resp3 => 3,
    }
}

fn greet(context: &ConnectionContext<'_>, reply: &mut ReplyBuffer) {
    let has_role = context.session.port != PortKind::Sentinel;
    let zone = context.node.settings().text(setting!("zone")).filter(|_| has_role);
    reply.map_header(6 + usize::from(has_role) + usize::from(zone.is_some()));
    reply.bulk(b"server");
    // Clients look for this word.
    reply.bulk(b"redis");
    reply.bulk(b"version");
    reply.bulk(REDIS_VERSION.as_bytes());
    reply.bulk(b"proto");
    reply.integer(resp_number(context.session.version) as i64);
    reply.bulk(b"id");
    reply.integer(context.node.clients().number_of(context.session.client.id) as i64);
    reply.bulk(b"mode");
    reply.bulk(context.session.port.redis_mode().as_bytes());
    if has_role {
        reply.bulk(b"role");
        reply.bulk(if crate::server::role::shown_master(context).is_some() { b"replica" } else { b"master" });
    }
    reply.bulk(b"modules");
    if has_role {
        crate::server::module::write_list(context.node.level(), reply)
    } else {
        reply.array_header(0)
    }
    if let Some(zone) = zone {
        reply.bulk(b"availability_zone");
        reply.bulk(zone.as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use crate::stub_node::StubNode;
    use larder_engine::client::PortKind;

    #[test]
    fn hello_switches_the_protocol_and_greets() {
        let node = StubNode::new();
        let mut session = node.connect(PortKind::Cluster);
        let plain = node.run(&mut session, "HELLO");
        assert!(plain.starts_with("*14\r\n$6\r\nserver\r\n$5\r\nredis\r\n"), "{plain}");
        assert!(plain.contains("$5\r\nproto\r\n:2\r\n"));
        let three = node.run(&mut session, "hello 3 SETNAME me");
        assert!(three.starts_with("%7\r\n") && three.contains("proto\r\n:3\r\n"), "{three}");
        assert!(three.contains("$4\r\nmode\r\n$7\r\ncluster\r\n"), "{three}");
        assert_eq!(node.run(&mut session, "CLIENT GETNAME"), "$2\r\nme\r\n");
        assert_eq!(node.run(&mut session, "HELLO 4"), "-NOPROTO unsupported protocol version\r\n");
        let wrong = "-ERR Protocol version is not an integer or out of range\r\n";
        assert_eq!(node.run(&mut session, "HELLO x"), wrong);
        assert_eq!(node.run(&mut session, "HELLO 2 AUTH x"), "-ERR Syntax error in HELLO option 'AUTH'\r\n");
        assert!(node.run(&mut session, "HELLO 2").starts_with("*14"));
    }

    #[test]
    fn a_refused_hello_changes_nothing() {
        let node = StubNode::new();
        node.settings.set(&[("requirepass".into(), "x".into())]).unwrap();
        let mut session = node.connect(PortKind::Client);
        session.authenticated = false;
        assert!(node.run(&mut session, "HELLO 3 SETNAME n").starts_with("-NOAUTH HELLO must be called"));
        assert!(node.run(&mut session, "HELLO 3 AUTH default y").starts_with("-WRONGPASS"));
        assert_eq!(session.version, larder_protocol::ProtocolVersion::Resp2);
        assert!(session.client.labels.lock().name.is_empty());
        assert!(node.run(&mut session, "HELLO 3 AUTH default x").starts_with("%7"));
    }
}
