//! Offloads expensive commands to a separate thread, so that no core is blocked (decision 0022).
//!
//! ```text
//! core:   lock -> the command is expensive -> `begin_offload` -> continues with heartbeats, votes, other clients
//! thread:                                     `OffloadedWork::run` ... dropped: the partition is free again
//! others: `enter` -> None -> wait in order of arrival; or read the state from before; or defer a change
//! ```
//! The partition is reserved from the lock hold in which the work starts until the work is done, so the work is as
//! atomic as if the lock had been held throughout. Threads that serve no connections may use [`Partition::lock`], which
//! blocks.

use super::contention::LockUse;
use super::entry::LogId;
use super::guarded::{Partition, PartitionGuard};
use super::role::Role;
use super::state::PartitionState;
use larder_base::ids::DatabaseNo;
use larder_base::map_epoch::PartitionMapEpoch;
use larder_keyspace::{DatabaseStats, Extent};
use parking_lot::{Condvar, Mutex, RwLockWriteGuard};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, ThreadId};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};

/// How long to wait for the lock before checking again whether its holder has begun offloaded work.
const SHORT: Duration = Duration::from_micros(200);

/// A change to be made under the lock once the offloaded work is done.
type Task = Box<dyn FnOnce(&mut PartitionState) + Send>;

/// The offload state of a partition: whether work is in progress, and the tasks that wait for its end.
pub(crate) struct OffloadState {
    /// Changes only under the partition's exclusive lock, and is cleared only under `aside`.
    under_way: AtomicBool,
    /// Tasks that wait, in order of arrival. Only the first one waits for `over`.
    line: Semaphore,
    over: Notify,
    /// Wakes threads that wait for the end of the work.
    free: Condvar,
    aside: Mutex<OffloadShared>,
}

/// The state that other tasks may read during offloaded work, and the changes that they have deferred until after it.
#[derive(Default)]
struct OffloadShared {
    summary: Option<StateSummary>,
    worker: Option<ThreadId>,
    later: Vec<Task>,
}

/// A summary of a partition's state at the start of offloaded work, for readers that cannot wait.
#[derive(Debug, Clone)]
pub struct StateSummary {
    /// This node's role. It may be stale, so it must not decide whether a command is served.
    pub role: Role,
    pub term: u64,
    /// The keys that the replica holds.
    pub extent: Extent,
    pub map_epoch: PartitionMapEpoch,
    /// The databases that have items.
    pub databases: Vec<(DatabaseNo, DatabaseStats)>,
    /// Number of keys that blocked commands wait for, and how many of them by commands that also end when the key is
    /// deleted.
    pub blocking_keys: (usize, usize),
    /// Number of blocked commands, and the bytes that they take.
    pub waiting: (usize, usize),
    /// Number of distributed transactions that hold a lock.
    pub transaction_locks: usize,
    pub(crate) applied: Option<LogId>,
    pub(crate) reader_index: Option<u64>,
}

impl StateSummary {
    fn of(state: &PartitionState) -> Self {
        Self {
            role: state.role,
            term: state.term,
            extent: state.keyspace.extent(),
            map_epoch: state.keyspace.map_epoch(),
            databases: state.database_stats(state.clock),
            blocking_keys: state.blocking_keys(),
            waiting: state.waiting(),
            transaction_locks: state.keyspace.transactions().lock_ids().count(),
            applied: state.applied,
            reader_index: state.reader_index,
        }
    }
}

impl Default for OffloadState {
    fn default() -> Self {
        Self {
            under_way: AtomicBool::new(false),
            line: Semaphore::new(1),
            over: Notify::new(),
            free: Condvar::new(),
            aside: Mutex::default(),
        }
    }
}

impl OffloadState {
    #[inline]
    pub fn is_under_way(&self) -> bool {
        self.under_way.load(Ordering::Acquire)
    }

    /// Takes a contended lock with `try_for`. Returns `None` if offloaded work is in progress.
    #[cold]
    pub fn wait<Guard>(&self, lock_use: &LockUse, mut try_for: impl FnMut(Duration) -> Option<Guard>) -> Option<Guard> {
        lock_use.wait(|| {
            loop {
                if self.is_under_way() {
                    return None;
                }
                if let Some(state) = try_for(SHORT) {
                    return Some(state);
                }
            }
        })
    }

    /// Releases the lock until no offloaded work is in progress, then takes it again.
    #[cold]
    pub fn until_free<T>(&self, state: &mut RwLockWriteGuard<'_, T>) {
        while self.is_under_way() {
            RwLockWriteGuard::unlocked(state, || self.free.wait_while(&mut self.aside.lock(), |_| self.is_under_way()));
        }
    }
}

/// Exclusive use of a partition for offloaded work. Waiting tasks continue when it is dropped.
pub struct OffloadedWork {
    partition: Arc<Partition>,
}

impl OffloadedWork {
    /// Runs `work` on the partition. Must not be called on a thread that serves connections.
    pub fn run<T>(&self, work: impl FnOnce(&mut PartitionState) -> T) -> T {
        self.partition.offload_state().aside.lock().worker = Some(thread::current().id());
        work(&mut self.partition.lock_for_offload())
    }
}

impl Drop for OffloadedWork {
    fn drop(&mut self) {
        let offload_state = self.partition.offload_state();
        let mut state = self.partition.lock_for_offload();
        loop {
            let mut aside = offload_state.aside.lock();
            if aside.later.is_empty() {
                (aside.summary, aside.worker) = (None, None);
                state.offload_in_progress = false;
                offload_state.under_way.store(false, Ordering::Release);
                break;
            }
            let tasks = std::mem::take(&mut aside.later);
            drop(aside);
            tasks.into_iter().for_each(|task| task(&mut state));
        }
        drop(state);
        offload_state.free.notify_all();
        offload_state.over.notify_one();
    }
}

impl Partition {
    /// Turns a hold of the lock into offloaded work: what was done under this hold and the work are atomic together.
    pub fn begin_offload(self: &Arc<Self>, mut guard: PartitionGuard<'_>) -> OffloadedWork {
        let offload_state = self.offload_state();
        let summary = StateSummary::of(&guard);
        offload_state.aside.lock().summary = Some(summary);
        (guard.offload_in_progress, guard.passes_to_offload) = (true, guard.role == Role::Solo);
        offload_state.under_way.store(true, Ordering::Release);
        drop(guard);
        OffloadedWork { partition: Arc::clone(self) }
    }

    /// The thread that does offloaded work on this partition.
    pub fn worker(&self) -> Option<ThreadId> {
        self.offload_state().aside.lock().worker
    }

    /// Waits in line until no offloaded work is in progress. Keep the permit until you have used the lock: then the
    /// next in line continues.
    pub async fn turn(&self) -> Option<SemaphorePermit<'_>> {
        let offload_state = self.offload_state();
        let turn = offload_state.line.acquire().await.ok();
        while offload_state.is_under_way() {
            offload_state.over.notified().await;
        }
        turn
    }

    /// [`Partition::lock`] for a task on a core: other tasks run while this one waits for offloaded work.
    pub async fn locked(&self) -> PartitionGuard<'_> {
        if let Some(guard) = self.enter() {
            return guard;
        }
        loop {
            let _turn = self.turn().await;
            if let Some(guard) = self.enter() {
                return guard;
            }
        }
    }

    /// Reads the state with `now`. While offloaded work is in progress, reads the state from before it with `before`
    /// instead. Access times may lack the latest reads.
    pub fn read_or_summary<T>(&self, now: impl Fn(&PartitionState) -> T, before: impl Fn(&StateSummary) -> T) -> T {
        loop {
            if let Some((state, _held)) = self.read() {
                return now(&state);
            }
            if let Some(summary) = &self.offload_state().aside.lock().summary {
                return before(summary);
            }
        }
    }

    /// This node's role. It may be stale, so it must not decide whether a command is served.
    pub fn role(&self) -> Role {
        self.read_or_summary(|state| state.role, |summary| summary.role)
    }

    /// Whether [`Partition::role`] is one that serves commands.
    pub fn leads(&self) -> bool {
        matches!(self.role(), Role::Solo | Role::Leader)
    }

    /// Runs `task` under the lock: at once or, if offloaded work is in progress, directly after it.
    pub fn run_or_defer(&self, task: impl FnOnce(&mut PartitionState) + Send + 'static) {
        loop {
            if let Some(mut state) = self.enter() {
                return task(&mut state);
            }
            let mut aside = self.offload_state().aside.lock();
            if self.offload_state().is_under_way() {
                return aside.later.push(Box::new(task));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::testing::partition;
    use futures::FutureExt;

    #[test]
    fn offloaded_work_is_atomic_for_other_tasks() {
        let partition = partition(Role::Solo);
        let guard = partition.lock();
        let work = partition.begin_offload(guard);
        assert!(partition.enter().is_none());
        work.run(|state| state.role = Role::Leader);
        // Between two steps of the work, too.
        assert!(partition.enter().is_none());
        assert_eq!(partition.role(), Role::Solo);
        partition.run_or_defer(|state| {
            assert_eq!(state.role, Role::Leader);
            state.term = 7;
        });
        let (mut first, mut second) = (Box::pin(partition.locked()), Box::pin(partition.locked()));
        assert!((&mut first).now_or_never().is_none() && (&mut second).now_or_never().is_none());
        let waits = {
            let partition = Arc::clone(&partition);
            thread::spawn(move || partition.lock().term)
        };
        drop(work);
        assert_eq!(waits.join().unwrap(), 7);
        // In the order in which they came.
        assert!((&mut second).now_or_never().is_none());
        assert_eq!(first.now_or_never().expect("it is free").term, 7);
        assert_eq!(second.now_or_never().expect("it is free").role, Role::Leader);
        assert_eq!(partition.role(), Role::Leader);
    }

    /// A task that stops waiting does not block the tasks behind it.
    #[test]
    fn a_cancelled_waiter_blocks_no_other() {
        let partition = partition(Role::Solo);
        let work = partition.begin_offload(partition.lock());
        let (mut first, mut second) = (Box::pin(partition.locked()), Box::pin(partition.locked()));
        assert!((&mut first).now_or_never().is_none() && (&mut second).now_or_never().is_none());
        drop(first);
        drop(work);
        assert!(second.now_or_never().is_some());
    }
}
