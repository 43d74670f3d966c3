//! Tells StackExchange.Redis when roles change. It refuses to write to a server that it knows as a replica, even after
//! MOVED, and otherwise reads the roles again only once a minute.

use super::node::Node;
use super::sentinel::events;
use futures::FutureExt;
use larder_base::shards::{Endpoint, FORMER_MASTER_NS};
use larder_engine::bus::message::Topic;
use larder_engine::client::Client;
use larder_engine::node::NodePort;
use larder_engine::sentinel::RECONFIGURE_CHANNEL;
use larder_protocol::ProtocolVersion;
use std::sync::Arc;
use std::time::Duration;

/// The pauses before each message. The first lets all nodes learn of the change. The library ignores a message while
/// it still acts on another, which takes five seconds if a server is down.
const PAUSES_MS: [u64; 4] = [200, 800, 1_500, 3_000];

/// Announces each change of what cluster clients see, for the life of the node.
pub(super) async fn announce_shards(node: Arc<Node>) {
    let metadata = &node.cluster.member().metadata;
    let mut state = metadata.state();
    loop {
        metadata.changed(&state).await;
        let before = std::mem::replace(&mut state, metadata.state());
        if before.shards.version == state.shards.version {
            continue;
        }
        // Replies come from the topology, which follows the state.
        while node.topology().shards.version < state.shards.version {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        for here in [Endpoint::cluster_port(node.cluster.no()), Endpoint::replica_port(node.cluster.no())] {
            let [was_replica, is_replica] = [&before, &state].map(|it| it.shards.master_above(here).is_some());
            if was_replica != is_replica {
                tokio::spawn(close_connections(Arc::clone(&node), here, is_replica).boxed());
            }
        }
        announce(&node, Client::uses_cluster_port);
    }
}

/// Closes the library's connections to a port with a new role. A message makes it read only the roles of the servers
/// that it is configured with. A former master waits until it has no more writes to serve.
async fn close_connections(node: Arc<Node>, here: Endpoint, is_replica: bool) {
    if is_replica {
        tokio::time::sleep(Duration::from_nanos(FORMER_MASTER_NS)).await;
    }
    if node.topology().shards.master_above(here).is_some() != is_replica {
        return;
    }
    for client in node.clients.list() {
        let is_here = client.uses_cluster_port() && client.uses_replica_port() == here.is_replica_port;
        let is_subscriber = client.inbox().is_some_and(|inbox| inbox.is_subscribed());
        // In RESP3 its one connection is a subscriber, too.
        if is_here && client.is_library("SE.Redis") && (!is_subscriber || client.version() == ProtocolVersion::Resp3) {
            client.close_when_idle();
        }
    }
}

/// Makes those of this node's clients read the roles again for which `is_affected` holds.
pub(super) fn announce(node: &Arc<Node>, is_affected: fn(&Client) -> bool) {
    let (node, channel) = (Arc::clone(node), RECONFIGURE_CHANNEL.as_bytes());
    let repeat = async move {
        for pause_ms in PAUSES_MS {
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
            let listens =
                |client: &&Arc<Client>| client.inbox().is_some_and(|inbox| inbox.has(Topic::Channel, channel));
            for client in node.clients.list().iter().filter(|client| is_affected(client)).filter(listens) {
                events::send(client, None, &(RECONFIGURE_CHANNEL, "*".to_owned()));
            }
        }
    };
    tokio::spawn(repeat.boxed());
}
