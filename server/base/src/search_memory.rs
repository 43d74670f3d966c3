//! The working memory of a node's searches (decision 0064). No key is evicted for it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

#[derive(Debug)]
pub struct SearchMemory {
    /// The indexes of TEXT fields that the node may drop.
    words: AtomicUsize,
    /// What searches and cursors hold: the words that scans have found, rows, and the old values of changed rows.
    readers: AtomicUsize,
    readers_max: AtomicUsize,
}

impl Default for SearchMemory {
    fn default() -> Self {
        Self { words: 0.into(), readers: 0.into(), readers_max: usize::MAX.into() }
    }
}

impl SearchMemory {
    pub fn words(&self) -> usize {
        self.words.load(Relaxed)
    }

    pub fn readers(&self) -> usize {
        self.readers.load(Relaxed)
    }

    pub fn readers_max(&self) -> usize {
        self.readers_max.load(Relaxed)
    }

    pub fn set_readers_max(&self, bytes: usize) {
        self.readers_max.store(bytes, Relaxed);
    }

    /// Whether searches and cursors may hold this much more.
    pub fn fits_readers(&self, bytes: usize) -> bool {
        self.readers().saturating_add(bytes) <= self.readers_max()
    }
}

/// Bytes that count in a [`SearchMemory`] until this is dropped.
#[derive(Debug)]
pub struct SearchCharge {
    memory: Arc<SearchMemory>,
    words: usize,
    readers: usize,
}

impl SearchCharge {
    pub fn to(memory: &Arc<SearchMemory>) -> Self {
        Self { memory: Arc::clone(memory), words: 0, readers: 0 }
    }

    pub fn memory(&self) -> &SearchMemory {
        &self.memory
    }

    pub fn set(&mut self, words: usize, readers: usize) {
        replace_part(&self.memory.words, &mut self.words, words);
        replace_part(&self.memory.readers, &mut self.readers, readers);
    }
}

fn replace_part(total: &AtomicUsize, part: &mut usize, bytes: usize) {
    if *part != bytes {
        total.fetch_add(bytes.wrapping_sub(std::mem::replace(part, bytes)), Relaxed);
    }
}

impl Drop for SearchCharge {
    fn drop(&mut self) {
        self.set(0, 0);
    }
}
