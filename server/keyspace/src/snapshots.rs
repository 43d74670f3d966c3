//! The region's snapshot methods. The snapshot loader reads their output.

use super::store::Region;
use crate::snapshot_part;
use crate::snapshot_reader::DatabaseSnapshotReader;
use larder_base::ids::DatabaseNo;

/// Snapshots: point-in-time images of the items, read in parts while the keyspace keeps changing.
///
/// At most one snapshot reader is open at a time, for all databases together. An item that changes before it has been
/// read is first saved to the reader, so the parts together are exactly the items at the time when the reader was
/// opened, in no particular order. A reader only uses memory for items that have changed since
/// ([`Region::snapshot_backlog_bytes`]).
impl Region {
    /// Opens a snapshot reader on the current items.
    ///
    /// # Panics
    /// If a snapshot reader is open already.
    pub fn open_snapshot(&mut self) {
        assert!(!self.has_open_snapshot, "a snapshot reader is already open");
        self.has_open_snapshot = true;
        self.each_database(|keyspace| {
            keyspace.snapshot_reader = Some(Box::new(DatabaseSnapshotReader::new(keyspace.database())))
        });
    }

    /// Appends one snapshot part to `out`: about `bytes` of encoded items and fragments of long ones, and at least one
    /// if any is left. Returns whether more parts follow. Parts have no delimiter: each must be passed separately to
    /// [`SnapshotLoader::load`](super::SnapshotLoader::load), in order.
    ///
    /// # Panics
    /// If no snapshot reader is open.
    pub fn read_snapshot_part(&mut self, bytes: usize, out: &mut bytes::BytesMut) -> bool {
        assert!(self.has_open_snapshot, "no snapshot reader is open");
        // As with regions, the largest backlog is read first.
        let unread = self.unread_snapshots();
        let Some((next, _)) = unread.iter().max_by_key(|(_, backlog_bytes)| *backlog_bytes) else {
            snapshot_part::write_header(out, DatabaseNo::FIRST);
            return false;
        };
        let selected = self.database();
        self.select(*next);
        let more =
            self.snapshot_reader.as_mut().is_some_and(|snapshot_reader| snapshot_reader.read(&self.items, bytes, out));
        self.select(selected);
        more || unread.len() > 1
    }

    /// The size of the snapshot reader's backlog: pre-images that have not been read yet.
    pub fn snapshot_backlog_bytes(&self) -> usize {
        self.snapshot_readers().map(DatabaseSnapshotReader::backlog_bytes).sum()
    }

    /// Closes the snapshot reader, if one is open, whether or not it was read to the end. Returns its data, which the
    /// caller should drop after releasing the lock: it may be large if the keyspace was flushed meanwhile.
    pub fn close_snapshot(&mut self) -> impl Send + use<> {
        self.has_open_snapshot = false;
        let mut held: Vec<Box<DatabaseSnapshotReader>> = Vec::new();
        self.each_database(|keyspace| held.extend(keyspace.snapshot_reader.take()));
        held
    }
}
