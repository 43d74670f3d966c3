//! The clocks that Larder reads, each for one purpose.
//!
//! Wall time for deadlines, boot time for leases (it counts suspension), and a fine tick for the LRU order.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::time::Instant;

/// Milliseconds since 1970, as in PEXPIREAT.
pub type UnixMs = u64;

/// Time in units of 100 ns since 1970, for recency. Successive uses of items have different ticks.
pub type Tick = u64;

/// [`Tick`]s in a millisecond.
pub const TICKS_PER_MS: u64 = 10_000;

const NS_PER_TICK: u64 = 1_000_000 / TICKS_PER_MS;

/// How far the wall clock may move against boot time before the next comparison with the other nodes: clocks show
/// milliseconds, and drift a little in between.
pub const UNJUDGED_MS: u64 = 10;

/// The result of the last comparison of the system's wall clock with those of the other nodes (`clock_skew`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SkewCorrection {
    /// By how much the node's time is ahead of boot time; `None` before the first comparison.
    pub offset_ms: Option<u64>,
    /// Whether a majority of the clocks show that it is no later than that.
    pub is_confirmed: bool,
    /// The time at which the node's time stands still, before it goes back to that offset.
    pub frozen_ms: Option<UnixMs>,
}

impl SkewCorrection {
    /// The node's time for these readings of the system clock and boot time. A step of the system clock is not followed
    /// before the next comparison; until then the time advances with boot time.
    pub fn wall_ms(self, system_ms: UnixMs, boot_ns: u64) -> UnixMs {
        ms_of(bounded(tick_of(system_ms), boot_ns, self.to_bits()))
    }

    /// The node's time, if it is confirmed: only then may a partition's clock step back to it.
    pub fn confirmed_ms(self, boot_ns: u64) -> Option<UnixMs> {
        self.offset_ms
            .filter(|_| self.is_confirmed && self.frozen_ms.is_none())
            .map(|offset_ms| offset_ms + boot_ns / 1_000_000)
    }

    /// One word, so that no thread sees the confirmation of another offset.
    fn to_bits(self) -> u64 {
        match (self.frozen_ms, self.offset_ms) {
            (Some(frozen_ms), _) => FROZEN | frozen_ms,
            (None, Some(offset_ms)) => offset_ms << 1 | u64::from(self.is_confirmed),
            (None, None) => NOT_COMPARED,
        }
    }
}

#[inline(always)]
fn bounded(system: Tick, boot_ns: u64, correction: u64) -> Tick {
    if correction >= FROZEN {
        return if correction == NOT_COMPARED { system } else { tick_of(correction - FROZEN) };
    }
    let expected = (boot_ns / NS_PER_TICK).wrapping_add((correction >> 1).wrapping_mul(TICKS_PER_MS));
    let margin = UNJUDGED_MS * TICKS_PER_MS;
    system.min(expected.wrapping_add(margin)).max(expected.wrapping_sub(margin))
}

const FROZEN: u64 = 1 << 63;
const NOT_COMPARED: u64 = u64::MAX;

/// The last [`SkewCorrection`] of this process's clock.
static CORRECTION: AtomicU64 = AtomicU64::new(NOT_COMPARED);

/// The wall clock, corrected for skew: see [`SkewCorrection::wall_ms`].
pub fn unix_ms() -> UnixMs {
    ms_of(tick())
}

/// [`unix_ms`] in ticks.
pub fn tick() -> Tick {
    tick_at(boot_ns())
}

/// [`tick`] for a caller that has just read the boot time.
#[inline]
pub fn tick_at(boot_ns: u64) -> Tick {
    bounded(system_tick(), boot_ns, CORRECTION.load(Ordering::Relaxed))
}

/// The system's wall clock, uncorrected.
pub fn system_ms() -> UnixMs {
    ms_of(system_tick())
}

#[inline(always)]
fn system_tick() -> Tick {
    let ticks = |since: Duration| tick_of(since.as_secs() * 1000) + u64::from(since.subsec_nanos()) / NS_PER_TICK;
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, ticks)
}

/// See [`SkewCorrection::confirmed_ms`].
pub fn confirmed_ms() -> Option<UnixMs> {
    let bits = CORRECTION.load(Ordering::Relaxed);
    let offset_ms = (bits < FROZEN).then_some(bits >> 1);
    SkewCorrection { offset_ms, is_confirmed: bits & 1 == 1, frozen_ms: None }.confirmed_ms(boot_ns())
}

/// Sets the skew correction of the wall clock.
pub fn judge(judgement: SkewCorrection) {
    CORRECTION.store(judgement.to_bits(), Ordering::Relaxed);
}

/// The tick of a wall-clock instant.
pub fn tick_of(now: UnixMs) -> Tick {
    now.saturating_mul(TICKS_PER_MS)
}

/// A duration in ticks.
pub fn ticks_in(time: Duration) -> Tick {
    (time.as_nanos() / u128::from(NS_PER_TICK)) as Tick
}

/// The wall-clock instant of a tick.
pub fn ms_of(tick: Tick) -> UnixMs {
    tick / TICKS_PER_MS
}

/// Nanoseconds since boot, suspension included (CLOCK_BOOTTIME): what leases are measured with.
pub fn boot_ns() -> u64 {
    let now = rustix::time::clock_gettime(cfg_select! {
        target_os = "linux" => rustix::time::ClockId::Boottime,
        // Unlike Linux's clock of that name, it runs while the machine sleeps.
        target_os = "macos" => rustix::time::ClockId::Monotonic,
    });
    now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64
}

/// [`boot_ns`] in milliseconds. Use it to measure durations, since the wall clock may be set.
pub fn boot_ms() -> u64 {
    boot_ns() / 1_000_000
}

/// The moment that the process's timer ticks are counted from.
static TIMER_ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);

/// The first timer tick of `period` at least `wait` from now. Timer ticks are whole periods since a process-wide
/// origin, so all tasks that wait for them wake up together.
pub fn timer_tick_after(wait: Duration, period: Duration) -> Instant {
    let due = Instant::now() + wait;
    let since = due.saturating_duration_since(*TIMER_ORIGIN).as_nanos() as u64;
    let period = (period.as_nanos() as u64).max(1);
    due + Duration::from_nanos(since.next_multiple_of(period) - since)
}

/// The time until the next timer tick of `period`. Loops that check something periodically wait for this long, so that
/// an idle core wakes up once for all of them.
pub fn until_timer_tick(period: Duration) -> Duration {
    timer_tick_after(Duration::from_nanos(1), period).saturating_duration_since(Instant::now())
}

/// Waits for the next timer tick of `period`.
pub async fn next_timer_tick(period: Duration) {
    tokio::time::sleep_until(timer_tick_after(Duration::from_nanos(1), period)).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOOT_NS: u64 = 3_600_000_000_000;
    const AHEAD_MS: u64 = 1_700_000_000_000;
    const THEN: UnixMs = AHEAD_MS + BOOT_NS / 1_000_000;

    const JUDGED: SkewCorrection = SkewCorrection { offset_ms: Some(AHEAD_MS), is_confirmed: false, frozen_ms: None };

    #[test]
    fn a_step_is_not_followed_before_it_was_judged() {
        let first = SkewCorrection::default();
        assert_eq!(first.wall_ms(THEN + 60_000, BOOT_NS), THEN + 60_000, "before the first comparison");
        assert_eq!(JUDGED.wall_ms(THEN + 3, BOOT_NS), THEN + 3);
        assert_eq!(JUDGED.wall_ms(THEN + 60_000, BOOT_NS), THEN + UNJUDGED_MS);
        assert_eq!(JUDGED.wall_ms(THEN - 60_000, BOOT_NS), THEN - UNJUDGED_MS);
        // It goes on by boot time meanwhile.
        assert_eq!(JUDGED.wall_ms(THEN + 60_040, BOOT_NS + 40_000_000), THEN + 40 + UNJUDGED_MS);
    }

    #[test]
    fn the_confirmed_time_does_not_depend_on_the_system_clock() {
        assert_eq!(JUDGED.confirmed_ms(BOOT_NS), None);
        let confirmed = SkewCorrection { is_confirmed: true, ..JUDGED };
        assert_eq!(confirmed.confirmed_ms(BOOT_NS + 40_000_000), Some(THEN + 40));
        assert_eq!(confirmed.wall_ms(THEN, BOOT_NS), THEN);
        let frozen = SkewCorrection { frozen_ms: Some(THEN + 60_000), ..confirmed };
        assert_eq!((frozen.wall_ms(THEN, BOOT_NS), frozen.confirmed_ms(BOOT_NS)), (THEN + 60_000, None));
    }
}
