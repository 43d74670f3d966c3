//! Returns freed memory to the system. The allocator would keep its pages until the core that has freed them allocates
//! much again, and those with a single live block for ever.

use super::node::Node;
use super::{sampler, system};
use larder_base::clock;
use larder_keyspace::compaction::{self, Cursor};
use larder_replication::partition::Partition;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Memory is returned once the resident memory that is not in use has grown by this much, and by an eighth of the rest.
const FREED_BYTES_MIN: usize = 8 * 1024 * 1024;
/// The time between two samples, with a memory limit and without.
const PERIOD_LIMITED: Duration = Duration::from_millis(100);
const PERIOD: Duration = Duration::from_secs(1);
/// What a compaction moves under one hold of a partition's lock, and how many times as long it then pauses.
const SLICE_BYTES: usize = 256 * 1024;
const RESTS: u32 = 2;
/// The pause while a partition is busy, and the longest one.
const REST_MAX: Duration = Duration::from_millis(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    /// Has the allocator release its empty pages.
    Release,
    /// Empties its sparse pages first.
    Compact,
}

/// Judges by resident memory, since the peak of the used memory may lie between two samples.
#[derive(Default)]
struct FreedMemory {
    /// The least unused memory since the last return.
    least_unused: Option<usize>,
    /// What the last sample has led to, unless that has ended a return.
    last: Option<Action>,
}

impl FreedMemory {
    /// Takes a sample. Each return ends with a further release, since another thread may still have been freeing.
    fn next(&mut self, resident: usize, used: usize) -> Option<Action> {
        let unused = resident.saturating_sub(used);
        let least = self.least_unused.get_or_insert(unused);
        *least = unused.min(*least);
        let has_grown = unused - *least > FREED_BYTES_MIN.max(used / 8);
        self.last = match self.last {
            None => has_grown.then_some(Action::Release),
            Some(Action::Release) if has_grown => Some(Action::Compact),
            Some(_) => {
                (*least, self.last) = (unused, None);
                return Some(Action::Release);
            }
        };
        self.last
    }
}

/// Blocks, and must not run on a core.
fn compact(partition: &Partition) {
    let mut next = Some(Cursor::default());
    while let Some(cursor) = next {
        let begun = Instant::now();
        let slice = partition.enter().map(|mut state| compaction::compact(&mut state.keyspace, cursor, SLICE_BYTES));
        std::thread::sleep(slice.map_or(REST_MAX, |_| (begun.elapsed() * RESTS).min(REST_MAX)));
        next = slice.unwrap_or(next);
    }
}

/// Runs until the task is dropped.
pub(super) async fn run(node: Arc<Node>) {
    let (mut freed, budget) = (FreedMemory::default(), node.cluster.budget());
    loop {
        // The program's own pages come and go regardless of the allocator.
        let action = system::own_resident_bytes().and_then(|resident| freed.next(resident, budget.used_bytes()));
        if action == Some(Action::Compact) {
            let partitions = Vec::from_iter(node.cluster.routes().partitions().iter().cloned());
            let (done, ended) = tokio::sync::oneshot::channel::<()>();
            // A thread of its own, so that a shutdown does not wait for it.
            let _ = std::thread::Builder::new().name("compact".into()).spawn(move || {
                partitions.iter().for_each(|partition| compact(partition));
                drop(done);
            });
            let _ = ended.await;
        }
        if action.is_some() {
            sampler::give_back(&node);
        }
        clock::next_timer_tick(if budget.limit_bytes() == 0 { PERIOD } else { PERIOD_LIMITED }).await;
    }
}

#[cfg(test)]
mod tests {
    use super::Action::{Compact, Release};
    use super::*;

    #[test]
    fn unused_memory_is_released_then_compacted_but_not_again_and_again() {
        let mut freed = FreedMemory::default();
        for (resident, used, action) in [
            (20, 1, None),
            (221, 200, None),
            (321, 200, Some(Release)),
            (222, 200, Some(Release)),
            (222, 200, None),
            (222, 25, Some(Release)),
            (220, 25, Some(Compact)),
            (150, 25, Some(Release)),
            (150, 25, None),
        ] {
            assert_eq!(freed.next(resident << 20, used << 20), action, "{resident} {used}");
        }
    }
}
