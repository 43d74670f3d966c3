//! An indexed hash map whose order is determined by its history: the body of a large hash, set or sorted set.
//!
//! ```text
//! hash of the name --table--> index --> page --> element
//! ```
//! A new element is appended; a removed one is replaced by the last. So an element can be picked by index in O(1), and
//! replicas that applied the same changes agree on the indexes. The hash table is the same type as the keyspace's: it
//! grows segment by segment, and can be scanned in hash order while elements are added and removed (HSCAN and similar
//! commands). Hashes are cached, in 4 bytes per element, because a growing table needs each about four times and the
//! names are scattered in memory.

use crate::HashSeed;
use crate::compaction::relocate;
use crate::memory::prefetch::prefetch_line;
use crate::storage::table::{Hashes, Table};
use siphasher::sip::SipHasher13;
use smallvec::SmallVec;

/// Elements in a page. Growing adds pages, so that nothing is moved and little is wasted.
pub(super) const PAGE: usize = 32;
/// Initial capacity of the first page. Small, because many collections have few elements.
const FEW: usize = 4;

/// An element of [`Dense`].
pub(crate) trait NamedElement {
    /// The name by which the element is looked up.
    fn name(&self) -> &[u8];

    fn heap_bytes(&self) -> usize;

    /// Prefetches its allocations.
    fn prefetch_memory(&self);

    /// Moves its allocations to [new blocks](crate::compaction).
    fn relocate(&mut self);
}

pub(crate) struct Dense<E> {
    seed: HashSeed,
    table: Table,
    pages: Vec<Vec<E>>,
    hashes: HashPages,
    heap_bytes: usize,
}

/// The stored hashes, by index.
#[derive(Default)]
#[expect(clippy::vec_box, reason = "existing pages must not move when the vector grows")]
struct HashPages(Vec<Box<[u32; PAGE]>>);

impl HashPages {
    fn at(&self, place: u32) -> &u32 {
        &self.0[place as usize / PAGE][place as usize % PAGE]
    }

    fn set(&mut self, place: u32, hash: u32) {
        self.0[place as usize / PAGE][place as usize % PAGE] = hash;
    }

    fn bytes(&self) -> usize {
        self.0.len() * size_of::<[u32; PAGE]>() + self.0.capacity() * size_of::<Box<[u32; PAGE]>>()
    }
}

impl Hashes for HashPages {
    fn hash(&self, place: u32) -> u64 {
        spread(*self.at(place))
    }

    fn prefetch_memory(&self, place: u32) {
        prefetch_line(self.at(place));
    }
}

fn hash(seed: HashSeed, name: &[u8]) -> u32 {
    (SipHasher13::new_with_key(&seed.0).hash(name) >> 32) as u32
}

/// Widens a stored hash for the table, which chooses buckets by the upper bits and takes tags from the lowest.
fn spread(hash: u32) -> u64 {
    u64::from(hash) << 32 | u64::from(hash as u8)
}

fn element<E>(pages: &[Vec<E>], place: u32) -> &E {
    &pages[place as usize / PAGE][place as usize % PAGE]
}

impl<E: NamedElement> Dense<E> {
    pub(crate) fn new(seed: HashSeed) -> Self {
        Self { seed, table: Table::new(), pages: Vec::new(), hashes: HashPages::default(), heap_bytes: 0 }
    }

    pub(crate) fn len(&self) -> usize {
        self.table.len()
    }

    /// Memory held; O(1).
    pub(crate) fn bytes(&self) -> usize {
        self.heap_bytes
            + self.table.bytes()
            + self.pages.first().map_or(0, |first| first.capacity() + (self.pages.len() - 1) * PAGE) * size_of::<E>()
            + self.pages.capacity() * size_of::<Vec<E>>()
            + self.hashes.bytes()
    }

    #[inline]
    pub(crate) fn find(&self, name: &[u8]) -> Option<u32> {
        let hash = spread(hash(self.seed, name));
        self.table.find(hash, |place| element(&self.pages, place).name() == name).map(|found| found.at)
    }

    #[inline]
    pub(crate) fn get(&self, name: &[u8]) -> Option<&E> {
        self.find(name).map(|place| element(&self.pages, place))
    }

    #[inline]
    pub(crate) fn at(&self, place: u32) -> &E {
        element(&self.pages, place)
    }

    /// Prefetches the name of the element at `place`, if there is one.
    #[inline]
    pub(crate) fn prefetch_memory(&self, place: usize) {
        if let Some(element) = self.pages.get(place / PAGE).and_then(|page| page.get(place % PAGE)) {
            element.prefetch_memory();
        }
    }

    /// Prefetches everything that lookups of these names will read: each step for all names before the next.
    pub(crate) fn prefetch_all<'a>(&self, names: impl Iterator<Item = &'a [u8]>) {
        let hashes: SmallVec<u64, 32> = names.map(|name| spread(hash(self.seed, name))).collect();
        hashes.iter().for_each(|hash| prefetch_line(self.table.home_bucket(*hash)));
        let each = |prefetch_memory: &dyn Fn(&E)| {
            hashes
                .iter()
                .flat_map(|hash| self.table.likely_item(*hash))
                .for_each(|place| prefetch_memory(self.at(place)));
        };
        each(&prefetch_line);
        each(&E::prefetch_memory);
    }

    /// Calls `change` to change an element; its name must stay.
    pub(crate) fn change<R>(&mut self, place: u32, change: impl FnOnce(&mut E) -> R) -> R {
        let element = &mut self.pages[place as usize / PAGE][place as usize % PAGE];
        self.heap_bytes -= element.heap_bytes();
        let result = change(element);
        self.heap_bytes += element.heap_bytes();
        result
    }

    /// Adds an element, whose name must be new, as the last one, and returns its index.
    ///
    /// # Panics
    /// If there are more than four thousand million elements.
    pub(crate) fn push(&mut self, new: E) -> u32 {
        let place = u32::try_from(self.len()).ok().filter(|place| *place != u32::MAX).expect("out of element indexes");
        let hash_of_new = hash(self.seed, new.name());
        self.heap_bytes += new.heap_bytes();
        if (place as usize).is_multiple_of(PAGE) {
            if place == 0 {
                self.pages.reserve_exact(1);
                self.hashes.0.reserve_exact(1);
            }
            self.pages.push(Vec::with_capacity(if place == 0 { FEW } else { PAGE }));
            self.hashes.0.push(Box::new([0; PAGE]));
        }
        self.pages[place as usize / PAGE].push(new);
        self.hashes.set(place, hash_of_new);
        self.table.insert(spread(hash_of_new), place, &self.hashes);
        place
    }

    /// Removes the element at `place` and moves the last element into the gap.
    pub(crate) fn remove(&mut self, place: u32) -> E {
        let last = self.len() as u32 - 1;
        let hash_of_removed = self.hashes.hash(place);
        let found = self.table.find(hash_of_removed, |other| other == place).expect("elements are in the table").place;
        self.table.remove(hash_of_removed, found, &self.hashes);
        if place != last {
            let hash_of_last = *self.hashes.at(last);
            let found = self.table.find(spread(hash_of_last), |other| other == last);
            self.table.replace(found.expect("elements are in the table").place, place);
            self.hashes.set(place, hash_of_last);
        }
        let page = self.pages.last_mut().expect("there is an element");
        let mut removed = page.pop().expect("pages are not empty");
        if page.is_empty() {
            self.pages.pop();
            self.hashes.0.pop();
            if self.pages.len() < self.pages.capacity() / 4 {
                self.pages.shrink_to(self.pages.len() * 2);
                self.hashes.0.shrink_to(self.pages.len() * 2);
            }
        }
        if place != last {
            let hole = &mut self.pages[place as usize / PAGE][place as usize % PAGE];
            std::mem::swap(hole, &mut removed);
        }
        self.heap_bytes -= removed.heap_bytes();
        removed
    }

    /// The inverse of [`Dense::remove`]: puts an element at `place`, and makes the one that is there the last.
    pub(crate) fn restore(&mut self, place: u32, element: E) {
        let last = self.push(element);
        if place == last {
            return;
        }
        let [(one, hash_of_moved), (other, hash_of_restored)] = [place, last].map(|index| {
            let hash = *self.hashes.at(index);
            (self.table.find(spread(hash), |found| found == index).expect("elements are in the table").place, hash)
        });
        self.table.replace(one, last);
        self.table.replace(other, place);
        self.hashes.set(last, hash_of_moved);
        self.hashes.set(place, hash_of_restored);
        let mut element = self.pages[last as usize / PAGE].pop().expect("it was pushed");
        std::mem::swap(&mut self.pages[place as usize / PAGE][place as usize % PAGE], &mut element);
        self.pages[last as usize / PAGE].push(element);
    }

    /// Moves a page with its elements, and the table's segment of the same number, to [new blocks](crate::compaction).
    /// Returns about how many bytes that is; `None` if there is no such page.
    pub(crate) fn relocate(&mut self, number: usize) -> Option<usize> {
        let page = self.pages.get_mut(number)?;
        page.iter_mut().for_each(E::relocate);
        self.hashes.0[number] = self.hashes.0[number].clone();
        self.table.relocate(number);
        Some(relocate(page) + page.iter().map(E::heap_bytes).sum::<usize>())
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = &E> + Clone {
        self.pages.iter().flatten()
    }

    /// Visits elements in the order of their hashes, from scan position `from` on: at least `count`, unless the end
    /// comes first; elements with the same position are visited together. Returns the position from which to continue,
    /// or 0 at the end. An element that exists from the first step to the last is visited. Positions are those of
    /// [`Keyspace::scan`](crate::Keyspace::scan).
    pub(crate) fn scan(&self, from: u64, count: usize, visit: &mut dyn FnMut(&E)) -> u64 {
        const SHIFT: u32 = 64 - crate::Keyspace::SCAN_BITS;
        if from >> crate::Keyspace::SCAN_BITS != 0 {
            return 0;
        }
        let (mut seen, mut last) = (0, None);
        let mut range = Vec::with_capacity(32);
        let mut next = Some(from << SHIFT);
        while let Some(from) = next {
            range.clear();
            next = self.table.collect(from, &self.hashes, &mut range);
            range.sort_unstable();
            for &(hash, place) in &range {
                let position = hash >> SHIFT;
                if seen >= count.max(1) && last != Some(position) {
                    return position;
                }
                last = Some(position);
                seen += 1;
                visit(element(&self.pages, place));
            }
        }
        0
    }
}

#[cfg(any(test, feature = "testing"))]
impl<E: NamedElement> Dense<E> {
    /// Checks that table and pages agree, and recomputes the memory accounting.
    pub(crate) fn check(&self) -> usize {
        let table = self.table.check(|place| spread(hash(self.seed, element(&self.pages, place).name())));
        assert_eq!(self.iter().count(), self.len());
        assert_eq!(self.hashes.0.len(), self.pages.len());
        for (place, element) in self.iter().enumerate() {
            assert_eq!(*self.hashes.at(place as u32), hash(self.seed, element.name()));
            assert_eq!(self.find(element.name()), Some(place as u32));
        }
        let pages: usize = self.pages.iter().map(|page| page.capacity() * size_of::<E>()).sum();
        let heap: usize = self.iter().map(NamedElement::heap_bytes).sum();
        table + pages + heap + self.pages.capacity() * size_of::<Vec<E>>() + self.hashes.bytes()
    }
}
