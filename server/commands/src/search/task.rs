//! Lends a [`Task`] to the handler of its step. The handler passes the checks of a read, and begins the task at that
//! instant. Its owner does the slices before and after.

use larder_engine::node::NodePort;
use larder_search::index::SLICE;
use larder_search::results::{Advance, Task};
use parking_lot::{Mutex, MutexGuard};
use std::any::Any;
use std::sync::{Arc, Weak};

/// The first attempt to begin a task may cost this many slices. Every second repetition doubles that, so that writes
/// cannot hold a search up for ever.
const BEGIN_SLICES: u64 = 2;

pub struct Lent {
    pub task: Task,
    /// `None` unless the handler has tried to begin it.
    pub advance: Option<Advance>,
    /// The budget for that.
    pub budget: u64,
}

/// A task that the handler can find, until this is dropped.
pub struct Loan<'a> {
    node: &'a dyn NodePort,
    /// Random, since a step that goes through the log is seen by other nodes, and after a restart.
    pub ticket: u64,
    lent: Arc<Mutex<Lent>>,
}

/// The budget of a slice.
pub fn slice_cost(node: &dyn NodePort) -> u64 {
    node.clients().searches.slice_cost.get().copied().unwrap_or(SLICE)
}

pub fn begin_budget(node: &dyn NodePort, repetitions: u32) -> u64 {
    (slice_cost(node) * BEGIN_SLICES).saturating_mul(2u64.saturating_pow(repetitions / 2))
}

impl<'a> Loan<'a> {
    pub fn new(node: &'a dyn NodePort, task: Task, ticket: u64) -> Self {
        let lent = Arc::new(Mutex::new(Lent { task, advance: None, budget: begin_budget(node, 0) }));
        node.clients().searches.tasks.lock().insert(ticket, Arc::downgrade(&lent) as Weak<dyn Any + Send + Sync>);
        Self { node, ticket, lent }
    }

    /// A caller that needs the partition's lock as well takes that first.
    pub fn lock(&self) -> MutexGuard<'_, Lent> {
        self.lent.lock()
    }
}

impl Drop for Loan<'_> {
    fn drop(&mut self) {
        self.node.clients().searches.tasks.lock().remove(&self.ticket);
    }
}

pub(super) fn find(node: &dyn NodePort, ticket: u64) -> Option<Arc<Mutex<Lent>>> {
    node.clients().searches.tasks.lock().get(&ticket)?.upgrade()?.downcast().ok()
}
