//! Batches the reply writes of a core's connections.
//!
//! If each reply were sent at once, a client process could go to sleep between two replies, and the next send would
//! have to wake it. On one machine that costs the sender several microseconds, more than a fast command. So a
//! connection with replies first lets the other connections of its core execute their commands.
//!
//! Replies that had to wait for other nodes are sent at once. They arrive together anyway, and the clients' next
//! commands should be in time for the next log entry: otherwise three nodes would take a fifth more CPU time for a SET
//! at a pipeline depth of 16.

use std::cell::Cell;
use std::future::poll_fn;
use std::task::Poll;

/// Maximum number of connections that wait at once, since each holds its buffers.
const WAITING_MAX: u32 = 64;

thread_local! {
    static WAITING: Cell<u32> = const { Cell::new(0) };
}

/// A connection that waits. It is dropped on the thread that made it, as tasks stay on their core.
struct WaitPermit;

impl WaitPermit {
    fn enter() -> Option<Self> {
        let count = WAITING.get();
        (count < WAITING_MAX).then(|| {
            WAITING.set(count + 1);
            Self
        })
    }
}

impl Drop for WaitPermit {
    fn drop(&mut self) {
        WAITING.set(WAITING.get().saturating_sub(1));
    }
}

/// Yields to the tasks that are ready now. Returns at once if there are none.
pub(super) async fn yield_to_ready_tasks() {
    let Some(_waiting) = WaitPermit::enter() else { return };
    let mut is_last = false;
    poll_fn(|context| {
        if std::mem::replace(&mut is_last, true) {
            return Poll::Ready(());
        }
        // Unlike tokio's `yield_now`, this does not poll for socket events first, which takes a system call.
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;
    use std::rc::Rc;
    use tokio::task::{LocalSet, spawn_local};

    type Steps = Rc<RefCell<Vec<(char, u32)>>>;

    async fn work(steps: Steps, number: u32) {
        steps.borrow_mut().push(('a', number));
        yield_to_ready_tasks().await;
        steps.borrow_mut().push(('z', number));
    }

    /// In which order tasks begin and end.
    async fn order(tasks: u32) -> Vec<(char, u32)> {
        let steps = Steps::default();
        let started: Vec<_> = (0..tasks).map(|number| spawn_local(work(Rc::clone(&steps), number))).collect();
        for task in started {
            task.await.unwrap();
        }
        assert_eq!(WAITING.get(), 0);
        steps.take()
    }

    #[tokio::test]
    async fn tasks_finish_after_all_have_started() {
        let steps = LocalSet::new().run_until(order(3)).await;
        assert_eq!(steps, [('a', 0), ('a', 1), ('a', 2), ('z', 0), ('z', 1), ('z', 2)]);
    }

    #[tokio::test]
    async fn the_number_of_waiting_tasks_is_bounded() {
        let steps = LocalSet::new().run_until(order(WAITING_MAX + 2)).await;
        let at = |step| steps.iter().position(|it| *it == step).unwrap();
        assert_eq!(at(('z', WAITING_MAX)), at(('a', WAITING_MAX)) + 1);
        assert!(at(('z', 0)) > at(('a', WAITING_MAX + 1)));
    }
}
