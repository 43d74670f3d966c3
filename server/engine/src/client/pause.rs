//! CLIENT PAUSE: which commands are held until when, on this node and in the whole cluster.
//!
//! Nodes send each other the state of the cluster's pause and merge what they receive. CLIENT UNPAUSE starts a new
//! epoch. The state of the later epoch wins; within an epoch the later deadline does, so a pause never weakens another
//! one. Deadlines are wall-clock times, as those of keys are.

use super::session::PortKind;
use crate::bus::request::PeerRequest;
use crate::node::NodePort;
use bytes::{Buf, BufMut, Bytes};
use larder_base::clock;
use larder_base::clock::UnixMs;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// How long CLIENT PAUSE waits for writes that were admitted before it, and how often it checks on them.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
const DRAIN_PERIOD: Duration = Duration::from_millis(2);
/// How often a node checks for new links.
const LINK_PERIOD: Duration = Duration::from_millis(100);
/// Longest sleep of a held command, after which it reads the wall clock again.
const SLEEP_MS_MAX: u64 = 1000;

/// Which commands CLIENT PAUSE holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PauseKind {
    /// All of them.
    All,
    /// Those that may change data.
    Writes,
}

/// The end times of a pause.
#[derive(Debug, Clone, Copy, Default)]
struct Deadlines {
    all: UnixMs,
    /// Never before `all`.
    writes: UnixMs,
    /// End of the period in which leaders refuse forwarded writes. It is set once no write is in flight, so it only
    /// affects nodes that missed the pause.
    forwarded: UnixMs,
}

/// The cluster's pause as nodes exchange it: its epoch and its end times.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClusterPause {
    pub(crate) epoch: u64,
    pub(crate) all: UnixMs,
    pub(crate) writes: UnixMs,
    pub(crate) forwarded: UnixMs,
}

impl ClusterPause {
    pub(crate) fn write(self, out: &mut Vec<u8>) {
        [self.epoch, self.all, self.writes, self.forwarded].into_iter().for_each(|number| out.put_u64_le(number));
    }

    pub(crate) fn read(from: &mut Bytes) -> Option<Self> {
        let mut next = || from.try_get_u64_le().ok();
        Some(Self { epoch: next()?, all: next()?, writes: next()?, forwarded: next()? })
    }
}

#[derive(Debug, Default)]
struct State {
    /// The pause of this node alone.
    own: Deadlines,
    cluster: Deadlines,
    epoch: u64,
}

/// The state of CLIENT PAUSE on a node.
#[derive(Debug, Default)]
pub struct Pause {
    state: Mutex<State>,
    /// Whether a pause may be in force. Without one, this load is all that the check costs a command.
    is_set: AtomicBool,
    changed: Notify,
    in_flight: AtomicU64,
}

/// Guard that counts admitted writes as in flight until they are acknowledged.
pub struct InFlight<'a>(&'a Pause);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Ordering::Release);
    }
}

impl Pause {
    /// Whether a pause may be in force.
    #[inline]
    pub fn is_set(&self) -> bool {
        self.is_set.load(Ordering::SeqCst)
    }

    /// Whether writes (`is_write`) or other commands are paused. While writes are paused, no key is expired or evicted
    /// either.
    #[inline]
    pub fn holds(&self, is_write: bool) -> bool {
        self.is_set() && self.left_ms(is_write) > 0
    }

    fn left_ms(&self, is_write: bool) -> u64 {
        let (state, now) = (self.state.lock(), clock::unix_ms());
        let writes = state.own.writes.max(state.cluster.writes);
        if writes <= now {
            self.is_set.store(false, Ordering::Release);
        }
        if is_write { writes } else { state.own.all.max(state.cluster.all) }.saturating_sub(now)
    }

    /// Whether writes that other nodes forward are refused.
    #[inline]
    pub fn refuses_forwarded(&self) -> bool {
        self.is_set() && self.state.lock().cluster.forwarded > clock::unix_ms()
    }

    /// Waits until writes (`is_write`) or other commands may run.
    pub async fn until_over(&self, is_write: bool) {
        loop {
            // Registered before the check, so that an UNPAUSE in between is not missed.
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            match self.left_ms(is_write) {
                0 => return,
                left_ms => drop(tokio::time::timeout(Duration::from_millis(left_ms.min(SLEEP_MS_MAX)), changed).await),
            }
        }
    }

    /// Counts writes as in flight until the guard is dropped. A pause that began after they passed the admission checks
    /// may not have waited for them, so they wait here if `is_held` returns true. Also returns whether they waited.
    pub async fn admit(&self, is_held: impl Fn() -> bool) -> (InFlight<'_>, bool) {
        let mut has_waited = false;
        loop {
            self.in_flight.fetch_add(1, Ordering::SeqCst);
            let in_flight = InFlight(self);
            if !(self.holds(true) && is_held()) {
                return (in_flight, has_waited);
            }
            drop(in_flight);
            Box::pin(self.until_over(true)).await;
            has_waited = true;
        }
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        change(&mut state);
        self.is_set.store(state.own.writes.max(state.cluster.writes) > clock::unix_ms(), Ordering::SeqCst);
        drop(state);
        self.changed.notify_waiters();
    }

    fn hold(&self, everywhere: bool, kind: PauseKind, ms: u64) {
        // The current millisecond has partly passed.
        let until = clock::unix_ms().saturating_add(ms).saturating_add(1);
        self.change(|state| {
            let deadlines = if everywhere { &mut state.cluster } else { &mut state.own };
            deadlines.writes = deadlines.writes.max(until);
            if kind == PauseKind::All {
                deadlines.all = deadlines.all.max(until);
            }
        });
    }

    fn lift(&self) {
        self.change(|state| *state = State { epoch: state.epoch.saturating_add(1), ..State::default() });
    }

    fn cluster_state(&self) -> ClusterPause {
        let State { cluster: Deadlines { all, writes, forwarded }, epoch, .. } = *self.state.lock();
        ClusterPause { epoch, all, writes, forwarded }
    }

    /// Merges the state of another node.
    fn merge(&self, ClusterPause { epoch, all, writes, forwarded }: ClusterPause) {
        self.change(|state| {
            if epoch > state.epoch {
                (state.epoch, state.cluster) = (epoch, Deadlines::default());
            }
            if epoch == state.epoch {
                let known = state.cluster;
                let (all, writes) = (known.all.max(all), known.writes.max(writes));
                state.cluster = Deadlines { all, writes, forwarded: known.forwarded.max(forwarded) };
            }
        });
    }
}

/// Whether a pause that is requested at this port holds the whole cluster.
fn is_everywhere(port: PortKind) -> bool {
    port == PortKind::Client
}

/// Exchanges the state with the nodes that can be reached. Returns how many writes they have in flight.
pub async fn synchronize(node: &dyn NodePort) -> u64 {
    let pause = &node.clients().pause;
    let Some(replies) = node.ask_other_nodes(&PeerRequest::Pause(pause.cluster_state())) else { return 0 };
    let in_flight = |mut reply: Bytes| {
        pause.merge(ClusterPause::read(&mut reply)?);
        reply.try_get_u64_le().ok()
    };
    replies.await.into_iter().filter_map(in_flight).fold(0, u64::saturating_add)
}

/// Merges the state that a peer has sent, and returns the reply for its [`synchronize`].
pub fn merge_and_report(node: &dyn NodePort, theirs: ClusterPause) -> Bytes {
    let (pause, mut reply) = (&node.clients().pause, Vec::new());
    pause.merge(theirs);
    pause.cluster_state().write(&mut reply);
    reply.put_u64_le(pause.in_flight.load(Ordering::SeqCst));
    reply.into()
}

/// CLIENT PAUSE, first part: no more commands of this kind are admitted.
pub async fn begin(node: &dyn NodePort, port: PortKind, kind: PauseKind, ms: u64) {
    let (pause, everywhere) = (&node.clients().pause, is_everywhere(port));
    let epoch = pause.state.lock().epoch;
    pause.hold(everywhere, kind, ms);
    if !everywhere {
        return;
    }
    synchronize(node).await;
    if pause.state.lock().epoch != epoch {
        // This node had missed an epoch, so the others have ignored the pause.
        pause.hold(everywhere, kind, ms);
        synchronize(node).await;
    }
}

/// CLIENT PAUSE, second part: waits for the writes that were admitted before. Returns false if some are still in
/// flight.
pub async fn drain(node: &dyn NodePort, port: PortKind) -> bool {
    let (pause, everywhere, begun) = (&node.clients().pause, is_everywhere(port), Instant::now());
    while pause.holds(true) {
        let elsewhere = if everywhere { synchronize(node).await } else { 0 };
        if elsewhere == 0 && pause.in_flight.load(Ordering::SeqCst) == 0 {
            if everywhere {
                pause.change(|state| state.cluster.forwarded = state.cluster.writes);
                synchronize(node).await;
            }
            break;
        }
        if begun.elapsed() > DRAIN_TIMEOUT {
            return false;
        }
        (node.env().sleep)(DRAIN_PERIOD).await;
    }
    true
}

/// CLIENT UNPAUSE: ends the pause of this node and that of the cluster.
pub async fn end(node: &dyn NodePort) {
    synchronize(node).await;
    node.clients().pause.lift();
    synchronize(node).await;
}

/// Exchanges the state whenever a peer link is established, until the node shuts down.
pub async fn follow(node: Weak<dyn NodePort>) {
    let Some((env, pause)) = node.upgrade().map(|node| (node.env(), Arc::clone(&node.clients().pause))) else {
        return;
    };
    let mut links = 0;
    loop {
        env.next_timer_tick(LINK_PERIOD).await;
        let Some(node) = node.upgrade() else { return };
        // Only a node with an active pause starts the exchange.
        let now = node.link_changes();
        if std::mem::replace(&mut links, now) != now && pause.holds(true) {
            synchronize(&*node).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn merge_into(from: &Pause, to: &Pause) {
        to.merge(from.cluster_state());
    }

    #[tokio::test]
    async fn a_pause_holds_what_it_names_and_ends() {
        let pause = Arc::new(Pause::default());
        assert!(!pause.holds(true));
        pause.hold(false, PauseKind::Writes, 600_000);
        pause.hold(false, PauseKind::All, 0);
        pause.until_over(false).await;
        assert!(pause.holds(true), "the longer one stays");
        let held = tokio::spawn({
            let pause = Arc::clone(&pause);
            async move { pause.until_over(true).await }
        });
        tokio::task::yield_now().await;
        assert!(!held.is_finished());
        pause.lift();
        held.await.unwrap();
    }

    #[test]
    fn a_node_that_missed_the_end_does_not_bring_a_pause_back() {
        let (one, other) = (Pause::default(), Pause::default());
        one.hold(false, PauseKind::All, 600_000);
        one.hold(true, PauseKind::Writes, 600_000);
        merge_into(&one, &other);
        assert_eq!((other.holds(true), other.holds(false)), (true, false));
        one.lift();
        merge_into(&other, &one);
        merge_into(&one, &other);
        assert!(!one.holds(true) && !other.holds(true));
    }
}
