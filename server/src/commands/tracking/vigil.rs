//! Makes sure that a node whose clients keep values hears of every change.
//!
//! While any client tracks, the node asks all others again and again whether they still tell it of changes. Each answers with a token
//! that stays the same as long as nothing was lost on its side. All values are dropped if other tokens come than before, if a link was
//! made or lost, if the question took longer than a lease, or if another replica leads a partition now. A node that
//! has stopped answering is left out after a second, provided that it leads no partition.

use crate::commands::port::NodePort;
use crate::commands::pubsub::other_nodes::OtherNode;
use crate::ids::NodeNo;
use crate::planted::{Bug, planted};
use crate::topology::NodeState;
use crate::world::World;
use bytes::{BufMut, Bytes, BytesMut};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The request for a token.
pub const ASK: u8 = 10;
/// Between two questions.
const PERIOD: Duration = Duration::from_millis(100);
/// If a round takes longer, changes may have been missed.
const LEASE: Duration = Duration::from_millis(500);
/// For how long a client may keep a value after its change was missed. That may happen just after a round has begun, which then takes
/// up to a lease to end well. The next one begins a period later, and takes as long to fail.
pub const STALE_MAX: Duration = LEASE.saturating_mul(2).saturating_add(PERIOD);
/// For how long a node goes on telling of changes after the last question.
const INTEREST: Duration = Duration::from_secs(60);

/// Whether clients of other nodes keep values.
#[derive(Debug, Default)]
pub struct Interest {
    /// Boot time in milliseconds until which changes are told.
    until_ms: AtomicU64,
}

impl Interest {
    /// Whether other nodes have to be told of every changed key.
    pub fn holds(&self, world: World) -> bool {
        let until_ms = self.until_ms.load(Ordering::Relaxed);
        until_ms > 0 && until_ms > boot_ms(world)
    }
}

fn boot_ms(world: World) -> u64 {
    (world.boot_ns)() / 1_000_000
}

/// Answers a question of `peer` with this node's token, which begins with its number. From now on it tells of changes.
pub fn answer(node: &dyn NodePort, peer: &OtherNode) -> Bytes {
    let (interest, world) = (&node.clients().interest, node.world());
    let had = interest.holds(world);
    interest.until_ms.store(boot_ms(world) + INTEREST.as_millis() as u64, Ordering::Relaxed);
    if !had {
        node.settings_changed();
    }
    let mut token = BytesMut::from(&node.topology().me.0.to_le_bytes()[..]);
    token.put_slice(node.facts().run_id.as_bytes());
    token.put_u64_le(peer.feed.losses((world.boot_ns)()));
    token.freeze()
}

/// The tokens of the other nodes; `None` if that took too long.
async fn ask(node: &Arc<dyn NodePort>) -> Option<BTreeSet<Bytes>> {
    let Some(mut replies) = node.ask_other_nodes(Bytes::from_static(&[ASK])) else { return Some(BTreeSet::new()) };
    let tokens = node.world().timeout(LEASE, &mut replies).await;
    if tokens.is_none() {
        // The request has to time out for the node to count as silent, or every later round would wait for it, too.
        (node.world().spawn)(Box::pin(async move { drop(replies.await) }));
    }
    tokens.map(|tokens| tokens.into_iter().collect())
}

/// To be awaited before a client may keep anything: all nodes that can be reached tell of changes then.
pub async fn begin(node: &Arc<dyn NodePort>) {
    node.settings_changed();
    ask(node).await;
}

/// What a node goes by. While it stays the same, the node hears of every change.
#[derive(Debug, PartialEq, Eq)]
struct Seen {
    /// Those of all nodes that answer. One that is new here may have told nothing yet, though its values could be read.
    tokens: BTreeSet<Bytes>,
    /// What was under way on a link is lost with it, even if the link is made again at once.
    links: u64,
    /// A copy that was elected may not know which changes its predecessor has told of.
    leaders: u64,
}

/// Asks the other nodes; `None` if that took too long, or if values may be read from a node that has not answered.
async fn look(node: &Arc<dyn NodePort>) -> Option<Seen> {
    // Read first: what changes during the question is noticed in the next round.
    let (links, leaders) = (node.link_changes(), node.leadership());
    let (tokens, topology) = (ask(node).await?, node.topology());
    let is_linked = |leader: NodeNo| node.clients().other_nodes.get(leader).is_some();
    let mut leading = topology.owners.iter().filter_map(|owners| owners.leader);
    let is_complete = leading.all(|leader| !is_linked(leader) || has_answered(&tokens, leader));
    is_complete.then_some(Seen { tokens, links, leaders })
}

fn has_answered(tokens: &BTreeSet<Bytes>, node: NodeNo) -> bool {
    tokens.iter().any(|token| token.starts_with(&node.0.to_le_bytes()))
}

/// Whether changes may have been missed between two looks.
fn may_lack(before: Option<&Seen>, now: Option<&Seen>) -> bool {
    let (Some(before), Some(now)) = (before, now) else { return true };
    let has_new_link = before.links != now.links && !planted(Bug::LostLinkIsIgnored);
    before.tokens != now.tokens || has_new_link || before.leaders != now.leaders
}

/// Keeps watch until the node is gone.
pub async fn run(node: Weak<dyn NodePort>) {
    while let Some(tracking) = node.upgrade().map(|node| Arc::clone(&node.clients().tracking)) {
        if tracking.any() {
            keep_watch(&node).await;
        } else {
            tracking.wake.notified().await;
        }
    }
}

/// Keeps watch until no client keeps anything any more.
async fn keep_watch(node: &Weak<dyn NodePort>) {
    let mut last: Option<(Option<Seen>, Duration)> = None;
    while let Some(here) = node.upgrade().filter(|node| node.clients().tracking.any()) {
        let (world, clients) = (here.world(), here.clients());
        let seen = look(&here).await;
        let now = Duration::from_nanos((world.boot_ns)());
        let is_broken =
            last.is_some_and(|(before, at)| may_lack(before.as_ref(), seen.as_ref()) || now - at > PERIOD + LEASE);
        if is_broken && !planted(Bug::MissedChangesAreIgnored) {
            clients.tracking.forget_all(clients);
        }
        clients.tracking.trim(clients, here.settings().live().tracked_keys_max());
        let is_heard = |node: NodeNo| seen.as_ref().is_some_and(|seen| has_answered(&seen.tokens, node));
        let is_member = |node| here.topology().node(node).is_some_and(|node| node.state != NodeState::Left);
        clients.tracking.warn_targets(|node| is_broken || !is_heard(node) && is_member(node));
        last = Some((seen, now));
        drop(here);
        (world.sleep)(PERIOD).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whatever_breaks_continuity_is_noticed() {
        let seen = |tokens: &[&'static str], links, leaders| {
            Some(Seen {
                tokens: tokens.iter().map(|token| Bytes::from_static(token.as_bytes())).collect(),
                links,
                leaders,
            })
        };
        let before = seen(&["a", "b"], 1, 1);
        let lacks = |now: Option<Seen>| may_lack(before.as_ref(), now.as_ref());
        assert!(!lacks(seen(&["a", "b"], 1, 1)));
        assert!(lacks(None) && may_lack(None, before.as_ref()), "a round took too long");
        assert!(lacks(seen(&["a"], 1, 1)), "a node is missing");
        assert!(lacks(seen(&["a", "b", "c"], 1, 1)), "a node could be read from that did not tell yet");
        assert!(lacks(seen(&["a", "b"], 3, 1)), "a link was lost and made again");
        assert!(lacks(seen(&["a", "b"], 1, 2)), "another copy leads");
    }
}
