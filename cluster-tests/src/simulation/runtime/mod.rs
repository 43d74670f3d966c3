//! The runtime of the simulated cluster: openraft's traits, implemented with [`executor`].
//!
//! Every task belongs to a process, every process has the clock of its machine, and a crash drops the process's tasks.

mod clock;
pub mod executor;

pub use clock::{MachineClock, SimInstant};
pub use executor::{ENV, Pid, current};

use larder_base::env::Env;
use larder_replication::raft::AlignedTickRuntime;
use openraft::{AsyncRuntime, OptionalSend};
use rand::rngs::SmallRng;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, io};
use tokio::sync::oneshot;

#[derive(Debug)]
pub struct Sim;

/// The env of a node in the current process: clocks, timers, tasks and RNG.
pub fn env() -> Env {
    Env {
        tick,
        tick_at: |_| tick(),
        system_ms: || current().clock(MachineClock::system_ms),
        confirmed_ms: || current().clock(|clock, now_ns| clock.judgement.confirmed_ms(clock.boot_ns(now_ns))),
        judge: |judgement| current().judge_clock(judgement),
        boot_ns,
        thread_cpu_ns: || 0,
        until_timer_tick: |period| period,
        until_relaxed_tick: |period| period,
        sleep: |time| Box::pin(sleep(time)),
        spawn: |task| spawn(task),
        work: |work| work(),
        work_in_steps: |work| spawn(work),
        random: || current().draw(rand::Rng::next_u64),
        fatal_commands: super::panics::fatal_commands,
    }
}

/// The wall clock of the current process.
pub fn wall_ms() -> u64 {
    current().clock(MachineClock::wall_ms)
}

/// The same in ticks, with a resolution of a millisecond.
pub fn tick() -> u64 {
    larder_base::clock::tick_of(wall_ms())
}

/// Boot time of the current process.
pub fn boot_ns() -> u64 {
    current().clock(MachineClock::boot_ns)
}

/// Spawns a task in the current process.
#[track_caller]
pub fn spawn(future: impl Future<Output = ()> + Send + 'static) {
    let executor = current();
    executor.spawn_on(executor.process(), Box::pin(future));
}

/// Spawns a task in another process.
#[track_caller]
pub fn spawn_on(pid: Pid, future: impl Future<Output = ()> + Send + 'static) {
    current().spawn_on(pid, Box::pin(future));
}

/// Sleeps by the clock of the current process.
pub fn sleep(time: Duration) -> Sleep {
    Sim::sleep(time)
}

pub fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// A timer by the clock of the current process's machine.
#[derive(Debug)]
pub struct Sleep {
    deadline: SimInstant,
    number: u64,
    /// The true time for which the executor's timer is set.
    set_for_ns: Option<u64>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let executor = current();
        if executor.monotonic_ns() >= self.deadline.0 {
            return Poll::Ready(());
        }
        // Rounded up: otherwise the timer could fire slightly too early, again and again.
        let at = executor.clock(|clock, now_ns| clock.true_ns_at(self.deadline.0, now_ns)) + 1;
        if let Some(before) = self.set_for_ns.replace(at)
            && before != at
        {
            executor.cancel_timer(before, self.number);
        }
        executor.set_timer(at, self.number, context.waker());
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some(at) = self.set_for_ns {
            current().cancel_timer(at, self.number);
        }
    }
}

/// The timeout passed before the future was ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Elapsed;

impl fmt::Display for Elapsed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the time is over")
    }
}

/// A future with a deadline. If the future is ready at the deadline, its result counts.
pub struct Timeout<F> {
    future: Pin<Box<F>>,
    sleep: Sleep,
}

impl<F: Future> Future for Timeout<F> {
    type Output = Result<F::Output, Elapsed>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if let Poll::Ready(output) = self.future.as_mut().poll(context) {
            return Poll::Ready(Ok(output));
        }
        Pin::new(&mut self.sleep).poll(context).map(|()| Err(Elapsed))
    }
}

/// Waits for a task's result.
pub struct Handle<T>(oneshot::Receiver<T>);

/// The task was dropped before it had a result.
#[derive(Debug)]
pub struct Dropped;

impl fmt::Display for Dropped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the task was dropped")
    }
}

impl<T> Future for Handle<T> {
    type Output = Result<T, Dropped>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context).map_err(|_| Dropped)
    }
}

impl AsyncRuntime for Sim {
    type JoinError = Dropped;
    type JoinHandle<T: OptionalSend + 'static> = Handle<T>;
    type Sleep = Sleep;
    type Instant = SimInstant;
    type TimeoutError = Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = Timeout<T>;
    type ThreadLocalRng = SmallRng;
    // The server's own. They need no particular runtime, and wake waiters in order.
    type Mpsc = <AlignedTickRuntime as AsyncRuntime>::Mpsc;
    type Watch = <AlignedTickRuntime as AsyncRuntime>::Watch;
    type Oneshot = <AlignedTickRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <AlignedTickRuntime as AsyncRuntime>::Mutex<T>;

    #[track_caller]
    fn spawn<T>(future: T) -> Handle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        let (done, result) = oneshot::channel();
        spawn(async move {
            let _ = done.send(future.await);
        });
        Handle(result)
    }

    fn sleep(duration: Duration) -> Sleep {
        Self::sleep_until(<SimInstant as openraft::Instant>::now() + duration)
    }

    fn sleep_until(deadline: SimInstant) -> Sleep {
        Sleep { deadline, number: current().next_timer(), set_for_ns: None }
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Timeout<F> {
        Timeout { future: Box::pin(future), sleep: Self::sleep(duration) }
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: SimInstant, future: F) -> Timeout<F> {
        Timeout { future: Box::pin(future), sleep: Self::sleep_until(deadline) }
    }

    fn is_panic(_: &Dropped) -> bool {
        false
    }

    fn thread_rng() -> SmallRng {
        current().rng()
    }

    fn new(_threads: usize) -> Self {
        Self
    }

    fn block_on<F, T>(&mut self, _future: F) -> T
    where
        F: Future<Output = T>,
    {
        unreachable!("a run is started by `executor::block_on`, with its seed")
    }

    fn spawn_blocking<F, T>(_: F) -> impl Future<Output = Result<T, io::Error>> + Send
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        std::future::ready(Err(io::Error::new(io::ErrorKind::Unsupported, "nothing blocks in a simulation")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;
    use std::sync::Arc;

    #[test]
    fn a_paused_process_sees_time_pass_and_a_killed_one_is_gone() {
        let ((), _) = executor::block_on(1, async {
            let log: Arc<Mutex<Vec<(&str, u64)>>> = Arc::default();
            let pid = current().new_process(MachineClock::default());
            let doomed = current().new_process(MachineClock::default());
            for (name, pid) in [("paused", pid), ("doomed", doomed)] {
                let log = Arc::clone(&log);
                spawn_on(pid, async move {
                    loop {
                        sleep(ms(10)).await;
                        log.lock().push((name, current().now_ns() / 1_000_000));
                    }
                });
            }
            sleep(ms(15)).await;
            current().pause(pid);
            current().kill(doomed);
            sleep(ms(100)).await;
            assert_eq!(log.lock().len(), 2);
            current().resume(pid);
            sleep(ms(11)).await;
            assert_eq!(log.lock()[2..], [("paused", 115), ("paused", 125)]);
        });
    }

    #[test]
    fn a_suspended_machine_sleeps_longer() {
        executor::block_on(1, async {
            let pid = current().new_process(MachineClock::default());
            let (done, woke) = oneshot::channel();
            spawn_on(pid, async move {
                sleep(ms(50)).await;
                let _ = done.send(current().now_ns() / 1_000_000);
            });
            sleep(ms(20)).await;
            current().pause(pid);
            current().set_clock(pid, MachineClock::suspend);
            sleep(ms(1000)).await;
            current().set_clock(pid, MachineClock::resume);
            current().resume(pid);
            assert_eq!(woke.await, Ok(1050));
        });
    }
}
