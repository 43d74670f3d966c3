//! REPLICAOF and its old name SLAVEOF: <https://redis.io/docs/latest/commands/replicaof/>

use super::SERVER;
use crate::connection::arguments::is;
use futures::future::OptionFuture;
use larder_base::feature_level::FeatureLevel;
use larder_config::setting;
use larder_engine::bus::request::{FollowerStep, PeerRequest};
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, NodePort, OnConnection};
use larder_engine::services::follower;
use larder_engine::{CommandError, CommandSpec, Deprecated, Handler};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};
use std::sync::Arc;
use std::time::Duration;

/// Distinguishes the lease of a REPLICAOF from that of an import, which NO ONE does not end.
const ID_PREFIX: &str = "replicaof-";
const POLL_PERIOD: Duration = Duration::from_millis(5);

const FOLLOW: CommandSpec = CommandSpec {
    name: "replicaof",
    arity: Arity::Exactly(3),
    flags: Flags::ADMIN.union(Flags::NOSCRIPT).union(Flags::STALE),
    usage: "<host port | NO ONE>",
    summary: "Start or stop replicating from another server.",
    differs: "The whole cluster replicates through this node, until it is stopped. Meanwhile every node refuses writes. NO ONE returns once writes are accepted again.",
    handler: Handler::Connection(&OnConnection(replicaof)),
    ..SERVER
};

pub static REPLICAOF: CommandSpec = FOLLOW;
pub static SLAVEOF: CommandSpec = CommandSpec {
    name: "slaveof",
    deprecated: Some(Deprecated { since: "5.0.0", replaced_by: "`REPLICAOF`" }),
    ..FOLLOW
};

fn replicaof(
    context: &mut ConnectionContext<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Flow, CommandError> {
    if context.session.port.is_cluster() {
        return Err(CommandError::text("ERR REPLICAOF not allowed in cluster mode."));
    }
    let source = if is(&args[1], "no") && is(&args[2], "one") {
        None
    } else {
        let port = std::str::from_utf8(&args[2]).ok().and_then(|port| port.parse().ok());
        let port: u16 = port.ok_or_else(|| CommandError::text("ERR Invalid master port"))?;
        Some((String::from_utf8_lossy(&args[1]).into_owned(), port))
    };
    // An unreachable source is retried, because its password may have been set since.
    let followed = context.node.followed().filter(|followed| followed.trouble.is_none());
    if followed.is_some_and(|followed| Some((followed.host, followed.port)) == source) {
        reply.simple("OK Already connected to specified master");
        return Ok(Flow::Done);
    }
    let (node, user) = (Arc::clone(context.node), context.session.user_name());
    // Neither a node that waits for its cluster nor one of the previous release takes part in a lease.
    let has_leases = !node.is_waiting() && node.level() >= FeatureLevel::FOLLOWER_LEASE;
    let id = source.is_some().then(|| format!("{ID_PREFIX}{:x}", (node.env().random)()));
    if id.is_some() && !node.is_waiting() {
        check_promises(&*node, has_leases)?;
    }
    // The cluster follows one server at most.
    let replies = node.ask_other_nodes(&PeerRequest::StopReplicating);
    node.follow(source, user, id.as_deref().unwrap_or_default())
        .map_err(|reason| CommandError::Other(reason.into()))?;
    let begun = id.map(|id| follower::take(&*node, FollowerStep::Begin, &id));
    if replies.is_none() && (begun.is_some() || !node.clients().following.is_active((node.env().boot_ns)())) {
        reply.ok();
        return Ok(Flow::Done);
    }
    Ok(Flow::Wait(Box::pin(async move {
        OptionFuture::from(replies).await;
        match begun {
            Some(begun) => drop(begun.await),
            None if has_leases => until_writable(&*node).await,
            None => {}
        }
        bytes::Bytes::from_static(b"+OK\r\n")
    })))
}

/// Fails if the cluster would not behave as the settings of a replica promise.
fn check_promises(node: &dyn NodePort, has_leases: bool) -> Result<(), CommandError> {
    if !has_leases {
        return Err(CommandError::text("ERR REPLICAOF needs feature level 6: run `larder upgrade --finish` first"));
    }
    let promises = [
        (setting!("replica-read-only"), "ERR a full sync would erase writes: set replica-read-only yes"),
        (setting!("replica-serve-stale-data"), "ERR reads are always served: set replica-serve-stale-data yes"),
    ];
    let broken = promises.into_iter().find(|(name, _)| node.settings().get(*name) == "no");
    broken.map_or(Ok(()), |(_, error)| Err(CommandError::text(error)))
}

/// Waits until the REPLICAOF that has the lease now, if any, has released its TTLs or has lost the lease.
async fn until_writable(node: &dyn NodePort) {
    let holder = async || follower::take(node, FollowerStep::Show, "").await.other;
    let Some(id) = holder().await.filter(|id| id.starts_with(ID_PREFIX)) else { return };
    while holder().await.as_ref() == Some(&id) {
        (node.env().sleep)(POLL_PERIOD).await;
    }
}

#[cfg(test)]
mod tests {
    use crate::stub_node::StubNode;
    use larder_engine::client::PortKind;

    #[test]
    fn what_makes_no_sense_is_refused() {
        let node = StubNode::new();
        let ask = |line: &str, port| node.run(&mut node.connect(port), line);
        assert_eq!(ask("REPLICAOF NO ONE", PortKind::Client), "+OK\r\n");
        assert_eq!(ask("REPLICAOF host 65536", PortKind::Client), "-ERR Invalid master port\r\n");
        assert_eq!(ask("SLAVEOF host 6379", PortKind::Cluster), "-ERR REPLICAOF not allowed in cluster mode.\r\n");
    }
}
