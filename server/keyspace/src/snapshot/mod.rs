//! The snapshot methods of a region and of a keyspace. The snapshot loader reads their output.

pub(crate) mod digest_scan;
pub mod loader;
pub mod part;
pub mod reader;

use crate::Keyspace;
use crate::store::Region;
use larder_base::ids::DatabaseNo;
use reader::DatabaseSnapshotReader;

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
            let pending = keyspace.items.heap.pending.clone();
            keyspace.snapshot_reader = Some(Box::new(DatabaseSnapshotReader::new(keyspace.database(), pending)))
        });
    }

    /// Appends one snapshot part to `out`: about `bytes` of encoded items and fragments of long ones, and at least one
    /// if any is left. Returns whether more parts follow. Parts have no delimiter: each must be passed separately to
    /// [`SnapshotLoader::load`](crate::SnapshotLoader::load), in order.
    ///
    /// # Panics
    /// If no snapshot reader is open.
    pub fn read_snapshot_part(&mut self, bytes: usize, out: &mut bytes::BytesMut) -> bool {
        assert!(self.has_open_snapshot, "no snapshot reader is open");
        // As with regions, the largest backlog is read first.
        let unread = self.unread_snapshots();
        let Some((next, _)) = unread.iter().max_by_key(|(_, backlog_bytes)| *backlog_bytes) else {
            part::write_header(out, DatabaseNo::FIRST);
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

impl Keyspace {
    /// The memory that the open snapshot reader holds, and will free as it advances.
    pub fn snapshot_reader_bytes(&self) -> usize {
        self.all().flat_map(Region::snapshot_readers).map(DatabaseSnapshotReader::bytes).sum()
    }

    /// Opens a snapshot reader on the current items of all databases. They can be read in parts while the keyspace
    /// keeps changing.
    ///
    /// # Panics
    /// If a snapshot reader is open already.
    pub fn open_snapshot(&mut self) {
        self.all_mut().for_each(Region::open_snapshot);
        let state = [(part::CACHE, self.encode_cache_state()), (part::TRANSACTIONS, self.transactions.encode())];
        self.unread_state = state
            .into_iter()
            .filter(|(_, bytes)| !bytes.is_empty())
            .map(|(kind, bytes)| (kind, bytes.into()))
            .collect();
    }

    /// Whether a snapshot reader is open. An open reader is lost when the items are moved or replaced.
    pub fn has_open_snapshot(&self) -> bool {
        self.own.has_open_snapshot
    }

    /// Appends one snapshot part to `out`: about `bytes` of encoded items and fragments of long ones, and at least one
    /// if any is left. Returns whether more parts follow. Parts have no delimiter: each must be passed separately to
    /// [`SnapshotLoader::load`](crate::SnapshotLoader::load), in order.
    ///
    /// # Panics
    /// If no snapshot reader is open.
    pub fn read_snapshot_part(&mut self, bytes: usize, out: &mut bytes::BytesMut) -> bool {
        if let Some((kind, unread)) = self.unread_state.last_mut() {
            out.extend_from_slice(&[*kind]);
            out.extend_from_slice(&unread.split_to(unread.len().min(bytes.max(1))));
            self.unread_state.pop_if(|(_, unread)| unread.is_empty());
            return true;
        }
        let mut unread: Vec<&mut Region> = self.all_mut().filter(|region| region.has_unread()).collect();
        let count = unread.len();
        // The largest backlog is read first, because the sender aborts if the backlog grows too large.
        let Some(next) = unread.iter_mut().max_by_key(|region| region.snapshot_backlog_bytes()) else {
            part::write_header(out, DatabaseNo::FIRST);
            return false;
        };
        next.read_snapshot_part(bytes, out) || count > 1
    }

    /// The size of the snapshot reader's backlog: pre-images that have not been read yet.
    pub fn snapshot_backlog_bytes(&self) -> usize {
        self.all().map(Region::snapshot_backlog_bytes).sum()
    }

    /// Closes the snapshot reader, if one is open, whether or not it was read to the end. Returns its data, which the
    /// caller should drop after releasing the lock: it may be large if the keyspace was flushed meanwhile.
    pub fn close_snapshot(&mut self) -> impl Send + use<> {
        self.unread_state = Vec::new();
        self.all_mut().map(Region::close_snapshot).collect::<Vec<_>>()
    }
}
