//! The quantized vectors of one field, by document number.

use std::sync::Arc;

use fearless_simd::Level;
use roaring::RoaringBitmap;

use super::VectorSpec;
use super::block::{Block, Layout};
use super::quantize::{Row, Scaled};
use super::sketch::Mean;
use crate::DocumentNo;

/// After the center has moved, one block is recentered for every this many changes.
const CHANGES_PER_RECENTERING: u64 = 32;

/// A column's rows. A clone is a snapshot that takes constant time.
#[derive(Debug, Clone)]
pub(super) struct Rows {
    pub layout: Layout,
    pub instructions: Level,
    pub blocks: Arc<Vec<Option<Arc<Block>>>>,
    /// Its address tells this column from one that has replaced it.
    identity: Arc<()>,
    /// The number of changes so far.
    version: u64,
}

impl Rows {
    /// The block that has room for a document, and the position there.
    #[inline(always)]
    pub fn find(&self, document: DocumentNo) -> Option<(&Block, usize)> {
        let (block_no, at) = self.layout.locate(document);
        let block = self.blocks.get(block_no)?.as_deref()?;
        (at < block.headers.len()).then_some((block, at))
    }

    pub fn contains(&self, document: DocumentNo) -> bool {
        self.find(document).is_some_and(|(block, at)| block.header(at).is_some())
    }

    pub fn is_same_column(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.identity, &other.identity)
    }

    /// The rows that were written after a snapshot, and a few whose versions have the same low bits.
    pub fn written_since(&self, snapshot: &Self) -> RoaringBitmap {
        let (mut written, changes) = (RoaringBitmap::new(), self.version - snapshot.version);
        for (block_no, block) in self.blocks.iter().enumerate() {
            let Some(block) = block else { continue };
            if matches!(snapshot.blocks.get(block_no), Some(Some(old)) if Arc::ptr_eq(old, block)) {
                continue;
            }
            for (at, version) in block.versions.iter().enumerate() {
                if u64::from(version.wrapping_sub(snapshot.version as u16)) < changes {
                    written.insert((block_no * self.layout.block_rows() + at) as DocumentNo);
                }
            }
        }
        written
    }
}

#[derive(Debug)]
pub struct Column {
    spec: VectorSpec,
    pub(super) rows: Rows,
    block_bytes: usize,
    /// Has no dimensions unless there are sketches.
    mean: Mean,
    /// This many leading blocks may still have the previous center.
    stale_blocks: usize,
}

impl Column {
    pub fn new(spec: &VectorSpec) -> Self {
        let (layout, instructions) = (Layout::of(spec), Level::new());
        let rows = Rows { layout, instructions, blocks: Arc::default(), identity: Arc::default(), version: 0 };
        Self { spec: spec.clone(), rows, block_bytes: 0, mean: Mean::default(), stale_blocks: 0 }
    }

    pub fn bytes(&self) -> usize {
        self.block_bytes + self.rows.blocks.capacity() * size_of::<Arc<Block>>() + self.mean.bytes()
    }

    /// Replaces a document's vectors. If one is malformed, the document is left without any, and the result is false.
    pub fn set(&mut self, document: DocumentNo, blobs: &[&[u8]]) -> bool {
        let row = self.quantize(blobs);
        self.replace(document, row.as_ref());
        row.is_some() || blobs.is_empty()
    }

    /// Removes a document, and gives its number to `last`.
    pub fn swap_remove(&mut self, removed: DocumentNo, last: DocumentNo) {
        let row = self.replace(last, None);
        if removed != last {
            self.replace(removed, row.as_ref());
        }
    }

    fn quantize(&self, blobs: &[&[u8]]) -> Option<Row> {
        let (first, others) = blobs.split_first()?;
        let vector = Scaled::new(self.spec.numbers_of(first)?);
        let norm = if others.is_empty() { vector.norm(self.spec.metric) } else { f32::NAN };
        others.iter().all(|blob| self.spec.numbers_of(blob).is_some()).then(|| Row::new(&vector.direction(), norm))
    }

    fn replace(&mut self, document: DocumentNo, new: Option<&Row>) -> Option<Row> {
        let layout = self.rows.layout;
        let old = self.rows.find(document).and_then(|(block, at)| block.row(&layout, at));
        new.or(old.as_ref())?;
        if layout.sketch_words > 0 {
            if self.rows.blocks.is_empty() {
                self.mean = Mean::new(layout.dimensions());
            }
            old.iter().for_each(|row| self.mean.add(row, -1.0));
            new.iter().for_each(|row| self.mean.add(row, 1.0));
            if self.rows.version.is_multiple_of(CHANGES_PER_RECENTERING) {
                self.recenter_one_block();
            }
        }
        self.store(document, new);
        old
    }

    fn store(&mut self, document: DocumentNo, row: Option<&Row>) {
        let (block_no, at) = self.rows.layout.locate(document);
        let blocks = Arc::make_mut(&mut self.rows.blocks);
        blocks.resize(blocks.len().max(block_no + 1), None);
        let slot = &mut blocks[block_no];
        self.block_bytes -= slot.as_deref().map_or(0, Block::bytes);
        let block = Arc::make_mut(slot.get_or_insert_with(|| Arc::new(Block::new(self.mean.center.clone()))));
        match row {
            Some(row) => block.write(&self.rows.layout, at, row, self.rows.version as u16),
            None => block.clear(&self.rows.layout, at),
        }
        self.rows.version += 1;
        if !block.headers.is_empty() {
            self.block_bytes += block.bytes();
            return;
        }
        *slot = None;
        while blocks.pop_if(|block| block.is_none()).is_some() {}
        blocks.shrink_to(2 * blocks.len());
        if blocks.is_empty() {
            self.mean = Mean::default();
        }
    }

    fn recenter_one_block(&mut self) {
        if self.stale_blocks == 0 && self.mean.follow() {
            self.stale_blocks = self.rows.blocks.len();
        }
        while self.stale_blocks > 0 {
            self.stale_blocks -= 1;
            if let Some(Some(block)) = Arc::make_mut(&mut self.rows.blocks).get_mut(self.stale_blocks) {
                return Arc::make_mut(block).recenter(&self.rows.layout, self.mean.center.clone());
            }
        }
    }
}
