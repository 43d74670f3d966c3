//! The bus receiver: processes incoming bus messages, and resets a peer's state when its link is established or lost.

use super::audience::Audience;
use super::exchange::deliver;
use super::feed::Sender;
use super::news::{BATCH, News};
use super::other_nodes::OtherNode;
use crate::client::session::Clients;
use crate::node::NodePort;
use crate::pubsub::key_events;
use crate::pubsub::subscriptions::Message;
use bytes::Bytes;
use larder_base::ids::NodeNo;
use larder_base::planted::{Bug, planted};
use std::sync::Arc;

/// Shorter payloads are copied out of their batch, so that a queued message does not pin the whole batch in memory.
const OWN_BUFFER_BYTES: usize = 128 * 1024;
/// Deliveries after which the task yields to others on its core: a few milliseconds of work.
const RECEIVERS_AT_ONCE: u64 = 200_000;

/// Creates fresh state for a newly linked peer. The caller transmits its send queue.
pub fn link_made(clients: &Clients, node: NodeNo) -> Arc<OtherNode> {
    let peer = Arc::<OtherNode>::default();
    clients.other_nodes.replace(node, Some(Arc::clone(&peer)));
    sum_up(clients);
    if !planted(Bug::SubscribersAreNotTold) {
        send_table(clients, &peer);
    }
    peer
}

/// Drops the state of a peer whose link was lost.
pub fn link_lost(clients: &Clients, node: NodeNo) {
    clients.other_nodes.replace(node, None);
    sum_up(clients);
}

/// Sends a peer this node's full table of subscriptions and monitors.
pub fn send_table(clients: &Clients, peer: &OtherNode) {
    let tell = |news: News<'_>| drop(peer.feed.add(news, Sender::GoesOn));
    clients.subscriptions.tell_all(tell);
    clients.monitors.tell(tell);
}

/// Requests a peer's full table.
pub fn ask_for_table(peer: &OtherNode) {
    peer.feed.add(News::SendTable, Sender::GoesOn);
}

fn sum_up(clients: &Clients) {
    clients.monitors.set_elsewhere(clients.other_nodes.sum_up());
}

/// Whether a peer request is a batch of bus messages.
pub fn is_batch(request: &[u8]) -> bool {
    request.first() == Some(&BATCH)
}

/// Processes a batch from `peer`, which is node `from`. On return, its messages are in the inboxes of all subscribers.
pub async fn hear(node: &dyn NodePort, (from, peer): (NodeNo, &OtherNode), batch: &Bytes) {
    let clients = node.clients();
    let mut rest = batch.get(1..).unwrap_or_default();
    let (mut receivers, mut has_changed) = (0, false);
    while let Some(news) = News::read(&mut rest) {
        let mut change = |change: &dyn Fn(&mut Audience)| {
            change(&mut peer.audience.write());
            has_changed = true;
        };
        match news {
            News::Message { topic, channel, payload } => {
                let buffer = (payload.len() >= OWN_BUFFER_BYTES).then_some(batch);
                receivers += deliver(node, Message { topic, channel, payload, remote_partition: None, buffer });
            }
            News::Subscribers { topic, name, number } => change(&|audience| audience.set(topic, name, number)),
            News::Monitors(number) => change(&|audience| audience.monitors = number),
            News::TableBegins => change(&|audience| *audience = Audience::default()),
            News::TableEnds => change(&|audience| audience.is_complete = true),
            News::SendTable => send_table(clients, peer),
            News::Command(line) => clients.monitors.show_here(node, &Bytes::copy_from_slice(line), true),
            News::Invalidate { client, key } => {
                if !clients.tracking.pass_on(clients, client, key) {
                    clients.other_nodes.tell(from, News::Gone { client });
                }
            }
            News::Gone { client } => clients.tracking.lose_target(client),
            News::KeyEvents(events) | News::LegacyKeyEvents(events) => key_events::hear(node, events),
            News::Probe => {}
        }
        if receivers > RECEIVERS_AT_ONCE {
            receivers = 0;
            tokio::task::yield_now().await;
        }
    }
    if has_changed {
        sum_up(clients);
    }
}
