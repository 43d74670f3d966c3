//! The executor: one thread, virtual time, and every order drawn from a seed.
//!
//! Tasks belong to processes. A paused process has its tasks not polled. A killed process has its tasks dropped
//! wherever they are: this is how a crash is simulated. Among the tasks that are ready, the next one is drawn at random
//! or taken first come first served; the seed decides which for the whole run. When no task is ready, time jumps to the
//! next timer.

use super::clock::MachineClock;
use larder_base::clock::SkewCorrection;
use larder_keyspace::reclaim;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::Future;
use std::panic::{AssertUnwindSafe, Location, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

/// More polls than this while time stands still are taken for an endless loop.
const POLLS_PER_INSTANT_MAX: u32 = 100_000;

/// A process of the simulation. Number 0 runs everything outside the nodes: clients, faults, the judge.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Pid(pub usize);

/// The process of everything outside the nodes.
pub const ENV: Pid = Pid(0);

type TaskFuture = Pin<Box<dyn Future<Output = ()> + Send>>;
type Ready = Arc<Mutex<VecDeque<(usize, u32)>>>;

struct TaskWaker {
    index: usize,
    generation: u32,
    queued: AtomicBool,
    ready: Ready,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.queued.swap(true, Ordering::Relaxed) {
            self.ready.lock().push_back((self.index, self.generation));
        }
    }
}

struct Task {
    /// `None` while the task is being polled.
    future: Option<TaskFuture>,
    process: Pid,
    /// Where the task was spawned.
    origin: &'static Location<'static>,
    waker: Arc<TaskWaker>,
}

#[derive(Default)]
struct Process {
    clock: MachineClock,
    /// Pauses that were not resumed yet.
    pauses: u32,
    /// When it was paused, each time from when until when. The end of a pause that is not over is [`u64::MAX`].
    paused: Vec<(u64, u64)>,
    dead: bool,
    /// Tasks that were woken during a pause.
    parked: Vec<(usize, u32)>,
}

pub struct Executor {
    now_ns: Cell<u64>,
    current: Cell<Pid>,
    tasks: RefCell<Vec<(u32, Option<Task>)>>,
    free: RefCell<Vec<usize>>,
    ready: Ready,
    timers: RefCell<BTreeMap<(u64, u64), Waker>>,
    timer_count: Cell<u64>,
    processes: RefCell<Vec<Process>>,
    rng: RefCell<SmallRng>,
    shuffle: bool,
    polls: Cell<u64>,
    polls_at_instant: Cell<u32>,
    digest: Cell<u64>,
    /// Tasks that seem to run endlessly, each with its process.
    restless: RefCell<BTreeSet<(Pid, String)>>,
    after_unwinding: Cell<Option<Box<dyn FnOnce()>>>,
}

thread_local! {
    static CURRENT: RefCell<Option<Rc<Executor>>> = const { RefCell::new(None) };
}

/// The executor of this thread's run.
///
/// # Panics
/// Outside of a run.
pub fn current() -> Rc<Executor> {
    CURRENT.with(|current| current.borrow().clone()).expect("inside of a simulation")
}

/// Whether this thread is executing a run.
pub fn is_running() -> bool {
    CURRENT.try_with(|current| current.try_borrow().is_ok_and(|current| current.is_some())).unwrap_or(false)
}

/// Makes an executor the thread's current one until this value is dropped, also by a panic.
struct ExecutorGuard;

impl ExecutorGuard {
    fn new(executor: &Rc<Executor>) -> Self {
        CURRENT.with(|current| *current.borrow_mut() = Some(Rc::clone(executor)));
        Self
    }
}

impl Drop for ExecutorGuard {
    fn drop(&mut self) {
        // The tasks' values may still ask for the time while they are dropped.
        let executor = current();
        executor.drop_tasks(|_| true);
        executor.timers.borrow_mut().clear();
        CURRENT.with(|current| current.borrow_mut().take());
    }
}

/// Runs `main` in the process outside the nodes until it is done, and drops everything else then. Returns the result,
/// and the number of polls.
///
/// # Panics
/// If nothing can make progress any more, or if a task panics.
pub fn block_on<T: Send + 'static>(seed: u64, main: impl Future<Output = T> + Send + 'static) -> (T, u64) {
    let mut rng = SmallRng::seed_from_u64(seed);
    let shuffle = rng.random_bool(0.5);
    let executor = Rc::new(Executor {
        now_ns: Cell::new(0),
        current: Cell::new(ENV),
        tasks: RefCell::default(),
        free: RefCell::default(),
        ready: Ready::default(),
        timers: RefCell::default(),
        timer_count: Cell::new(0),
        processes: RefCell::new(vec![Process::default()]),
        rng: RefCell::new(rng),
        shuffle,
        polls: Cell::new(0),
        polls_at_instant: Cell::new(0),
        digest: Cell::new(0),
        restless: RefCell::default(),
        after_unwinding: Cell::new(None),
    });
    let installed = ExecutorGuard::new(&executor);
    let result: Arc<Mutex<Option<T>>> = Arc::default();
    let out = Arc::clone(&result);
    executor.spawn_on(
        ENV,
        Box::pin(async move {
            let value = main.await;
            *out.lock() = Some(value);
        }),
    );
    while result.lock().is_none() {
        reclaim::drop_own_garbage();
        executor.turn();
    }
    drop(installed);
    reclaim::drop_own_garbage();
    let value = result.lock().take().expect("it was there a line above");
    (value, executor.polls.get())
}

impl Executor {
    /// True time since the run began.
    pub fn now_ns(&self) -> u64 {
        self.now_ns.get()
    }

    /// The process whose task is polled now.
    pub fn process(&self) -> Pid {
        self.current.get()
    }

    /// A digest of the execution: equal runs have equal digests.
    pub fn digest(&self) -> u64 {
        self.digest.get()
    }

    /// A new RNG, seeded from the run's own.
    pub fn rng(&self) -> SmallRng {
        SmallRng::seed_from_u64(self.rng.borrow_mut().random())
    }

    /// Draws from the run's RNG.
    pub fn draw<T>(&self, draw: impl FnOnce(&mut SmallRng) -> T) -> T {
        draw(&mut self.rng.borrow_mut())
    }

    /// Adds a process on a machine with this clock.
    pub fn new_process(&self, clock: MachineClock) -> Pid {
        let mut processes = self.processes.borrow_mut();
        processes.push(Process { clock, ..Process::default() });
        Pid(processes.len() - 1)
    }

    /// The clock of the current process's machine.
    pub fn clock<T>(&self, read: impl FnOnce(&MachineClock, u64) -> T) -> T {
        self.clock_of(self.current.get(), read)
    }

    /// The clock of a process's machine.
    pub fn clock_of<T>(&self, pid: Pid, read: impl FnOnce(&MachineClock, u64) -> T) -> T {
        read(&self.processes.borrow()[pid.0].clock, self.now_ns.get())
    }

    /// Monotonic time of the current process.
    pub fn monotonic_ns(&self) -> u64 {
        self.clock(MachineClock::monotonic_ns)
    }

    /// Changes a process's clock, and wakes its tasks so that they rearm their timers.
    pub fn set_clock(&self, pid: Pid, change: impl FnOnce(&mut MachineClock, u64)) {
        change(&mut self.processes.borrow_mut()[pid.0].clock, self.now_ns.get());
        self.wake_all(pid);
    }

    /// Sets the current process's judgement of its wall clock.
    pub fn judge_clock(&self, judgement: SkewCorrection) {
        self.processes.borrow_mut()[self.current.get().0].clock.judgement = judgement;
    }

    /// Stops polling the tasks of a process until it was resumed as often as paused. Its clocks go on.
    pub fn pause(&self, pid: Pid) {
        let process = &mut self.processes.borrow_mut()[pid.0];
        process.pauses += 1;
        if process.pauses == 1 {
            process.paused.push((self.now_ns.get(), u64::MAX));
        }
    }

    /// Takes back one pause; after the last one the tasks are polled again.
    pub fn resume(&self, pid: Pid) {
        let parked = {
            let mut processes = self.processes.borrow_mut();
            let process = &mut processes[pid.0];
            if process.pauses != 1 {
                process.pauses = process.pauses.saturating_sub(1);
                return;
            }
            process.pauses = 0;
            if let Some((_, until)) = process.paused.last_mut() {
                *until = self.now_ns.get();
            }
            std::mem::take(&mut processes[pid.0].parked)
        };
        self.ready.lock().extend(parked);
    }

    /// The true time since which a process has run for `span_ns` in total, not counting pauses.
    pub fn worked_since(&self, pid: Pid, span_ns: u64) -> u64 {
        let (mut since, mut left) = (self.now_ns.get(), span_ns);
        for (from, until) in self.processes.borrow()[pid.0].paused.iter().rev() {
            let worked = since - since.min(*until);
            if worked >= left {
                break;
            }
            left -= worked;
            since = since.min(*from);
        }
        since.saturating_sub(left)
    }

    /// Whether a process is paused.
    pub fn is_paused(&self, pid: Pid) -> bool {
        self.processes.borrow()[pid.0].pauses > 0
    }

    /// Drops the tasks of a process wherever they are, and ignores tasks that are spawned on it later.
    pub fn kill(&self, pid: Pid) {
        {
            let mut processes = self.processes.borrow_mut();
            processes[pid.0].dead = true;
            processes[pid.0].parked.clear();
        }
        self.drop_tasks(|task| task == pid);
    }

    /// Lets the panic that is about to unwind end only its task. `then` runs before any other task does.
    pub fn after_unwinding(&self, then: Box<dyn FnOnce()>) {
        self.after_unwinding.set(Some(then));
    }

    /// Whether the running task has panicked fatally. It runs on if Lua has caught that, but a real process has ended.
    pub fn has_panicked(&self) -> bool {
        let then = self.after_unwinding.take();
        let has_panicked = then.is_some();
        self.after_unwinding.set(then);
        has_panicked
    }

    /// Whether it was killed.
    pub fn is_dead(&self, pid: Pid) -> bool {
        self.processes.borrow()[pid.0].dead
    }

    /// Starts a task of a process.
    #[track_caller]
    pub fn spawn_on(&self, process: Pid, future: TaskFuture) {
        if self.is_dead(process) {
            return;
        }
        let waker = {
            let mut tasks = self.tasks.borrow_mut();
            let index = self.free.borrow_mut().pop().unwrap_or_else(|| {
                tasks.push((0, None));
                tasks.len() - 1
            });
            let (generation, slot) = &mut tasks[index];
            *generation += 1;
            let waker = Arc::new(TaskWaker {
                index,
                generation: *generation,
                queued: AtomicBool::new(false),
                ready: Arc::clone(&self.ready),
            });
            *slot = Some(Task { future: Some(future), process, origin: Location::caller(), waker: Arc::clone(&waker) });
            waker
        };
        waker.wake_by_ref();
    }

    /// A number that orders timers of the same instant.
    pub(super) fn next_timer(&self) -> u64 {
        let number = self.timer_count.get();
        self.timer_count.set(number + 1);
        number
    }

    /// Wakes `waker` at true time `at_ns`.
    pub(super) fn set_timer(&self, at_ns: u64, number: u64, waker: &Waker) {
        self.timers.borrow_mut().insert((at_ns, number), waker.clone());
    }

    /// Cancels a timer.
    pub(super) fn cancel_timer(&self, at_ns: u64, number: u64) {
        let waker = self.timers.borrow_mut().remove(&(at_ns, number));
        drop(waker);
    }

    fn wake_all(&self, pid: Pid) {
        let wakers: Vec<_> = {
            let tasks = self.tasks.borrow();
            let of = tasks.iter().filter_map(|(_, task)| task.as_ref().filter(|task| task.process == pid));
            of.map(|task| Arc::clone(&task.waker)).collect()
        };
        wakers.iter().for_each(Wake::wake_by_ref);
    }

    fn drop_tasks(&self, which: impl Fn(Pid) -> bool) {
        loop {
            // The futures are dropped while nothing is borrowed, because their drops may wake tasks, cancel timers and
            // even spawn.
            let gone: Vec<(Pid, Option<TaskFuture>)> = {
                let mut tasks = self.tasks.borrow_mut();
                let mut free = self.free.borrow_mut();
                let mut gone = Vec::new();
                for (index, (_, slot)) in tasks.iter_mut().enumerate() {
                    if let Some(task) = slot.take_if(|task| which(task.process)) {
                        gone.push((task.process, task.future));
                        free.push(index);
                    }
                }
                gone
            };
            if gone.is_empty() {
                return;
            }
            let before = self.current.get();
            for (pid, future) in gone {
                self.current.set(pid);
                drop(future);
            }
            self.current.set(before);
        }
    }

    fn next(&self) -> Option<(usize, u32)> {
        let mut ready = self.ready.lock();
        if self.shuffle && ready.len() > 1 {
            let at = self.rng.borrow_mut().random_range(0..ready.len());
            return ready.swap_remove_back(at);
        }
        ready.pop_front()
    }

    /// Polls one task; if none is ready, moves time to the next timer.
    fn turn(&self) {
        let Some((index, generation)) = self.next() else { return self.advance() };
        let (mut future, waker, origin) = {
            let mut tasks = self.tasks.borrow_mut();
            let (known, Some(task)) = &mut tasks[index] else { return };
            if *known != generation {
                return;
            }
            let mut processes = self.processes.borrow_mut();
            let process = &mut processes[task.process.0];
            if process.pauses > 0 {
                process.parked.push((index, generation));
                return;
            }
            task.waker.queued.store(false, Ordering::Relaxed);
            let Some(future) = task.future.take() else { return };
            self.current.set(task.process);
            (future, Waker::from(Arc::clone(&task.waker)), task.origin)
        };
        self.polls.set(self.polls.get() + 1);
        self.polls_at_instant.set(self.polls_at_instant.get() + 1);
        self.check_progress(origin);
        let step =
            (self.now_ns.get() ^ (index as u64) << 48 ^ u64::from(generation)).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        self.digest.set(self.digest.get().rotate_left(7) ^ step);
        let polled = catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(&mut Context::from_waker(&waker))));
        self.current.set(ENV);
        let polled = match (polled, self.after_unwinding.take()) {
            (Ok(polled), None) => polled,
            (Err(payload), None) => resume_unwind(payload),
            // Also if the panic has not got here: Lua catches one in a script's command.
            (_, Some(then)) => {
                then();
                Poll::Ready(())
            }
        };
        let mut tasks = self.tasks.borrow_mut();
        let (known, slot) = &mut tasks[index];
        let here = *known == generation;
        match (polled, slot) {
            (Poll::Pending, Some(task)) if here => task.future = Some(future),
            (Poll::Ready(()), slot @ Some(_)) if here => {
                let task = slot.take();
                self.free.borrow_mut().push(index);
                drop(tasks);
                drop((task, future));
            }
            // The task killed its own process.
            _ => {
                drop(tasks);
                drop(future);
            }
        }
    }

    /// Panics if tasks keep running while time stands still.
    fn check_progress(&self, origin: &'static Location<'static>) {
        let polls = self.polls_at_instant.get();
        if polls + 20 > POLLS_PER_INSTANT_MAX {
            self.restless.borrow_mut().insert((self.current.get(), origin.to_string()));
        }
        assert!(
            polls < POLLS_PER_INSTANT_MAX,
            "tasks run without end at {} ns: {:?}",
            self.now_ns.get(),
            self.restless.borrow()
        );
    }

    fn advance(&self) {
        let due: Vec<Waker> = {
            let mut timers = self.timers.borrow_mut();
            let Some((&(at, _), _)) = timers.first_key_value() else {
                panic!("nothing can go on at {} ns", self.now_ns.get());
            };
            self.now_ns.set(at.max(self.now_ns.get()));
            self.polls_at_instant.set(0);
            let mut due = Vec::new();
            while let Some(entry) = timers.first_entry().filter(|entry| entry.key().0 <= at) {
                due.push(entry.remove());
            }
            due
        };
        due.into_iter().for_each(Waker::wake);
    }
}
