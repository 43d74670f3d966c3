//! What a mirror needs of its target, as a trait, so that it also runs in the simulation.

#![allow(async_fn_in_trait, reason = "callers know the concrete types, and so whether the futures are Send")]

use crate::endpoint::model::{Base, Item, Key, Result, Store, Update};
use crate::indexes::Indexes;
use bytes::Bytes;
use std::time::Duration;

/// The result of writing or deleting a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Written {
    Done,
    /// It had no effect, and may succeed later, as after OOM.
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

    /// Takes a short step towards storing a large item, and returns the result after the last one. Other keys may be
    /// written in between. After an error, it must begin again.
    async fn write_part(&mut self, key: &Key, item: &Item, _is_first: bool) -> Result<Option<Written>> {
        Ok(self.write(&[(key.clone(), Some(item.clone()))]).await?.pop())
    }

    /// Applies updates to keys that are as their bases say. Returns each new length; `None` if it must be copied whole.
    async fn update(&mut self, updates: &[(Key, Base, Update)]) -> Result<Vec<Option<u64>>> {
        Ok(vec![None; updates.len()])
    }

    /// Renews the lease, about once a second. Fails for good if clients may have moved here from an absent source.
    async fn keep_alive(&mut self, source: Contact) -> Result<Health>;
}

/// A source that is silent for this long may have lost its clients to the target.
pub const ABSENCE_MIN: Duration = Duration::from_secs(1);

/// How a mirror has been in touch with its source.
#[derive(Debug, Clone, Copy, Default)]
pub struct Contact {
    /// The time since the last complete poll began.
    pub silence: Duration,
    /// The longest such time since the lease was last renewed.
    pub absence: Duration,
    pub lag: Option<Duration>,
    /// Whether the target lacks keys whatever the lag, as for want of memory.
    pub is_incomplete: bool,
}

/// What a target's counters say.
#[derive(Debug, Clone, Copy, Default)]
pub struct Health {
    /// How many keys it has evicted since it was claimed.
    pub evicted: u64,
    /// The sum of its servers' limits.
    pub maxmemory: u64,
    /// Whether clients have written there lately.
    pub has_writers: bool,
}
