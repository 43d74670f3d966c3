//! The bus receiver: processes incoming bus messages, and resets a peer's state when its link is established or lost.

use super::delivery::deliver;
use super::{gaps, key_events, witnesses};
use crate::bus::channels::Channels;
use crate::bus::message::{BusMessage, Message};
use crate::bus::peers::BusPeer;
use crate::bus::remote_subscriptions::RemoteSubscriptions;
use crate::bus::send_queue::Backpressure;
use crate::node::{Clients, NodePort};
use bytes::Bytes;
use larder_base::ids::NodeNo;
use larder_base::planted::{Bug, planted};
use std::sync::atomic::Ordering;

/// Shorter payloads are copied out of their batch, so that a queued message does not pin the whole batch in memory.
const OWN_BUFFER_BYTES: usize = 128 * 1024;
/// Deliveries after which the task yields to others on its core: a few milliseconds of work.
const RECEIVERS_AT_ONCE: u64 = 200_000;

/// Exchanges the tables of subscriptions anew, since a link to the peer was made or lost: it may have restarted.
pub fn link_changed(clients: &Clients, peer: &BusPeer, is_linked: bool) {
    peer.is_linked.store(is_linked, Ordering::Release);
    *peer.remote_subscriptions.write() = RemoteSubscriptions::default();
    refresh_summary(clients);
    if is_linked && !planted(Bug::SubscriptionsAreNotSent) {
        send_table(clients, peer);
    }
    // Without a link, this request fails, and the peer becomes unresponsive.
    peer.send_queue.add(BusMessage::Probe, Backpressure::NoWait);
    peer.send_queue.wake_if_late();
}

/// Sends a peer this node's full table of subscriptions and monitors.
pub fn send_table(clients: &Clients, peer: &BusPeer) {
    let notify = |bus_message: BusMessage<'_>| drop(peer.send_queue.add(bus_message, Backpressure::NoWait));
    clients.subscriptions.notify_all(notify);
    clients.monitors.notify(notify);
    peer.send_queue.note_table();
}

/// Requests a peer's full table.
pub fn ask_for_table(peer: &BusPeer) {
    peer.send_queue.add(BusMessage::SendTable, Backpressure::NoWait);
}

fn refresh_summary(clients: &Clients) {
    clients.monitors.set_elsewhere(clients.other_nodes.have_monitors());
}

/// Processes the messages of a batch from `peer`, which is node `from`. On return, they are in the inboxes of all
/// subscribers. A batch that has arrived before is skipped.
pub async fn receive(node: &dyn NodePort, from: NodeNo, peer: &BusPeer, batch: &Bytes) {
    let clients = node.clients();
    peer.send_queue.wake_if_late();
    let mut rest = &batch[..];
    let (mut receivers, mut has_changed) = (0, false);
    while let Some(bus_message) = BusMessage::read(&mut rest) {
        let mut change = |change: &dyn Fn(&mut RemoteSubscriptions)| {
            change(&mut peer.remote_subscriptions.write());
            has_changed = true;
        };
        match bus_message {
            BusMessage::Message { topic, channel, payload } => {
                let buffer = (payload.len() >= OWN_BUFFER_BYTES).then_some(batch);
                receivers += deliver(node, Message { topic, channel, payload, key_slot: None, buffer });
            }
            BusMessage::Subscribers { topic, name, number } => {
                change(&|remote_subscriptions| remote_subscriptions.set(topic, name, number))
            }
            BusMessage::Monitors(number) => change(&|remote_subscriptions| remote_subscriptions.monitors = number),
            BusMessage::TableBegins => {
                change(&|remote_subscriptions| *remote_subscriptions = RemoteSubscriptions::default())
            }
            BusMessage::TableEnds => change(&|remote_subscriptions| remote_subscriptions.is_complete = true),
            BusMessage::SendTable => send_table(clients, peer),
            BusMessage::Command(line) => {
                clients.monitors.show_here(node.settings(), &Bytes::copy_from_slice(line), true)
            }
            BusMessage::Invalidate { client, key } => {
                if !clients.tracking.pass_on(clients, client, from, key) {
                    clients.other_nodes.notify(from, BusMessage::Gone { client });
                }
            }
            BusMessage::Gone { client } => clients.tracking.lose_target(client),
            BusMessage::KeyEvents(events) => key_events::receive(node, events),
            BusMessage::Position(position) if !peer.inbound.lock().accept(position) => return,
            BusMessage::Gap { age_ms, channels } => {
                gaps::close_subscribers(node, &Channels::decode(channels), age_ms, "another node has lost messages")
            }
            BusMessage::Held(held) => witnesses::pass_on(node, held),
            BusMessage::UnsentCommits => clients.gaps.note_unsent_commits(),
            BusMessage::Goodbye => peer.inbound.lock().has_stopped = true,
            BusMessage::Position(_) | BusMessage::Probe => {}
        }
        if receivers > RECEIVERS_AT_ONCE {
            receivers = 0;
            tokio::task::yield_now().await;
        }
    }
    if has_changed {
        refresh_summary(clients);
    }
}
