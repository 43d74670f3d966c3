//! An observer's record of how late its peers answer, and which of them it suspects. Nothing here reads a clock.
//!
//! A peer's *delay* is its round trip beyond the shortest one ever seen, so distance is no delay. Each second counts
//! with its worst delay, since a CPU quota or a lossy link leaves most answers quick.

use larder_base::ids::{Incarnation, NodeNo};
use larder_base::planted::{Bug, planted};
use std::collections::{BTreeMap, VecDeque};

/// A delay is *sustained* if so many seconds of the window have reached it. A single pause reaches fewer.
const LATE_SECONDS: usize = 5;
const WINDOW_SECONDS: usize = 8;
/// For how long the peaks of other peers excuse a delay.
const HISTORY_SECONDS: usize = 30;
/// A suspect's delay exceeds the sustained one of the others by this factor.
const FACTOR: u64 = 3;
/// An unanswered probe counts as a delay up to this age. Beyond it the peer hangs, which elections deal with.
const HANG_NS: u64 = 2_000_000_000;
/// After so many seconds without a sample, the earlier ones are forgotten.
const EMPTY_SECONDS_MAX: u32 = 5;

/// The worst delay of each recent second.
#[derive(Debug, Default)]
pub(super) struct Series {
    current_ns: Option<u64>,
    /// The newest first, each with whether it is usual: the peer was not suspected for it.
    seconds: VecDeque<(u64, bool)>,
    empty_seconds: u32,
}

impl Series {
    pub fn record(&mut self, delay_ns: u64) {
        self.current_ns = self.current_ns.max(Some(delay_ns));
    }

    pub fn end_second(&mut self) {
        self.empty_seconds = if self.current_ns.is_some() { 0 } else { self.empty_seconds + 1 };
        self.current_ns.take().into_iter().for_each(|delay_ns| self.seconds.push_front((delay_ns, true)));
        self.seconds.truncate(if self.empty_seconds < EMPTY_SECONDS_MAX { HISTORY_SECONDS } else { 0 });
    }

    fn sustained_ns(&self) -> u64 {
        self.reached_ns(LATE_SECONDS)
    }

    /// The delay that would explain a sustained one which a peer sees, whose seconds end at other times.
    pub fn frequent_ns(&self) -> u64 {
        self.reached_ns(LATE_SECONDS - 2)
    }

    fn reached_ns(&self, seconds: usize) -> u64 {
        highest(self.seconds.iter().take(WINDOW_SECONDS).map(|(delay_ns, _)| *delay_ns), seconds - 1)
    }

    /// The 90th percentile of the usual seconds.
    fn peak_ns(&self) -> u64 {
        let usual = self.seconds.iter().filter(|(_, is_usual)| *is_usual).map(|(delay_ns, _)| *delay_ns);
        highest(usual.clone(), usual.count().div_ceil(10))
    }

    /// What a delay is compared with.
    fn norm_ns(&self) -> u64 {
        (FACTOR * self.sustained_ns()).max(self.peak_ns())
    }
}

/// The value that has `above` values above it; 0 if there are too few.
fn highest(values: impl Iterator<Item = u64>, above: usize) -> u64 {
    let mut values = Vec::from_iter(values);
    values.sort_unstable();
    values.into_iter().nth_back(above).unwrap_or(0)
}

#[derive(Debug, Default)]
struct Peer {
    incarnation: Incarnation,
    shortest_ns: Option<u64>,
    delays: Series,
    /// The boot time of the probe in flight.
    asked_ns: Option<u64>,
    /// Whether a probe has outlasted [`HANG_NS`], and none has been answered since.
    hangs: bool,
    /// Its sustained delay, if it is suspected.
    suspicion_ns: Option<u64>,
}

impl Peer {
    fn distance_ns(&self) -> u64 {
        if planted(Bug::DistanceIsDelay) { 0 } else { self.shortest_ns.unwrap_or(0) }
    }
}

#[derive(Debug, Default)]
pub(super) struct Delays {
    peers: BTreeMap<NodeNo, Peer>,
    /// How late this node's own timers fire.
    pub own: Series,
}

impl Delays {
    /// Begins a probe, unless one is in flight. Returns the delay for which the peer is suspected, or 0.
    pub fn ask(&mut self, no: NodeNo, incarnation: Incarnation, now_ns: u64) -> Option<u64> {
        let peer = self.peers.entry(no).or_default();
        if peer.incarnation != incarnation {
            // It may run on another machine now.
            *peer = Peer { incarnation, asked_ns: peer.asked_ns, ..Peer::default() };
        }
        if peer.asked_ns.is_some() {
            return None;
        }
        peer.asked_ns = Some(now_ns);
        Some(peer.suspicion_ns.unwrap_or(0))
    }

    /// Ends the probe in flight, with the boot time of its answer if it has one.
    pub fn end_probe(&mut self, no: NodeNo, answered_ns: Option<u64>) {
        let Some(peer) = self.peers.get_mut(&no) else { return };
        if let Some((asked_ns, answered_ns)) = peer.asked_ns.take().zip(answered_ns) {
            let round_trip_ns = answered_ns.saturating_sub(asked_ns);
            peer.shortest_ns = Some(peer.shortest_ns.map_or(round_trip_ns, |shortest| shortest.min(round_trip_ns)));
            peer.delays.record(round_trip_ns - peer.distance_ns());
            peer.hangs = false;
        }
    }

    /// Ends a second, and suspects the peers whose delay exceeds that of the others by `threshold_ns`.
    pub fn end_second(&mut self, threshold_ns: Option<u64>, is_member: impl Fn(NodeNo) -> bool, now_ns: u64) {
        self.peers.retain(|no, _| is_member(*no));
        self.own.end_second();
        for peer in self.peers.values_mut() {
            let age_ns = peer.asked_ns.map(|asked_ns| now_ns.saturating_sub(asked_ns));
            peer.hangs |= age_ns.is_some_and(|age_ns| age_ns >= HANG_NS);
            if let Some(age_ns) = age_ns.filter(|_| !peer.hangs && peer.shortest_ns.is_some()) {
                peer.delays.record(age_ns.saturating_sub(peer.distance_ns()));
            }
            peer.delays.end_second();
        }
        let known = self.peers.iter().filter(|(_, peer)| peer.delays.seconds.len() >= LATE_SECONDS);
        let norms = Vec::from_iter(known.map(|(no, peer)| (*no, peer.delays.norm_ns())));
        for (no, peer) in &mut self.peers {
            let others = norms.iter().filter(|(other, _)| other != no).map(|(_, norm_ns)| *norm_ns);
            // This node's own delays count, too: peers that are stopped whenever it is seem quick, and the others late.
            let norm_ns = highest(others.clone(), others.count() / 2).max(self.own.norm_ns());
            let norm_ns = if planted(Bug::DelaysAreNotCompared) { 0 } else { norm_ns };
            // The delays of a distant peer vary more.
            let (delay_ns, allowed_ns) = (peer.delays.sustained_ns(), norm_ns + peer.distance_ns());
            peer.suspicion_ns = threshold_ns.is_some_and(|it| delay_ns > allowed_ns + it).then_some(delay_ns);
            if peer.suspicion_ns.is_some() {
                peer.delays.seconds.iter_mut().take(WINDOW_SECONDS).for_each(|(_, is_usual)| *is_usual = false);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use larder_base::random::SplitMix;

    const MS: u64 = 1_000_000;

    /// For each second, the suspects among peers that answer one quick probe and one with the given round trip.
    /// Number 0 stands for the observer.
    fn suspects(peers: u32, seconds: u64, mut round_trips_ms: impl FnMut(u32, u64) -> [u64; 2]) -> Vec<Vec<u32>> {
        let mut delays = Delays::default();
        let each = |second: u64| {
            for (no, now_ns) in (1..=peers).map(|no| (no, second * 1000 * MS)) {
                for round_trip_ms in round_trips_ms(no, second) {
                    delays.ask(NodeNo(no), Incarnation(1), now_ns).unwrap();
                    delays.end_probe(NodeNo(no), Some(now_ns + round_trip_ms * MS));
                }
            }
            delays.own.record((round_trips_ms(0, second)[1] - 1) * MS);
            delays.end_second(Some(15 * MS), |_| true, 0);
            delays.peers.iter().filter(|(_, peer)| peer.suspicion_ns.is_some()).map(|(no, _)| no.0).collect()
        };
        (0..seconds).map(each).collect()
    }

    #[test]
    fn a_late_peer_is_suspected_after_five_seconds_and_the_next_one_as_soon() {
        for peers in [1, 2, 4] {
            let is_late = |no, second| no == 1 && (10..30).contains(&second) || no == 2 && second >= 35;
            let all = suspects(peers, 45, |no, second| [1, if is_late(no, second) { 60 } else { 2 }]);
            let seconds_of = |no| Vec::from_iter((0..45).filter(|second| all[*second].contains(&no)));
            assert_eq!(seconds_of(1), Vec::from_iter(14..33));
            assert_eq!(seconds_of(2), Vec::from_iter((39..45).filter(|_| peers > 1)));
        }
    }

    #[test]
    fn a_link_that_gets_longer_is_suspected_but_a_long_one_is_not() {
        let all = suspects(4, 20, |no, second| match no {
            1 => [80, 110],
            2 if second >= 10 => [30, 30],
            _ => [1, 1],
        });
        assert_eq!((all[..14].concat(), &all[19]), (vec![], &vec![2]));
    }

    #[test]
    fn a_peer_that_hangs_while_probes_time_out_is_no_suspect() {
        let (mut delays, no) = (Delays::default(), NodeNo(1));
        for second in 0..60 {
            let now_ns = second * 1000 * MS;
            delays.ask(no, Incarnation(1), now_ns);
            let is_answered = !(10..50).contains(&second);
            if is_answered || second % 5 == 4 {
                delays.end_probe(no, is_answered.then_some(now_ns + MS));
            }
            delays.end_second(Some(15 * MS), |_| true, now_ns + 900 * MS);
            assert!(delays.peers[&no].suspicion_ns.is_none(), "in second {second}");
        }
    }

    #[test]
    fn a_pause_and_equal_noise_make_no_suspect() {
        let paused = suspects(2, 30, |no, second| [1, if no == 1 && (10..13).contains(&second) { 1900 } else { 1 }]);
        assert_eq!(paused.concat(), [0; 0]);
        let mut random = SplitMix::new(0);
        for late_percent in [5, 30, 60, 100] {
            let noise = |_, _| [1, if random.below(100) < late_percent { 1 + random.below(80) as u64 } else { 1 }];
            let suspected = suspects(2, 3600, noise).concat().len();
            assert!(suspected <= 4, "{suspected} seconds of an hour, with {late_percent} % late");
        }
    }
}
