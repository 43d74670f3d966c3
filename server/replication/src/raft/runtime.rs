//! openraft's tokio runtime, with aligned timer ticks and cheaper channels.
//!
//! openraft gives each group its own timers for heartbeats and elections. With a dozen groups, a node would wake up
//! hundreds of times a second, which costs more than everything else that an idle node does. So deadlines are rounded
//! up to a process-wide timer tick: one wake-up per core serves all groups, their heartbeats to a peer leave in one
//! message, and the replies come back in one.

use super::queue::Queue;
use super::watch::FlagWatch;
use futures::future::BoxFuture;
use larder_base::{activity, clock};
use openraft::async_runtime::Instant as _;
use openraft::impls::TokioRuntime;
use openraft::{AsyncRuntime, OptionalSend};
use std::future::Future;
use std::time::Duration;

/// Time between ticks: half a heartbeat interval. Elections are timed to this resolution. Two nodes rarely become
/// candidates at the same instant, since the timeout has a random part and the timer ticks of each process have a phase
/// of their own. On an idle node a tick is two heartbeat intervals, which is still half a lease.
const TICK_PERIOD: Duration = Duration::from_millis(50);

/// openraft's tokio runtime, except that `timeout_at` expires on the process-wide timer tick. openraft uses it for
/// heartbeats, elections and the catch-up before a leadership transfer.
#[derive(Debug)]
pub struct AlignedTickRuntime(TokioRuntime);

impl AsyncRuntime for AlignedTickRuntime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type Mpsc = Queue;
    type Watch = FlagWatch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        // Boxed, so that the program has one kind of task for openraft's dozens of futures.
        TokioRuntime::spawn(Box::pin(future) as BoxFuture<'static, T::Output>)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F> {
        let due = clock::timer_tick_after(deadline - Self::Instant::now(), activity::relaxed(TICK_PERIOD));
        tokio::time::timeout_at(due, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}
