//! Limits the nodes that the tests of one program run at a time.
//!
//! A node that gets no CPU time looks dead to the others. Nodes mostly wait, though, so a program may have many more
//! test threads than cores.

use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::thread::{self, ThreadId};

const NODES_PER_CORE: usize = 6;

static LEDGER: Mutex<Ledger> = Mutex::new(Ledger { running: Vec::new(), waiting: VecDeque::new() });
static CHANGED: Condvar = Condvar::new();

struct Ledger {
    /// For each permit, the thread that has taken it.
    running: Vec<ThreadId>,
    /// In the order of arrival, so that single nodes cannot starve a large cluster.
    waiting: VecDeque<ThreadId>,
}

impl Ledger {
    /// Whether a waiting thread may start its nodes. A cluster beyond the limit runs when nothing else does.
    fn admits(&self, thread: ThreadId, nodes: usize, nodes_max: usize) -> bool {
        self.waiting.front() == Some(&thread) && (self.running.is_empty() || self.running.len() + nodes <= nodes_max)
    }
}

fn nodes_max() -> usize {
    NODES_PER_CORE * thread::available_parallelism().map_or(1, usize::from)
}

/// The permit to run one node. Each [`Node`](super::Node) has one; a test takes them for nodes that a script starts.
pub struct Permit(ThreadId);

impl Permit {
    /// Waits until there is room for so many nodes.
    ///
    /// A test that already has nodes does not wait, since two such tests could wait for each other. Nor does a thread
    /// that a test has spawned, which is known by its lack of a name.
    pub fn acquire(nodes: usize) -> Vec<Self> {
        let nodes_max = nodes_max();
        let thread = thread::current();
        let mut ledger = LEDGER.lock();
        if thread.name().is_some() && !ledger.running.contains(&thread.id()) {
            ledger.waiting.push_back(thread.id());
            CHANGED.wait_while(&mut ledger, |ledger| !ledger.admits(thread.id(), nodes, nodes_max));
            ledger.waiting.pop_front();
            CHANGED.notify_all();
        }
        ledger.running.extend(std::iter::repeat_n(thread.id(), nodes));
        (0..nodes).map(|_| Self(thread.id())).collect()
    }

    /// Waits until no other test has nodes, and keeps it so. It is for a test that counts on timely heartbeats.
    pub fn acquire_all() -> Vec<Self> {
        Self::acquire(nodes_max())
    }

    pub(super) fn acquire_one() -> Self {
        Self::acquire(1).remove(0)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut ledger = LEDGER.lock();
        let position = ledger.running.iter().position(|thread| *thread == self.0).expect("a permit is in the ledger");
        ledger.running.swap_remove(position);
        CHANGED.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tests_are_admitted_in_order_and_by_their_nodes() {
        let [running, first, second] = [(); 3].map(|()| thread::spawn(|| ()).thread().id());
        let mut ledger = Ledger { running: vec![running; 5], waiting: [first, second].into() };
        assert!(ledger.admits(first, 3, 8));
        assert!(!ledger.admits(first, 4, 8));
        assert!(!ledger.admits(second, 1, 8));
        ledger.running.clear();
        assert!(ledger.admits(first, 25, 8));
    }

    #[test]
    fn a_test_with_nodes_never_waits_for_more() {
        let permits =
            [Permit::acquire(10_000), Permit::acquire(2), thread::spawn(|| Permit::acquire(1)).join().unwrap()];
        assert_eq!(LEDGER.lock().running.len(), 10_003);
        drop(permits);
        assert_eq!(LEDGER.lock().running, []);
    }
}
