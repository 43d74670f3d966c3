//! The partitions of a node.

use super::Partition;
use larder_base::ids::PartitionId;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Dereferences to the cluster's partitions, in order. Those that the cluster may add are allocated in advance, so that
/// the table needs no lock.
#[derive(Default)]
pub struct PartitionTable {
    initial: Arc<[Arc<Partition>]>,
    allocated: Vec<Arc<Partition>>,
    count: AtomicUsize,
}

impl PartitionTable {
    /// A table of the first `initial` partitions, with room for the rest.
    pub fn new(allocated: Vec<Arc<Partition>>, initial: usize) -> Arc<Self> {
        let siblings: Arc<[_]> = allocated[..initial].into();
        siblings.iter().for_each(|partition| partition.set_siblings(&siblings));
        Arc::new(Self { initial: siblings, allocated, count: initial.into() })
    }

    /// A table that cannot grow.
    pub fn fixed(partitions: &[Arc<Partition>]) -> Arc<Self> {
        Self::new(partitions.to_vec(), partitions.len())
    }

    /// The partitions that the cluster was founded with. Only these can be merged into the first.
    pub fn initial(&self) -> &[Arc<Partition>] {
        &self.initial
    }

    /// All partitions, with those that do not exist yet. Settings must be applied to these.
    pub fn allocated(&self) -> &[Arc<Partition>] {
        &self.allocated
    }

    /// A partition, even if this node has not learned of it yet.
    #[inline]
    pub fn by_id(&self, id: PartitionId) -> &Arc<Partition> {
        &self.allocated[id.index()]
    }

    /// Notes that the cluster has at least `count` partitions.
    pub fn grow_to(&self, count: usize) {
        self.count.fetch_max(count.min(self.allocated.len()), Ordering::AcqRel);
    }
}

impl Deref for PartitionTable {
    type Target = [Arc<Partition>];

    #[inline]
    fn deref(&self) -> &Self::Target {
        &self.allocated[..self.count.load(Ordering::Acquire)]
    }
}
