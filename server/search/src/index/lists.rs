//! Per-document storage, indexed by document number. Its memory grows and shrinks with the number of documents.

use crate::DocumentNo;
use hashbrown::HashTable;
use larder_base::random::mix;
use roaring::RoaringBitmap;
use std::ops::{Index, IndexMut};

pub const PAGE: usize = 256;
/// Estimated allocator overhead of a heap-allocated list.
const SPILLED_BYTES: usize = 12;

/// An array that grows without being copied.
pub struct Paged<T> {
    pages: Vec<Vec<T>>,
}

impl<T> Paged<T> {
    pub const EMPTY: Self = Self { pages: Vec::new() };

    pub fn len(&self) -> DocumentNo {
        self.pages.last().map_or(0, |last| (self.pages.len() - 1) * PAGE + last.len()) as DocumentNo
    }

    pub fn bytes(&self) -> usize {
        let slots = self.pages.last().map_or(0, |last| (self.pages.len() - 1) * PAGE + last.capacity());
        slots * size_of::<T>() + self.pages.capacity() * size_of::<Vec<T>>()
    }

    #[inline]
    pub fn get(&self, no: DocumentNo) -> Option<&T> {
        self.pages.get(no as usize / PAGE)?.get(no as usize % PAGE)
    }

    pub fn push(&mut self, value: T) {
        match self.pages.last_mut().filter(|last| last.len() < PAGE) {
            Some(last) => last.push(value),
            None => self.pages.push(vec![value]),
        }
    }

    pub fn pop(&mut self) -> Option<T> {
        let value = self.pages.last_mut()?.pop();
        self.pages.pop_if(|last| last.is_empty());
        value
    }
}

impl<T> Index<DocumentNo> for Paged<T> {
    type Output = T;

    #[inline]
    fn index(&self, no: DocumentNo) -> &T {
        &self.pages[no as usize / PAGE][no as usize % PAGE]
    }
}

impl<T> IndexMut<DocumentNo> for Paged<T> {
    fn index_mut(&mut self, no: DocumentNo) -> &mut T {
        &mut self.pages[no as usize / PAGE][no as usize % PAGE]
    }
}

/// A list element with a sentinel value, which never occurs in a list.
pub trait Element: Copy {
    const NONE: Self;

    fn is_none(self) -> bool;
}

impl Element for u32 {
    const NONE: Self = Self::MAX;

    fn is_none(self) -> bool {
        self == Self::NONE
    }
}

impl<const N: usize> Element for [f64; N] {
    const NONE: Self = [f64::NAN; N];

    fn is_none(self) -> bool {
        self[0].is_nan()
    }
}

/// A list of values for each document. Single-element lists are stored inline, without an allocation.
pub struct Lists<T> {
    single: Paged<T>,
    longer: HashTable<(DocumentNo, Box<[T]>)>,
    longer_bytes: usize,
}

impl<T: Element> Default for Lists<T> {
    fn default() -> Self {
        Self { single: Paged::EMPTY, longer: HashTable::new(), longer_bytes: 0 }
    }
}

impl<T: Element> Lists<T> {
    pub fn bytes(&self) -> usize {
        self.single.bytes() + self.longer.allocation_size() + self.longer_bytes + self.longer.len() * SPILLED_BYTES
    }

    #[inline]
    pub fn get(&self, no: DocumentNo) -> &[T] {
        match self.single.get(no) {
            Some(only) if !only.is_none() => std::slice::from_ref(only),
            _ => self.longer.find(mix(no.into()), |(other, _)| *other == no).map_or(&[], |(_, list)| list),
        }
    }

    fn take_longer(&mut self, no: DocumentNo) -> Option<Box<[T]>> {
        let (_, list) = self.longer.find_entry(mix(no.into()), |(other, _)| *other == no).ok()?.remove().0;
        self.longer_bytes -= size_of_val(&*list);
        if self.longer.len() <= self.longer.capacity() / 8 {
            self.longer.shrink_to(2 * self.longer.len(), |(no, _)| mix((*no).into()));
        }
        Some(list)
    }

    fn put_longer(&mut self, no: DocumentNo, list: Box<[T]>) {
        self.longer_bytes += size_of_val(&*list);
        self.longer.insert_unique(mix(no.into()), (no, list), |(no, _)| mix((*no).into()));
    }

    pub fn set(&mut self, no: DocumentNo, list: &[T]) {
        self.take_longer(no);
        if let [only] = list {
            (self.single.len()..=no).for_each(|_| self.single.push(T::NONE));
            return self.single[no] = *only;
        }
        if no < self.single.len() {
            self.single[no] = T::NONE;
        }
        if !list.is_empty() {
            self.put_longer(no, list.into());
        }
    }

    pub fn swap_remove(&mut self, removed: DocumentNo, last: DocumentNo) {
        self.set(removed, &[]);
        if let Some(list) = self.take_longer(last) {
            self.put_longer(removed, list);
        }
        if last < self.single.len() {
            self.single[removed] = self.single[last];
            self.single.pop();
        }
    }
}

pub fn set_bit(set: &mut RoaringBitmap, no: DocumentNo, is_member: bool) {
    _ = if is_member { set.insert(no) } else { set.remove(no) };
}

pub fn swap_remove_bit(set: &mut RoaringBitmap, removed: DocumentNo, last: DocumentNo) {
    set.remove(removed);
    if set.remove(last) {
        set.insert(removed);
    }
}

/// The members that pass a test.
pub fn filtered(set: &RoaringBitmap, mut passes: impl FnMut(DocumentNo) -> bool) -> RoaringBitmap {
    let mut bits = vec![0u8; set.max().map_or(0, |max| max as usize / 8 + 1)];
    set.iter().for_each(|no| bits[no as usize / 8] |= u8::from(passes(no)) << (no % 8));
    RoaringBitmap::from_lsb0_bytes(0, &bits)
}
