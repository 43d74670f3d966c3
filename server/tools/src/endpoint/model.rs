//! The data types read from an endpoint, and the traits that let the simulation replace one.

#![allow(async_fn_in_trait, reason = "callers know the concrete types, and so whether the futures are Send")]

use super::markers::is_mirror_key;
use crate::indexes::{Index, Indexes};
use bytes::Bytes;
use larder_keyspace::value_cursors::Patch;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::hash::{BuildHasher, RandomState};

pub use crate::replies::{Error, Result};

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key {
    pub database: u16,
    pub name: Bytes,
}

impl Key {
    /// Copies the name, so that the key does not keep a whole reply in memory.
    pub fn new(database: u16, name: &[u8]) -> Self {
        Self { database, name: Bytes::copy_from_slice(name) }
    }

    /// Whether this is one of a mirror's own keys, which are neither copied nor compared.
    pub fn is_reserved(&self) -> bool {
        is_mirror_key(&self.name)
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.name.escape_ascii())?;
        if self.database == 0 { Ok(()) } else { write!(f, " in database {}", self.database) }
    }
}

/// The state of a key at one instant.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Item {
    /// The value in DUMP format.
    pub payload: Bytes,
    pub deadline_ms: Option<u64>,
    /// `None` if the item is from a server other than Larder.
    pub attributes: Option<Attributes>,
    /// Whether Larder protects the key from eviction.
    pub is_protected: bool,
}

/// The state of a long list or stream at the target, to which the next patch applies. The source's value cursor tracks
/// the changes since.
#[derive(Debug, Clone, Default)]
pub struct Base {
    pub cursor: u64,
    pub length: u64,
    /// The counters and consumer groups of a stream, as a payload without entries.
    pub outline: Bytes,
    /// Number of consecutive updates that had `has_more` set.
    pub partial_updates: u32,
}

/// What has changed since a [`Base`].
#[derive(Debug)]
pub struct Update {
    pub patch: Patch,
    /// The key's metadata. For a stream without `has_more`, the payload is the new [`Base::outline`].
    pub item: Item,
    pub cursor: u64,
    pub has_more: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Attributes {
    pub memcached_flags: u32,
    pub is_blessed: bool,
}

/// The result of reading a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Read {
    Present(Item),
    Absent,
    /// The key is not copied: it has tags, whose invalidations a copy would miss, or only protected keys are wanted.
    Omitted,
    /// The value is too large for a batch; [`Store::read_large`] returns it.
    Large {
        is_protected: bool,
    },
    /// The key must be read again: the reply was full, or the key is unavailable for now.
    Deferred,
    Unreadable(String),
}

/// A set of keys. The default is all of them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Scope {
    pub database: Option<u16>,
    pub prefix: Bytes,
}

impl Scope {
    pub fn contains(&self, key: &Key) -> bool {
        self.database.is_none_or(|only| only == key.database)
            && key.name.starts_with(&self.prefix)
            && !key.is_reserved()
    }

    /// `None` if no key is in both.
    pub fn intersection(&self, other: &Self) -> Option<Self> {
        let (short, long) = if self.prefix.len() < other.prefix.len() { (self, other) } else { (other, self) };
        (long.prefix.starts_with(&short.prefix) && self.database.zip(other.database).is_none_or(|(a, b)| a == b))
            .then(|| Self { database: self.database.or(other.database), prefix: long.prefix.clone() })
    }

    fn of_prefixes(index: &Index) -> impl Iterator<Item = Self> {
        index.prefixes().into_iter().map(|prefix| Self { database: Some(index.database), prefix: prefix.into() })
    }

    /// Whether the scope contains every key that `index` may cover.
    pub fn encloses(&self, index: &Index) -> bool {
        Self::of_prefixes(index).all(|it| it.hull(self) == *self)
    }

    /// The indexes that may cover some keys of the scope.
    pub fn overlapping(&self, mut indexes: Indexes) -> Indexes {
        indexes.all.retain(|index| Self::of_prefixes(index).any(|it| it.intersection(self).is_some()));
        indexes
    }

    /// The smallest scope that contains both.
    pub fn hull(&self, other: &Self) -> Self {
        let common = self.prefix.iter().zip(&other.prefix).take_while(|(a, b)| a == b).count();
        Self {
            database: self.database.filter(|_| self.database == other.database),
            prefix: self.prefix.slice(..common),
        }
    }
}

/// Which cluster has answered, and how often its partitions may have lost writes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    pub id: String,
    pub losses: u64,
}

/// A counter that a source keeps for one mirror, and that only this mirror advances.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    pub mirror: u64,
    pub number: u64,
}

impl Position {
    /// The position of a new mirror.
    pub fn first() -> Self {
        Self { mirror: RandomState::new().hash_one(std::process::id()), number: 0 }
    }
}

/// What a feed has learned since its last poll.
#[derive(Debug, Default)]
pub struct Changes {
    pub keys: Vec<Key>,
    /// Scopes to rescan, since any of their keys may have changed.
    pub scans: Vec<Scope>,
    /// Whether every write that was acknowledged before the poll began is now reported.
    pub is_complete: bool,
}

/// Says which keys of a source change. Its first changes are a scan of all keys.
pub trait Feed {
    /// Does not wait for a change. After an error, the next poll continues where the last successful one ended.
    async fn poll(&mut self) -> Result<Changes>;
}

/// Which differences between two states of a key are overlooked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tolerance {
    Exact,
    /// What copying to or from Redis may change: relative TTLs, and order and rounding in JSON documents.
    Copied,
    /// Also what replaying the writes of Redis may change: TTLs on hold, and the bookkeeping of streams.
    Replayed,
}

/// A server or cluster whose keys can be read without updating their access times.
pub trait Store {
    /// A scan position. The default is the start; it stays usable after an error.
    type Cursor: Default;

    /// The next keys of a scope, and whether more may follow. A key that exists throughout comes at least once.
    async fn scan(&mut self, scope: &Scope, cursor: &mut Self::Cursor) -> Result<(Vec<Key>, bool)>;

    /// One result per key. Values beyond a few megabytes in total are deferred, but size alone never defers all keys.
    async fn read(&mut self, keys: &[Key]) -> Result<Vec<Read>>;

    /// Reads a key of any size. With `follows`, it may also return a [`Base`] for later incremental updates.
    async fn read_large(&mut self, _key: &Key, _follows: bool) -> Result<(Read, Option<Base>)> {
        Ok((Read::Deferred, None))
    }

    /// Reads the changes since `cursor`; `None` if the key must be read whole. Consumes the cursor, even on error.
    async fn read_update(&mut self, _key: &Key, _cursor: u64) -> Result<Option<Update>> {
        Ok(None)
    }

    /// Says of each key whether it exists.
    async fn has(&mut self, keys: &[Key]) -> Result<Vec<bool>> {
        Ok(self.read(keys).await?.iter().map(|read| *read != Read::Absent).collect())
    }

    /// Connects if necessary, and returns a number that changes with each new connection. `None` if the store keeps no
    /// [`Position`].
    async fn session(&mut self) -> Result<Option<u64>> {
        Ok(None)
    }

    /// Returns the next position. Fails fatally if the store is behind `seen`, since it has returned to older files.
    async fn advance(&mut self, seen: Position) -> Result<Position> {
        Ok(seen)
    }

    /// The differences that this store may introduce into a value.
    fn tolerance(&self) -> Tolerance {
        Tolerance::Exact
    }

    /// The code of the function libraries, sorted.
    async fn libraries(&mut self) -> Result<Vec<Bytes>>;

    /// The search indexes. A store without search has none.
    async fn indexes(&mut self) -> Result<Indexes> {
        Ok(Indexes::default())
    }
}
