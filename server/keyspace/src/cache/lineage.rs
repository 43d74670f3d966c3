//! What a value was computed from: its own tags, those of the cached values that it has read, and their age.

use super::annotation::{AS_OF_MAX, TAG_WORDS_MAX};
use super::{Annotation, AnnotationBuf, DatabaseFeeds, Tag};
use crate::HashSeed;
use larder_base::clock::UnixMs;
use larder_base::planted::{Bug, planted};
use smallvec::SmallVec;

const DIGITS: &[u8; 16] = b"0123456789abcdef";
/// The length from which the list of tags is deduplicated before it grows.
const COMPACTED_FROM: usize = 1024;

#[derive(Debug, Clone, Default)]
pub struct Lineage {
    /// Tags and tables, in any order and with repetitions.
    tags: SmallVec<Tag, 8>,
    /// The oldest time as of which an input is known to be current.
    inputs_as_of: Option<UnixMs>,
}

impl Lineage {
    /// Without tables, as before feature level 4, the value belongs to all of them.
    pub fn add_tags<'a>(&mut self, seed: HashSeed, names: impl Iterator<Item = &'a [u8]>, with_tables: bool) {
        for name in names {
            self.tags.push(Tag::of(seed, name));
            self.tags.extend(with_tables.then(|| Tag::table(seed, name)));
        }
    }

    /// The text by which a client names a value as an input: an annotation in hexadecimal digits.
    pub(super) fn text(annotation: Annotation<'_>, as_of: Option<UnixMs>) -> Vec<u8> {
        let bytes = Annotation::encode(annotation.tags(), as_of, 0);
        bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]).map(|digit| DIGITS[usize::from(digit)]).collect()
    }

    /// Adds an input by its text. `None` if that is malformed.
    pub fn add_input(&mut self, text: &[u8]) -> Option<()> {
        let (pairs, []) = text.as_chunks::<2>() else { return None };
        let digit = |byte: u8| char::from(byte).to_digit(16).map(|digit| digit as u8);
        let bytes = pairs.iter().map(|&[high, low]| Some(digit(high)? << 4 | digit(low)?));
        let bytes: AnnotationBuf = bytes.take(Annotation::BYTES_MAX + 1).collect::<Option<_>>()?;
        let input = Annotation::checked(&bytes).filter(|input| input.has_tags())?;
        if self.tags.len() >= COMPACTED_FROM && self.tags.capacity() - self.tags.len() <= TAG_WORDS_MAX {
            self.compact();
            self.tags.reserve(self.tags.len());
        }
        self.tags.extend(input.tags().filter(|_| !planted(Bug::InputsAreIgnored)));
        self.inputs_as_of = self.inputs_as_of.into_iter().chain(input.as_of()).min();
        Some(())
    }

    fn compact(&mut self) {
        self.tags.sort_unstable();
        self.tags.dedup();
    }

    /// The annotation of a value whose computation began at `began`, if that is known.
    pub(super) fn encode(
        mut self,
        feeds: Option<&DatabaseFeeds>,
        began: Option<UnixMs>,
        stale_ms: u64,
    ) -> AnnotationBuf {
        self.compact();
        let began = began.filter(|_| feeds.is_some() && !self.tags.is_empty());
        let as_of = began.map(|began| began.min(self.inputs_as_of.unwrap_or(AS_OF_MAX)));
        if self.tags.len() > TAG_WORDS_MAX {
            self.tags = self.widened(feeds).into();
        }
        Annotation::encode(self.tags.into_iter(), as_of, stale_ms)
    }

    /// The most exact tags and tables that fit into an item. Whatever invalidates the originals invalidates these.
    fn widened(&self, feeds: Option<&DatabaseFeeds>) -> Vec<Tag> {
        let (tags, tables) = self.tags.split_at(self.tags.partition_point(|tag| !tag.is_table()));
        let has_table = |table: Tag| tables.binary_search(&table).is_ok();
        let by_table: Vec<Tag> = match has_table(Tag::ALL_TABLES) || has_table(Tag::UNLISTED_TABLES) {
            true => vec![Tag::ANY],
            false => {
                let kept = tags.iter().copied().filter(|tag| *tag == Tag::ANY || has_table(tag.as_table()));
                kept.chain(tables.iter().map(|table| table.any_row())).collect()
            }
        };
        let listed: Vec<Tag> = match feeds {
            Some(feeds) => tables.iter().copied().filter(|it| feeds.lists(*it)).chain([Tag::UNLISTED_TABLES]).collect(),
            None => vec![Tag::ALL_TABLES],
        };
        let tags = [tags, &by_table, &[Tag::ANY]];
        let mut choices = tags.into_iter().flat_map(|tags| [[tags, tables], [tags, &listed]]);
        let fitting = choices.find(|[tags, tables]| tags.len() + tables.len() <= TAG_WORDS_MAX);
        fitting.map_or_else(|| vec![Tag::ANY, Tag::ALL_TABLES], |parts| parts.concat())
    }
}
