//! Keeps the clients of an overloaded core from delaying heartbeats and replication.
//!
//! A core runs its ready tasks in order, and a heartbeat passes through several tasks. Behind thousands of clients it
//! would take as many turns of the event loop. So once clients have kept a core busy for a time slice, they wait in a
//! queue of their own, from which each turn admits about a slice's worth.

use larder_base::clock;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use tokio::sync::oneshot;

const SLICE_NS: u64 = 4_000_000;
/// The least and the most clients that one turn admits.
const GROUP: (usize, usize) = (4, 1024);

thread_local! {
    /// The boot time at which the present slice ends; 0 if none has begun.
    static SLICE_END_NS: Cell<u64> = const { Cell::new(0) };
    static IS_CROWDED: Cell<bool> = const { Cell::new(false) };
    /// How many clients took about a slice when the core was last crowded.
    static GROUP_SIZE: Cell<usize> = const { Cell::new(GROUP.0) };
    static WAITING: RefCell<VecDeque<oneshot::Sender<()>>> = const { RefCell::new(VecDeque::new()) };
}

/// To be called when the core has had nothing to do.
pub(super) fn note_idle() {
    SLICE_END_NS.set(0);
}

/// To be called after a client's batch, with the boot time at which that began.
#[inline]
pub(super) fn note_batch(now_ns: u64) {
    match SLICE_END_NS.get() {
        0 => SLICE_END_NS.set(now_ns + SLICE_NS),
        end_ns if now_ns > end_ns && !IS_CROWDED.replace(true) => drop(tokio::spawn(admit_groups())),
        _ => {}
    }
}

/// Whether a client has to wait for [`turn`] before it runs a batch.
#[inline]
pub(super) fn is_crowded() -> bool {
    IS_CROWDED.get()
}

/// The number of clients that wait.
pub(super) fn waiting() -> usize {
    WAITING.with_borrow(VecDeque::len)
}

/// Waits behind the clients that came before.
pub(super) async fn turn() {
    if is_crowded() {
        let (admit, admitted) = oneshot::channel();
        WAITING.with_borrow_mut(|waiting| waiting.push_back(admit));
        let _ = admitted.await;
    }
}

/// Admits a group in each turn of the event loop, until one has emptied the queue.
async fn admit_groups() {
    tokio::task::yield_now().await;
    loop {
        let (begun_ns, size) = (clock::boot_ns(), GROUP_SIZE.get());
        let is_empty = WAITING.with_borrow_mut(|waiting| {
            waiting.drain(..size.min(waiting.len())).for_each(|admit| _ = admit.send(()));
            waiting.is_empty()
        });
        if is_empty {
            IS_CROWDED.set(false);
            SLICE_END_NS.set(0);
        }
        // This also lets the event loop poll its sockets and timers.
        tokio::task::yield_now().await;
        let next = if clock::boot_ns() - begun_ns > SLICE_NS { size / 2 } else { size + size / 4 + 1 };
        if is_empty {
            return GROUP_SIZE.set(next.clamp(GROUP.0, size));
        }
        GROUP_SIZE.set(next.clamp(GROUP.0, GROUP.1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::rc::Rc;
    use tokio::task::{LocalSet, spawn_local};

    #[tokio::test]
    async fn a_crowd_runs_in_order_and_other_tasks_run_between_its_groups() {
        const CLIENTS: usize = 5000;
        let served = Rc::new(RefCell::new(Vec::new()));
        let crowd = async {
            for client in 0..CLIENTS {
                let served = Rc::clone(&served);
                spawn_local(async move {
                    let (admit, admitted) = oneshot::channel();
                    WAITING.with_borrow_mut(|waiting| waiting.push_back(admit));
                    admitted.await.map(|()| served.borrow_mut().push(client))
                });
            }
            while waiting() < CLIENTS {
                tokio::task::yield_now().await;
            }
            [1, 2 + SLICE_NS].into_iter().for_each(note_batch);
            assert!(is_crowded());
            let mut counts = vec![0];
            while served.borrow().len() < CLIENTS {
                tokio::task::yield_now().await;
                counts.push(served.borrow().len());
            }
            counts
        };
        let counts = LocalSet::new().run_until(crowd).await;
        assert!(counts.windows(2).all(|pair| pair[1] - pair[0] <= GROUP.1), "{counts:?}");
        assert!(!is_crowded() && waiting() == 0);
        assert!(served.borrow().is_sorted());
    }
}
