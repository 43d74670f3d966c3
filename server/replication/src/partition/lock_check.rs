//! In debug builds, records which partitions' locks each thread holds. A thread that takes one twice, or evicts while
//! it holds one, deadlocks, and possibly only under load.

#[cfg(debug_assertions)]
use std::cell::RefCell;

#[cfg(debug_assertions)]
thread_local! {
    static HELD: RefCell<Vec<usize>> = const { RefCell::new(Vec::new()) };
}

/// A lock that this thread holds, or is about to take.
pub(crate) struct LockRecord(#[cfg(debug_assertions)] usize);

impl LockRecord {
    /// Records the lock of `partition`.
    ///
    /// # Panics
    /// In a debug build, if this thread holds it already.
    #[inline]
    pub(crate) fn new<T>(partition: &T) -> Self {
        #[cfg(debug_assertions)]
        return HELD.with_borrow_mut(|held| {
            let address = std::ptr::from_ref(partition).addr();
            assert!(!held.contains(&address), "a partition's lock is taken twice");
            held.push(address);
            Self(address)
        });
        #[cfg(not(debug_assertions))]
        {
            let _ = partition;
            Self()
        }
    }

    /// Checks that this thread holds no partition's lock.
    ///
    /// # Panics
    /// In a debug build, if it does.
    #[inline]
    pub(super) fn assert_none() {
        #[cfg(debug_assertions)]
        HELD.with_borrow(|held| assert!(held.is_empty(), "eviction with a partition's lock held"));
    }
}

#[cfg(debug_assertions)]
impl Drop for LockRecord {
    fn drop(&mut self) {
        HELD.with_borrow_mut(|held| held.retain(|address| *address != self.0));
    }
}

#[cfg(all(test, debug_assertions))]
mod tests {
    use super::LockRecord;

    #[test]
    fn other_locks_may_be_taken_and_the_same_again_later() {
        let (one, other) = (1u8, 2u8);
        let (first, second) = (LockRecord::new(&one), LockRecord::new(&other));
        drop((first, second));
        LockRecord::assert_none();
        let _again = LockRecord::new(&one);
    }

    #[test]
    #[should_panic(expected = "taken twice")]
    fn taking_a_lock_twice_panics() {
        let one = 1u8;
        let (_first, _second) = (LockRecord::new(&one), LockRecord::new(&one));
    }

    #[test]
    #[should_panic(expected = "lock held")]
    fn evicting_under_a_lock_panics() {
        let one = 1u8;
        let _first = LockRecord::new(&one);
        LockRecord::assert_none();
    }
}
