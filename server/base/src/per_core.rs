//! State of which each core has its own copy, so that cores do not write the same cache lines.

use crate::cpus;
use std::cell::Cell;
use std::fmt;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

thread_local! {
    static CORE: Cell<usize> = const { Cell::new(0) };
}

/// Declares that this thread is the core with this number.
pub fn set_core(number: usize) {
    CORE.set(number);
}

/// The number of this thread's core. Other threads count as the first.
#[inline]
pub fn core() -> usize {
    CORE.get()
}

/// Two cache lines, since CPUs fetch them in pairs.
#[derive(Default)]
#[repr(align(128))]
struct Padded<T>(T);

/// A `T` for each core, allocated at the first use. Threads may share one, so it must be safe to share.
pub struct PerCore<T>(OnceLock<Box<[Padded<T>]>>);

impl<T: Default> PerCore<T> {
    /// The copy of this thread's core.
    #[inline]
    pub fn here(&self) -> &T {
        let all = self.allocated();
        &all.get(core()).unwrap_or(&all[0]).0
    }

    /// The copies of all cores, in their order.
    pub fn all(&self) -> impl Iterator<Item = &T> {
        self.allocated().iter().map(|padded| &padded.0)
    }

    /// Like [`PerCore::all`], but empty before the first use.
    pub fn used(&self) -> impl Iterator<Item = &T> {
        self.0.get().into_iter().flat_map(|all| all.iter().map(|padded| &padded.0))
    }

    #[inline]
    fn allocated(&self) -> &[Padded<T>] {
        self.0.get_or_init(|| (0..cpus::configured().unwrap_or(1)).map(|_| Padded::default()).collect())
    }
}

impl<T> Default for PerCore<T> {
    fn default() -> Self {
        Self(OnceLock::new())
    }
}

impl<T> fmt::Debug for PerCore<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PerCore")
    }
}

/// A counter that is cheap to add to from all cores.
#[derive(Debug, Default)]
pub struct Counter(PerCore<AtomicU64>);

impl Counter {
    /// Returns what this core had counted before.
    #[inline]
    pub fn add(&self, count: u64) -> u64 {
        self.0.here().fetch_add(count, Relaxed)
    }

    pub fn get(&self) -> u64 {
        self.0.used().fold(0, |sum, part| sum.wrapping_add(part.load(Relaxed)))
    }

    pub fn reset(&self) {
        self.0.used().for_each(|part| part.store(0, Relaxed));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cores_count_apart_and_are_read_together() {
        let counter = Counter(PerCore(OnceLock::from((0..3).map(|_| Padded::default()).collect::<Box<[_]>>())));
        std::thread::scope(|scope| {
            for core in 0..4 {
                let counter = &counter;
                scope.spawn(move || {
                    set_core(core);
                    (0..1000).for_each(|_| _ = counter.add(1));
                });
            }
        });
        assert_eq!(counter.0.all().map(|part| part.load(Relaxed)).collect::<Vec<_>>(), [2000, 1000, 1000]);
        assert_eq!(counter.get(), 4000);
        counter.reset();
        assert_eq!(counter.get(), 0);
    }
}
