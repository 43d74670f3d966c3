//! Paces the sweep that writes invalidations into the items. Every replica sweeps by itself.

use super::Maintenance;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// The items that a node visits in a period: about a twentieth of a core. Clients of that core wait meanwhile.
const ITEMS: usize = 1024;
const PERIOD: Duration = Duration::from_millis(2);
/// The period while at least one item in [`DENSE`] is invalid, so that the memory comes back sooner.
const EAGER_PERIOD: Duration = Duration::from_millis(1);
const DENSE: usize = 8;

impl Maintenance {
    /// Sweeps a slice of each partition if that is due. Returns when to do so again, if invalidations are pending.
    pub(super) fn sweep(&self) -> Option<Duration> {
        let now_ns = (self.env.boot_ns)();
        if let Some(left_ns) = self.sweep_due_ns.load(Relaxed).checked_sub(now_ns).filter(|ns| *ns > 0) {
            return Some(Duration::from_nanos(left_ns));
        }
        let replicas = self.partitions.iter().filter(|partition| !partition.is_absent());
        let (now, mut pending) = (larder_base::clock::ms_of((self.env.tick)()), Vec::new());
        for (partition, mut state) in replicas.filter_map(|partition| Some((partition, partition.enter()?))) {
            state.keyspace.expire_shared_values(now);
            larder_keyspace::change_log::close_unused(&mut state.keyspace, now_ns);
            larder_keyspace::value_cursors::close_unused(&mut state.keyspace, now_ns);
            pending.extend(state.keyspace.has_pending_invalidations().then_some(partition));
        }
        let (count, mut found) = (ITEMS.checked_div(pending.len())?, 0);
        for mut state in pending.iter().filter_map(|partition| partition.enter()) {
            found += state.keyspace.sweep(count.max(1)).found;
        }
        let period = if found * DENSE >= ITEMS { EAGER_PERIOD } else { PERIOD };
        self.sweep_due_ns.store((self.env.boot_ns)() + period.as_nanos() as u64, Relaxed);
        Some(period)
    }
}
