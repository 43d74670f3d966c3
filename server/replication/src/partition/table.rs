//! The partitions of a node.

use super::{Partition, PartitionState};
use larder_base::ids::PartitionId;
use larder_base::layout::ADDED_PARTITIONS_MAX;
use larder_engine::scripts::Scripts;
use larder_telemetry::Stats;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

type Partitions = Arc<[Arc<Partition>]>;
type Setting = Arc<dyn Fn(&mut PartitionState) + Send + Sync>;

/// Dereferences to the cluster's partitions, in order, without a lock. It only grows.
#[derive(Default)]
pub struct PartitionTable {
    initial: Partitions,
    /// The list of all partitions for each number of added ones that the table has had. Readers may still hold an old
    /// one.
    lists: Vec<OnceLock<Partitions>>,
    added: AtomicUsize,
    bytes_bound: Arc<AtomicUsize>,
    /// What a new partition is given. Also serializes growth.
    settings: Mutex<BTreeMap<&'static str, Setting>>,
}

impl PartitionTable {
    pub fn new(initial: impl Into<Partitions>) -> Arc<Self> {
        let initial = initial.into();
        let bytes_bound = Arc::default();
        if let [only] = &*initial {
            only.lock().keyspace.set_born_alone();
        }
        for partition in initial.iter() {
            partition.set_siblings(&initial);
            partition.footprint.count_in(&bytes_bound);
        }
        Arc::new(Self {
            initial,
            bytes_bound,
            lists: vec![OnceLock::new(); usize::from(ADDED_PARTITIONS_MAX) + 1],
            ..Self::default()
        })
    }

    /// The partitions that the cluster was founded with. Only these can be merged into the first.
    pub fn initial(&self) -> &[Arc<Partition>] {
        &self.initial
    }

    /// An upper bound of what the data and the logs of all partitions count against `maxmemory`.
    #[inline]
    pub(crate) fn bytes_bound(&self) -> usize {
        self.bytes_bound.load(Ordering::Relaxed)
    }

    /// The most partitions that the cluster can have.
    pub fn capacity(&self) -> usize {
        self.initial.len() + usize::from(ADDED_PARTITIONS_MAX)
    }

    /// A table with a default value for each partition that the cluster can have.
    pub fn side_table<T: Default>(&self) -> Vec<T> {
        std::iter::repeat_with(T::default).take(self.capacity()).collect()
    }

    /// A partition of the cluster, even if this node has not learned of it before.
    #[inline]
    pub fn by_id(&self, id: PartitionId) -> &Arc<Partition> {
        self.initial.get(id.index()).unwrap_or_else(|| &self.grow_to(id.index() + 1)[id.index()])
    }

    /// Notes that the cluster has at least `count` partitions, and returns all.
    pub fn grow_to(&self, count: usize) -> &[Arc<Partition>] {
        if self.len() < count {
            let settings = self.settings.lock();
            let new = (self.len()..count.min(self.capacity())).map(|index| {
                let partition = self.initial[0].another(PartitionId(index as u16));
                partition.footprint.count_in(&self.bytes_bound);
                settings.values().for_each(|apply| apply(&mut partition.lock()));
                Arc::new(partition)
            });
            let all: Partitions = self.iter().cloned().chain(new).collect();
            let added = all.len() - self.initial.len();
            self.lists[added].get_or_init(|| all);
            self.added.store(added, Ordering::Release);
        }
        self
    }

    /// From now on, the partitions count their lookups in `stats`, and may run scripts.
    pub fn connect(&self, stats: Arc<Stats>, scripts: Arc<Scripts>) {
        self.configure("node", move |state| {
            (state.stats, state.scripts) = (Some(Arc::clone(&stats)), Some(Arc::clone(&scripts)))
        });
    }

    /// Applies a setting to all partitions, and to those that are added until it is replaced by one of the same name.
    pub fn configure(&self, name: &'static str, apply: impl Fn(&mut PartitionState) + Send + Sync + 'static) {
        let apply: Setting = Arc::new(apply);
        self.settings.lock().insert(name, Arc::clone(&apply));
        for partition in self.iter() {
            let apply = Arc::clone(&apply);
            partition.run_or_defer(move |state| apply(state));
        }
    }
}

impl Deref for PartitionTable {
    type Target = [Arc<Partition>];

    #[inline]
    fn deref(&self) -> &Self::Target {
        self.lists.get(self.added.load(Ordering::Acquire)).and_then(OnceLock::get).unwrap_or(&self.initial)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::Role;

    #[test]
    fn added_partitions_get_the_latest_settings() {
        let table = PartitionTable::new([Arc::new(Partition::new(PartitionId(0), Default::default(), Role::Solo))]);
        table.configure("term", |state| state.term = 1);
        let held = table.grow_to(2);
        table.configure("term", |state| state.term = 2);
        assert_eq!((table.by_id(PartitionId(3)).role(), held.len()), (Role::Absent, 2));
        assert!(table.iter().map(|partition| (partition.id().0, partition.lock().term)).eq((0..4).map(|id| (id, 2))));
    }
}
