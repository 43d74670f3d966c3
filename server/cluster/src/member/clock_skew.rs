//! Clock skew detection: decides whether this node's wall clock can be trusted.
//!
//! Nodes read each other's clocks every second or two. With the round trip, a reading gives a lower bound on how far
//! this node's clock is ahead of the peer's. A step of the local wall clock is detected against boot time, and shifts
//! all bounds at once. If the clock is certainly more than a second ahead of the peers' median, it is held back to that
//! median and the node gives up its leaderships until the clock is correct again. So an item expires at most one second
//! early. A clock that is behind is harmless, since partition clocks never go backwards.
//!
//! Between two checks the clock advances no further than boot time does (`clock::SkewCorrection`). Otherwise an entry
//! that is proposed just after a jump would take the partition's clock along, which never goes back.

use super::Member;
use crate::rpc::service;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use larder_base::clock::{SkewCorrection, UnixMs};
use larder_base::env::Env;
use larder_base::ids::NodeNo;
use larder_base::planted::{Bug, planted};
use openraft::AsyncRuntime;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// How far ahead of the peers' median the clock may be.
const AHEAD_MS_MAX: i64 = 1000;
/// How close to the median a skewed clock must come to be trusted again.
const BACK_MS: i64 = 500;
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

/// What is known of the peers' clocks, and how far this node's own is held back because of them.
#[derive(Debug, Default)]
pub struct Skew {
    peers: BTreeMap<NodeNo, PeerClock>,
    /// Boot time of the first request since a peer's last answer.
    unanswered_ns: BTreeMap<NodeNo, u64>,
    /// Wall and boot time of the last check.
    last: Option<(UnixMs, u64)>,
    held_back_ms: i64,
    /// Whether this node's clock was compared with a peer's since it started.
    compared: bool,
}

#[derive(Debug, Clone, Copy)]
struct PeerClock {
    /// Lower bound of how far this node's clock is ahead of the peer's.
    ahead_ms: i64,
    received_ns: u64,
    round_trip_ns: u64,
    /// Whether the peer holds its own clock back.
    held_back: bool,
    /// See [`ClockReading::may_lead`].
    may_lead: bool,
}

/// A node's answer about its clock and the nodes that it does not reach.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClockReading {
    /// The system's wall clock, without a jump that has not been judged yet.
    pub system_ms: UnixMs,
    /// By how much the node holds this clock back.
    pub held_back_ms: u64,
    /// Whether the node may lead partitions: it has compared its clock with a peer's, and its disk accepts metadata
    /// writes. Before that comparison, its clock may be far ahead without its knowledge.
    pub may_lead: bool,
    /// The nodes that it does not reach (see `reach`).
    pub unreachable_peers: BTreeSet<NodeNo>,
}

impl ClockReading {
    pub fn now(env: Env, may_lead: bool, unreachable_peers: BTreeSet<NodeNo>) -> Self {
        let held_back_ms = (env.held_back_ms)();
        Self { system_ms: env.unix_ms() + held_back_ms, held_back_ms, may_lead, unreachable_peers }
    }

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
        let (held_back, may_lead) = (reading.held_back_ms > 0, reading.may_lead);
        let round_trip_ns = boot_ns.saturating_sub(asked.1);
        self.peers.insert(node, PeerClock { ahead_ms, received_ns: boot_ns, round_trip_ns, held_back, may_lead });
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

    /// Checks the clock against the current system and boot time, and returns the correction to apply.
    pub fn judge(&mut self, system_ms: UnixMs, boot_ns: u64) -> SkewCorrection {
        let held_back_ms = self.evaluate(system_ms, boot_ns);
        SkewCorrection { held_back_ms, ahead_of_boot_ms: Some(system_ms.saturating_sub(boot_ns / 1_000_000)) }
    }

    /// By how many milliseconds the clock has to be held back.
    fn evaluate(&mut self, system_ms: UnixMs, boot_ns: u64) -> u64 {
        let step = self.step_until(system_ms, boot_ns);
        self.peers.values_mut().for_each(|peer| peer.ahead_ms = peer.ahead_ms.saturating_add(step));
        self.last = Some((system_ms, boot_ns));
        let fresh = || self.peers.values().filter(|peer| boot_ns.saturating_sub(peer.received_ns) < FRESH_NS);
        // A node that has just started does not know yet whether its own clock is ahead. It counts only if no other
        // node answers.
        let any_may_lead = fresh().any(|peer| peer.may_lead);
        let mut ahead: Vec<i64> =
            fresh().filter(|peer| peer.may_lead || !any_may_lead).map(|peer| peer.ahead_ms).collect();
        self.compared |= !ahead.is_empty();
        ahead.sort_unstable();
        if let Some(median) = ahead.get(ahead.len().wrapping_sub(1) / 2).copied() {
            let limit = if self.held_back_ms > 0 { BACK_MS } else { AHEAD_MS_MAX };
            if median <= limit {
                self.held_back_ms = 0;
            } else if (median - self.held_back_ms).abs() > JITTER_MS {
                self.held_back_ms = median;
            }
        } else if step < -JITTER_MS {
            // If no peer answers, the last decision stays, less what the clock is set back by.
            self.held_back_ms = (self.held_back_ms + step).max(0);
        }
        if planted(Bug::FastClockIsFollowed) { 0 } else { self.held_back_ms as u64 }
    }

    /// Forgets peers that are no longer members.
    fn keep(&mut self, members: &[NodeNo]) {
        self.peers.retain(|no, _| members.contains(no));
        self.unanswered_ns.retain(|no, _| members.contains(no));
        if members.is_empty() {
            self.held_back_ms = 0;
        }
    }

    /// Whether a peer holds its clock back, or has said that it may not lead.
    pub fn must_not_lead(&self, node: NodeNo) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.held_back || !peer.may_lead)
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
        let may_lead = self.skew.lock().has_compared() && self.metadata.obstacle().is_none() && has_disk;
        ClockReading::now(self.env, may_lead, self.unreachable_peers())
    }

    /// Compares this node's clock with the peers' readings, and applies the correction.
    fn judge_clock(&self, skew: &mut Skew) -> SkewCorrection {
        let judgement = skew.judge((self.env.system_ms)(), (self.env.boot_ns)());
        (self.env.judge)(judgement);
        judgement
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
    let mut last_held_back = 0;
    loop {
        let others: Vec<NodeNo> = member.metadata.state().nodes.keys().copied().filter(|no| *no != me).collect();
        let held_back = {
            let mut skew = member.skew.lock();
            skew.keep(&others);
            member.judge_clock(&mut skew).held_back_ms
        };
        match (std::mem::replace(&mut last_held_back, held_back), held_back) {
            (0, 1..) => tracing::warn!(
                ahead_ms = held_back,
                "the wall clock is ahead of the other nodes': it is not followed, and leaderships are given up"
            ),
            (1.., 0) => tracing::info!("the wall clock is back: it is followed again"),
            _ => {}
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
            if held_back > 0 {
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
mod tests {
    use super::*;

    const NOON: UnixMs = 1_800_000_000_000;
    const SECOND_NS: u64 = 1_000_000_000;

    fn reading(system_ms: UnixMs) -> ClockReading {
        ClockReading { system_ms, may_lead: true, ..ClockReading::default() }
    }

    #[test]
    fn one_clock_ahead_of_the_median_is_held_back_until_it_is_back() {
        let mut skew = Skew::default();
        assert_eq!(skew.evaluate(NOON + 9_000, 0), 0, "no peer has answered");
        skew.record(NodeNo(2), (NOON + 9_000, 0), &reading(NOON), 0);
        skew.record(NodeNo(3), (NOON + 9_000, 0), &reading(NOON + 20), 0);
        let held = skew.evaluate(NOON + 9_000, 0);
        assert!((8_900..=9_000).contains(&held), "{held}");
        // The clock is set right.
        assert_eq!(skew.evaluate(NOON + 50, 50_000_000), 0);
    }

    #[test]
    fn a_clock_step_is_detected_before_the_next_probe() {
        let mut skew = Skew::default();
        skew.record(NodeNo(2), (NOON, 0), &reading(NOON), 0);
        assert_eq!(skew.evaluate(NOON, 0), 0);
        assert_eq!(skew.evaluate(NOON + 1_050, SECOND_NS), 0, "time passes");
        let held = skew.evaluate(NOON + 61_100, SECOND_NS + 50_000_000);
        assert!((59_900..=60_100).contains(&held), "{held}");
        assert_eq!(skew.evaluate(NOON + 1_150, SECOND_NS + 100_000_000), 0);
    }

    #[test]
    fn a_step_just_before_a_question_is_counted_once() {
        let mut skew = Skew::default();
        assert_eq!(skew.evaluate(NOON, 0), 0);
        skew.record(NodeNo(2), (NOON + 60_010, 10_000_000), &reading(NOON + 11), 12_000_000);
        let held = skew.evaluate(NOON + 60_050, 50_000_000);
        assert!((59_990..=60_010).contains(&held), "{held}");
        // Asked before a step, answered after it.
        let mut skew = Skew::default();
        assert_eq!(skew.evaluate(NOON, 0), 0);
        let asked = (NOON + 10, 10_000_000);
        assert_eq!(skew.evaluate(NOON + 60_050, 50_000_000), 0, "no peer has answered");
        skew.record(NodeNo(2), asked, &reading(NOON + 11), 60_000_000);
        let held = skew.evaluate(NOON + 60_100, 100_000_000);
        assert!((59_990..=60_010).contains(&held), "{held}");
    }

    #[test]
    fn a_new_peer_is_no_clock_reference() {
        let mut skew = Skew::default();
        let unsure = ClockReading { may_lead: false, ..reading(NOON + 38_000) };
        skew.record(NodeNo(2), (NOON, 0), &unsure, 0);
        assert!(!skew.has_compared());
        assert_eq!(skew.evaluate(NOON, 0), 0);
        assert!(skew.has_compared(), "with the only one there is");
        skew.record(NodeNo(3), (NOON, 0), &reading(NOON), 0);
        let held = skew.evaluate(NOON + 57_050, 50_000_000);
        assert!((56_900..=57_100).contains(&held), "{held}");
    }

    #[test]
    fn skew_correction_has_hysteresis() {
        let mut skew = Skew::default();
        skew.record(NodeNo(2), (NOON + 1_000, 0), &reading(NOON), 0);
        assert_eq!(skew.evaluate(NOON + 1_000, 0), 0);
        assert_eq!(skew.evaluate(NOON + 1_002, 1_000_000), 1_001);
        assert_eq!(skew.evaluate(NOON + 603, 2_000_000), 601);
        assert_eq!(skew.evaluate(NOON + 503, 3_000_000), 0);
    }

    #[test]
    fn a_slow_answer_proves_nothing_and_a_minority_neither() {
        let mut skew = Skew::default();
        // Asked at noon, answered and read much later.
        skew.record(NodeNo(2), (NOON, 0), &reading(NOON + 3_000), 6 * SECOND_NS);
        assert_eq!(skew.evaluate(NOON + 6_000, 6 * SECOND_NS), 0);
        let mut skew = Skew::default();
        skew.record(NodeNo(2), (NOON, 0), &reading(NOON - 60_000), 0);
        skew.record(NodeNo(3), (NOON, 0), &reading(NOON), 0);
        assert_eq!(skew.evaluate(NOON, 0), 0);
    }

    #[test]
    fn a_peer_is_silent_until_it_answers() {
        let mut skew = Skew::default();
        assert!(!skew.is_silent(NodeNo(2), 60 * SECOND_NS), "not asked yet");
        skew.asked(NodeNo(2), SECOND_NS);
        skew.asked(NodeNo(2), 5 * SECOND_NS);
        assert!(!skew.is_silent(NodeNo(2), 6 * SECOND_NS));
        assert!(skew.is_silent(NodeNo(2), 7 * SECOND_NS));
        skew.record(NodeNo(2), (NOON, 7 * SECOND_NS), &reading(NOON), 7 * SECOND_NS);
        assert!(!skew.is_silent(NodeNo(2), 9 * SECOND_NS));
    }

    #[test]
    fn stale_readings_are_ignored() {
        let mut skew = Skew::default();
        skew.record(NodeNo(2), (NOON + 2_000, 0), &reading(NOON), 0);
        assert_eq!(skew.evaluate(NOON + 2_000, 0), 2_000);
        assert_eq!(skew.evaluate(NOON + 8_000, 6 * SECOND_NS), 2_000, "no answer: not known to be back");
        assert_eq!(skew.evaluate(NOON + 6_500, 6 * SECOND_NS), 500, "it is set back");
        skew.keep(&[]);
        assert_eq!(skew.evaluate(NOON + 6_500, 6 * SECOND_NS), 0, "alone");
    }

    #[test]
    fn readings_round_trip_and_identify_skewed_peers() {
        let held = ClockReading {
            system_ms: NOON,
            held_back_ms: 7,
            may_lead: true,
            unreachable_peers: BTreeSet::from([NodeNo(3), NodeNo(900)]),
        };
        assert_eq!(ClockReading::decode(held.encode()), Some(held.clone()));
        assert_eq!(ClockReading::decode(Bytes::from_static(b"short")), None);
        let mut skew = Skew::default();
        skew.record(NodeNo(2), (NOON, 0), &held, 0);
        assert!(skew.must_not_lead(NodeNo(2)) && !skew.must_not_lead(NodeNo(3)));
        skew.record(NodeNo(3), (NOON, 0), &ClockReading { may_lead: false, ..reading(NOON) }, 0);
        assert!(skew.must_not_lead(NodeNo(3)));
    }
}
