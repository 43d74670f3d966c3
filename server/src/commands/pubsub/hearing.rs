//! What a node does when a link to another one is made or lost, and with the news that come on it.

use super::audience::Audience;
use super::exchange::deliver;
use super::feed::Sender;
use super::key_events;
use super::news::{BATCH, News};
use super::other_nodes::OtherNode;
use super::subscriptions::Message;
use crate::commands::port::NodePort;
use crate::commands::session::Clients;
use crate::ids::NodeNo;
use crate::planted::{Bug, planted};
use bytes::Bytes;
use std::sync::Arc;

/// A shorter message is copied out of its batch, which would otherwise be kept as long as the message waits.
const OWN_BUFFER_BYTES: usize = 128 * 1024;
/// After so many receivers, other tasks of the core have their turn: some milliseconds.
const RECEIVERS_AT_ONCE: u64 = 200_000;

/// Begins anew with a node to which a link was made. The caller carries the feed there.
pub fn link_made(clients: &Clients, node: NodeNo) -> Arc<OtherNode> {
    let peer = Arc::<OtherNode>::default();
    clients.other_nodes.replace(node, Some(Arc::clone(&peer)));
    sum_up(clients);
    if !planted(Bug::SubscribersAreNotTold) {
        send_table(clients, &peer);
    }
    peer
}

/// Forgets a node to which the link was lost.
pub fn link_lost(clients: &Clients, node: NodeNo) {
    clients.other_nodes.replace(node, None);
    sum_up(clients);
}

/// Tells a node all about the clients of this one.
pub fn send_table(clients: &Clients, peer: &OtherNode) {
    let tell = |news: News<'_>| drop(peer.feed.add(news, Sender::GoesOn));
    clients.subscriptions.tell_all(tell);
    clients.monitors.tell(tell);
}

/// Asks a node for the same.
pub fn ask_for_table(peer: &OtherNode) {
    peer.feed.add(News::SendTable, Sender::GoesOn);
}

fn sum_up(clients: &Clients) {
    clients.monitors.set_elsewhere(clients.other_nodes.sum_up());
}

/// Whether a request of another node is a batch of news.
pub fn is_batch(request: &[u8]) -> bool {
    request.first() == Some(&BATCH)
}

/// Carries out a batch from `peer`, which is node `from`. Its messages are with all subscribers when this returns.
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

#[cfg(test)]
mod tests;
