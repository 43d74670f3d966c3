//! Exports: snapshots that a backup reads part by part, from any node.
//!
//! An export occupies the partition's only snapshot reader. It is closed if another replica or an urgent checkpoint
//! needs that, or if nobody reads it any more. The backup then starts again.

use super::{Partition, PartitionState, snapshot_reader};
use crate::persistence_hooks::checkpoint_reader::ReaderPurpose;
use bytes::{Bytes, BytesMut};
use larder_keyspace::transactions::TransactionId;
use std::sync::Arc;
use std::time::Duration;

/// Bytes read per hold of the partition's lock.
const PART_BYTES: usize = 128 * 1024;
/// Maximum size of the old versions of items that have changed and are not read yet.
const BACKLOG_BYTES_MAX: usize = 1 << 30;
/// An export that is not read for this many seconds is closed.
const IDLE_SECONDS_MAX: u32 = 20;

/// An open export.
pub(crate) struct Export {
    /// The transaction under whose locks the exports of all partitions were opened.
    id: TransactionId,
    next_part: u64,
    idle_seconds: u32,
}

/// Whether an export can be opened. If not, a checkpoint or a snapshot transfer in its way is asked to speed up.
pub fn request(partition: &Partition, state: &PartitionState) -> bool {
    if state.reader_index.is_some() {
        partition.request_reader(ReaderPurpose::Saving);
        partition.request_reader(ReaderPurpose::Sending);
    }
    state.reader_index.is_none()
}

/// Opens an export. [`request`] must have allowed it in this hold of the lock.
pub fn open(partition: &Arc<Partition>, state: &mut PartitionState, id: TransactionId) {
    state.keyspace.open_snapshot();
    // No log entry has to be retained for it.
    state.reader_index = Some(u64::MAX);
    state.export = Some(Export { id, next_part: 0, idle_seconds: 0 });
    let this = Arc::clone(partition);
    partition.spawn_task(async move {
        loop {
            this.sleep(Duration::from_secs(1)).await;
            let mut state = this.locked().await;
            let Some(export) = state.export.as_mut().filter(|export| export.id == id) else { return };
            export.idle_seconds += 1;
            if export.idle_seconds > IDLE_SECONDS_MAX {
                close(&mut state);
            }
        }
    });
}

pub fn is_open(state: &PartitionState) -> bool {
    state.export.is_some()
}

/// Reads a part of the export `id`, and tells whether more follow. A request for any part but the next one closes
/// the export. `None` if it is closed, which a merge or a split does, too.
pub fn read(state: &mut PartitionState, id: TransactionId, part: u64) -> Option<(Bytes, bool)> {
    let export = state.export.as_mut().filter(|export| export.id == id)?;
    let is_readable = export.next_part == part
        && state.keyspace.has_open_snapshot()
        && state.keyspace.snapshot_backlog_bytes() <= BACKLOG_BYTES_MAX;
    (export.next_part, export.idle_seconds) = (export.next_part + 1, 0);
    let mut bytes = BytesMut::new();
    let more = is_readable && state.keyspace.read_snapshot_part(PART_BYTES, &mut bytes);
    if !more {
        close(state);
    }
    is_readable.then(|| (bytes.freeze(), more))
}

/// Closes the export, if there is one.
pub fn close(state: &mut PartitionState) {
    if state.export.is_some() {
        snapshot_reader::close(state);
    }
}
