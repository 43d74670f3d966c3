//! The hash table from keys to items: extendible hashing by the top bits.
//!
//! ```text
//! segment index --(top bits of the hash)--> segment --(the bits after those)--> home bucket, or one of the next
//! ```
//! A segment covers a range of hashes. It grows through the numbers of buckets in [`SIZES`], and then splits in two. So
//! the pause of an insertion is bounded by the size of a segment, not of the table. Ranges and home buckets follow the
//! order of the hashes, so items can be visited in that order ([`Table::collect`]) whatever the layout. The table
//! stores no hashes: rearranging a segment computes them again from the keys.

use super::arena::{NIL, Ref};
use super::bucket::{Bucket, SLOTS, tag};

/// Numbers of buckets that a segment can have. The last steps are small, to leave fewer slots empty; still more steps
/// would save memory, but keys would be hashed more often while the table grows.
const SIZES: [usize; 9] = [1, 2, 4, 8, 16, 24, 32, 48, 64];
const BUCKETS_MAX: usize = SIZES[SIZES.len() - 1];
const DEPTH_MAX: u32 = 32;

/// The prefetch distance, in items, while a segment is rehashed. A growing table hashes each key about four times in
/// all, and each time would otherwise be a cache miss.
const PREFETCH_DISTANCE: usize = 16;

/// Computes the hashes of items, which the table does not store.
pub(crate) trait Hashes {
    fn hash(&self, at: Ref) -> u64;

    /// Prefetches the memory that [`Hashes::hash`] will read.
    fn prefetch_memory(&self, _at: Ref) {}
}

impl<F: Fn(Ref) -> u64> Hashes for F {
    fn hash(&self, at: Ref) -> u64 {
        self(at)
    }
}

/// The position of an item in the table.
#[derive(Clone, Copy)]
pub(crate) struct TablePosition {
    segment: u32,
    bucket: u32,
    slot: u32,
}

/// An item that a lookup has found.
#[derive(Clone, Copy)]
pub(crate) struct Found {
    pub place: TablePosition,
    pub at: Ref,
}

struct Segment {
    buckets: Box<[Bucket]>,
    /// The lowest hash of the segment's range.
    start: u64,
    /// How many top bits are the same in all hashes of the segment.
    depth: u32,
    count: u32,
}

fn room_of(buckets: usize) -> usize {
    buckets * SLOTS * 7 / 8
}

/// The smallest size that leaves `count` items some room to grow.
fn size_for(count: usize) -> usize {
    let wanted = count + count / 16 + 1;
    let size = SIZES.into_iter().find(|size| room_of(*size) >= wanted);
    size.unwrap_or_else(|| {
        let mut size = BUCKETS_MAX;
        while room_of(size) < wanted {
            size *= 2;
        }
        size
    })
}

impl Segment {
    fn new(start: u64, depth: u32, items: &[(u64, Ref)]) -> Self {
        let buckets = vec![Bucket::EMPTY; size_for(items.len())].into_boxed_slice();
        let mut segment = Self { buckets, start, depth, count: 0 };
        items.iter().for_each(|(hash, at)| segment.insert(*hash, *at));
        segment
    }

    #[inline]
    fn home(&self, hash: u64) -> usize {
        (((hash << self.depth >> 32) * self.buckets.len() as u64) >> 32) as usize
    }

    fn after(&self, bucket: usize) -> usize {
        if bucket + 1 == self.buckets.len() { 0 } else { bucket + 1 }
    }

    fn insert(&mut self, hash: u64, at: Ref) {
        self.count += 1;
        let mut bucket = self.home(hash);
        loop {
            if let Some(slot) = self.buckets[bucket].vacant() {
                self.buckets[bucket].put(slot, tag(hash), at);
                return;
            }
            let overflow_count = self.buckets[bucket].overflow_count();
            self.buckets[bucket].set_overflow_count(overflow_count + 1);
            bucket = self.after(bucket);
        }
    }

    fn remove(&mut self, hash: u64, bucket: usize, slot: usize) {
        self.count -= 1;
        self.buckets[bucket].clear(slot);
        let mut passed = self.home(hash);
        while passed != bucket {
            let overflow_count = self.buckets[passed].overflow_count();
            self.buckets[passed].set_overflow_count(overflow_count - 1);
            passed = self.after(passed);
        }
    }

    fn items(&self, hashes: &impl Hashes) -> Vec<(u64, Ref)> {
        let items: Vec<Ref> = self.buckets.iter().flat_map(Bucket::items).collect();
        items.iter().take(PREFETCH_DISTANCE).for_each(|at| hashes.prefetch_memory(*at));
        let next = items.iter().skip(PREFETCH_DISTANCE).map(Some).chain(std::iter::repeat(None));
        let hashed = items.iter().zip(next).map(|(at, next)| {
            next.into_iter().for_each(|next| hashes.prefetch_memory(*next));
            (hashes.hash(*at), *at)
        });
        hashed.collect()
    }

    /// Visits the buckets that may contain an item whose home bucket is `home`, until `visit` returns something.
    #[inline(always)]
    fn probe<T>(&self, home: usize, mut visit: impl FnMut(usize, &Bucket) -> Option<T>) -> Option<T> {
        let mut number = home;
        for _ in 0..self.buckets.len() {
            let bucket = &self.buckets[number];
            if let Some(found) = visit(number, bucket) {
                return Some(found);
            }
            if bucket.overflow_count() == 0 {
                return None;
            }
            number = self.after(number);
        }
        None
    }

    /// The first hash after the range of the bucket `home`; `None` after the last one.
    fn end_of(&self, home: usize) -> Option<u64> {
        if home + 1 < self.buckets.len() {
            let fraction = ((home as u64 + 1) << 32).div_ceil(self.buckets.len() as u64);
            Some(self.start | fraction << 32 >> self.depth)
        } else if self.depth == 0 {
            None
        } else {
            self.start.checked_add(1 << (64 - self.depth))
        }
    }
}

pub(crate) struct Table {
    /// Numbers of segments, by the top `bits` bits of the hash.
    segment_index: Vec<u32>,
    bits: u32,
    segments: Vec<Segment>,
    /// The number of segments at each depth. Shows when the segment index is twice as fine as needed and can be halved.
    at_depth: [u32; DEPTH_MAX as usize + 1],
    len: usize,
    buckets: usize,
}

impl Table {
    pub(crate) fn new() -> Self {
        let mut at_depth = [0; DEPTH_MAX as usize + 1];
        at_depth[0] = 1;
        let segments = vec![Segment::new(0, 0, &[])];
        Self { segment_index: vec![0], bits: 0, segments, at_depth, len: 0, buckets: 1 }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn bytes(&self) -> usize {
        self.buckets * size_of::<Bucket>()
            + self.segments.capacity() * size_of::<Segment>()
            + self.segment_index.capacity() * size_of::<u32>()
    }

    /// The bytes per item of a table that is three quarters full.
    pub(crate) const ITEM_BYTES: usize = size_of::<Bucket>() / SLOTS * 4 / 3 + 1;

    #[inline]
    fn segment_of(&self, hash: u64) -> usize {
        self.segment_index[(hash >> 1 >> (63 - self.bits)) as usize] as usize
    }

    /// Finds the item with this hash for which `is` returns true.
    #[inline(always)]
    pub(crate) fn find(&self, hash: u64, is: impl Fn(Ref) -> bool) -> Option<Found> {
        self.find_map(hash, |at| is(at).then_some(at)).map(|(place, at)| Found { place, at })
    }

    /// Finds the item with this hash for which `select` returns something.
    #[inline(always)]
    pub(super) fn find_map<T>(&self, hash: u64, select: impl Fn(Ref) -> Option<T>) -> Option<(TablePosition, T)> {
        let number = self.segment_of(hash);
        let segment = &self.segments[number];
        let tag = tag(hash);
        let mut index = segment.home(hash);
        for _ in 0..segment.buckets.len() {
            let bucket = &segment.buckets[index];
            for slot in bucket.candidates(tag) {
                if bucket.at(slot) != NIL
                    && let Some(found) = select(bucket.at(slot))
                {
                    return Some((
                        TablePosition { segment: number as u32, bucket: index as u32, slot: slot as u32 },
                        found,
                    ));
                }
            }
            if bucket.overflow_count() == 0 {
                break;
            }
            index = segment.after(index);
        }
        None
    }

    /// The bucket where an item with this hash most likely is.
    #[inline]
    pub(crate) fn home_bucket(&self, hash: u64) -> &Bucket {
        let segment = &self.segments[self.segment_of(hash)];
        &segment.buckets[segment.home(hash)]
    }

    /// The item of the home bucket that most likely has this hash; or else the next bucket, if the item may be there.
    #[inline(always)]
    pub(crate) fn likely_item(&self, hash: u64) -> Result<Ref, Option<&Bucket>> {
        let segment = &self.segments[self.segment_of(hash)];
        let home = segment.home(hash);
        let bucket = &segment.buckets[home];
        bucket
            .first_candidate(hash)
            .ok_or_else(|| (bucket.overflow_count() > 0).then(|| &segment.buckets[segment.after(home)]))
    }

    /// The item in a random slot, `None` if the slot is empty. So every item is equally likely.
    pub(crate) fn sample(&self, random: u64) -> Option<Ref> {
        let segment = &self.segments[self.segment_of(random)];
        let slot = ((random & 0xffff) as usize * SLOTS) >> 16;
        let at = segment.buckets[segment.home(random)].at(slot);
        (at != NIL).then_some(at)
    }

    /// Updates the reference to an item whose chunk has moved.
    pub(crate) fn replace(&mut self, place: TablePosition, at: Ref) {
        self.segments[place.segment as usize].buckets[place.bucket as usize].replace(place.slot as usize, at);
    }

    /// Adds an item, which must not be in the table yet.
    pub(crate) fn insert(&mut self, hash: u64, at: Ref, hashes: &impl Hashes) {
        loop {
            let number = self.segment_of(hash);
            let segment = &mut self.segments[number];
            if (segment.count as usize) < room_of(segment.buckets.len()) {
                segment.insert(hash, at);
                self.len += 1;
                return;
            }
            self.grow(number, hashes);
        }
    }

    pub(crate) fn remove(&mut self, hash: u64, place: TablePosition, hashes: &impl Hashes) {
        let number = place.segment as usize;
        let segment = &mut self.segments[number];
        segment.remove(hash, place.bucket as usize, place.slot as usize);
        self.len -= 1;
        let (count, room) = (segment.count as usize, room_of(segment.buckets.len()));
        let (start, depth) = (segment.start, segment.depth);
        // Half of what a segment held when it was split, so that a merged one is not split again at once.
        const MERGED_MAX: usize = BUCKETS_MAX * SLOTS * 7 / 16;
        if count <= MERGED_MAX / 2 && depth > 0 {
            let sibling = self.segment_of(start ^ 1 << (64 - depth));
            let other = &self.segments[sibling];
            if other.depth == depth && count + other.count as usize <= MERGED_MAX {
                self.merge(number, sibling, hashes);
                return;
            }
        }
        if count * 3 < room && size_for(count) < self.segments[number].buckets.len() {
            self.rebuild(number, hashes);
        }
    }

    /// Moves a segment, if there is one of that number, to a [new block](crate::compaction).
    pub(crate) fn relocate(&mut self, number: usize) {
        self.segments.get_mut(number).into_iter().for_each(|segment| segment.buckets = segment.buckets.clone());
    }

    /// Rebuilds a segment with the number of buckets that suits its items.
    fn rebuild(&mut self, number: usize, hashes: &impl Hashes) {
        let old = &self.segments[number];
        let new = Segment::new(old.start, old.depth, &old.items(hashes));
        self.put(number, new);
    }

    fn put(&mut self, number: usize, segment: Segment) {
        self.buckets += segment.buckets.len();
        self.buckets -= self.segments[number].buckets.len();
        self.at_depth[self.segments[number].depth as usize] -= 1;
        self.at_depth[segment.depth as usize] += 1;
        self.segments[number] = segment;
    }

    /// Makes room in a full segment: gives it more buckets, or splits it.
    fn grow(&mut self, number: usize, hashes: &impl Hashes) {
        let segment = &self.segments[number];
        let depth = segment.depth + 1;
        // If the segment index is far finer than the number of segments warrants, the hashes are badly distributed.
        // That does not happen under a secret seed; if it does, memory is better spent on buckets.
        let too_fine = depth > self.bits && self.segment_index.len() >= self.segments.len() * 64;
        if segment.buckets.len() < BUCKETS_MAX || depth > DEPTH_MAX || too_fine {
            self.rebuild(number, hashes);
            return;
        }
        if depth > self.bits {
            self.segment_index = self.segment_index.iter().flat_map(|number| [*number; 2]).collect();
            self.bits += 1;
        }
        let (start, middle) = (segment.start, segment.start | 1 << (64 - depth));
        let (lower, upper): (Vec<_>, Vec<_>) = segment.items(hashes).into_iter().partition(|(hash, _)| *hash < middle);
        self.put(number, Segment::new(start, depth, &lower));
        let upper = Segment::new(middle, depth, &upper);
        self.buckets += upper.buckets.len();
        self.at_depth[depth as usize] += 1;
        self.segments.push(upper);
        self.point_at(self.segments.len() - 1);
    }

    /// Merges two segments that are halves of one range.
    fn merge(&mut self, one: usize, other: usize, hashes: &impl Hashes) {
        let mut items = self.segments[one].items(hashes);
        items.extend(self.segments[other].items(hashes));
        let start = self.segments[one].start.min(self.segments[other].start);
        self.put(one, Segment::new(start, self.segments[one].depth - 1, &items));
        self.point_at(one);
        let removed = self.segments.swap_remove(other);
        self.buckets -= removed.buckets.len();
        self.at_depth[removed.depth as usize] -= 1;
        if other < self.segments.len() {
            self.point_at(other);
        }
        if self.segments.len() < self.segments.capacity() / 4 {
            self.segments.shrink_to(self.segments.len() * 2);
        }
        while self.bits > 0
            && self.at_depth[self.bits as usize] == 0
            && (self.bits == 1 || self.at_depth[self.bits as usize - 1] == 0)
        {
            self.segment_index = self.segment_index.iter().step_by(2).copied().collect();
            self.bits -= 1;
        }
    }

    /// Points the index entries for a segment's range at that segment.
    fn point_at(&mut self, number: usize) {
        let segment = &self.segments[number];
        let first = (segment.start >> 1 >> (63 - self.bits)) as usize;
        self.segment_index[first..first + (1 << (self.bits - segment.depth))].fill(number as u32);
    }

    /// Appends the items whose hashes are in a range that begins at `from`, unsorted, and returns where the range ends:
    /// `None` after the last one. A range is that of one home bucket: about a dozen items.
    pub(crate) fn collect(&self, from: u64, hashes: &impl Hashes, out: &mut Vec<(u64, Ref)>) -> Option<u64> {
        let segment = &self.segments[self.segment_of(from)];
        let home = segment.home(from);
        segment.probe(home, |_, bucket| {
            // The items of a bucket are scattered in memory, so prefetch them all to overlap the cache misses.
            bucket.items().for_each(|at| hashes.prefetch_memory(at));
            out.extend(
                bucket
                    .items()
                    .map(|at| (hashes.hash(at), at))
                    .filter(|(hash, _)| *hash >= from && segment.home(*hash) == home),
            );
            None::<()>
        });
        segment.end_of(home)
    }

    /// All items, unsorted.
    pub(crate) fn items(&self) -> impl Iterator<Item = Ref> + '_ {
        self.segments.iter().flat_map(|segment| segment.buckets.iter().flat_map(Bucket::items))
    }
}

#[cfg(any(test, feature = "testing"))]
impl Table {
    /// Checks that every item is where lookups search for it, and recomputes the memory accounting.
    pub(crate) fn check(&self, hash_of: impl Fn(Ref) -> u64) -> usize {
        let mut at_depth = [0; DEPTH_MAX as usize + 1];
        for (number, segment) in self.segments.iter().enumerate() {
            at_depth[segment.depth as usize] += 1;
            let first = (segment.start >> 1 >> (63 - self.bits)) as usize;
            let entries = 1 << (self.bits - segment.depth);
            assert!(self.segment_index[first..first + entries].iter().all(|entry| *entry as usize == number));
            let items = segment.items(&hash_of);
            assert_eq!(items.len(), segment.count as usize);
            assert!(items.len() <= room_of(segment.buckets.len()));
            let mut overflow_count = vec![0; segment.buckets.len()];
            for (number, bucket) in segment.buckets.iter().enumerate() {
                for at in bucket.items() {
                    let mut passed = segment.home(hash_of(at));
                    while passed != number {
                        overflow_count[passed] += 1;
                        passed = segment.after(passed);
                    }
                }
            }
            assert!(overflow_count.into_iter().eq(segment.buckets.iter().map(Bucket::overflow_count)));
            for (hash, at) in items {
                assert_eq!(self.segment_of(hash), number);
                assert!(self.find(hash, |other| other == at).is_some());
            }
        }
        assert_eq!(at_depth, self.at_depth);
        assert_eq!(self.segment_index.len(), 1 << self.bits);
        assert_eq!(self.segments.iter().map(|segment| segment.count as usize).sum::<usize>(), self.len);
        self.segments.iter().map(|segment| size_of_val(&*segment.buckets)).sum::<usize>()
            + self.segments.capacity() * size_of::<Segment>()
            + self.segment_index.capacity() * size_of::<u32>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(12))]
        /// Some hashes are drawn close together, so that depths differ and buckets overflow.
        #[test]
        fn it_is_an_ordered_map_of_hashes(seed in any::<u64>(), crowded in 0..3u32) {
            let mut table = Table::new();
            let mut hashes: Vec<u64> = Vec::new();
            let mut model: BTreeMap<u64, Ref> = BTreeMap::new();
            let mut state = seed | 1;
            let mut rng = move || {
                state = state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
                state ^ state >> 31
            };
            for step in 0..30_000 {
                let grow = step < 15_000 || rng() % 8 == 0 && step < 25_000;
                if grow {
                    let spread = [0, 9, 20][crowded as usize];
                    let hash = rng() >> if rng() % 3 == 0 { spread } else { 0 };
                    let at = hashes.len() as Ref;
                    if *model.entry(hash).or_insert(at) == at {
                        hashes.push(hash);
                        table.insert(hash, at, &|at: Ref| hashes[at as usize]);
                    }
                } else if let Some((&hash, &at)) = model.range(rng()..).next().or(model.first_key_value()) {
                    model.remove(&hash);
                    let Found { place, .. } = table.find(hash, |other| other == at).expect("it is there");
                    table.remove(hash, place, &|at: Ref| hashes[at as usize]);
                }
                if step % 5_000 == 0 {
                    prop_assert_eq!(table.check(|at| hashes[at as usize]), table.bytes());
                    let (mut from, mut all) = (Some(0), Vec::new());
                    while let Some(start) = from {
                        let mut part = Vec::new();
                        from = table.collect(start, &|at: Ref| hashes[at as usize], &mut part);
                        part.sort_unstable();
                        prop_assert!(part.iter().all(|(hash, _)| *hash >= start && from.is_none_or(|end| *hash < end)));
                        all.extend(part);
                    }
                    prop_assert!(all.into_iter().eq(model.iter().map(|(hash, at)| (*hash, *at))));
                }
            }
            while let Some((hash, at)) = model.pop_first() {
                let Found { place, .. } = table.find(hash, |other| other == at).expect("it is there");
                table.remove(hash, place, &|at: Ref| hashes[at as usize]);
            }
            prop_assert!(table.bytes() < 1000, "{} bytes are left", table.bytes());
        }
    }
}
