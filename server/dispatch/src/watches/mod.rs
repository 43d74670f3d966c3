//! WATCH: the keys that a connection watches, at this node or at another.

pub mod failover;
pub mod validation;

use crate::Dispatcher;
use bytes::Bytes;
use larder_base::clock::UnixMs;
use larder_base::ids::{DatabaseNo, NodeNo, PartitionId};
use larder_cluster::routing::routes::{Forward, ForwardKind};
use larder_engine::exec::encoded_batch::{self, CommandOptions};
use larder_engine::internal::expire::REMOVE_EXPIRED;
use larder_engine::internal::transaction::reads::AGE;
use larder_keyspace::key_map::{KeyMap, Place};
use larder_keyspace::{Keyspace, WatchToken};
use larder_protocol::Args;
use larder_replication::partition::{Partition, PartitionGuard, Role};
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Keys watched on the local replica of their partition.
#[derive(Debug, Default)]
pub struct WatchedKeys {
    /// Set once one of the keys has changed, or the replica's items were replaced, so that changes may have been
    /// missed.
    pub token: WatchToken,
    keys: BTreeSet<(DatabaseNo, Box<[u8]>)>,
}

impl WatchedKeys {
    /// Whether EXEC must be nil: a key has changed or expired.
    pub fn is_dirty(&self, guard: &PartitionGuard<'_>, wall: UnixMs) -> bool {
        let now = wall.max(guard.clock);
        self.token.load(Ordering::Acquire)
            || self.keys.iter().any(|(database, key)| guard.keyspace.is_expired_in(*database, key, now))
    }

    fn add(&mut self, keyspace: &mut Keyspace, database: DatabaseNo, keys: Args<'_>) {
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
    pub names: BTreeSet<crate::coordinator::Name>,
}

impl Watch {
    /// Whether one of its keys has left the partition in which it is watched.
    pub fn has_moved(&self, map: &KeyMap) -> bool {
        self.names.iter().any(|(_, key)| map.partition_of(key) != self.partition)
    }
}

/// Why keys cannot be watched on the local replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WatchRefusal {
    /// The replica does not lead; it has this role.
    Role(Role),
    /// Offloaded work holds the partition.
    Busy,
    /// A distributed transaction has locked one of the keys. It may have committed before this WATCH.
    Locked,
    /// One of the keys has expired and was not removed yet: its removal must not count as a change.
    Expired,
}

/// Pause between checks whether expired keys were removed, before they are watched.
pub const EXPIRY_PAUSE: Duration = Duration::from_millis(5);
/// Number of pauses after which expired keys are watched as they are. Their removal may then make EXEC nil.
pub const EXPIRY_PAUSES_MAX: u32 = 100;

impl Dispatcher {
    /// Watches `keys` of a database on the local replica, which must lead. `watched` is what the connection watches
    /// already. With `even_if_expired`, expired and locked keys are watched, too.
    pub fn watch_here(
        &self,
        partition: &Partition,
        (options, keys): (CommandOptions, Args<'_>),
        watched: Option<WatchedKeys>,
        wall: UnixMs,
        even_if_expired: bool,
    ) -> Result<WatchedKeys, (WatchRefusal, Option<WatchedKeys>)> {
        let Some(mut guard) = partition.enter() else { return Err((WatchRefusal::Busy, watched)) };
        let role = guard.role;
        if !matches!(role, Role::Solo | Role::Leader) {
            return Err((WatchRefusal::Role(role), watched));
        }
        if !guard.keyspace.serves(options.scope) {
            return Err((WatchRefusal::Role(Role::Absent), watched));
        }
        let now = wall.max(guard.clock);
        let database = options.database;
        guard.keyspace.select(database);
        for key in keys.iter() {
            let is_locked = guard.keyspace.transactions().is_locked(key, None);
            if is_locked && !even_if_expired {
                return Err((WatchRefusal::Locked, watched));
            }
            if is_locked || !guard.keyspace.is_expired(key, now) {
                continue;
            }
            if role == Role::Solo {
                guard.keyspace.remove(key);
                guard.note_maintenance(&REMOVE_EXPIRED, now, vec![(database, key.to_vec())]);
            } else if !even_if_expired {
                return Err((WatchRefusal::Expired, watched));
            }
        }
        let mut watched = watched.unwrap_or_default();
        watched.add(&mut guard.keyspace, database, keys);
        Ok(watched)
    }

    /// Delays the reply to WATCH while a script's effects are not committed. The watch has missed those changes, and a
    /// follower may still serve the values from before them.
    pub async fn settle_watch(&self, partition: &Partition, token: &WatchToken) {
        const TIMEOUT: Duration = Duration::from_secs(3);
        let is_settled = partition.enter().is_some_and(|state| !state.has_uncommitted());
        if !is_settled && self.env.timeout(TIMEOUT, partition.until_speculation_ends()).await.is_none() {
            token.store(true, Ordering::Release);
        }
    }

    /// Waits until `keys` of the local replica are not locked. Returns the new number of `pauses`: the limit if the
    /// wait took too long.
    pub async fn until_unlocked(&self, partition: &std::sync::Arc<Partition>, keys: Args<'_>, pauses: u32) -> u32 {
        let mut batch = bytes::BytesMut::new();
        encoded_batch::encode_words(&mut batch, &AGE, CommandOptions::default(), (0..keys.len()).map(|at| &keys[at]));
        let is_unlocked = partition.join_lock_queue(&batch.freeze(), None).await.turn().await;
        if is_unlocked { pauses + 1 } else { EXPIRY_PAUSES_MAX }
    }

    /// Watches `keys` on the local replica although it does not lead. It may notice a change from just before, but
    /// misses none from now on.
    pub fn watch_on_follower(
        &self,
        partition: &Partition,
        (options, keys): (CommandOptions, Args<'_>),
        mut watched: WatchedKeys,
    ) -> Option<WatchedKeys> {
        if let Some(mut guard) = partition.enter()
            && guard.role != Role::Absent
            && guard.keyspace.serves(options.scope)
        {
            watched.add(&mut guard.keyspace, options.database, keys);
            return Some(watched);
        }
        watched.forget(partition);
        None
    }

    /// Ends the watches of the connection `session` at another node.
    pub fn unwatch_there(&self, node: NodeNo, partition: PartitionId, session: u64) {
        let request = Forward::new(partition, ForwardKind::Unwatch { session }, Bytes::new(), 0);
        drop(self.routes.forward(node, request));
    }

    /// Ends a connection's watches.
    pub fn unwatch(&self, watch: Watch) {
        match watch.location {
            WatchLocation::Local(watched) => watched.forget(self.home(self.partition(watch.partition))),
            WatchLocation::Remote(node, along) => {
                self.unwatch_there(node, watch.partition, watch.session);
                if let Some(watched) = along {
                    watched.forget(self.home(self.partition(watch.partition)));
                }
            }
            WatchLocation::Lost => {}
        }
    }
}
