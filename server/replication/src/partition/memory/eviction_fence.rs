//! Lets a change of `maxmemory-protect` wait for the evictions that were chosen before it.

use parking_lot::Mutex;
use std::sync::{Arc, Weak};

/// The tokens of the EVICT entries in flight.
#[derive(Default)]
pub struct EvictionFence(Mutex<Vec<Weak<()>>>);

impl EvictionFence {
    /// A token to hold until the outcome of an eviction is known. It must be taken under the hold of the partition's
    /// lock in which the victims were chosen.
    pub(in crate::partition) fn token(&self) -> Arc<()> {
        let (token, mut all) = (Arc::new(()), self.0.lock());
        all.retain(|other| other.strong_count() > 0);
        all.push(Arc::downgrade(&token));
        token
    }

    pub(in crate::partition) fn has_evictions(&self) -> bool {
        self.0.lock().iter().any(|token| token.strong_count() > 0)
    }

    /// Returns a test of whether all evictions that are in flight now have ended.
    pub fn raise(&self) -> impl Fn() -> bool + use<> {
        let earlier = self.0.lock().clone();
        move || earlier.iter().all(|token| token.strong_count() == 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_earlier_evictions_are_awaited() {
        let fence = EvictionFence::default();
        let (earlier, has_passed, _later) = (fence.token(), fence.raise(), fence.token());
        assert!(!has_passed());
        drop(earlier);
        assert!(has_passed());
    }
}
