//! What a leader does while its partition's clock is ahead of the wall clock (decision 0068).
//!
//! Each entry advances the partition's clock to the entry's time, and only CLOCKBACK sets it back. That needs a wall
//! clock which a majority of the nodes confirm. Without one, the leader's own clock may be the wrong one.

use super::{PartitionState, Role};
use larder_base::clock::UnixMs;
use larder_base::feature_level::FeatureLevel;
use larder_base::planted::{Bug, planted};

/// Up to this lead, which the nodes' clocks may differ by, the partition's clock waits for the wall clock.
const LEAD_MS_MAX: u64 = 1000;

/// How a leader advances its partition's clock. This is not replicated.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Pace {
    /// With the wall clock.
    #[default]
    Wall,
    /// With boot time, since the wall clock is far behind. Otherwise no key would expire until it has caught up.
    Boot { term: u64, offset_ms: u64 },
    /// Not at all: the clock is about to step back to this time.
    Stepping(UnixMs),
}

/// A node's clocks, as read once for a pass of maintenance.
#[derive(Debug, Clone, Copy)]
pub(super) struct Clocks {
    pub wall_ms: UnixMs,
    pub confirmed_ms: Option<UnixMs>,
    pub boot_ms: u64,
}

impl Pace {
    /// The pace that follows on this one, at a leader in `term` whose partition's clock shows `clock`.
    fn next(self, term: u64, clock: UnixMs, now: Clocks) -> Self {
        match (self, now.confirmed_ms) {
            (_, Some(earlier)) if clock > earlier + LEAD_MS_MAX => Self::Stepping(earlier),
            (_, Some(_)) => Self::Wall,
            _ if clock <= now.wall_ms + LEAD_MS_MAX => Self::Wall,
            (Self::Boot { term: own, offset_ms }, _) if own == term && offset_ms + now.boot_ms >= clock => self,
            _ => Self::Boot { term, offset_ms: clock.saturating_sub(now.boot_ms) },
        }
    }
}

/// Whether this replica decides on the partition's time. A new leader may not have applied a step yet.
fn keeps_time(state: &PartitionState) -> bool {
    let has_applied_all = || state.applied.is_some_and(|id| id.leader_id.term == state.term);
    !state.keyspace.extent().is_elsewhere()
        && (state.role == Role::Solo || state.role == Role::Leader && has_applied_all())
}

/// Chooses the pace. Must not be called while a CLOCKBACK is in flight.
pub(super) fn choose_pace(state: &mut PartitionState, mut now: Clocks) {
    let is_logged = state.role != Role::Solo || state.logs_alone();
    if is_logged && state.level < FeatureLevel::CLOCK_STEPS || planted(Bug::ClockNeverStepsBack) {
        now.confirmed_ms = None;
    }
    if let (Pace::Boot { offset_ms, .. }, Role::Solo) = (state.pace, state.role) {
        // Its reads have gone by this time.
        state.clock = state.clock.max(offset_ms + now.boot_ms);
    }
    if !is_logged && keeps_time(state) {
        // No entry records the time of its commands, whose leases and feeds must step back as well.
        state.clock = state.clock.max(now.wall_ms);
    }
    state.pace = if keeps_time(state) { state.pace.next(state.term, state.clock, now) } else { Pace::Wall };
}

/// The earliest time of a command that the leader runs now.
#[cold]
pub(crate) fn paced_clock(state: &PartitionState) -> UnixMs {
    match state.pace {
        Pace::Boot { term, offset_ms } if term == state.term => {
            state.clock.max(offset_ms + (state.waiters.env.boot_ns)() / 1_000_000)
        }
        _ => state.clock,
    }
}

/// The earliest time of an entry that is proposed now. It must not undo a step that precedes it in the log.
pub(crate) fn entry_time_min(state: &PartitionState) -> UnixMs {
    match state.pace {
        _ if !keeps_time(state) => 0,
        Pace::Wall => state.clock,
        Pace::Boot { .. } => paced_clock(state),
        Pace::Stepping(_) => 0,
    }
}

/// Sets the clock back, after the keyspace has removed what has expired.
#[cold]
pub(super) fn step_back(state: &mut PartitionState, earlier: UnixMs) {
    let (partition, by_ms) = (state.id.0, state.clock.saturating_sub(earlier));
    tracing::info!(partition, by_ms, "the partition's clock was ahead, and has stepped back to the wall clock");
    (state.clock, state.pace) = (earlier, Pace::Wall);
    // The lease bounds the time of reads by the latest entry that it has seen.
    state.read_lease.give_up();
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOON: UnixMs = 1_800_000_000_000;
    const UNCONFIRMED: Clocks = Clocks { wall_ms: NOON, confirmed_ms: None, boot_ms: 500 };
    const CONFIRMED: Clocks = Clocks { confirmed_ms: Some(NOON), ..UNCONFIRMED };

    #[test]
    fn only_a_confirmed_wall_clock_is_stepped_back_to() {
        for (clock, now, pace) in [
            (NOON - 9_000, CONFIRMED, Pace::Wall),
            (NOON + 1_000, CONFIRMED, Pace::Wall),
            (NOON + 1_000, UNCONFIRMED, Pace::Wall),
            (NOON + 1_001, CONFIRMED, Pace::Stepping(NOON)),
            (NOON + 1_001, UNCONFIRMED, Pace::Boot { term: 3, offset_ms: NOON + 501 }),
        ] {
            assert_eq!(Pace::Wall.next(3, clock, now), pace, "{clock}, {now:?}");
        }
    }

    #[test]
    fn a_partition_without_a_log_steps_back_although_nothing_has_expired() {
        let partition = crate::partition::testing::partition(Role::Solo);
        let (mut state, ahead) = (partition.lock(), NOON + 3_600_000);
        choose_pace(&mut state, Clocks { wall_ms: ahead, confirmed_ms: Some(ahead), ..CONFIRMED });
        assert_eq!(state.pace, Pace::Wall);
        choose_pace(&mut state, CONFIRMED);
        assert_eq!(state.pace, Pace::Stepping(NOON));
    }

    #[test]
    fn an_idle_partition_keeps_time_by_boot_time_within_one_term() {
        let (clock, later) = (NOON + 60_000, Clocks { boot_ms: 2_500, ..UNCONFIRMED });
        let pace = Pace::Wall.next(3, clock, UNCONFIRMED);
        assert_eq!(pace.next(3, clock, later), pace);
        assert_eq!(pace.next(4, clock, later), Pace::Boot { term: 4, offset_ms: clock - 2_500 });
        assert_eq!(pace.next(3, NOON, later), Pace::Wall, "another leader has stepped back");
    }
}
