//! The point at which speculative execution of an entry ends early.

use parking_lot::Mutex;

/// Lets the proposer withdraw the sub-batches that speculative execution has not begun, while a script holds it up.
/// It holds the number of those that have begun, and whether that is final.
#[derive(Default)]
pub(crate) struct Cutoff(Mutex<(usize, bool)>);

impl Cutoff {
    /// Whether the sub-batch at this position may begin, or go on.
    pub(super) fn admits(&self, index: usize) -> bool {
        let (begun, is_closed) = &mut *self.0.lock();
        if !*is_closed {
            *begun = index + 1;
        }
        index < *begun
    }

    /// Keeps further sub-batches from beginning. Returns the number of those that have begun.
    pub fn close(&self) -> usize {
        let (begun, is_closed) = &mut *self.0.lock();
        *is_closed = true;
        *begun
    }
}
