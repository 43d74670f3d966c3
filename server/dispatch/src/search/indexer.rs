//! The background work on the indexes of this node's replicas, in slices (decision 0064).

use super::pacer::Pacer;
use crate::router::Router;
use larder_base::ids::DatabaseNo;
use larder_base::search_catalog::Catalog;
use larder_commands::search::task::slice_cost;
use larder_keyspace::Keyspace;
use larder_replication::partition::WorkingKind;
use larder_replication::partition::maintenance::Admission;
use larder_search::FieldNo;
use larder_search::index::{self, Meter, Policy, Sacrifice};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

const EVICTION_PAUSE: Duration = Duration::from_millis(1);
/// No optional TEXT index is begun for this long after one was dropped for memory. Its size is only estimated, so it
/// could otherwise be begun and dropped without a pause.
const REBUILD_PAUSE_NS: u64 = 100_000_000;
/// A TEXT field counts as used for this long after a query.
const USE_MS: u64 = 3_600_000;
/// Queries after which a TEXT field that stays in use may get a permanent index. Manual queries stay below this.
const REGULAR_QUERIES: u64 = 100;

pub(super) struct Indexer {
    router: Arc<Router>,
    pub pacer: Pacer,
    /// The indexes for which the warning about a scanned TEXT field has been logged.
    warned: Mutex<BTreeSet<u64>>,
    /// The boot time at which the [pause](REBUILD_PAUSE_NS) ends.
    rebuilds_from_ns: AtomicU64,
}

/// The most working memory that the indexes of TEXT fields may take.
struct Room {
    /// The limit while the indexes of unused fields are kept.
    unused: usize,
    used: usize,
    /// The total size up to which an index's permanent TEXT indexes may evict keys.
    displaced: usize,
}

impl Indexer {
    pub fn new(router: &Arc<Router>) -> Self {
        let (pacer, warned, rebuilds_from_ns) = Default::default();
        Self { router: Arc::clone(router), pacer, warned, rebuilds_from_ns }
    }

    /// Gives each replica one slice. Returns whether more is left to do.
    pub async fn run_pass(&self, catalog: &Catalog) -> bool {
        let Router { node, env, .. } = &*self.router;
        let (searches, (full, is_evicting), room) =
            (&node.clients().searches, self.full_databases(catalog), self.room());
        self.shed(catalog, &room).await;
        let now = env.unix_ms();
        searches.uses.lock().retain(|(id, _), it| now.abs_diff(it.last) < USE_MS && catalog.by_id(*id).is_some());
        let used = searches.uses.lock().keys().copied().collect();
        let is_paused = (env.boot_ns)() < self.rebuilds_from_ns.load(Relaxed);
        let (unused_bytes_max, used_bytes_max) = if is_paused { (0, 0) } else { (room.unused, room.used) };
        let slices = self.each_replica(|keyspace| {
            // Reload the catalog: with an older one, maintenance would drop a shard that a search has just created.
            let (catalog, memory) = (&node.search_catalog(), &searches.memory);
            let policy = Policy { catalog, full: &full, used: &used, memory, unused_bytes_max, used_bytes_max, now };
            index::maintain(keyspace, &policy, &Meter::new(slice_cost(&**node), env.boot_ns, u64::MAX))
        });
        let has_more = slices.await.contains(&Some(true));
        if is_evicting && !has_more {
            (env.sleep)(EVICTION_PAUSE).await;
        }
        has_more || is_evicting
    }

    /// Works on each replica in its turn. The result is `None` for one that is busy.
    async fn each_replica<T>(&self, work: impl Fn(&mut Keyspace) -> T) -> Vec<Option<T>> {
        let mut results = Vec::new();
        for partition in self.router.routes.partitions().iter().filter(|partition| !partition.is_absent()) {
            let slice = async { Some(work(&mut partition.enter()?.keyspace)) };
            results.push(self.pacer.run(&self.router.env, slice).await);
        }
        results
    }

    /// The databases in which nothing may be built now, and whether an eviction is about to change that for some.
    fn full_databases(&self, catalog: &Catalog) -> (Vec<DatabaseNo>, bool) {
        let (mut full, mut paused) = (Vec::from_iter(catalog.iter().map(|record| record.database)), Vec::new());
        full.dedup();
        full.retain(|database| {
            let admission = self.router.memory.admit_index(*database);
            paused.extend((admission == Admission::Refused).then_some(*database));
            admission != Admission::Admitted
        });
        let is_evicting = full.len() > paused.len();
        *self.router.node.clients().searches.paused.write() = paused;
        (full, is_evicting)
    }

    /// Reports the working memory of searches, and divides their allowance. Half of `working.share` is reserved for
    /// scans and cursors. Unused fields leave as much memory free, so they are dropped before keys are evicted.
    fn room(&self) -> Room {
        let memory = &self.router.node.clients().searches.memory;
        let working = self.router.memory.count_searches(memory.words() + memory.readers());
        let (allowance, half) = (working.allowance(WorkingKind::Searches), working.share / 2);
        memory.set_readers_max(allowance.map_or(usize::MAX, |allowance| allowance.max(half)));
        let Some(allowance) = allowance else { return Room { unused: usize::MAX, used: usize::MAX, displaced: 0 } };
        let used = allowance.saturating_sub(memory.readers().max(half));
        Room { unused: working.free().saturating_sub(half + memory.readers()).min(used), used, displaced: half }
    }

    /// Brings the working memory of searches back within its limits.
    async fn shed(&self, catalog: &Catalog, room: &Room) {
        let memory = &self.router.node.clients().searches.memory;
        for sacrifice in [
            Sacrifice::UnusedFields,
            Sacrifice::UnfinishedFields,
            Sacrifice::UsedFields,
            Sacrifice::IdleScans,
            Sacrifice::Snapshots(memory.readers_max() / 16),
            Sacrifice::Snapshots(1),
        ] {
            let is_short = || match sacrifice {
                Sacrifice::UnusedFields => memory.words() > room.unused,
                Sacrifice::UnfinishedFields | Sacrifice::UsedFields => memory.words() > room.used,
                Sacrifice::IdleScans => memory.readers() > memory.readers_max() / 4,
                Sacrifice::Snapshots(_) => !memory.fits_readers(0),
            };
            if !is_short() {
                continue;
            }
            let affected = self.each_replica(|keyspace| index::shed(keyspace, sacrifice, &is_short)).await;
            let were_used = matches!(sacrifice, Sacrifice::UnfinishedFields | Sacrifice::UsedFields);
            for id in affected.into_iter().flatten().flatten() {
                if were_used || sacrifice == Sacrifice::UnusedFields {
                    self.rebuilds_from_ns.store((self.router.env.boot_ns)() + REBUILD_PAUSE_NS, Relaxed);
                }
                if were_used {
                    self.warn_of_scans(catalog, id);
                }
            }
        }
    }

    fn warn_of_scans(&self, catalog: &Catalog, id: u64) {
        let mut warned = self.warned.lock();
        warned.retain(|id| catalog.by_id(*id).is_some());
        if let Some(record) = catalog.by_id(id).filter(|_| warned.insert(id)) {
            let index = record.name.escape_ascii().to_string();
            tracing::warn!(
                index,
                "word queries scan a TEXT field, since there is no memory for its index: raise maxmemory"
            );
        }
    }

    /// The TEXT fields that should get permanent indexes: they are queried regularly, fully indexed here, and fit.
    pub async fn regular_fields(&self, catalog: &Catalog) -> BTreeSet<(u64, FieldNo)> {
        let Router { node, memory, env, .. } = &*self.router;
        let mut candidates = node.clients().searches.uses.lock().clone();
        candidates.retain(|(id, field), it| it.queries >= REGULAR_QUERIES && !catalog.indexes_words(*id, *field));
        let mut regular = BTreeSet::new();
        for (id, field) in candidates.into_keys() {
            let Some(record) = catalog.by_id(id) else { continue };
            let sizes = self.each_replica(|keyspace| index::words_bytes(keyspace, record, field)).await;
            let sum = sizes.into_iter().try_fold((0, 0), |sum, it| it?.map(|more| (sum.0 + more.0, sum.1 + more.1)));
            // Without documents, this node cannot tell what the field takes elsewhere.
            if let Some((bytes @ 1.., permanent)) = sum
                && memory.may_index(record.database, bytes, bytes + permanent <= self.room().displaced, (env.boot_ns)())
            {
                regular.insert((id, field));
            }
        }
        regular
    }
}
