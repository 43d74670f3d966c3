//! RESET: <https://redis.io/docs/latest/commands/reset/>

use larder_base::ids::DatabaseNo;
use larder_engine::acl::user::DEFAULT;
use larder_engine::client::HandoffMode;
use larder_engine::client::reply_mode::ReplyMode;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::services::access;
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, Flags, ProtocolVersion, ReplyBuffer};
use std::sync::atomic::Ordering;

pub static RESET: CommandSpec = CommandSpec {
    name: "reset",
    arity: Arity::Exactly(1),
    flags: Flags::ALLOW_BUSY
        .union(Flags::NOSCRIPT)
        .union(Flags::LOADING)
        .union(Flags::STALE)
        .union(Flags::FAST)
        .union(Flags::NO_AUTH),
    since: "6.2.0",
    summary: "Reset this connection to its initial state.",
    runs_in_multi: true,
    for_subscribers: true,
    handler: Handler::Connection(&OnConnection(reset)),
    ..CommandSpec::CONNECTION
};

fn reset(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let session = &mut *context.session;
    session.reset = true;
    context.node.clients().unsubscribe_all(&session.client);
    context.node.clients().stop_monitor(&session.client);
    context.node.clients().tracking.unset(&session.client);
    (session.tracked, session.caching) = (None, None);
    session.subscribed = false;
    // Queued messages precede the reply.
    session.client.inbox().into_iter().for_each(|inbox| inbox.take(reply, usize::MAX));
    session.version = ProtocolVersion::Resp2;
    session.client.set_version(ProtocolVersion::Resp2);
    session.log_in(context.node.clients().access.find(DEFAULT));
    session.authenticated &= !access::wants_login(&**context.node);
    session.has_sentinel_login = false;
    session.select(DatabaseNo::FIRST);
    session.set_readonly(false);
    session.follower_epoch = None;
    session.asking = false;
    session.no_touch = false;
    session.pipeline_order = None;
    session.reply_mode = ReplyMode::default();
    session.client.no_touch.store(false, Ordering::Relaxed);
    session.client.no_evict.store(false, Ordering::Relaxed);
    session.client.handoff_mode.set(HandoffMode::Nothing);
    session.client.labels.lock().name.clear();
    reply.set_version(ProtocolVersion::Resp2);
    reply.simple("RESET");
    Ok(Flow::Done)
}

#[cfg(test)]
mod tests {
    use crate::stub_node::StubNode;
    use larder_engine::client::PortKind;

    #[test]
    fn reset_makes_the_connection_as_new() {
        let node = StubNode::new();
        let mut session = node.connect(PortKind::Client);
        node.run(&mut session, "HELLO 3 SETNAME me");
        node.run(&mut session, "READONLY");
        node.settings.set(&[("requirepass".into(), "x".into())]).unwrap();
        assert_eq!(node.run(&mut session, "RESET"), "+RESET\r\n");
        assert!(session.reset && !session.readonly && !session.authenticated);
        assert_eq!(node.run(&mut session, "CLIENT GETNAME"), "$-1\r\n");
    }
}
