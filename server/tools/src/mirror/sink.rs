//! What a mirror needs of its target, as a trait, so that it also runs in the simulation.

#![allow(async_fn_in_trait, reason = "callers know the concrete types, and so whether the futures are Send")]

use crate::endpoint::model::{Base, Item, Key, Position, Result, Store, Update};
use crate::indexes::Indexes;
use bytes::Bytes;
use std::time::Duration;

/// The result of writing or deleting a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Written {
    Done,
    /// The write had no effect, and may succeed later, as after OOM.
    Deferred(String),
    /// The target cannot hold the value. Its earlier value was deleted.
    Refused(String),
}

/// What a mirror copies beside keys. No feed reports their changes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Definitions {
    pub libraries: Vec<Bytes>,
    pub indexes: Indexes,
}

/// A store that this mirror alone writes to. No write takes effect after a later one, even if its reply was lost.
pub trait Sink: Store {
    /// Stores or deletes distinct keys. One result for each.
    async fn write(&mut self, items: &[(Key, Option<Item>)]) -> Result<Vec<Written>>;

    /// Makes the function libraries and search indexes equal to these. Returns why some were refused.
    async fn set_definitions(&mut self, definitions: &Definitions) -> Result<Vec<String>>;

    /// Writes the next chunk of a large item, and returns the result after the last chunk. Other keys may be written in
    /// between. After an error, the item must be written from its start.
    async fn write_part(&mut self, key: &Key, item: &Item, _is_first: bool) -> Result<Option<Written>> {
        Ok(self.write(&[(key.clone(), Some(item.clone()))]).await?.pop())
    }

    /// Patches keys that match their [`Base`]. Returns each new length; `None` if a key must be copied whole.
    async fn update(&mut self, updates: &[(Key, Base, Update)]) -> Result<Vec<Option<u64>>> {
        Ok(vec![None; updates.len()])
    }

    /// The keys that clients may have written since the last call, if the store's counters cannot rule that out.
    async fn touched(&mut self) -> Result<Vec<Key>> {
        Ok(Vec::new())
    }

    /// Renews the mirror lease, about once a second. Fails fatally if clients have written to the target, or may
    /// have moved there while the source was unreachable.
    async fn keep_alive(&mut self, source: Contact) -> Result<Health>;
}

/// If the source is silent for this long, its clients may have moved to the target.
pub const ABSENCE_MIN: Duration = Duration::from_secs(1);

/// The state of a mirror's connection to its source, and of its copy.
#[derive(Debug, Clone, Copy, Default)]
pub struct Contact {
    /// The time since the last complete poll began.
    pub silence: Duration,
    /// The longest `silence` since the mirror lease was last renewed.
    pub absence: Duration,
    pub lag: Option<Duration>,
    /// Whether the target lacks keys whatever the lag, as for want of memory.
    pub is_incomplete: bool,
    /// Whether the mirror is about to undo differences that it has found at the target.
    pub is_repairing: bool,
    /// Whether a key has changed at the target, for which neither the source nor an eviction accounts.
    pub has_unexplained_change: bool,
    /// The source's position, once the mirror has advanced it.
    pub position: Option<Position>,
}

/// What a target's counters say.
#[derive(Debug, Clone, Copy, Default)]
pub struct Health {
    /// Number of keys that the target has evicted since it was claimed.
    pub evicted: u64,
    /// The sum of `maxmemory` over the target's servers.
    pub maxmemory: u64,
    /// The source's position, as the target records it.
    pub position: Position,
}
