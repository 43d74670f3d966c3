//! Moves values to new blocks of the allocator, so that its sparse pages become empty.
//!
//! Chunks and frames have no holes, but the elements of large collections are ordinary allocations. Collections that
//! grow side by side share the allocator's pages, and one that stays keeps them all resident. The allocator fills one
//! page after another, so copying the live blocks packs them. This must run on a thread without a
//! [`ThreadCache`](crate::ThreadCache), which would reuse each block that was just freed.
//!
//! No content, order or accounted size changes, so each replica does this by itself.

use crate::Keyspace;
use crate::storage::items::Items;
use crate::storage::overflow::Body;
use crate::store::Region;
use larder_base::ids::DatabaseNo;

/// A larger block shares few system pages with others, and stays.
pub(crate) const BLOCK_BYTES_MAX: usize = 128 * 1024;
/// What a visit costs beside the bytes that it moves.
const VISIT_BYTES: usize = 256;

/// Where a compaction continues. Values that change meanwhile may be missed, or moved twice.
#[derive(Debug, Clone, Copy, Default)]
pub struct Cursor {
    region: usize,
    database: DatabaseNo,
    value: u32,
    part: usize,
}

/// Moves a vector to a new block of the same capacity, and returns the bytes of that.
pub(crate) fn relocate<T>(vector: &mut Vec<T>) -> usize {
    let bytes = vector.capacity() * size_of::<T>();
    if bytes > BLOCK_BYTES_MAX {
        return 0;
    }
    let mut moved = Vec::with_capacity(vector.capacity());
    moved.append(vector);
    *vector = moved;
    bytes
}

/// Moves about `bytes` from `cursor` on. Returns where to continue, or `None` at the end.
pub fn compact(keyspace: &mut Keyspace, mut cursor: Cursor, mut bytes: usize) -> Option<Cursor> {
    while bytes > 0 {
        let region = (cursor.region < keyspace.regions().into()).then(|| keyspace.region_mut(cursor.region))?;
        let next_region = Cursor { region: cursor.region + 1, ..Cursor::default() };
        let has_values =
            region.items_of(cursor.database).is_some_and(|it| it.heap.overflows.len() > cursor.value as usize);
        if has_values {
            region.with_items(cursor.database, |items| compact_values(items, &mut cursor, &mut bytes));
        } else {
            let database = database_after(region, cursor.database);
            cursor = database.map_or(next_region, |database| Cursor { database, value: 0, part: 0, ..cursor });
            bytes = bytes.saturating_sub(VISIT_BYTES);
        }
    }
    Some(cursor)
}

fn database_after(region: &Region, last: DatabaseNo) -> Option<DatabaseNo> {
    let other = region.others.iter_from(last).map(|(number, _)| number).find(|number| *number > last);
    other.into_iter().chain((region.database > last).then_some(region.database)).min()
}

fn compact_values(items: &mut Items, cursor: &mut Cursor, bytes_left: &mut usize) {
    let overflows = &mut items.heap.overflows;
    while *bytes_left > 0 && (cursor.value as usize) < overflows.len() {
        let moved = overflows.change(cursor.value, |body| match body {
            Body::Run(_) => None,
            Body::Bytes(bytes) => (cursor.part == 0).then(|| relocate(bytes)),
            Body::Large(large) => large.relocate(cursor.part),
        });
        (cursor.value, cursor.part) = moved.map_or((cursor.value + 1, 0), |_| (cursor.value, cursor.part + 1));
        *bytes_left = bytes_left.saturating_sub(VISIT_BYTES + moved.unwrap_or(0));
    }
}
