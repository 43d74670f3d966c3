//! Iterating over the entries in a range of ids.

use super::LargeStream;
use super::block::{Block, EntryLocation, Pairs};
use super::id::StreamId;
use super::sequence::SequencePosition;
use std::ops::RangeInclusive;

#[derive(Clone)]
pub struct StreamEntry<'a> {
    pub id: StreamId,
    pairs: Pairs<'a>,
}

impl<'a> StreamEntry<'a> {
    fn new(block: &'a Block, found: &EntryLocation) -> Self {
        Self { id: found.id, pairs: block.pairs(found) }
    }

    /// Fields and values in their original order.
    pub fn pairs(&self) -> Pairs<'a> {
        self.pairs.clone()
    }
}

impl LargeStream {
    /// The entries in a range, without deleted ones, in order.
    pub(super) fn range(&self, range: RangeInclusive<StreamId>) -> impl Iterator<Item = StreamEntry<'_>> + use<'_> {
        let (start, end) = range.into_inner();
        let place = self.blocks.up_to(start).or_else(|| self.blocks.first_place()).filter(|_| start <= end);
        let places = std::iter::successors(place, |place: &SequencePosition| self.blocks.after(*place));
        let entries = places.flat_map(|place| {
            let block = self.blocks.at(place);
            block.entries().map(move |found| (block, found))
        });
        entries
            .skip_while(move |(_, found)| found.id < start)
            .take_while(move |(_, found)| found.id <= end)
            .filter(|(_, found)| !found.deleted)
            .map(|(block, found)| StreamEntry::new(block, &found))
    }

    /// The entries in a range, without deleted ones, from the last to the first.
    pub(super) fn range_back(
        &self,
        range: RangeInclusive<StreamId>,
    ) -> impl Iterator<Item = StreamEntry<'_>> + use<'_> {
        let (start, end) = range.into_inner();
        let place = self.blocks.up_to(end).filter(|_| start <= end);
        let places = std::iter::successors(place, |place: &SequencePosition| self.blocks.before(*place));
        let entries = places.flat_map(|place| {
            let block = self.blocks.at(place);
            block.entries_back().map(move |found| (block, found))
        });
        entries
            .skip_while(move |(_, found)| found.id > end)
            .take_while(move |(_, found)| found.id >= start)
            .filter(|(_, found)| !found.deleted)
            .map(|(block, found)| StreamEntry::new(block, &found))
    }
}
