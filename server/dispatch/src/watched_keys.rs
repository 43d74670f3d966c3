//! The keys that a connection watches, at this node or at another.

use bytes::Bytes;
use larder_base::clock::UnixMs;
use larder_base::ids::{DatabaseNo, NodeNo, PartitionId};
use larder_keyspace::key_map::{KeyMap, Place};
use larder_keyspace::{Keyspace, Scope, WatchToken};
use larder_protocol::Args;
use larder_replication::partition::{Partition, PartitionGuard};
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

/// A key with its database.
pub type Name = (DatabaseNo, Bytes);

/// Keys watched on the local replica of their partition.
#[derive(Debug, Default)]
pub struct WatchedKeys {
    /// Set once one of the keys has changed, or the replica's items were replaced, so that changes may have been
    /// missed.
    pub token: WatchToken,
    keys: BTreeSet<(DatabaseNo, Box<[u8]>)>,
}

impl WatchedKeys {
    /// Whether EXEC must be nil: a key has changed or expired, or this replica would not have noticed. A watch stays
    /// behind on a lagging replica of another partition if, in a change of mode, its keys arrive here in a snapshot.
    pub fn is_dirty(&self, guard: &PartitionGuard<'_>, scope: Scope, wall: UnixMs) -> bool {
        let (keyspace, now) = (&guard.keyspace, wall.max(guard.clock));
        let has_all_watches = keyspace.serves(scope) && !guard.has_uncommitted();
        let is_missed = |key: &[u8]| has_all_watches && !keyspace.is_watched_with(key, &self.token);
        self.token.load(Ordering::Acquire)
            || self.keys().any(|(database, key)| keyspace.is_expired_in(database, key, now) || is_missed(key))
    }

    pub(crate) fn add(&mut self, keyspace: &mut Keyspace, database: DatabaseNo, keys: Args<'_>) {
        keyspace.select(database);
        for key in keys.iter() {
            if self.keys.insert((database, key.into())) {
                keyspace.watch(key, &self.token);
            }
            // Changes of a key that has migrated would not be seen here.
            self.token.fetch_or(!keyspace.owns(key), Ordering::Release);
        }
    }

    pub fn keys(&self) -> impl Iterator<Item = (DatabaseNo, &[u8])> {
        self.keys.iter().map(|(database, key)| (*database, &**key))
    }

    /// Removes the token from the keyspace.
    pub fn forget(self, partition: &Partition) {
        partition.run_or_defer(move |state| {
            for (database, key) in &self.keys {
                state.keyspace.select(*database);
                state.keyspace.unwatch(key, &self.token);
            }
        });
    }

    /// The keys of each database.
    pub(crate) fn by_database(&self) -> Vec<(DatabaseNo, Vec<&[u8]>)> {
        let mut all: Vec<(DatabaseNo, Vec<&[u8]>)> = Vec::new();
        for (database, key) in self.keys() {
            match all.iter_mut().find(|(known, _)| *known == database) {
                Some((_, keys)) => keys.push(key),
                None => all.push((database, vec![key])),
            }
        }
        all
    }
}

/// Where a connection's keys are watched.
#[derive(Debug)]
pub enum WatchLocation {
    /// On the local replica.
    Local(WatchedKeys),
    /// On the replica of another node, and also on the local one, if any, as a fallback if that node is lost.
    Remote(NodeNo, Option<WatchedKeys>),
    /// Nowhere any more. EXEC is nil.
    Lost,
}

/// A connection's watches in one partition.
#[derive(Debug)]
pub struct Watch {
    /// The place of its first key.
    pub place: Place,
    pub partition: PartitionId,
    pub location: WatchLocation,
    /// Identifies it at another node.
    pub session: u64,
    pub names: BTreeSet<Name>,
}

impl Watch {
    /// Whether one of its keys has left the partition in which it is watched.
    pub(crate) fn has_moved(&self, map: &KeyMap) -> bool {
        self.names.iter().any(|(_, key)| map.partition_of(key) != self.partition)
    }
}
