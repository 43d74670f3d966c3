//! A node's verdict on itself, from what its peers say of it. Nothing here reads a clock.

use larder_base::clock::UnixMs;
use larder_base::ids::NodeNo;
use larder_base::planted::{Bug, planted};
use larder_engine::node::{SlowCause, SlowNode};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const SECOND_NS: u64 = 1_000_000_000;
/// How long a slow node must go unsuspected to recover. It doubles with each relapse, up to about an hour.
const HEALTHY_NS: u64 = 15 * SECOND_NS;
const DOUBLINGS_MAX: u32 = 8;
/// A verdict within this time of a recovery is a relapse.
const RELAPSE_NS: u64 = 600 * SECOND_NS;
/// A core that uses this share of a CPU is late for its own work, which would make any node late.
const BUSY_PERCENT: u64 = 60;
/// Less work has that effect on an overloaded machine, link or disk, but not less than this.
const WORKING_PERCENT: u64 = 10;
/// A node that is no longer suspected this soon after its verdict was late for the work that it has given away.
const CURED_NS: u64 = 12 * SECOND_NS;
/// How long it remembers that.
const OVERLOAD_NS: u64 = 600 * SECOND_NS;

/// What a node tells all others.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Announcement {
    pub slow: Option<SlowNode>,
    /// The CPU use at which its work has lately made it late. Another node that is late at half of that is not slow:
    /// the delay follows the work, and the leaderships would circle for ever.
    pub overloaded_percent: Option<u64>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Evidence {
    /// For each peer that probes this node: the delay for which it suspects it, or 0.
    pub opinions_ns: Vec<u64>,
    /// The frequent delays of this node's timers, and of its write-ahead log.
    pub timers_ns: u64,
    pub disk_ns: u64,
    /// The CPU use of the core that answers the probes.
    pub cpu_percent: u64,
    /// The least [`Announcement::overloaded_percent`] of the other nodes.
    pub overloaded_percent: Option<u64>,
}

impl Evidence {
    fn suspicions(&self) -> impl Iterator<Item = u64> {
        self.opinions_ns.iter().copied().filter(|delay_ns| *delay_ns > 0)
    }

    fn cause(&self, delay_ns: u64) -> SlowCause {
        // A stopped process waits longer for its disk, too.
        match () {
            () if 2 * self.disk_ns >= delay_ns && self.disk_ns > 2 * self.timers_ns => SlowCause::Disk,
            () if 3 * self.timers_ns >= delay_ns => SlowCause::Cpu,
            () => SlowCause::Network,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Verdict {
    slow: Option<SlowNode>,
    /// The boot times of the last verdict, suspicion and recovery.
    judged_ns: u64,
    suspected_ns: u64,
    recovered_ns: Option<u64>,
    relapses: u32,
    /// [`Announcement::overloaded_percent`], and the boot time until which it holds.
    overload: Option<(u64, u64)>,
}

impl Verdict {
    pub fn update(&mut self, evidence: &Evidence, now_ns: u64, wall_ms: UnixMs) -> Announcement {
        let (suspecting, observers) = (evidence.suspicions().count(), evidence.opinions_ns.len());
        let delay_ns = evidence.suspicions().min().unwrap_or(0);
        self.overload.take_if(|(_, until_ns)| now_ns > *until_ns);
        match &mut self.slow {
            // A peer that has just started suspects nobody yet.
            Some(slow) if suspecting > 0 && 2 * suspecting >= observers => {
                (slow.delay_ms, slow.is_recovering, self.suspected_ns) = (delay_ns / 1_000_000, false, now_ns);
                self.overload.take_if(|_| now_ns > self.judged_ns + CURED_NS);
            }
            Some(slow) => {
                slow.is_recovering = true;
                let has_recovered = now_ns >= self.suspected_ns + (HEALTHY_NS << self.relapses);
                if has_recovered && !planted(Bug::SlowNodeNeverRecovers) {
                    (self.slow, self.recovered_ns) = (None, Some(now_ns));
                }
            }
            None if suspecting >= 2 && 2 * suspecting > observers => self.judge(evidence, delay_ns, now_ns, wall_ms),
            None => {}
        }
        Announcement { slow: self.slow, overloaded_percent: self.overload.map(|(percent, _)| percent) }
    }

    fn judge(&mut self, evidence: &Evidence, delay_ns: u64, now_ns: u64, since_ms: UnixMs) {
        let (cause, percent) = (evidence.cause(delay_ns), evidence.cpu_percent);
        if cause == SlowCause::Cpu && percent >= BUSY_PERCENT {
            return;
        }
        if percent >= WORKING_PERCENT {
            self.overload = Some((percent, now_ns + OVERLOAD_NS));
            if evidence.overloaded_percent.is_some_and(|other| 2 * percent >= other) {
                return;
            }
        }
        let is_relapse = self.recovered_ns.is_some_and(|recovered_ns| now_ns < recovered_ns + RELAPSE_NS);
        self.relapses = if is_relapse { (self.relapses + 1).min(DOUBLINGS_MAX) } else { 0 };
        (self.judged_ns, self.suspected_ns) = (now_ns, now_ns);
        self.slow = Some(SlowNode { cause, delay_ms: delay_ns / 1_000_000, since_ms, is_recovering: false });
    }
}

/// The verdicts that count: those of a minority of the `members`. Nodes that are still suspected come first, and then
/// the earliest verdicts, so that all nodes choose the same.
pub(super) fn minority(mut verdicts: Vec<(NodeNo, SlowNode)>, members: usize) -> BTreeMap<NodeNo, SlowNode> {
    verdicts.sort_by_key(|(no, slow)| (slow.is_recovering, slow.since_ms, *no));
    verdicts.into_iter().take(members.saturating_sub(1) / 2).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const LATE_NS: u64 = 60_000_000;

    fn said(opinions: &[bool]) -> Evidence {
        let opinions_ns = opinions.iter().map(|is_late| u64::from(*is_late) * LATE_NS).collect();
        Evidence { opinions_ns, ..Evidence::default() }
    }

    fn starved(cpu_percent: u64, other: Announcement) -> Evidence {
        Evidence { timers_ns: LATE_NS, cpu_percent, overloaded_percent: other.overloaded_percent, ..said(&[true; 2]) }
    }

    #[test]
    fn a_verdict_needs_most_peers_and_names_the_cause() {
        let cause = |evidence| Verdict::default().update(&evidence, 0, 0).slow.map(|slow| slow.cause);
        for opinions in [&[true][..], &[true, false], &[true, true, false, false]] {
            assert_eq!(cause(said(opinions)), None);
        }
        let late = said(&[true, true, true, false]);
        assert_eq!(cause(late.clone()), Some(SlowCause::Network));
        assert_eq!(cause(Evidence { disk_ns: LATE_NS, ..late.clone() }), Some(SlowCause::Disk));
        assert_eq!(cause(Evidence { disk_ns: LATE_NS, timers_ns: LATE_NS, ..late }), Some(SlowCause::Cpu));
        assert_eq!(cause(starved(90, Announcement::default())), None, "it is busy");
    }

    #[test]
    fn each_relapse_doubles_the_time_to_recover() {
        let (mut verdict, mut second) = (Verdict::default(), 0);
        let mut relapse = |after_seconds| {
            second += after_seconds;
            verdict.update(&said(&[true; 2]), second * SECOND_NS, 0);
            let is_slow =
                |later: &u64| verdict.update(&said(&[false; 2]), (second + later) * SECOND_NS, 0).slow.is_some();
            let took = (0..).take_while(is_slow).count() as u64;
            second += took;
            took
        };
        assert_eq!([0, 9, 9, 700].map(&mut relapse), [15, 30, 60, 15]);
    }

    #[test]
    fn a_delay_that_follows_the_work_moves_it_once() {
        let [mut first, mut second] = [(); 2].map(|()| Verdict::default());
        let of_first = first.update(&starved(30, Announcement::default()), 0, 0);
        assert!(of_first.slow.is_some());
        let mut of_second = second.update(&starved(25, of_first), 6 * SECOND_NS, 0);
        for second_ns in (20..7200).map(|second| second * SECOND_NS) {
            // The work goes back and forth for other reasons.
            let is_at_first = second_ns / (300 * SECOND_NS) % 2 == 1;
            let idle = said(&[false; 2]);
            let of_first = first.update(&if is_at_first { starved(30, of_second) } else { idle.clone() }, second_ns, 0);
            of_second = second.update(&if is_at_first { idle } else { starved(25, of_first) }, second_ns, 0);
            assert_eq!((of_first.slow, of_second.slow), (None, None));
        }
    }

    #[test]
    fn work_that_saturates_any_link_moves_once() {
        let saturated = |other: Announcement| Evidence { timers_ns: 0, ..starved(20, other) };
        let first = Verdict::default().update(&saturated(Announcement::default()), 0, 0);
        assert_eq!(first.slow.map(|slow| slow.cause), Some(SlowCause::Network));
        assert_eq!(Verdict::default().update(&saturated(first), 6 * SECOND_NS, 0).slow, None);
    }

    #[test]
    fn a_node_that_stays_slow_without_its_work_excuses_no_other() {
        let mut verdict = Verdict::default();
        let announced =
            [0, 13].map(|second| verdict.update(&starved(30, Announcement::default()), second * SECOND_NS, 0));
        assert_eq!(announced.map(|it| it.overloaded_percent), [Some(30), None]);
    }

    #[test]
    fn only_a_minority_counts() {
        let slow = |since_ms, is_recovering| SlowNode { cause: SlowCause::Cpu, delay_ms: 1, since_ms, is_recovering };
        let all = vec![(NodeNo(1), slow(1, true)), (NodeNo(2), slow(9, false)), (NodeNo(3), slow(5, false))];
        let counted = |members| Vec::from_iter(minority(all.clone(), members).into_keys().map(|no| no.0));
        assert_eq!([2, 3, 5].map(counted), [vec![], vec![3], vec![2, 3]]);
    }
}
