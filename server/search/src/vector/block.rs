//! A block of consecutive rows of a column: the unit of copy-on-write between writes and scans.

use super::quantize::{CHUNK, Codes, Header, Row, head_chunks};
use super::sketch::{self, Center, GROUP_ROWS, Lanes};
use super::{Algorithm, VectorSpec};
use crate::DocumentNo;

const BLOCK_BYTES_MAX: usize = 128 << 10;
const BLOCK_ROWS_MAX: usize = u128::BITS as usize;
/// The reference counts in front of an `Arc`'s value.
pub(super) const ARC_BYTES: usize = 2 * size_of::<usize>();

#[derive(Debug, Clone, Copy)]
pub(super) struct Layout {
    pub head_chunks: usize,
    pub tail_chunks: usize,
    /// The length of a group's sketches, or zero if the field has none.
    pub sketch_words: usize,
    block_shift: u32,
}

impl Layout {
    pub fn of(spec: &VectorSpec) -> Self {
        let chunks = spec.dimensions.div_ceil(CHUNK).max(1);
        let has_sketches = spec.algorithm == Algorithm::Hnsw && spec.dimensions >= sketch::DIMENSIONS_MIN;
        Self {
            head_chunks: head_chunks(chunks),
            tail_chunks: chunks - head_chunks(chunks),
            sketch_words: if has_sketches { sketch::HEADER_WORDS + chunks } else { 0 },
            block_shift: (BLOCK_BYTES_MAX / (chunks * CHUNK)).clamp(GROUP_ROWS, BLOCK_ROWS_MAX).ilog2(),
        }
    }

    /// The number of dimensions, including padding.
    pub fn dimensions(&self) -> usize {
        (self.head_chunks + self.tail_chunks) * CHUNK
    }

    pub fn block_rows(&self) -> usize {
        1 << self.block_shift
    }

    /// A document's block, and its position there.
    #[inline(always)]
    pub fn locate(&self, document: DocumentNo) -> (usize, usize) {
        (document as usize >> self.block_shift, document as usize & (self.block_rows() - 1))
    }

    /// The estimated nanoseconds to bound the distance of one row.
    pub fn row_cost(&self) -> u64 {
        15 + self.dimensions() as u64 / 6
    }
}

impl VectorSpec {
    /// What one more document adds to a column.
    pub fn row_bytes(&self) -> usize {
        let layout = Layout::of(self);
        layout.dimensions() + size_of::<Header>() + size_of::<u16>() + layout.sketch_words * size_of::<u32>()
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct Block {
    pub headers: Box<[Header]>,
    /// The low bits of the column's version when each row was written.
    pub versions: Box<[u16]>,
    heads: Box<[Codes]>,
    tails: Box<[Codes]>,
    pub sketches: Box<[Lanes]>,
    /// What the sketches are relative to.
    pub center: Center,
}

impl Block {
    pub fn new(center: Center) -> Self {
        Self { center, ..Self::default() }
    }

    pub fn bytes(&self) -> usize {
        let codes = size_of_val(&*self.heads) + size_of_val(&*self.tails) + size_of_val(&*self.sketches);
        ARC_BYTES + size_of::<Self>() + size_of_val(&*self.headers) + size_of_val(&*self.versions) + codes
    }

    #[inline(always)]
    pub fn header(&self, at: usize) -> Option<&Header> {
        self.headers.get(at).filter(|header| header.is_present())
    }

    #[inline(always)]
    pub fn head(&self, layout: &Layout, at: usize) -> &[Codes] {
        &self.heads[at * layout.head_chunks..][..layout.head_chunks]
    }

    #[inline(always)]
    pub fn tail(&self, layout: &Layout, at: usize) -> &[Codes] {
        &self.tails[at * layout.tail_chunks..][..layout.tail_chunks]
    }

    pub fn row(&self, layout: &Layout, at: usize) -> Option<Row> {
        let header = *self.header(at)?;
        Some(Row { header, codes: [self.head(layout, at), self.tail(layout, at)].concat().into_flattened() })
    }

    pub fn write(&mut self, layout: &Layout, at: usize, row: &Row, version: u16) {
        if at >= self.headers.len() {
            self.resize(layout, capacity_for(at + 1));
        }
        let (head, tail) = row.codes.as_chunks().0.split_at(layout.head_chunks);
        self.heads[at * head.len()..][..head.len()].copy_from_slice(head);
        self.tails[at * tail.len()..][..tail.len()].copy_from_slice(tail);
        self.headers[at] = row.header;
        self.versions[at] = version;
        self.write_sketch(layout, at, row);
    }

    pub fn clear(&mut self, layout: &Layout, at: usize) {
        self.headers[at] = Header::ABSENT;
        // One spare row keeps a full cache, which removes and adds in turn, from reallocating each time.
        let capacity = self.headers.iter().rposition(Header::is_present).map_or(0, |last| capacity_for(last + 2));
        if capacity < self.headers.len() {
            self.resize(layout, capacity);
        }
    }

    pub fn recenter(&mut self, layout: &Layout, center: Center) {
        self.center = center;
        for at in 0..self.headers.len() {
            if let Some(row) = self.row(layout, at) {
                self.write_sketch(layout, at, &row);
            }
        }
    }

    fn write_sketch(&mut self, layout: &Layout, at: usize, row: &Row) {
        if layout.sketch_words > 0 {
            let group = &mut self.sketches[at / GROUP_ROWS * layout.sketch_words..][..layout.sketch_words];
            sketch::write(group, at % GROUP_ROWS, row, &self.center);
        }
    }

    fn resize(&mut self, layout: &Layout, rows: usize) {
        reallocate(&mut self.headers, rows, Header::ABSENT);
        reallocate(&mut self.versions, rows, 0);
        reallocate(&mut self.heads, rows * layout.head_chunks, [0; _]);
        reallocate(&mut self.tails, rows * layout.tail_chunks, [0; _]);
        reallocate(&mut self.sketches, rows.div_ceil(GROUP_ROWS) * layout.sketch_words, [0; _]);
    }
}

fn capacity_for(rows: usize) -> usize {
    rows.next_power_of_two().min(rows.next_multiple_of(16))
}

/// Always allocates anew, since an allocator that shrinks in place frees nothing.
fn reallocate<T: Copy>(items: &mut Box<[T]>, length: usize, filler: T) {
    let mut new = Vec::with_capacity(length);
    new.extend_from_slice(&items[..length.min(items.len())]);
    new.resize(length, filler);
    *items = new.into();
}
