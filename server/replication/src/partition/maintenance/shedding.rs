//! Revokes snapshot readers whose pre-images outgrow the working memory. The thread of a checkpoint may hang on its
//! disk, and the client of a backup may stop reading, so they cannot be relied on to give up.

use super::Maintenance;
use crate::partition::{WorkingKind, snapshot_reader};
use larder_base::planted::{Bug, planted};

pub(super) fn revoke_readers(maintenance: &Maintenance) {
    let open = || maintenance.partitions.iter().filter(|partition| partition.footprint.pre_image_bytes() > 0);
    if open().next().is_none() || planted(Bug::ReaderIsNeverRevoked) {
        return;
    }
    // A transfer restores redundancy, so it goes last, and may use what logs for absent replicas will have to give up.
    for (kind, are_transfers) in [(WorkingKind::PreImages, false), (WorkingKind::CatchUpLogs, true)] {
        let working = maintenance.budget.working_memory();
        let bytes = working.held(WorkingKind::PreImages);
        let Some(allowance) = working.allowance(kind).filter(|allowance| bytes > *allowance) else { return };
        // One value may be of any size. If it changed during each attempt, none would succeed.
        let largest = open().filter_map(|it| Some(it.enter()?.keyspace.largest_pre_image_bytes())).max();
        if bytes <= allowance + largest.unwrap_or(0) {
            return;
        }
        let mut states = open().filter_map(|partition| partition.enter());
        let mut count = 0;
        while let Some(mut state) = states.find(|state| snapshot_reader::is_for_replica(state) == are_transfers) {
            snapshot_reader::close(&mut state);
            count += 1;
        }
        if count > 0 {
            maintenance.stats.readers_revoked.add(count);
            let what = if are_transfers { "a snapshot for another node" } else { "a checkpoint or a backup" };
            tracing::warn!(
                bytes,
                allowance,
                "{what} cannot keep up with the writes, and starts again: check the speed of its disk or link"
            );
        }
    }
}
