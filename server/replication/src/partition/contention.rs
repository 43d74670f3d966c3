//! Contention counters, which show how well a node scales over its cores: hold times of partition locks, waits for
//! them, and sub-batches that cross cores.

use larder_base::random::mix;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// Of frequent lock holds, one in this many is timed: two clock reads cost a tenth of a fast command.
const TIMED: u64 = 256;
/// Rarer holds, which may be long, are timed about this often.
const TIMING_INTERVAL: Duration = Duration::from_micros(500);

/// Counters of one lock. Waiting threads write `waited` and `waited_ns`; the lock's holder writes the others. Holders
/// that share the lock may overwrite each other's counts.
#[derive(Debug, Default)]
pub(crate) struct LockUse {
    taken: AtomicU64,
    waited: AtomicU64,
    waited_ns: AtomicU64,
    /// The value of `taken` at the next timed hold, and the binary logarithm of the holds that it stands for.
    next: AtomicU64,
    gap_bits: AtomicU64,
    /// The end of the last timed hold.
    timed_at: Mutex<Option<Instant>>,
    /// Estimates of the number and the time of all holds.
    holds: AtomicU64,
    held_ns: AtomicU64,
}

impl LockUse {
    /// Counts a hold of the lock. Returns the present time if this hold is to be timed.
    #[inline]
    pub fn taken(&self) -> Option<Instant> {
        let taken = self.taken.load(Relaxed);
        self.taken.store(taken + 1, Relaxed);
        (taken >= self.next.load(Relaxed)).then(|| {
            // Shared holds that begin during this one must not stand for the same gap.
            self.next.store(taken + (1 << self.gap_bits.load(Relaxed)), Relaxed);
            Instant::now()
        })
    }

    /// Has the next hold timed, and stand for itself alone.
    pub fn time_next_hold(&self) {
        self.next.store(0, Relaxed);
        self.gap_bits.store(0, Relaxed);
    }

    /// Counts and times `wait`, which blocks on a contended lock.
    #[cold]
    pub fn wait<T>(&self, wait: impl FnOnce() -> T) -> T {
        let since = Instant::now();
        self.waited.fetch_add(1, Relaxed);
        let lock = wait();
        self.waited_ns.fetch_add(since.elapsed().as_nanos() as u64, Relaxed);
        lock
    }

    /// Counts the time of a hold that began at `since` and is about to end.
    #[cold]
    pub fn timed(&self, since: Instant) {
        let (now, bits, taken) = (Instant::now(), self.gap_bits.load(Relaxed), self.taken.load(Relaxed));
        add(&self.holds, 1 << bits);
        add(&self.held_ns, ((now - since).as_nanos() as u64) << bits);
        let is_early = self.timed_at.lock().replace(now).is_some_and(|before| now - before < TIMING_INTERVAL);
        let bits = if is_early { (bits + 1).min(TIMED.ilog2().into()) } else { bits.saturating_sub(1) };
        self.gap_bits.store(bits, Relaxed);
        // Each hold has the same chance, whatever came before it. So the gap is geometric, and no pattern is missed.
        let uniform = ((mix(taken) >> 11) + 1) as f64 / (1u64 << 53) as f64;
        let gap = if bits == 0 { 0.0 } else { uniform.ln() / (1.0 - 0.5f64.powi(bits as i32)).ln() };
        self.next.store(taken + gap as u64, Relaxed);
    }

    /// An estimate of the time for which the lock has been held.
    pub fn held_ns(&self) -> u64 {
        self.held_ns.load(Relaxed)
    }

    pub fn stats(&self) -> Contention {
        Contention {
            locks: self.taken.load(Relaxed),
            waits: self.waited.load(Relaxed),
            waited: Duration::from_nanos(self.waited_ns.load(Relaxed)),
            timed_holds: self.holds.load(Relaxed).div_ceil(TIMED),
            held: Duration::from_nanos(self.held_ns() / TIMED),
            ..Contention::default()
        }
    }
}

/// Adds without an atomic operation, since only holders of the lock write.
fn add(counter: &AtomicU64, by: u64) {
    counter.store(counter.load(Relaxed) + by, Relaxed);
}

/// Use of the partitions' locks and proposers since the node started.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Contention {
    /// How often a lock was taken.
    pub locks: u64,
    /// How often a lock was contended.
    pub waits: u64,
    /// Total time of these waits.
    pub waited: Duration,
    /// A sample of one hold in a few hundred.
    pub timed_holds: u64,
    /// Total time of the timed holds.
    pub held: Duration,
    /// Commands that have run under the shared lock.
    pub shared_reads: u64,
    /// Sub-batches that were handed to a proposer on the same core.
    pub sub_batches_kept: u64,
    /// Sub-batches that were handed to a proposer on another core, which has to be woken, as has the connection's core
    /// for the reply.
    pub sub_batches_crossed: u64,
}

impl std::iter::Sum for Contention {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |sum, one| Self {
            locks: sum.locks + one.locks,
            waits: sum.waits + one.waits,
            waited: sum.waited + one.waited,
            timed_holds: sum.timed_holds + one.timed_holds,
            held: sum.held + one.held,
            shared_reads: sum.shared_reads + one.shared_reads,
            sub_batches_kept: sum.sub_batches_kept + one.sub_batches_kept,
            sub_batches_crossed: sum.sub_batches_crossed + one.sub_batches_crossed,
        })
    }
}

/// Counts the sub-batches that connections hand to a partition's proposer.
#[derive(Debug, Default)]
pub(super) struct Crossings {
    /// The thread that the proposer runs on.
    home: AtomicUsize,
    kept: AtomicU64,
    crossed: AtomicU64,
}

impl Crossings {
    /// Notes that the proposer runs on this thread.
    pub fn set_home_thread(&self) {
        self.home.store(this_thread(), Relaxed);
    }

    /// Counts a sub-batch that this thread hands over.
    pub fn count(&self) {
        let stays = self.home.load(Relaxed) == this_thread();
        if stays { &self.kept } else { &self.crossed }.fetch_add(1, Relaxed);
    }

    /// Sub-batches that stayed on the thread, and sub-batches that went to another.
    pub fn stats(&self) -> (u64, u64) {
        (self.kept.load(Relaxed), self.crossed.load(Relaxed))
    }
}

/// An id that is unique among running threads.
fn this_thread() -> usize {
    thread_local!(static HERE: u8 = const { 0 });
    HERE.with(|here| std::ptr::from_ref(here).addr())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::{Partition, Role};
    use larder_base::ids::PartitionId;
    use larder_keyspace::HashSeed;
    use std::sync::Arc;

    #[test]
    fn lock_holds_and_waits_are_counted() {
        let partition = Arc::new(Partition::new(PartitionId(0), HashSeed::default(), Role::Solo));
        let before = partition.contention();
        for _ in 0..400 * TIMED {
            drop(partition.lock());
        }
        let quiet = partition.contention();
        assert_eq!(quiet.locks - before.locks, 400 * TIMED);
        assert!((250..550).contains(&quiet.timed_holds) && quiet.waits == 0, "{quiet:?}");

        let held = partition.lock();
        let other = {
            let partition = Arc::clone(&partition);
            std::thread::spawn(move || drop(partition.lock()))
        };
        while partition.contention().waits == 0 {
            std::thread::yield_now();
        }
        drop(held);
        other.join().unwrap();
        let contended = partition.contention();
        assert_eq!(contended.waits, 1);
        assert!(contended.waited > Duration::ZERO);
    }

    /// Among frequent holds, a sample would miss most of them, and count a few many times over.
    #[test]
    fn all_offloaded_work_is_timed() {
        let partition = Arc::new(Partition::new(PartitionId(0), HashSeed::default(), Role::Solo));
        for other_holds in 0..64 {
            (0..other_holds * 8).for_each(|_| drop(partition.lock()));
            let work = partition.begin_offload(partition.lock());
            let (before, start) = (partition.held_ns(), Instant::now());
            let inside = work.run(|_| {
                let start = Instant::now();
                std::thread::yield_now();
                start.elapsed()
            });
            let counted = Duration::from_nanos(partition.held_ns() - before);
            assert!((inside..=start.elapsed()).contains(&counted), "{counted:?} for {inside:?}");
        }
    }

    #[test]
    fn sub_batches_from_other_threads_are_counted_separately() {
        let crossings = Arc::new(Crossings::default());
        crossings.set_home_thread();
        crossings.count();
        let elsewhere = Arc::clone(&crossings);
        std::thread::spawn(move || (0..2).for_each(|_| elsewhere.count())).join().unwrap();
        assert_eq!(crossings.stats(), (1, 2));
    }
}
