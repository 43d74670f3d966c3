//! Tells StackExchange.Redis when roles change. It refuses to write to a server that it knows as a replica, even after
//! MOVED, and otherwise reads the roles again only once a minute.

use super::node::Node;
use super::sentinel::events;
use futures::FutureExt;
use larder_engine::bus::message::Topic;
use larder_engine::client::Client;
use larder_engine::sentinel::RECONFIGURE_CHANNEL;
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
        if std::mem::replace(&mut state, metadata.state()).shards.version != state.shards.version {
            announce(&node, Client::uses_cluster_port);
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
