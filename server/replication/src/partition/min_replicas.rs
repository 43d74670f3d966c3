//! `min-replicas-to-write`: clients may write to a partition only while enough of its followers answer its leader.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// How long a new leader waits for the first answer of a follower before it counts that follower as missing.
const FIRST_ANSWER_WAIT: Duration = Duration::from_secs(1);

/// The settings `min-replicas-to-write` and `min-replicas-max-lag`.
#[derive(Debug, Default)]
pub struct MinReplicas {
    followers: AtomicU32,
    lag_seconds_max: AtomicU32,
}

/// Whether a partition has enough followers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Enough,
    /// The leader is new, and has not heard from all of them yet.
    Undecided,
    TooFew,
}

impl MinReplicas {
    /// As in Redis, 0 for either turns the check off.
    pub fn set(&self, followers: u32, lag_seconds_max: u32) {
        self.lag_seconds_max.store(lag_seconds_max, Ordering::Relaxed);
        self.followers.store(if lag_seconds_max == 0 { 0 } else { followers }, Ordering::Relaxed);
    }

    /// The followers that a write requires.
    #[inline]
    pub fn followers(&self) -> usize {
        self.followers.load(Ordering::Relaxed) as usize
    }

    /// `lags` has the time since each voting follower's last answer in this term, which was first checked `led` ago.
    pub(crate) fn verdict(&self, lags: &[Option<Duration>], led: Duration) -> Verdict {
        let seconds_max = u64::from(self.lag_seconds_max.load(Ordering::Relaxed));
        let good = lags.iter().flatten().filter(|lag| lag.as_secs() <= seconds_max).count();
        let silent = lags.iter().filter(|lag| lag.is_none()).count();
        if good >= self.followers() {
            Verdict::Enough
        } else if good + silent >= self.followers() && led < FIRST_ANSWER_WAIT {
            Verdict::Undecided
        } else {
            Verdict::TooFew
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn followers_count_while_their_lag_is_within_the_limit() {
        let (rule, ms) = (MinReplicas::default(), Duration::from_millis);
        rule.set(2, 3);
        assert_eq!(rule.verdict(&[Some(ms(0)), Some(ms(3_999))], ms(0)), Verdict::Enough);
        assert_eq!(rule.verdict(&[Some(ms(0)), Some(ms(4_000))], ms(0)), Verdict::TooFew);
        assert_eq!(rule.verdict(&[Some(ms(0)), None], ms(0)), Verdict::Undecided);
        assert_eq!(rule.verdict(&[Some(ms(0)), None], FIRST_ANSWER_WAIT), Verdict::TooFew);
        assert_eq!(rule.verdict(&[None], ms(0)), Verdict::TooFew);
        rule.set(2, 0);
        assert_eq!(rule.verdict(&[], ms(0)), Verdict::Enough);
    }
}
