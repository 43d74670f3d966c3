//! Clock skew detection: decides which time this node follows (decision 0068).
//!
//! Nodes read each other's clocks every second or two. With the round trip, a reading bounds how far this node's clock
//! is ahead of the peer's. A step of the local wall clock is detected against boot time, and shifts all bounds at once.
//!
//! - If the clock is certainly more than a second ahead of the peers' median, it is held back to that median, and the
//!   node gives up its leaderships. So an item expires at most one second early.
//! - If it is that far behind a majority of the members, it is advanced to their time.
//! - If a majority of the system clocks have agreed with it for some seconds, it is followed, whatever it was before.
//!
//! Between two checks the time advances as boot time does (`clock::SkewCorrection`). Otherwise an entry that is
//! proposed just after a jump would take the partition's clock along.

use super::Member;
use crate::rpc::service;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use larder_base::clock::{SkewCorrection, UNJUDGED_MS, UnixMs};
use larder_base::env::Env;
use larder_base::ids::NodeNo;
use larder_base::planted::{Bug, planted};
use openraft::AsyncRuntime;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// How far the clock may be from those of the peers.
const SKEW_MS_MAX: i64 = 1000;
/// How close to the median a skewed clock must come to be trusted again.
const BACK_MS: i64 = 500;
/// How long a majority of the system clocks must agree on a later time before the nodes follow it. Keys survive a
/// shorter jump.
const AGREED_NS: u64 = 4_000_000_000;
/// How long after the nodes' time has gone back it is confirmed. By then each node has read the others' clocks again,
/// so that none takes over a partition and sets its clock ahead once more.
const SETTLE_NS: u64 = 2_500_000_000;
/// How long the node's time stands still before it goes back. Reads may have hidden keys that no log entry has seen
/// expire yet; their removal meanwhile takes the partitions' clocks along.
const FREEZE_NS: u64 = 400_000_000;
/// How long a peer's reading is valid.
const FRESH_NS: u64 = 5_000_000_000;
/// After this time without an answer a peer counts as unreachable, even if it is connected.
const SILENT_NS: u64 = 5_000_000_000;
/// The correction is not adjusted by less than this.
const JITTER_MS: i64 = 100;
/// How often this node's clock is checked.
const POLL_PERIOD: Duration = Duration::from_millis(50);
/// The time between two probes of the peers, less half a check.
const PROBE_NS: u64 = 975_000_000;
/// With this many peers, each is probed half as often.
const LARGE_CLUSTER: usize = 12;
/// How long a peer may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// What is known of the peers' clocks, and how this node's own is corrected because of them.
#[derive(Debug, Default)]
pub struct Skew {
    peers: BTreeMap<NodeNo, PeerClock>,
    /// Boot time of the first request since a peer's last answer.
    unanswered_ns: BTreeMap<NodeNo, u64>,
    /// Wall and boot time of the last check.
    last: Option<(UnixMs, u64)>,
    /// The number of other members.
    others: usize,
    /// What is added to the system clock.
    shift_ms: i64,
    /// Boot time since which a majority of the system clocks agree with this node's.
    agreed_since_ns: Option<u64>,
    /// Boot time at which this node or a peer last followed a later time than this node does now.
    later_ns: Option<u64>,
    /// The last correction, and the boot time at which its freeze ends.
    correction: SkewCorrection,
    thaw_ns: u64,
    /// Whether this node's clock was compared with a peer's since it started.
    compared: bool,
}

#[derive(Debug, Clone, Copy)]
struct PeerClock {
    /// Lower bound of how far this node's system clock is ahead of the peer's time.
    ahead_ms: i64,
    received_ns: u64,
    round_trip_ns: u64,
    /// By how much the peer holds its own clock back.
    held_back_ms: i64,
    /// See [`ClockReading::may_lead`].
    may_lead: bool,
}

impl PeerClock {
    /// Lower bound of how far this node's system clock is behind the peer's time.
    fn behind_ms(&self) -> i64 {
        self.ahead_ms.saturating_add((self.round_trip_ns / 1_000_000) as i64).saturating_neg()
    }

    /// The same reading, of the peer's system clock.
    fn uncorrected(&self) -> Self {
        Self { ahead_ms: self.ahead_ms.saturating_sub(self.held_back_ms), ..*self }
    }
}

/// A node's answer about its clock and the nodes that it does not reach.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClockReading {
    /// The system's wall clock, without a jump that has not been judged yet.
    pub system_ms: UnixMs,
    /// By how much the node holds this clock back. That it advances the clock is not reported: nodes that are corrected
    /// one by one would keep each other ahead.
    pub held_back_ms: u64,
    /// Whether the node may lead partitions: it has compared its clock with a peer's, and its disk accepts metadata
    /// writes. Before that comparison, its clock may be far ahead without its knowledge.
    pub may_lead: bool,
    /// The nodes that it does not reach (see `reach`).
    pub unreachable_peers: BTreeSet<NodeNo>,
}

impl ClockReading {
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(17 + 4 * self.unreachable_peers.len());
        out.put_u64_le(self.system_ms);
        out.put_u64_le(self.held_back_ms);
        out.put_u8(self.may_lead.into());
        self.unreachable_peers.iter().for_each(|no| out.put_u32_le(no.0));
        out.freeze()
    }

    pub fn decode(mut body: Bytes) -> Option<Self> {
        let (system_ms, held_back_ms) = (body.try_get_u64_le().ok()?, body.try_get_u64_le().ok()?);
        let may_lead = body.try_get_u8().ok()? != 0;
        let unreachable_peers = std::iter::from_fn(|| body.try_get_u32_le().ok().map(NodeNo)).collect();
        Some(Self { system_ms, held_back_ms, may_lead, unreachable_peers })
    }
}

impl Skew {
    /// Records that a probe was sent to a peer at `boot_ns`.
    pub fn asked(&mut self, node: NodeNo, boot_ns: u64) {
        self.unanswered_ns.entry(node).or_insert(boot_ns);
    }

    /// Whether a peer has not answered for a while although it is connected: the peer hangs, or its link does.
    pub fn is_silent(&self, node: NodeNo, boot_ns: u64) -> bool {
        self.unanswered_for_ns(node, boot_ns) > SILENT_NS
    }

    /// How long a peer has left a probe unanswered.
    pub fn unanswered_for_ns(&self, node: NodeNo, boot_ns: u64) -> u64 {
        self.unanswered_ns.get(&node).map_or(0, |since| boot_ns.saturating_sub(*since))
    }

    /// Records a peer's reading. `asked` is this node's system time and boot time when the probe was sent.
    pub fn record(&mut self, node: NodeNo, asked: (UnixMs, u64), reading: &ClockReading, boot_ns: u64) {
        // The peer read its clock after the request was sent, so the difference is at least this. It is converted to
        // the time of the last check: the next check adds any step since then to all peers.
        let theirs = reading.system_ms.saturating_sub(reading.held_back_ms);
        let ahead_ms = difference(asked.0, theirs).saturating_sub(self.step_until(asked.0, asked.1));
        let (held_back_ms, may_lead) = (difference(reading.held_back_ms, 0), reading.may_lead);
        let round_trip_ns = boot_ns.saturating_sub(asked.1);
        self.peers.insert(node, PeerClock { ahead_ms, received_ns: boot_ns, round_trip_ns, held_back_ms, may_lead });
        self.unanswered_ns.remove(&node);
    }

    /// Whether this node's clock was compared with a peer's since it started.
    pub fn has_compared(&self) -> bool {
        self.compared
    }

    /// Whether a peer has ever answered.
    pub fn knows(&self, node: NodeNo) -> bool {
        self.peers.contains_key(&node)
    }

    /// By how much the system clock has moved ahead of boot time since the last check.
    fn step_until(&self, system_ms: UnixMs, boot_ns: u64) -> i64 {
        // Subtracts whole milliseconds of boot time, so that rounding errors do not add up over many checks.
        let gained =
            |(last_ms, last_ns)| difference(system_ms, last_ms) - difference(boot_ns / 1_000_000, last_ns / 1_000_000);
        self.last.map_or(0, gained)
    }

    /// By how much the system clock is held back.
    pub fn held_back_ms(&self) -> u64 {
        self.shift_ms.min(0).unsigned_abs()
    }

    /// Checks the clock against the current system and boot time, and returns the correction to apply.
    pub fn judge(&mut self, system_ms: UnixMs, boot_ns: u64) -> SkewCorrection {
        let step = self.step_until(system_ms, boot_ns);
        self.peers.values_mut().for_each(|peer| peer.ahead_ms = peer.ahead_ms.saturating_add(step));
        self.last = Some((system_ms, boot_ns));
        let is_fresh = |peer: &PeerClock| boot_ns.saturating_sub(peer.received_ns) < FRESH_NS;
        let fresh: Vec<PeerClock> = self.peers.values().copied().filter(is_fresh).collect();
        // A member serves nothing before its first comparison.
        let followed_ms = self.correction.offset_ms.filter(|_| self.compared || self.others == 0);
        self.compared |= !fresh.is_empty();
        self.shift_ms = if self.has_agreed(&fresh, boot_ns) { 0 } else { self.next_shift_ms(&fresh, step) };
        if planted(Bug::FastClockIsFollowed) {
            self.shift_ms = self.shift_ms.max(0);
        }
        let boot_ms = boot_ns / 1_000_000;
        let offset_ms = system_ms.saturating_add_signed(self.shift_ms).saturating_sub(boot_ms);
        let left_ms = followed_ms.filter(|followed_ms| difference(*followed_ms, offset_ms) > SKEW_MS_MAX);
        let is_confirmed = self.confirm(&fresh, left_ms.is_some(), boot_ns);
        let mut frozen_ms = self.correction.frozen_ms.filter(|_| boot_ns < self.thaw_ns);
        if let (None, Some(left_ms)) = (frozen_ms, left_ms) {
            (frozen_ms, self.thaw_ns) = (Some(left_ms + boot_ms + UNJUDGED_MS + 1), boot_ns + FREEZE_NS);
        }
        self.correction = SkewCorrection { offset_ms: Some(offset_ms), is_confirmed, frozen_ms };
        self.correction
    }

    fn majority(&self) -> usize {
        self.others.div_ceil(2) + 1
    }

    /// The skew beyond which the clock is corrected.
    fn limit_ms(&self) -> i64 {
        if self.shift_ms == 0 { SKEW_MS_MAX } else { BACK_MS }
    }

    /// Whether a majority of the system clocks have agreed with this node's for long enough. Without this, nodes whose
    /// clocks are set forward one by one would hold each other back for ever.
    fn has_agreed(&mut self, fresh: &[PeerClock], boot_ns: u64) -> bool {
        let agrees = |peer: &PeerClock| peer.ahead_ms.max(peer.behind_ms()) <= self.limit_ms();
        let agreeing = 1 + fresh.iter().map(PeerClock::uncorrected).filter(agrees).count();
        self.agreed_since_ns = (agreeing >= self.majority()).then(|| self.agreed_since_ns.unwrap_or(boot_ns));
        self.agreed_since_ns.is_some_and(|since_ns| boot_ns - since_ns >= AGREED_NS)
    }

    /// The correction that the peers' times call for. The system clock has moved by `step` since the last check.
    fn next_shift_ms(&self, fresh: &[PeerClock], step: i64) -> i64 {
        // A node that has just started does not know yet whether its own clock is ahead. It counts only if no other
        // node answers, and never to advance this clock.
        let any_may_lead = fresh.iter().any(|peer| peer.may_lead);
        let mut ahead: Vec<i64> =
            fresh.iter().filter(|peer| peer.may_lead || !any_may_lead).map(|peer| peer.ahead_ms).collect();
        ahead.sort_unstable();
        let mut behind: Vec<i64> = fresh.iter().filter(|peer| peer.may_lead).map(PeerClock::behind_ms).collect();
        behind.sort_unstable_by_key(|behind_ms| Reverse(*behind_ms));
        let wanted_ms = match (ahead.get(ahead.len().wrapping_sub(1) / 2), behind.get(self.majority() - 1)) {
            (Some(median), _) if *median > self.limit_ms() => -median,
            (_, Some(behind_ms)) if *behind_ms > self.limit_ms() => *behind_ms,
            (Some(_), _) => return 0,
            // If no peer answers, the last decision stays, less what the system clock has made up for.
            (None, _) if step.abs() > JITTER_MS => {
                return (self.shift_ms - step).clamp(self.shift_ms.min(0), self.shift_ms.max(0));
            }
            (None, _) => self.shift_ms,
        };
        if wanted_ms.abs_diff(self.shift_ms) > JITTER_MS as u64 { wanted_ms } else { self.shift_ms }
    }

    /// Whether a majority of the system clocks show no later time than this node follows, and no node that answers has
    /// followed a later one for a while. Corrected clocks prove nothing: a single slow clock can hold the others back.
    fn confirm(&mut self, fresh: &[PeerClock], has_gone_back: bool, boot_ns: u64) -> bool {
        let is_later = |ahead_ms: i64| ahead_ms.saturating_add(self.shift_ms) < -SKEW_MS_MAX;
        let system_clocks = fresh.iter().map(|peer| peer.uncorrected().ahead_ms).chain([0]);
        let confirming = system_clocks.filter(|ahead_ms| !is_later(*ahead_ms)).count();
        if has_gone_back && self.others > 0 || fresh.iter().any(|peer| is_later(peer.ahead_ms)) {
            self.later_ns = Some(boot_ns);
        }
        confirming >= self.majority() && self.later_ns.is_none_or(|later_ns| boot_ns - later_ns >= SETTLE_NS)
    }

    /// Sets the other members, and forgets all further peers.
    fn keep(&mut self, others: &[NodeNo]) {
        self.peers.retain(|no, _| others.contains(no));
        self.unanswered_ns.retain(|no, _| others.contains(no));
        self.others = others.len();
        if others.is_empty() {
            self.shift_ms = 0;
        }
    }

    /// Whether a peer holds its clock back, or has said that it may not lead.
    pub fn must_not_lead(&self, node: NodeNo) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.held_back_ms > 0 || !peer.may_lead)
    }
}

fn difference(a: UnixMs, b: UnixMs) -> i64 {
    i64::try_from(i128::from(a) - i128::from(b)).unwrap_or(i64::MAX)
}

impl<RT: AsyncRuntime> Member<RT> {
    /// The round-trip time of the last probe that a peer has answered.
    pub fn round_trip_ns(&self, node: NodeNo) -> Option<u64> {
        self.skew.lock().peers.get(&node).map(|peer| peer.round_trip_ns)
    }

    /// What this node answers when a peer asks for its clock.
    pub(crate) fn reading(&self) -> ClockReading {
        // One lock at a time: `unreachable_peers` takes the lock of `skew`, too.
        let has_disk = self.replicas.wal().is_none_or(|log| !log.is_full());
        let (is_sound, unreachable_peers) = (self.metadata.obstacle().is_none() && has_disk, self.unreachable_peers());
        let skew = self.skew.lock();
        let system_ms = self.env.unix_ms().saturating_add_signed(-skew.shift_ms);
        let may_lead = is_sound && skew.has_compared();
        ClockReading { system_ms, held_back_ms: skew.held_back_ms(), may_lead, unreachable_peers }
    }

    /// Compares this node's clock with the peers' readings, and applies the correction.
    fn judge_clock(&self, skew: &mut Skew) {
        (self.env.judge)(skew.judge((self.env.system_ms)(), (self.env.boot_ns)()));
    }

    async fn ask_for_clock(self: Arc<Self>, peer: NodeNo) {
        let Env { system_ms, boot_ns, .. } = self.env;
        let asked = (system_ms(), boot_ns());
        self.skew.lock().asked(peer, asked.1);
        let answer = self.links.call(peer, service::CLOCK, Bytes::new(), ANSWER_TIMEOUT).await;
        if let Some(reading) = answer.ok().and_then(ClockReading::decode) {
            {
                let mut skew = self.skew.lock();
                skew.record(peer, asked, &reading, boot_ns());
                // Do not wait for the next check: a node that has just started may become a leader before it.
                if !skew.has_compared() {
                    self.judge_clock(&mut skew);
                }
            }
            self.reach.lock().record(peer, reading.unreachable_peers, boot_ns());
        }
    }
}

/// Checks the clocks for the life of the node.
pub(crate) async fn run<RT: AsyncRuntime>(member: Arc<Member<RT>>) {
    let (me, env) = (member.me.node, member.env);
    let (mut turn_ns, mut is_odd_turn) = (0, false);
    // The correction as the log last reported it. An answer may have changed it between two checks.
    let mut last_shift_ms = 0i64;
    loop {
        let others: Vec<NodeNo> = member.metadata.state().nodes.keys().copied().filter(|no| *no != me).collect();
        let (shift_ms, is_frozen) = {
            let mut skew = member.skew.lock();
            skew.keep(&others);
            member.judge_clock(&mut skew);
            (skew.shift_ms, skew.correction.frozen_ms.is_some())
        };
        match shift_ms {
            _ if std::mem::replace(&mut last_shift_ms, shift_ms).signum() == shift_ms.signum() => {}
            ..0 => tracing::warn!(
                ahead_ms = -shift_ms,
                "the wall clock is ahead of the other nodes': it is not followed, and leaderships are given up"
            ),
            0 => tracing::info!("the wall clock is back: it is followed again"),
            behind_ms => tracing::warn!(behind_ms, "the wall clock is behind the other nodes': it is not followed"),
        }
        let now_ns = (env.boot_ns)();
        let in_turn = now_ns >= turn_ns;
        if in_turn {
            (turn_ns, is_odd_turn) = (now_ns + PROBE_NS, !is_odd_turn);
        }
        let probes = in_turn && (is_odd_turn || others.len() < LARGE_CLUSTER);
        for peer in member.links.connected() {
            // A node that has just started may be far ahead and may lead soon, so it asks new peers at once.
            if probes || !member.skew.lock().knows(peer) {
                (env.spawn)(Box::pin(Arc::clone(&member).ask_for_clock(peer)));
            }
        }
        if in_turn {
            let cut_off = member.update_cut_off();
            if shift_ms < 0 && !is_frozen {
                member.replicas.hand_over().await;
            } else if member.metadata.obstacle().is_some() {
                // With a full disk the node does not learn of new replicas, and could not make them voters. If all
                // disks are full, nothing moves.
                let full = others.into_iter().filter(|no| member.skew.lock().must_not_lead(*no)).collect();
                member.replicas.hand_over_avoiding(&full).await;
            } else if cut_off.contains(&me) {
                member.replicas.hand_over_avoiding(&cut_off).await;
            }
        }
        (env.sleep)((env.until_relaxed_tick)(POLL_PERIOD)).await;
    }
}

#[cfg(test)]
#[path = "clock_skew_tests.rs"]
mod tests;
