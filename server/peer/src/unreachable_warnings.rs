//! Limits the warnings about a node that cannot be reached.

use std::time::{Duration, Instant};

/// How long a node may be unreachable before that is worth a warning: one that restarts is back sooner.
const LOST_MIN: Duration = Duration::from_secs(5);
/// Time between two warnings about a node that stays unreachable.
const LOST_PERIOD: Duration = Duration::from_secs(600);

/// Decides when to warn of a node that cannot be reached.
#[derive(Debug, Default)]
pub(super) struct UnreachableWarnings {
    since: Option<Instant>,
    warned: Option<Instant>,
}

impl UnreachableWarnings {
    /// To be called after each failed attempt to reach the node. Returns whether to warn.
    pub fn may_warn(&mut self, now: Instant) -> bool {
        let since = *self.since.get_or_insert(now);
        let warns = match self.warned {
            None => now.duration_since(since) >= LOST_MIN,
            Some(warned) => now.duration_since(warned) >= LOST_PERIOD,
        };
        if warns {
            self.warned = Some(now);
        }
        warns
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_about_an_unreachable_node_are_rate_limited() {
        let (mut lost, start) = (UnreachableWarnings::default(), Instant::now());
        let mut warned = (0..3600).filter(|second| lost.may_warn(start + Duration::from_secs(*second)));
        assert_eq!((warned.next(), warned.next(), warned.count()), (Some(5), Some(605), 4));
    }
}
