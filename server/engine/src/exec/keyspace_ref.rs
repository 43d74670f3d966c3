//! A handler's access to the items, under either kind of lock.

use larder_base::clock::{Tick, UnixMs};
use larder_base::ids::DatabaseNo;
use larder_keyspace::{ItemRef, Keyspace, SharedLookups};
use std::ops::{Deref, DerefMut};

/// Behaves as a `&mut Keyspace`. A command that [shares the lock](crate::CommandSpec::shares_lock) may use only the
/// methods that take `&Keyspace`, and those here.
pub enum KeyspaceRef<'a> {
    Exclusive(&'a mut Keyspace),
    Shared(&'a Keyspace, &'a mut SharedLookups),
}

impl KeyspaceRef<'_> {
    /// The keyspace for a change. If it is shared, the command will run again under the exclusive lock.
    #[inline(always)]
    pub fn exclusive(&mut self) -> Option<&mut Keyspace> {
        match self {
            Self::Exclusive(keyspace) => Some(keyspace),
            Self::Shared(_, lookups) => {
                lookups.needs_exclusive = true;
                None
            }
        }
    }

    /// See [`Keyspace::get`].
    #[inline]
    pub fn get(&mut self, key: &[u8], now: UnixMs, touch: Option<Tick>) -> Option<ItemRef<'_>> {
        self.get_hashed(self.hash(key), key, now, touch)
    }

    /// See [`Keyspace::get_hashed`].
    #[inline(always)]
    pub fn get_hashed(&mut self, hash: u64, key: &[u8], now: UnixMs, touch: Option<Tick>) -> Option<ItemRef<'_>> {
        match self {
            Self::Exclusive(keyspace) => keyspace.get_hashed(hash, key, now, touch),
            Self::Shared(keyspace, lookups) => keyspace.get_shared(hash, key, now, touch, lookups),
        }
    }

    /// See [`Keyspace::select`].
    #[inline]
    pub fn select(&mut self, database: DatabaseNo) {
        if database != self.database() {
            self.deref_mut().select(database);
        }
    }
}

impl Deref for KeyspaceRef<'_> {
    type Target = Keyspace;

    #[inline(always)]
    fn deref(&self) -> &Keyspace {
        match self {
            Self::Exclusive(keyspace) => keyspace,
            Self::Shared(keyspace, _) => keyspace,
        }
    }
}

impl DerefMut for KeyspaceRef<'_> {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut Keyspace {
        self.exclusive().expect("a command that shares the lock changes nothing")
    }
}
