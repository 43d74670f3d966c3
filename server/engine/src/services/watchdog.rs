//! The invalidation watchdog: flushes client-side caches whenever this node may have missed a change.
//!
//! While any client uses tracking, the node polls all peers. A poll renews their obligation to report changes, and each
//! replies with a token that stays the same as long as it has lost no report. All caches are flushed if the tokens
//! differ from the last round, the poll took longer than a lease, or a partition has a new leader.
//! An unresponsive peer is ignored after a second, provided that it leads no partition.
//!
//! A node that has lost contact with a peer still serves reads until its leader leases and read leases end, and will
//! not hear of later changes to those keys. So while a peer is missing, a second flush follows the end of the leases.
//!
//! While a change feed lags, values are hidden as they age, without an event. So each round flushes the caches.
//!
//! A peer answers once the changes that it has queued have arrived. So after a round, each write that was acknowledged
//! before it is invalidated, and the round releases the [held messages](crate::held_messages) of caching clients.

use super::delivery;
use crate::bus::peers::BusPeer;
use crate::bus::request::PeerRequest;
use crate::node::{FeedCoverage, NodePort};
use crate::tracking::boot_ms;
use bytes::{BufMut, Bytes, BytesMut};
use larder_base::ids::NodeNo;
use larder_base::planted::{Bug, planted};
use larder_base::topology::NodeState;
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Interval between polls.
const PERIOD: Duration = Duration::from_millis(100);
/// If a round takes longer, changes may have been missed.
const LEASE: Duration = Duration::from_millis(500);
/// Changes that have not arrived this long after a poll count as lost.
const QUEUE_WAIT: Duration = Duration::from_millis(400);
/// How long a node may serve reads after it has lost contact with the other replicas, rounded up.
const READS_AFTER_CUT: Duration = Duration::from_millis(500);
/// Longest time that a client may cache a value whose change was missed. The change may be missed just after a round
/// starts, which takes up to a lease to succeed. The next round starts a period later and takes up to a lease to fail.
pub const STALE_MAX: Duration = LEASE.saturating_mul(2).saturating_add(PERIOD);
/// How long a node keeps reporting changes after the last poll.
const REPORT_DURATION: Duration = Duration::from_secs(60);

/// Starts reporting changes, and answers a poll of `peer` with this node's token, which begins with its node number.
pub fn answer(node: Arc<dyn NodePort>, peer: Arc<BusPeer>) -> impl Future<Output = Bytes> {
    let (interest, env) = (&node.clients().interest, node.env());
    let had = interest.holds(env);
    interest.until_ms.store(boot_ms(env) + REPORT_DURATION.as_millis() as u64, Ordering::Relaxed);
    if !had {
        node.settings_changed();
    }
    // The queues for the other peers count, too: their clients may redirect to the one that polls.
    let (last_batch, queued) = (peer.send_queue.last_batch(), node.clients().other_nodes.queued());
    async move {
        if queued.is_awaited() {
            env.timeout(QUEUE_WAIT, queued.arrived()).await;
        }
        if !peer.send_queue.is_acknowledged(last_batch) {
            peer.send_queue.count_loss();
        }
        let mut token = BytesMut::from(&node.topology().me.0.to_le_bytes()[..]);
        token.put_slice(node.facts().run_id.as_bytes());
        token.put_u64_le(peer.send_queue.losses());
        token.freeze()
    }
}

/// Polls the other nodes for their tokens; `None` on timeout.
async fn ask(node: &Arc<dyn NodePort>) -> Option<BTreeSet<Bytes>> {
    let Some(mut replies) = node.ask_other_nodes(&PeerRequest::WatchdogPoll) else { return Some(BTreeSet::new()) };
    let tokens = node.env().timeout(LEASE, &mut replies).await;
    if tokens.is_none() {
        // The request has to time out for the node to count as unresponsive, or every later round would wait for it,
        // too.
        (node.env().spawn)(Box::pin(async move { drop(replies.await) }));
    }
    tokens.map(|tokens| tokens.into_iter().collect())
}

/// Makes all reachable nodes report changes. Must be awaited before a client may cache anything.
pub async fn begin(node: &Arc<dyn NodePort>) {
    node.settings_changed();
    ask(node).await;
}

/// The state observed in one round. While it is unchanged, the node has received every change.
#[derive(Debug, PartialEq, Eq)]
struct RoundState {
    /// The tokens of all responding peers. A new peer may not have reported changes yet, although its values were
    /// readable.
    tokens: BTreeSet<Bytes>,
    /// Leader change counter. A new leader may not know which changes its predecessor reported.
    leaders: u64,
}

/// Runs one round; `None` on timeout, without a node lease, or if a linked node that leads a partition is silent.
async fn poll_round(node: &Arc<dyn NodePort>) -> Option<RoundState> {
    // Read before the poll, so that a change during the poll is noticed in the next round.
    let leaders = node.leader_fingerprint()?;
    let (tokens, topology) = (ask(node).await?, node.topology());
    let is_linked = |leader: NodeNo| node.clients().other_nodes.is_linked(leader);
    let mut leading = topology.owners.iter().filter_map(|owners| owners.leader);
    let is_complete = leading.all(|leader| !is_linked(leader) || has_answered(&tokens, leader));
    is_complete.then_some(RoundState { tokens, leaders })
}

fn has_answered(tokens: &BTreeSet<Bytes>, node: NodeNo) -> bool {
    tokens.iter().any(|token| token.starts_with(&node.0.to_le_bytes()))
}

/// Whether changes may have been missed between two rounds.
fn may_have_missed(before: Option<&RoundState>, now: Option<&RoundState>) -> bool {
    let (Some(before), Some(now)) = (before, now) else { return true };
    before != now
}

/// The flush that follows the end of the leases that a node held when it lost contact with a peer.
#[derive(Default)]
struct SecondFlush {
    due: Option<Duration>,
}

impl SecondFlush {
    /// Whether to flush after a round that ended at `now`. It `is_new` unless it continued the round before it.
    fn is_due(&mut self, now: Duration, is_new: bool, lacks_peer: bool) -> bool {
        if is_new {
            self.due = lacks_peer.then_some(now + READS_AFTER_CUT);
        }
        self.due.take_if(|due| *due <= now).is_some()
    }
}

/// Looks at the change feeds at most twice in a period, since that takes the lock of each partition.
#[derive(Default)]
struct FeedWatch {
    due: Duration,
    uncovered: usize,
}

impl FeedWatch {
    fn hide_values(&mut self, now: Duration, coverage: impl FnOnce() -> FeedCoverage) -> bool {
        if now < self.due {
            return false;
        }
        let FeedCoverage { lags, uncovered } = coverage();
        self.due = now + PERIOD / 2;
        lags | (uncovered > std::mem::replace(&mut self.uncovered, uncovered))
    }
}

/// Runs the watchdog until the node shuts down.
pub async fn run(node: Weak<dyn NodePort>) {
    while let Some(tracking) = node.upgrade().map(|node| Arc::clone(&node.clients().tracking)) {
        if tracking.any() {
            watch_while_tracking(&node).await;
        } else {
            node.upgrade().inspect(|node| delivery::release(&**node, u64::MAX));
            tracking.wake.notified().await;
        }
    }
}

/// Polls until no client uses tracking any more.
async fn watch_while_tracking(node: &Weak<dyn NodePort>) {
    let mut last: Option<(Option<RoundState>, Duration)> = None;
    let mut second_flush = SecondFlush::default();
    let mut feeds = FeedWatch::default();
    while let Some(here) = node.upgrade().filter(|node| node.clients().tracking.any()) {
        let (env, clients) = (here.env(), here.clients());
        let held = clients.subscriptions.held.count();
        if clients.subscriptions.held.any() && clients.tracking.has_targets() {
            // These invalidations travel through the reader's node.
            ask(&here).await;
        }
        let round = poll_round(&here).await;
        let now = Duration::from_nanos((env.boot_ns)());
        let has_responded = |node: NodeNo| round.as_ref().is_some_and(|round| has_answered(&round.tokens, node));
        let has_gap = last
            .as_ref()
            .map(|(before, at)| may_have_missed(before.as_ref(), round.as_ref()) || now - *at > PERIOD + LEASE);
        let topology = here.topology();
        let is_member = |node| topology.node(node).is_some_and(|node| node.state != NodeState::Left);
        let is_missing = |node| !has_responded(node) && is_member(node);
        let lacks_peer = topology.nodes.iter().any(|node| node.no != topology.me && is_missing(node.no));
        let is_broken = second_flush.is_due(now, has_gap != Some(false), lacks_peer) || has_gap == Some(true);
        let is_broken = is_broken | feeds.hide_values(now, || here.feed_coverage());
        if is_broken && !planted(Bug::MissedChangesAreIgnored) {
            clients.tracking.forget_all(clients);
        }
        clients.tracking.trim(clients, here.settings().live().tracked_keys_max());
        clients.tracking.warn_targets(|node| is_broken || is_missing(node));
        delivery::release(&*here, held);
        // Held messages end the pause, unless the next round might flush the caches again.
        let is_complete = round.is_some() && !is_broken;
        let tracking = Arc::clone(&clients.tracking);
        last = Some((round, now));
        drop(here);
        let woken = async { if is_complete { tracking.wake.notified().await } else { std::future::pending().await } };
        env.timeout(PERIOD, woken).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whatever_breaks_continuity_is_noticed() {
        let round = |tokens: &[&'static str], leaders| {
            Some(RoundState {
                tokens: tokens.iter().map(|token| Bytes::from_static(token.as_bytes())).collect(),
                leaders,
            })
        };
        let before = round(&["a", "b"], 1);
        let lacks = |now: Option<RoundState>| may_have_missed(before.as_ref(), now.as_ref());
        assert!(!lacks(round(&["a", "b"], 1)));
        assert!(lacks(None) && may_have_missed(None, before.as_ref()), "a round took too long");
        assert!(lacks(round(&["a"], 1)), "a node is missing");
        assert!(lacks(round(&["a", "b", "c"], 1)), "a node was readable before it reported changes");
        assert!(lacks(round(&["a", "b"], 2)), "another replica leads");
    }

    #[test]
    fn a_second_flush_follows_the_leases_while_a_peer_is_missing() {
        // The times of the flushes in 20 rounds, of which those in `new` do not continue the one before.
        let flushes = |new: &[u32], missing: std::ops::Range<u32>| {
            let mut flush = SecondFlush::default();
            let is_due = |round: &u32| flush.is_due(PERIOD * *round, new.contains(round), missing.contains(round));
            (0..20).filter(is_due).collect::<Vec<_>>()
        };
        assert_eq!(flushes(&[0, 3], 3..20), [8], "once");
        assert_eq!(flushes(&[0], 0..20), [5], "tracking began after the cut");
        assert_eq!(flushes(&[0, 3, 6], 3..20), [11], "another peer was lost");
        assert_eq!(flushes(&[0, 3, 6], 3..6), [0; 0], "the peer is back");
        assert_eq!(flushes(&[0, 3], 0..0), [0; 0], "only the leader has changed");
    }
}
