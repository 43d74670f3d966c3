//! The gap detector: closes the subscribers that may have missed a message or keyspace notification.
//!
//! Applications resynchronize when they reconnect, and on nothing else. A peer that drops messages says so itself, with
//! their channels (`bus::send_queue`). The detector covers the peers that cannot say so, by the rules in [`rules`].

mod rules;

use super::witnesses;
use crate::bus::channels::Channels;
use crate::bus::message::{BusMessage, Topic};
use crate::bus::peers::BusPeer;
use crate::node::NodePort;
use crate::tracking::{self, boot_ms};
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::NodeNo;
use larder_base::planted::{Bug, planted};
use larder_telemetry::WarningLimiter;
use rules::{Contact, GRACE_ROUNDS, Observation, Rules};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The interval of [`Detector::round`].
pub const ROUND: Duration = Duration::from_millis(500);

/// Whether all nodes number their batches, and report what they have lost.
pub fn are_reported(node: &dyn NodePort) -> bool {
    node.level() >= FeatureLevel::RELIABLE_BUS
}

/// Closes this node's subscribers of `channels`, except those that have connected in the last `age_ms`.
pub(super) fn close_subscribers(node: &dyn NodePort, channels: &Channels, age_ms: u32, why: &str) {
    let mut channels = channels.clone();
    channels.has_key_events &= node.settings().live().key_events().are_wanted();
    // The age was measured by another node, whose clock may run faster.
    let until_ms = boot_ms(node.env()).saturating_sub(u64::from(age_ms) * 7 / 8);
    // The invalidation watchdog covers the channel of client-side caching.
    let is_concerned =
        |topic, name: &[u8]| channels.concern(topic, name) && !(topic == Topic::Channel && name == tracking::CHANNEL);
    let mut subscribers = node.clients().subscriptions.clients_of(is_concerned);
    subscribers.retain(|_, client| client.created_boot_ms <= until_ms && !client.is_killed());
    subscribers.values().for_each(|client| client.kill());
    static CLOSED: WarningLimiter = WarningLimiter::new();
    if !subscribers.is_empty()
        && let Some(silent) = CLOSED.may_repeat()
    {
        tracing::warn!(clients = subscribers.len(), why, silent, "closing subscribers that may have missed messages");
    }
}

/// Tells all nodes that a log entry of this one may be committed although its messages and notifications are not sent.
pub fn report_unsent_commits(node: &dyn NodePort) {
    if are_reported(node) {
        node.clients().gaps.note_unsent_commits();
        drop(node.clients().other_nodes.notify_all(BusMessage::UnsentCommits));
    }
}

/// Forgets a node that is gone, and with it the messages that it still holds for this one.
pub fn remove_peer(node: &dyn NodePort, no: NodeNo, peer: &BusPeer) {
    node.clients().other_nodes.remove(no);
    if peer.inbound.lock().gives_up(1) {
        close_subscribers(node, &Channels::all(), 0, "a removed node has held messages");
    }
}

/// Sends the peers what is queued, and tells them that nothing follows. The node must have stopped serving.
pub async fn say_goodbye(node: &dyn NodePort) {
    let others = &node.clients().other_nodes;
    if are_reported(node) { others.notify_all(BusMessage::Goodbye) } else { others.queued() }.arrived().await;
}

/// See the [module](self).
#[derive(Debug, Default)]
pub struct Detector {
    rules: Rules,
}

impl Detector {
    /// Observes the peers, and acts on the verdict. Time is counted in rounds, so a pause of this node counts as one.
    pub fn round(&mut self, node: &Arc<dyn NodePort>) {
        let (clients, env) = (node.clients(), node.env());
        let peers = clients.other_nodes.list();
        peers.iter().for_each(|(_, peer)| peer.send_queue.expire((env.boot_ns)()));
        if !are_reported(&**node) {
            return clients.gaps.begin_period();
        }
        let mut contacts = Vec::with_capacity(peers.len());
        for (no, peer) in peers {
            if let Some(batch) = peer.send_queue.held_commits() {
                let (node, peer) = (Arc::clone(node), Arc::clone(&peer));
                (env.spawn)(Box::pin(async move { _ = witnesses::report(&*node, no, &peer, batch).await }));
            }
            let is_silent = peer.send_queue.is_unresponsive();
            let mut inbound = peer.inbound.lock();
            let is_overdue = inbound.gives_up(GRACE_ROUNDS);
            contacts.push(match (std::mem::take(&mut inbound.has_crashed), inbound.has_stopped) {
                (true, _) => (no, Contact::Crashed),
                (false, true) => (no, Contact::Stopped),
                (false, false) => (no, if is_silent { Contact::Silent } else { Contact::Heard }),
            });
            drop(inbound);
            if is_overdue {
                close_subscribers(&**node, &Channels::all(), 0, "an unreachable node holds messages");
            }
        }
        let verdict = self.rules.judge(&Observation {
            topology: &node.topology(),
            contacts: &contacts,
            leaders: node.leader_fingerprint(),
            has_unsent_commits: clients.gaps.take_unsent_commits(),
        });
        clients.gaps.is_cut_off.store(verdict.is_cut_off, Ordering::Relaxed);
        if verdict.closes_all {
            close_subscribers(&**node, &Channels::all(), 0, "too many nodes are unreachable");
        }
        if verdict.closes_key_events {
            close_subscribers(&**node, &Channels::key_events(), 0, "the leader of a partition is unreachable");
        }
        if verdict.has_lost_commits && !planted(Bug::LostLeaderIsIgnored) {
            let mut channels = clients.gaps.take_committed();
            if !channels.is_empty() {
                drop(clients.other_nodes.notify_all(BusMessage::Gap { age_ms: 0, channels: &channels.encode() }));
            }
            channels.has_key_events = true;
            close_subscribers(&**node, &channels, 0, "a leader was lost");
        } else if verdict.begins_period {
            clients.gaps.begin_period();
        }
    }
}
