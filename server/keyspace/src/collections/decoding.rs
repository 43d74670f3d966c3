//! Incrementally decodes the output of `encoding`.

use super::bloom::Bloom;
use super::hash::{LargeHash, timed};
use super::list::LargeList;
use super::set::{LargeSet, integers};
use super::sorted_set::{self, LargeSortedSet, Scoring};
use super::stream::encoding::StreamDecoder;
use super::{Large, StoredCollection, compact, form, json, listpack};
use crate::HashSeed;
use larder_base::byte_reader::ByteReader;

/// Decodes a collection from [`encode`](super::encoding::encode). Returns `None` if the bytes are something else. Never
/// panics, and takes no more memory than a small multiple of their length.
pub(crate) fn decode(bytes: &[u8], seed: HashSeed) -> Option<StoredCollection> {
    let mut decoder = Decoder::new(seed);
    decoder.feed(bytes)?;
    decoder.finish()
}

/// An incremental decoder for one collection.
pub(crate) struct Decoder {
    seed: HashSeed,
    /// The bytes of an element that is not complete yet. For [`Body::Whole`], all bytes so far.
    rest: Vec<u8>,
    body: Body,
}

enum Body {
    /// No bytes have arrived yet.
    Unknown,
    /// It is decoded when all of it is there: a small collection, a document or a Bloom filter.
    Whole,
    Large {
        large: Box<PartialCollection>,
        /// How many elements are still to come.
        left: usize,
    },
}

enum PartialCollection {
    Hash { hash: LargeHash, timed: bool },
    Set(LargeSet),
    SortedSet(LargeSortedSet),
    List(LargeList),
    Stream(Box<StreamDecoder>),
}

impl Decoder {
    pub(crate) fn new(seed: HashSeed) -> Self {
        Self { seed, rest: Vec::new(), body: Body::Unknown }
    }

    /// Decodes the next fragment; returns `None` if it is invalid.
    pub(crate) fn feed(&mut self, part: &[u8]) -> Option<()> {
        if self.rest.is_empty() {
            let read = self.read(part)?;
            self.rest.extend_from_slice(&part[read..]);
        } else {
            let mut bytes = std::mem::take(&mut self.rest);
            bytes.extend_from_slice(part);
            let read = self.read(&bytes)?;
            bytes.drain(..read);
            self.rest = bytes;
        }
        Some(())
    }

    /// Decodes all complete elements; returns how many bytes they took.
    fn read(&mut self, bytes: &[u8]) -> Option<usize> {
        let mut reader = ByteReader::new(bytes);
        let mut read = 0;
        while !reader.is_empty() {
            match self.element(&mut reader) {
                _ if matches!(self.body, Body::Whole) => return Some(0),
                Some(()) => read = bytes.len() - reader.rest().len(),
                None if reader.is_short() => break,
                None => return None,
            }
        }
        Some(read)
    }

    fn element(&mut self, reader: &mut ByteReader<'_>) -> Option<()> {
        let (large, left) = match &mut self.body {
            Body::Unknown => {
                self.body = begin(reader, self.seed)?;
                return Some(());
            }
            Body::Whole => return None,
            Body::Large { large, left } => (large, left),
        };
        if let PartialCollection::Stream(stream) = &mut **large {
            return stream.element(reader);
        }
        let after = left.checked_sub(1)?;
        match &mut **large {
            PartialCollection::Hash { hash, timed } => {
                let (field, value) = (reader.bytes()?, reader.bytes()?);
                let deadline = if *timed { reader.length()? as u64 } else { 0 };
                hash.add(field, value, Some(deadline).filter(|deadline| *deadline != 0)).then_some(())?;
            }
            PartialCollection::Set(set) => set.add(reader.bytes()?).then_some(())?,
            PartialCollection::SortedSet(set) => {
                let member = reader.bytes()?;
                let score = f64::from_bits(u64::from_le_bytes(reader.take(8)?.try_into().ok()?));
                (!score.is_nan() && set.set(member, score) == Scoring::Added).then_some(())?;
            }
            PartialCollection::List(list) => {
                let (count, entries) = (reader.length()?, reader.bytes()?);
                (count > 0 && listpack::check(entries) == Some(count)).then_some(())?;
                list.push_node(entries, count);
            }
            PartialCollection::Stream(_) => {}
        }
        *left = after;
        Some(())
    }

    /// Returns the collection, or `None` if it is incomplete.
    pub(crate) fn finish(self) -> Option<StoredCollection> {
        let (large, left) = match self.body {
            Body::Unknown => return None,
            Body::Whole => {
                return match self.rest[0] {
                    form::JSON => json::decode(&self.rest, self.seed),
                    form::BLOOM => Bloom::decode(&self.rest[1..])
                        .map(|filter| StoredCollection::Large(Box::new(Large::Bloom(Box::new(filter))))),
                    _ => is_valid(&self.rest).then_some(StoredCollection::Compact(self.rest)),
                };
            }
            Body::Large { large, left } => (large, left),
        };
        let large = match *large {
            PartialCollection::Hash { hash, .. } => Large::Hash(hash),
            PartialCollection::Set(set) => Large::Set(set),
            PartialCollection::SortedSet(set) => Large::SortedSet(set),
            PartialCollection::List(list) => Large::List(list),
            PartialCollection::Stream(stream) => Large::Stream(Box::new(stream.finish()?)),
        };
        (left == 0 && self.rest.is_empty() && !large.is_empty()).then(|| StoredCollection::Large(Box::new(large)))
    }
}

/// Decodes the header that precedes the elements.
fn begin(reader: &mut ByteReader<'_>, seed: HashSeed) -> Option<Body> {
    let form = reader.take(1)?[0];
    if form & form::LARGE == 0 {
        return Some(Body::Whole);
    }
    let count = reader.length()?;
    let mut left = count;
    let large = match form & !form::LARGE {
        form::HASH => PartialCollection::Hash { hash: LargeHash::new(seed), timed: false },
        form::TIMED_HASH => PartialCollection::Hash { hash: LargeHash::new(seed), timed: true },
        form::SET => PartialCollection::Set(LargeSet::new(seed)),
        form::SORTED_SET => PartialCollection::SortedSet(LargeSortedSet::new(seed)),
        form::STREAM => {
            left = 0;
            PartialCollection::Stream(Box::new(StreamDecoder::new(count)))
        }
        form if form & !form::LISTPACK == form::LIST => {
            PartialCollection::List(LargeList::new(form & form::LISTPACK != 0))
        }
        _ => return None,
    };
    Some(Body::Large { large: Box::new(large), left })
}

/// Whether these bytes are a valid small collection with at least one element.
pub(crate) fn is_valid(bytes: &[u8]) -> bool {
    if bytes.is_empty() {
        return false;
    }
    match form::of(bytes) {
        form::LIST | form::INTEGERS if form::is_wide(bytes) => false,
        form::INTEGERS => bytes.len() > compact::HEAD && integers::is_valid(bytes),
        form::LIST | form::SET => compact::is_valid(bytes) && compact::count(bytes) > 0,
        form::HASH => compact::is_valid(bytes) && compact::count(bytes) > 0 && compact::count(bytes).is_multiple_of(2),
        form::TIMED_HASH => compact::is_valid(bytes) && compact::count(bytes) > 0 && timed::is_valid(bytes),
        form::SORTED_SET => compact::is_valid(bytes) && compact::count(bytes) > 0 && sorted_set::are_scores(bytes),
        _ => false,
    }
}
