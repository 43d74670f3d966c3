//! The snapshot methods of a region and of a keyspace. The snapshot loader reads their output.

pub(crate) mod digest_scan;
pub mod loader;
pub mod part;
pub mod reader;

use crate::cache::Annotation;
use crate::collections::{StoredCollection, large_ref};
use crate::storage::arena::{CHUNK_BYTES_MAX, Ref};
use crate::storage::table::Found;
use crate::store::Region;
use crate::value_cursors::Readers;
use crate::{Annotated, Deadline, Keyspace, compression, derived};
use digest_scan::{Cursor, DigestScan};
use larder_base::clock::Tick;
use larder_base::ids::DatabaseNo;
use larder_base::planted::{Bug, planted};
use reader::{Change, DatabaseSnapshotReader};
use siphasher::sip::SipHasher13;
use std::hash::Hasher;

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

    /// Saves an item's pre-image for the readers that still need it. Must be called before the item changes.
    #[inline]
    pub(crate) fn save_pre_image(&mut self, hash: u64, at: Ref, change: Change) {
        if let Some(snapshot_reader) = &mut self.snapshot_reader
            && !planted(Bug::SnapshotMissesPreImage)
        {
            snapshot_reader.before_change(hash, &self.items, at, change);
        }
        if self.value_cursors.may_have(hash) {
            self.save_for_cursors(hash, at, change);
        }
        derived::before_change(&mut self.items, hash, at);
    }

    #[cold]
    fn save_for_cursors(&mut self, hash: u64, at: Ref, change: Change) {
        let (heap, mut buffer) = (&self.items.heap, Vec::new());
        let value = heap.item(at).read(&mut buffer).value;
        self.value_cursors.before_change((self.database, hash, heap.key(at)), value, change);
    }

    /// The readers to which an edit of the collection at `key` must report. They have to be put back afterwards.
    #[inline]
    pub(crate) fn take_readers(&mut self, hash: u64, key: &[u8]) -> Option<Box<Readers>> {
        let of_snapshot = self.snapshot_reader.as_mut().and_then(|reader| reader.take_pre_image(key));
        if of_snapshot.is_none() && !self.value_cursors.may_have(hash) {
            return None;
        }
        Some(self.value_cursors.lend((self.database, hash, key), of_snapshot))
    }

    /// Puts readers back. `leaving` is their collection, if that may not stay in its item.
    #[cold]
    pub(crate) fn put_readers(&mut self, key: &[u8], readers: &mut Readers, leaving: Option<&StoredCollection>) {
        if let Some(StoredCollection::Large(large)) = leaving {
            readers.detach(large_ref(large));
        }
        self.value_cursors.take_back(readers);
        if let Some((snapshot_reader, image)) = self.snapshot_reader.as_mut().zip(readers.of_snapshot.take()) {
            snapshot_reader.put_pre_image(key, image);
        }
    }

    /// Stores a string that was assembled from fragments, without copying a long one again.
    pub(crate) fn set_owned(
        &mut self,
        key: &[u8],
        mut value: Vec<u8>,
        annotation: Annotation<'_>,
        deadline: Deadline,
        touch: Option<Tick>,
    ) {
        let hash = self.hash(key);
        // A value of this length always overflows the chunk, so `value` can be moved into the overflow record.
        let Some(beginning) =
            value.get(..=CHUNK_BYTES_MAX).filter(|_| !compression::VALUE_BYTES.contains(&value.len()))
        else {
            return self.store_string(
                hash,
                key,
                Annotated { value: &value, annotation: Some(annotation) },
                deadline,
                touch,
            );
        };
        self.store_string(hash, key, Annotated { value: beginning, annotation: Some(annotation) }, deadline, touch);
        if let Some(Found { at, .. }) = self.items.find(hash, key) {
            value.shrink_to_fit();
            self.items.give_back(at, StoredCollection::Compact(value));
        }
    }
}

impl Keyspace {
    /// The memory that the open snapshot reader holds, and will free as it advances.
    pub fn snapshot_reader_bytes(&self) -> usize {
        self.all().flat_map(Region::snapshot_readers).map(DatabaseSnapshotReader::bytes).sum()
    }

    /// The part of that which is the pre-image of a single value.
    pub fn largest_pre_image_bytes(&self) -> usize {
        self.all().flat_map(Region::snapshot_readers).map(DatabaseSnapshotReader::largest_bytes).max().unwrap_or(0)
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

    /// Begins a scan, in place of an earlier one.
    pub fn begin_digest_scan(&mut self, id: u64) {
        let scan = DigestScan { id, keys: 0, hasher: SipHasher13::new(), next: Some(Cursor::default()) };
        self.digest_scan = Some(Box::new(scan));
    }

    /// The scan `id`, unless another has begun or the keyspace was replaced.
    pub fn digest_scan(&self, id: u64) -> Option<&DigestScan> {
        self.digest_scan.as_deref().filter(|scan| scan.id == id)
    }

    /// Takes a step of the scan `id` that costs as much as hashing `budget` bytes. The last step adds the state of
    /// transactions, leases and feeds.
    pub fn advance_digest_scan(&mut self, id: u64, mut budget: usize) {
        let Some(mut scan) = self.digest_scan.take_if(|scan| scan.id == id && scan.next.is_some()) else { return };
        // Each node moves the keys of a merge at a moment of its own.
        let regions = if self.extent.is_elsewhere() { 0 } else { usize::from(self.regions()) };
        while let Some(mut cursor) = scan.next.take().filter(|cursor| cursor.region < regions) {
            let ahead = self.region(cursor.region).all_items().filter(|(database, _)| *database >= cursor.database);
            let Some((database, items)) = ahead.min_by_key(|(database, _)| *database) else {
                scan.next = Some(Cursor { region: cursor.region + 1, ..Cursor::default() });
                continue;
            };
            if database != cursor.database {
                cursor = Cursor { region: cursor.region, database, ..Cursor::default() };
            }
            if !scan.read(items, &mut cursor, &mut budget) {
                scan.next = Some(cursor);
                break;
            }
            scan.next = Some(match database.0.checked_add(1) {
                Some(next) => Cursor { region: cursor.region, database: DatabaseNo(next), ..Cursor::default() },
                None => Cursor { region: cursor.region + 1, ..Cursor::default() },
            });
        }
        if scan.next.is_none() && regions > 0 {
            scan.hasher.write(&self.transactions.encode());
            scan.hasher.write(&self.encode_cache_state());
        }
        self.digest_scan = Some(scan);
    }
}
