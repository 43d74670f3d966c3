//! `stop-writes-on-bgsave-error`: clients may not write to a partition while most of its replicas fail to save.

use larder_base::ids::{NodeNo, PartitionId};
use larder_base::topology::Owners;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

/// The partitions that take no writes for that reason.
#[derive(Debug, Default)]
pub struct UnsavedPartitions {
    ids: Mutex<BTreeSet<PartitionId>>,
    has_any: AtomicBool,
}

impl UnsavedPartitions {
    /// Takes the owners of all partitions, and the nodes whose failure to save counts.
    pub fn set(&self, owners: &[Owners], failing: &BTreeSet<NodeNo>) {
        let is_unsaved =
            |it: &Owners| it.replicas.iter().filter(|no| failing.contains(no)).count() > it.replicas.len() / 2;
        let mut ids = self.ids.lock();
        *ids = (0..).zip(owners).filter(|(_, owners)| is_unsaved(owners)).map(|(id, _)| PartitionId(id)).collect();
        self.has_any.store(!ids.is_empty(), Ordering::Relaxed);
    }

    #[inline]
    pub fn has_any(&self) -> bool {
        self.has_any.load(Ordering::Relaxed)
    }

    pub fn contains(&self, id: PartitionId) -> bool {
        self.ids.lock().contains(&id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partition_stops_when_more_than_half_of_its_replicas_fail() {
        let owners = [&[1][..], &[1, 3], &[1, 2, 3], &[2, 3, 4]]
            .map(|nodes| Owners { leader: None, replicas: nodes.iter().copied().map(NodeNo).collect() });
        let unsaved = UnsavedPartitions::default();
        unsaved.set(&owners, &[NodeNo(1), NodeNo(2)].into());
        assert_eq!([0, 1, 2, 3].map(|id| unsaved.contains(PartitionId(id))), [true, false, true, false]);
        unsaved.set(&owners, &BTreeSet::new());
        assert!(!unsaved.has_any());
    }
}
