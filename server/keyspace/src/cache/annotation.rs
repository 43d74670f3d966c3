//! What CACHE.SET and MC.SET store with a string: a list of six-byte words.
//!
//! ```text
//! stale word, first if any:   1, is stale (1 bit), stale period in milliseconds (46 bits)
//! tag:                        0, hash of the tag's name (47 bits)
//! table, after the tags:      1101, hash of a tag's name up to its first colon (44 bits)
//! as-of time, under a feed:   1100, when the value was known to be current, never 0 (44 bits)
//! memcached's version:        1110, a random number (44 bits)
//! memcached's flags, if any:  1111, the flags (44 bits)
//! ```
//! An item is fresh until its deadline, and stale for the stale period after that. When the leader expires it, it gets
//! the flag and the end of that period as its deadline.

use crate::HashSeed;
use larder_base::clock::UnixMs;
use smallvec::SmallVec;

/// The most tags of an item.
pub const TAGS_MAX: usize = TAG_WORDS_MAX - 1;
/// The most tags and tables of an item. Its chunk counts the words in one byte, and there are four other kinds.
pub(super) const TAG_WORDS_MAX: usize = u8::MAX as usize - 4;
pub(super) const AS_OF_MAX: UnixMs = (1 << FIELD_BITS) - 1;
/// The longest stale period: a year.
pub const STALE_MS_MAX: u64 = 366 * 24 * 3_600_000;
/// How long a value without a stale period stays stale after an invalidation that asks for it.
const DEFAULT_STALE_MS: u64 = 60_000;
/// The deadline of an invalidated item. A lookup at time 0 still finds it, as it finds expired ones.
const LONG_AGO: UnixMs = 1;

const STALE_WORD: u64 = 1 << 47;
const IS_STALE: u64 = 1 << 46;
const FIELD_BITS: u32 = 44;
const AS_OF_WORD: u64 = 0b1100 << FIELD_BITS;
const TABLE_WORD: u64 = 0b1101 << FIELD_BITS;
const VERSION_WORD: u64 = 0b1110 << FIELD_BITS;
const FLAGS_WORD: u64 = 0b1111 << FIELD_BITS;

/// What memcached's clients store with a value. Both are 0 for a value from another client.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ClientData {
    /// Changes with each write; its lower 44 bits are kept.
    pub version: u64,
    pub flags: u32,
}

/// The hash of a tag's name, or of a table's. A collision invalidates too much, never too little.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tag(pub(super) u64);

impl Tag {
    /// Part of every invalidation of tags.
    pub(super) const ANY: Self = Self(0);
    /// The table of an item whose tables are not recorded.
    pub(super) const ALL_TABLES: Self = Self(TABLE_WORD);
    /// Stands for tables that no feed listed when the item was stored.
    pub(super) const UNLISTED_TABLES: Self = Self(TABLE_WORD + 1);

    pub fn of(seed: HashSeed, name: &[u8]) -> Self {
        Self(seed.hash(name) % STALE_WORD)
    }

    /// The table of the tag with this name.
    pub(super) fn table(seed: HashSeed, name: &[u8]) -> Self {
        Self::of(seed, table_of(name)).as_table()
    }

    /// The table that has this tag's whole name.
    pub(super) fn as_table(self) -> Self {
        Self(TABLE_WORD | (self.0 % (1 << FIELD_BITS)))
    }

    pub(super) fn is_table(self) -> bool {
        (TABLE_WORD..VERSION_WORD).contains(&self.0)
    }

    /// The tag that is invalidated with each of this table's tags that has a colon.
    pub(super) fn any_row(self) -> Self {
        Self(larder_base::random::mix(self.0) % STALE_WORD)
    }
}

pub(super) fn table_of(tag: &[u8]) -> &[u8] {
    tag.split(|byte| *byte == b':').next().unwrap_or(tag)
}

pub type AnnotationBuf = SmallVec<u8, 48>;

/// The tags and the stale period of an item. Empty for an ordinary one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Annotation<'a>(pub(crate) &'a [u8]);

impl<'a> Annotation<'a> {
    pub(crate) const WORD_BYTES: usize = 6;
    pub(super) const BYTES_MAX: usize = u8::MAX as usize * Self::WORD_BYTES;

    /// `None` if the bytes cannot be stored in a chunk.
    pub(crate) fn checked(bytes: &'a [u8]) -> Option<Self> {
        (bytes.len().is_multiple_of(Self::WORD_BYTES) && bytes.len() <= Self::BYTES_MAX).then_some(Self(bytes))
    }

    pub fn of(bytes: &'a AnnotationBuf) -> Self {
        Self(bytes)
    }

    /// Encodes at most [`TAG_WORDS_MAX`] tags and tables.
    pub(super) fn encode(tags: impl Iterator<Item = Tag>, as_of: Option<UnixMs>, stale_ms: u64) -> AnnotationBuf {
        let as_of = as_of.map(|time| AS_OF_WORD | time.clamp(1, AS_OF_MAX));
        Self::from_words(stale_ms.min(IS_STALE - 1), tags.take(TAG_WORDS_MAX).map(|tag| tag.0).chain(as_of))
    }

    fn from_words(stale: u64, others: impl Iterator<Item = u64>) -> AnnotationBuf {
        let mut bytes = AnnotationBuf::new();
        let words = (stale != 0).then_some(STALE_WORD | stale).into_iter().chain(others);
        words.for_each(|word| bytes.extend_from_slice_copy(&word.to_le_bytes()[..Self::WORD_BYTES]));
        bytes
    }

    /// The same with another stale word.
    fn with_stale(self, stale_ms: u64, is_stale: bool) -> AnnotationBuf {
        let others = self.words().skip(usize::from(self.stale_word() != 0));
        Self::from_words(if is_stale { IS_STALE } else { stale_ms.min(IS_STALE - 1) }, others)
    }

    /// The same for a value that is stale from now until `end`, and the deadline that it must be stored with.
    pub fn stale_until(self, end: UnixMs) -> (AnnotationBuf, UnixMs) {
        (self.with_stale(end.saturating_sub(LONG_AGO), false), LONG_AGO)
    }

    /// The same with other client data.
    #[inline]
    pub fn with_client(self, ClientData { version, flags }: ClientData) -> AnnotationBuf {
        let mut bytes = Self::from_words(0, self.words().filter(|word| *word < VERSION_WORD));
        let words = [VERSION_WORD | (version % (1 << FIELD_BITS)), FLAGS_WORD | u64::from(flags)];
        for word in &words[..1 + usize::from(flags != 0)] {
            bytes.extend_from_slice_copy(&word.to_le_bytes()[..Self::WORD_BYTES]);
        }
        bytes
    }

    #[inline]
    pub fn client(self) -> ClientData {
        self.words().fold(ClientData::default(), |data, word| match word {
            FLAGS_WORD.. => ClientData { flags: word as u32, ..data },
            VERSION_WORD.. => ClientData { version: word - VERSION_WORD, ..data },
            _ => data,
        })
    }

    fn words(self) -> impl DoubleEndedIterator<Item = u64> + Clone + 'a {
        let (words, _) = self.0.as_chunks::<{ Annotation::WORD_BYTES }>();
        words.iter().map(|&[a, b, c, d, e, f]| u64::from_le_bytes([a, b, c, d, e, f, 0, 0]))
    }

    pub fn is_empty(self) -> bool {
        self.0.is_empty()
    }

    /// The tags, and then their tables.
    pub(super) fn tags(self) -> impl Iterator<Item = Tag> + Clone + 'a {
        let stored = self.words().map(Tag).filter(|tag| tag.0 < STALE_WORD || tag.is_table());
        let lacks_tables = stored.clone().next_back().is_some_and(|last| !last.is_table());
        stored.chain(lacks_tables.then_some(Tag::ALL_TABLES))
    }

    pub fn has_tags(self) -> bool {
        self.words().any(|word| word < STALE_WORD)
    }

    pub fn tag_count(self) -> usize {
        self.words().filter(|word| *word < STALE_WORD).count()
    }

    pub(super) fn as_of(self) -> Option<UnixMs> {
        self.words().rfind(|word| (AS_OF_WORD + 1..TABLE_WORD).contains(word)).map(|word| word - AS_OF_WORD)
    }

    fn stale_word(self) -> u64 {
        self.words().next().filter(|word| (STALE_WORD..=STALE_WORD | IS_STALE).contains(word)).unwrap_or(0)
    }

    /// Whether the item has expired, and is kept for CACHE.GET alone.
    pub fn is_stale(self) -> bool {
        self.stale_word() & IS_STALE != 0
    }

    fn stale_ms(self) -> u64 {
        self.stale_word() % IS_STALE
    }
}

/// An item's deadline, annotation and blessing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Metadata {
    pub deadline: Option<UnixMs>,
    pub bytes: AnnotationBuf,
    pub is_blessed: bool,
}

impl Metadata {
    pub fn annotation(&self) -> Annotation<'_> {
        Annotation(&self.bytes)
    }

    pub fn is_fresh(&self, now: UnixMs) -> bool {
        now == 0 || !self.annotation().is_stale() && self.deadline.is_none_or(|deadline| now < deadline)
    }

    /// When the item stops being even stale.
    pub fn end(&self) -> UnixMs {
        self.deadline.map_or(UnixMs::MAX, |deadline| deadline.saturating_add(self.annotation().stale_ms()))
    }

    /// The metadata after an invalidation, which may keep the value as stale from a given time on. A second one of
    /// that kind changes nothing, so it does not matter when a replica writes the first into the item.
    pub fn invalidated(self, stale_from: Option<UnixMs>) -> Self {
        let (old, deadline) = (self.annotation(), self.deadline.unwrap_or(UnixMs::MAX));
        let end = match stale_from {
            Some(_) if old.is_stale() => return self,
            Some(from) if old.stale_ms() == 0 => deadline.min(from.saturating_add(DEFAULT_STALE_MS)),
            Some(from) => deadline.min(from).saturating_add(old.stale_ms()),
            None => LONG_AGO,
        };
        let bytes = old.with_stale(end.saturating_sub(LONG_AGO), old.is_stale());
        Self { deadline: Some(LONG_AGO), bytes, ..self }
    }

    /// The metadata of an expired item during its stale period.
    pub fn into_stale(self) -> Self {
        Self { deadline: Some(self.end()), bytes: self.annotation().with_stale(0, true), ..self }
    }
}
