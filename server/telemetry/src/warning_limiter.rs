//! A rate limit for repeated warnings: the first is logged and the next ones are only counted, so that a client cannot
//! flood a node's log.

use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// The same warning is logged at most once in this time.
const PERIOD: Duration = Duration::from_secs(60);
/// The maximum number of different warnings logged per period.
const TEXTS_MAX: usize = 8;

/// Decides which warnings are logged. Usually each call site has its own limiter.
#[derive(Debug, Default)]
pub struct WarningLimiter {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The texts that were logged in the current period, and when it began.
    warned: Vec<String>,
    since: Option<Instant>,
    silent: u64,
}

impl WarningLimiter {
    pub const fn new() -> Self {
        Self { state: Mutex::new(State { warned: Vec::new(), since: None, silent: 0 }) }
    }

    /// Whether to log a warning of `what` now. If so, returns how many warnings were suppressed since the last one. A
    /// new text is logged at once, but only `TEXTS_MAX` in a period: a remote client may be able to choose the text.
    pub fn may_warn(&self, what: &str, now: Instant) -> Option<u64> {
        let mut state = self.state.lock();
        if state.since.is_none_or(|since| now.duration_since(since) >= PERIOD) {
            state.since = Some(now);
            state.warned.clear();
        }
        if state.warned.len() == TEXTS_MAX || state.warned.iter().any(|old| old == what) {
            state.silent += 1;
            return None;
        }
        state.warned.push(what.to_owned());
        Some(std::mem::take(&mut state.silent))
    }

    /// Like `may_warn`, for a call site with only one warning.
    pub fn may_repeat(&self) -> Option<u64> {
        self.may_warn("", Instant::now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_warning_is_logged_once_a_period() {
        let (warning_limiter, start) = (WarningLimiter::new(), Instant::now());
        assert_eq!(warning_limiter.may_warn("a", start), Some(0));
        assert_eq!(warning_limiter.may_warn("a", start), None);
        assert_eq!(warning_limiter.may_warn("b", start), Some(1));
        assert_eq!(warning_limiter.may_warn("b", start + PERIOD / 2), None);
        assert_eq!(warning_limiter.may_warn("b", start + PERIOD), Some(1));
    }

    #[test]
    fn ever_new_texts_do_not_fill_the_log() {
        let (warning_limiter, start) = (WarningLimiter::new(), Instant::now());
        let warned =
            (0..1000).filter(|version| warning_limiter.may_warn(&format!("version {version}"), start).is_some());
        assert_eq!(warned.count(), TEXTS_MAX);
        assert_eq!(warning_limiter.may_warn("a", start + PERIOD), Some(1000 - TEXTS_MAX as u64));
    }
}
