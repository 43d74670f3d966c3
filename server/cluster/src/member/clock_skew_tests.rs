//! Tests of clock skew detection.

use super::*;

const NOON: UnixMs = 1_800_000_000_000;
const SECOND_NS: u64 = 1_000_000_000;

fn reading(system_ms: UnixMs) -> ClockReading {
    ClockReading { system_ms, may_lead: true, ..ClockReading::default() }
}

fn one_of_three() -> Skew {
    Skew { others: 2, ..Skew::default() }
}

fn held_back(skew: &mut Skew, system_ms: UnixMs, boot_ns: u64) -> u64 {
    skew.judge(system_ms, boot_ns);
    skew.held_back_ms()
}

/// Nodes that read each other's clocks once a second.
struct Nodes {
    skews: Vec<Skew>,
    /// How far each system clock is ahead, in seconds; `None` for a node that is down.
    errors: Vec<Option<i64>>,
    corrections: Vec<SkewCorrection>,
    seconds: u64,
}

impl Nodes {
    fn new(errors: &[Option<i64>]) -> Self {
        let skews = errors.iter().map(|_| Skew { others: errors.len() - 1, ..Skew::default() }).collect();
        let corrections = vec![SkewCorrection::default(); errors.len()];
        let mut nodes = Self { skews, errors: errors.to_vec(), corrections, seconds: 0 };
        nodes.run(10);
        nodes
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.seconds += 1;
            let (now, boot_ns) = (NOON + self.seconds * 1000, self.seconds * SECOND_NS);
            let system = |(at, error): (usize, &Option<i64>)| Some((at, now.saturating_add_signed((*error)? * 1000)));
            let up: Vec<(usize, UnixMs)> = self.errors.iter().enumerate().filter_map(system).collect();
            up.iter().for_each(|(at, system_ms)| _ = self.skews[*at].judge(*system_ms, boot_ns));
            for &(at, own_ms) in &up {
                for &(peer, system_ms) in up.iter().filter(|(peer, _)| *peer != at) {
                    let answer = ClockReading { held_back_ms: self.skews[peer].held_back_ms(), ..reading(system_ms) };
                    self.skews[at].record(NodeNo(peer as u32), (own_ms, boot_ns), &answer, boot_ns);
                }
                self.corrections[at] = self.skews[at].judge(own_ms, boot_ns);
            }
        }
    }

    /// For each node that is up, how far its time is ahead in seconds, and whether that is confirmed.
    fn times(&self) -> Vec<(i64, bool)> {
        let up = self.corrections.iter().zip(&self.errors).filter(|(_, error)| error.is_some());
        up.map(|(it, _)| (difference(it.offset_ms.unwrap(), NOON) / 1000, it.is_confirmed)).collect()
    }
}

#[test]
fn clocks_that_are_corrected_one_by_one_are_followed_in_either_direction() {
    for (count, error) in [1, 2, 3, 4, 5].into_iter().flat_map(|count| [(count, 3600), (count, -3600)]) {
        let mut nodes = Nodes::new(&vec![Some(error); count]);
        assert_eq!(nodes.times(), vec![(error, true); count]);
        for corrected in 1..=count {
            nodes.errors[corrected - 1] = Some(0);
            nodes.run(10);
            if 2 * corrected > count {
                assert_eq!(nodes.times(), vec![(0, true); count], "{corrected} of {count} clocks, {error} s off");
            }
        }
    }
}

#[test]
fn one_wrong_clock_of_three_changes_no_time() {
    for error in [3600, -3600] {
        let mut nodes = Nodes::new(&[Some(0); 3]);
        nodes.errors[1] = Some(error);
        for _ in 0..20 {
            nodes.run(1);
            assert!(nodes.times().iter().all(|(ahead, _)| *ahead == 0), "{:?}", nodes.times());
        }
    }
}

#[test]
fn a_slow_clock_is_never_confirmed_while_a_third_node_is_down() {
    let mut nodes = Nodes::new(&[Some(0), Some(0), None]);
    nodes.errors[1] = Some(-3600);
    for _ in 0..20 {
        nodes.run(1);
        assert!(nodes.times().iter().all(|(ahead, is_confirmed)| *ahead == 0 || !is_confirmed));
    }
    nodes.errors[2] = Some(0);
    nodes.run(10);
    assert_eq!(nodes.times(), [(0, true); 3]);
}

#[test]
fn time_stands_still_for_a_moment_before_it_goes_back() {
    let mut alone = Skew::default();
    alone.judge(NOON + 60_000, 0);
    let mut time = |ms: u64| {
        let correction = alone.judge(NOON + ms, ms * 1_000_000);
        (correction.wall_ms(NOON + ms, ms * 1_000_000) - NOON, correction.confirmed_ms(0).is_some())
    };
    assert_eq!([50, 400, 450].map(&mut time), [(60_061, false), (60_061, false), (450, true)]);
}

#[test]
fn a_short_jump_of_all_clocks_is_not_followed() {
    let mut nodes = Nodes::new(&[Some(0); 3]);
    nodes.errors = vec![Some(3600); 3];
    nodes.run(3);
    assert_eq!(nodes.times(), [(0, false); 3]);
}

#[test]
fn one_clock_ahead_of_the_median_is_held_back_until_it_is_back() {
    let mut skew = one_of_three();
    assert_eq!(held_back(&mut skew, NOON + 9_000, 0), 0, "no peer has answered");
    skew.record(NodeNo(2), (NOON + 9_000, 0), &reading(NOON), 0);
    skew.record(NodeNo(3), (NOON + 9_000, 0), &reading(NOON + 20), 0);
    let held = held_back(&mut skew, NOON + 9_000, 0);
    assert!((8_900..=9_000).contains(&held), "{held}");
    // The clock is set right.
    assert_eq!(held_back(&mut skew, NOON + 50, 50_000_000), 0);
}

#[test]
fn a_clock_step_is_detected_before_the_next_probe() {
    let mut skew = one_of_three();
    skew.record(NodeNo(2), (NOON, 0), &reading(NOON), 0);
    assert_eq!(held_back(&mut skew, NOON, 0), 0);
    assert_eq!(held_back(&mut skew, NOON + 1_050, SECOND_NS), 0, "time passes");
    let held = held_back(&mut skew, NOON + 61_100, SECOND_NS + 50_000_000);
    assert!((59_900..=60_100).contains(&held), "{held}");
    assert_eq!(held_back(&mut skew, NOON + 1_150, SECOND_NS + 100_000_000), 0);
}

#[test]
fn a_step_just_before_a_question_is_counted_once() {
    let mut skew = one_of_three();
    assert_eq!(held_back(&mut skew, NOON, 0), 0);
    skew.record(NodeNo(2), (NOON + 60_010, 10_000_000), &reading(NOON + 11), 12_000_000);
    let held = held_back(&mut skew, NOON + 60_050, 50_000_000);
    assert!((59_990..=60_010).contains(&held), "{held}");
    // Asked before a step, answered after it.
    let mut skew = one_of_three();
    assert_eq!(held_back(&mut skew, NOON, 0), 0);
    let asked = (NOON + 10, 10_000_000);
    assert_eq!(held_back(&mut skew, NOON + 60_050, 50_000_000), 0, "no peer has answered");
    skew.record(NodeNo(2), asked, &reading(NOON + 11), 60_000_000);
    let held = held_back(&mut skew, NOON + 60_100, 100_000_000);
    assert!((59_990..=60_010).contains(&held), "{held}");
}

#[test]
fn a_new_peer_is_no_clock_reference() {
    let mut skew = one_of_three();
    let unsure = ClockReading { may_lead: false, ..reading(NOON + 38_000) };
    skew.record(NodeNo(2), (NOON, 0), &unsure, 0);
    assert!(!skew.has_compared());
    assert_eq!(held_back(&mut skew, NOON, 0), 0);
    assert!(skew.has_compared(), "with the only one there is");
    skew.record(NodeNo(3), (NOON, 0), &reading(NOON), 0);
    let held = held_back(&mut skew, NOON + 57_050, 50_000_000);
    assert!((56_900..=57_100).contains(&held), "{held}");
}

#[test]
fn skew_correction_has_hysteresis() {
    let mut skew = one_of_three();
    skew.record(NodeNo(2), (NOON + 1_000, 0), &reading(NOON), 0);
    assert_eq!(held_back(&mut skew, NOON + 1_000, 0), 0);
    assert_eq!(held_back(&mut skew, NOON + 1_002, 1_000_000), 1_001);
    assert_eq!(held_back(&mut skew, NOON + 603, 2_000_000), 601);
    assert_eq!(held_back(&mut skew, NOON + 503, 3_000_000), 0);
}

#[test]
fn a_slow_answer_proves_nothing_and_a_minority_neither() {
    let mut skew = one_of_three();
    // Asked at noon, answered and read much later.
    skew.record(NodeNo(2), (NOON, 0), &reading(NOON + 3_000), 6 * SECOND_NS);
    assert_eq!(held_back(&mut skew, NOON + 6_000, 6 * SECOND_NS), 0);
    let mut skew = one_of_three();
    skew.record(NodeNo(2), (NOON, 0), &reading(NOON - 60_000), 0);
    skew.record(NodeNo(3), (NOON, 0), &reading(NOON), 0);
    assert_eq!(held_back(&mut skew, NOON, 0), 0);
}

#[test]
fn a_peer_is_silent_until_it_answers() {
    let mut skew = one_of_three();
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
    let mut skew = one_of_three();
    skew.record(NodeNo(2), (NOON + 2_000, 0), &reading(NOON), 0);
    assert_eq!(held_back(&mut skew, NOON + 2_000, 0), 2_000);
    assert_eq!(held_back(&mut skew, NOON + 8_000, 6 * SECOND_NS), 2_000, "no answer: not known to be back");
    assert_eq!(held_back(&mut skew, NOON + 6_500, 6 * SECOND_NS), 500, "it is set back");
    skew.keep(&[]);
    assert_eq!(held_back(&mut skew, NOON + 6_500, 6 * SECOND_NS), 0, "alone");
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
    let mut skew = one_of_three();
    skew.record(NodeNo(2), (NOON, 0), &held, 0);
    assert!(skew.must_not_lead(NodeNo(2)) && !skew.must_not_lead(NodeNo(3)));
    skew.record(NodeNo(3), (NOON, 0), &ClockReading { may_lead: false, ..reading(NOON) }, 0);
    assert!(skew.must_not_lead(NodeNo(3)));
}
