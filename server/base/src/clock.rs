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

/// How far the wall clock may gain on boot time before the next comparison with the other nodes: clocks show
/// milliseconds, and drift a little in between.
const UNJUDGED_MS: u64 = 10;

/// The result of the last comparison of the system's wall clock with those of the other nodes (`clock_skew`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SkewCorrection {
    /// How far the clock is held back, because it is ahead of theirs.
    pub held_back_ms: u64,
    /// By how much it was ahead of boot time at that moment; `None` before the first comparison.
    pub ahead_of_boot_ms: Option<u64>,
}

impl SkewCorrection {
    /// The corrected wall time for these readings of the system clock and boot time. It is held back if the system
    /// clock is ahead of the other nodes'. A forward jump is not followed before the next comparison; until then the
    /// time advances with boot time. A clock that is set right is no longer held back.
    pub fn wall_ms(self, system_ms: UnixMs, boot_ns: u64) -> UnixMs {
        ms_of(bounded(tick_of(system_ms), boot_ns, self.offset_ms_max()))
    }

    /// How far the corrected wall time may be ahead of boot time; `u64::MAX` before the first comparison.
    fn offset_ms_max(self) -> u64 {
        self.ahead_of_boot_ms.map_or(u64::MAX, |ahead_ms| ahead_ms.saturating_sub(self.held_back_ms) + UNJUDGED_MS)
    }
}

#[inline(always)]
fn bounded(system: Tick, boot_ns: u64, offset_ms_max: u64) -> Tick {
    system.min((boot_ns / NS_PER_TICK).saturating_add(tick_of(offset_ms_max)))
}

/// The last [`SkewCorrection`] of this process's clock.
static HELD_BACK_MS: AtomicU64 = AtomicU64::new(0);
static OFFSET_MS_MAX: AtomicU64 = AtomicU64::new(u64::MAX);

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
    bounded(system_tick(), boot_ns, OFFSET_MS_MAX.load(Ordering::Relaxed))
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

/// By how much the wall clock is held back now.
pub fn held_back_ms() -> u64 {
    HELD_BACK_MS.load(Ordering::Relaxed)
}

/// Sets the skew correction of the wall clock.
pub fn judge(judgement: SkewCorrection) {
    HELD_BACK_MS.store(judgement.held_back_ms, Ordering::Relaxed);
    OFFSET_MS_MAX.store(judgement.offset_ms_max(), Ordering::Relaxed);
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

    fn judged(held_back_ms: u64) -> SkewCorrection {
        SkewCorrection { held_back_ms, ahead_of_boot_ms: Some(AHEAD_MS) }
    }

    #[test]
    fn a_jump_ahead_is_not_followed_before_it_was_judged() {
        assert_eq!(
            SkewCorrection::default().wall_ms(THEN + 60_000, BOOT_NS),
            THEN + 60_000,
            "before the first comparison"
        );
        assert_eq!(judged(0).wall_ms(THEN, BOOT_NS), THEN);
        assert_eq!(judged(0).wall_ms(THEN + 60_000, BOOT_NS), THEN + UNJUDGED_MS);
        // It goes on by boot time meanwhile.
        assert_eq!(judged(0).wall_ms(THEN + 60_040, BOOT_NS + 40_000_000), THEN + 40 + UNJUDGED_MS);
    }

    #[test]
    fn skew_is_corrected_and_a_step_back_is_followed_at_once() {
        let held = SkewCorrection { held_back_ms: 60_000, ahead_of_boot_ms: Some(AHEAD_MS + 60_000) };
        assert_eq!(held.wall_ms(THEN + 60_000, BOOT_NS), THEN + UNJUDGED_MS);
        assert_eq!(held.wall_ms(THEN, BOOT_NS), THEN, "it is set right before the next comparison");
        assert_eq!(judged(0).wall_ms(THEN - 5_000, BOOT_NS), THEN - 5_000);
    }
}
