//! The memory fields of an AppendEntries reply in version 0.4, which has no [`MemoryReport`].

use super::budget::MemoryBudget;
use super::report::{MemoryReport, ReportedReplica};
use larder_base::ids::{NodeNo, PartitionId};

pub(crate) struct FreeMemory {
    /// `u64::MAX` without a limit. A node of version 0.4 deducts its working memory.
    pub free: u64,
    pub demand: usize,
    /// The last entry that the replying replica has applied.
    pub applied: u64,
    pub is_compressing: bool,
    pub is_exhausted: bool,
}

impl FreeMemory {
    /// The report of a node that has the same replicas as this one, unless it is known to lack them. `None` if its
    /// replica of `id` is far behind.
    pub fn into_report(self, budget: &MemoryBudget, node: NodeNo, id: PartitionId) -> Option<MemoryReport> {
        let Self { free, demand, applied, is_compressing, is_exhausted } = self;
        if free == u64::MAX {
            return Some(MemoryReport::default());
        }
        let mut replicas = Vec::new();
        let may_follow = |followers: &[NodeNo]| followers.is_empty() || followers.contains(&node);
        for partition in budget.partitions.iter().filter(|it| may_follow(&it.footprint.followers.lock())) {
            let Some(own) = partition.footprint.settled_index() else { continue };
            let index = if partition.id() == id { applied.min(own) } else { own };
            let bytes = partition.footprint.data_bytes_at(index)?;
            replicas.push(ReportedReplica { partition: partition.id(), index, bytes, oldest: 0 });
        }
        let limit = replicas.iter().map(|replica| replica.bytes).sum::<usize>() + free as usize;
        let (data_limit, reserve) = (Some(limit), super::account::reserve_of(limit, false));
        Some(MemoryReport {
            container_room: None,
            data_limit,
            reserve,
            demand,
            surplus: 0,
            is_compressing,
            is_exhausted,
            is_inferred: true,
            replicas,
        })
    }
}
