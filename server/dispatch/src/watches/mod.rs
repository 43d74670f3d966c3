//! WATCH at the leader of the keys, on this node or another, and the EXEC that follows it.

pub(crate) mod exec;
pub(crate) mod failover;
pub(crate) mod remote;
pub(crate) mod validation;

use crate::batch::{Failure, RemoteSession};
use crate::router::Router;
use crate::router::retry::{LeaderRequest, LeaderSearch};
use crate::watched_keys::{Watch, WatchLocation, WatchedKeys};
use bytes::{Bytes, BytesMut};
use larder_base::ids::{NodeNo, PartitionId};
use larder_cluster::routing::routes::{Forward, ForwardKind};
use larder_commands::transactions::WATCH;
use larder_engine::exec::encoded_batch::{self, CommandOptions};
use larder_engine::internal::expire::REMOVE_EXPIRED;
use larder_engine::internal::transaction::reads::AGE;
use larder_keyspace::{Scope, WatchToken};
use larder_protocol::Args;
use larder_replication::partition::{Partition, Refusal, Role, SubBatchOutcome, lock_queue};
use parking_lot::Mutex;
use remote::RemoteWatch;
use std::collections::HashMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Why keys cannot be watched on the local replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WatchRefusal {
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
pub(crate) const EXPIRY_PAUSE: Duration = Duration::from_millis(5);
/// Number of pauses after which expired keys are watched as they are. Their removal may then make EXEC nil.
pub(crate) const EXPIRY_PAUSES_MAX: u32 = 100;

/// Watches keys for the connections of this node and of others.
pub struct Watches {
    router: Arc<Router>,
    /// The watches of other nodes' connections.
    remote: Mutex<HashMap<RemoteSession, RemoteWatch>>,
    next_session: AtomicU64,
}

/// A WATCH whose keys are all in one partition.
#[derive(Clone, Copy)]
pub struct WatchCommand<'a> {
    pub partition: &'a Arc<Partition>,
    pub options: CommandOptions,
    pub args: Args<'a>,
}

impl Watches {
    pub(crate) fn new(router: &Arc<Router>) -> Self {
        Self { router: Arc::clone(router), remote: Mutex::default(), next_session: AtomicU64::new(0) }
    }

    /// A session number for a connection's watch in an additional partition. It never equals a connection id.
    pub fn next_session(&self) -> u64 {
        1 << 62 | self.next_session.fetch_add(1, Ordering::Relaxed)
    }

    /// Runs a connection's first WATCH in a partition, on whichever node leads that.
    pub async fn begin(&self, command: WatchCommand<'_>, session: u64) -> Result<WatchLocation, Failure> {
        let search = LeaderSearch::new(command.partition, self.router.now().boot_ns);
        search.run(&self.router, WatchRequest { watches: self, command, session }).await
    }

    /// Adds keys to a watch.
    pub async fn extend(&self, command: WatchCommand<'_>, session: u64, before: WatchLocation) -> WatchLocation {
        let command = WatchCommand { partition: self.router.home(command.partition), ..command };
        let along = |watched| self.watch_on_follower(command, watched);
        let along = match before {
            WatchLocation::Local(watched) => match self.watch_after_expiry(command, Some(watched)).await {
                Ok(watched) => Some(watched),
                Err((_, watched)) => watched.and_then(along),
            },
            WatchLocation::Remote(node, watched) => {
                let watched = watched.and_then(along);
                if !self.is_deposed_and_silent(node, command.partition.id()).await
                    && self.watch_there(node, command, ForwardKind::WatchMore { session }).await
                {
                    return WatchLocation::Remote(node, watched);
                }
                self.unwatch_there(node, command.partition.id(), session);
                watched
            }
            WatchLocation::Lost => None,
        };
        along.map_or(WatchLocation::Lost, WatchLocation::Local)
    }

    /// Watches keys on the local replica, once expired ones are removed. On error, returns the role of the replica,
    /// which does not lead, and the earlier watches.
    async fn watch_after_expiry(
        &self,
        command: WatchCommand<'_>,
        mut watched: Option<WatchedKeys>,
    ) -> Result<WatchedKeys, (Role, Option<WatchedKeys>)> {
        let mut pauses = 0;
        loop {
            match self.watch_here(command, &mut watched, pauses >= EXPIRY_PAUSES_MAX) {
                Ok(token) => {
                    self.settle_watch(command.partition, &token).await;
                    return Ok(watched.unwrap_or_default());
                }
                Err(why) => match self.wait_out(why, command, &mut pauses).await {
                    Ok(()) => {}
                    Err(role) => return Err((role, watched)),
                },
            }
        }
    }

    /// Waits until a refused watch may be tried again. Fails with the role of a replica that does not lead.
    async fn wait_out(&self, why: WatchRefusal, command: WatchCommand<'_>, pauses: &mut u32) -> Result<(), Role> {
        match why {
            WatchRefusal::Role(role) => return Err(role),
            WatchRefusal::Busy => drop(command.partition.turn().await),
            WatchRefusal::Locked => {
                *pauses = self.until_unlocked(command.partition, command.args.from(1), *pauses).await
            }
            WatchRefusal::Expired => {
                *pauses += 1;
                (self.router.env.sleep)(EXPIRY_PAUSE).await;
            }
        }
        Ok(())
    }

    /// Whether a node that watches keys no longer leads, and fails a probe. A request to it would wait for seconds,
    /// since the change of leader that ends such a wait has already happened.
    async fn is_deposed_and_silent(&self, node: NodeNo, partition: PartitionId) -> bool {
        self.router.routes.leader(partition).is_some_and(|leader| leader != node)
            && Box::pin(self.router.liveness.probe(node, partition, ForwardKind::HasLease)).await.is_none()
    }

    /// Returns whether the other node watches the keys now.
    async fn watch_there(&self, node: NodeNo, command: WatchCommand<'_>, kind: ForwardKind) -> bool {
        let mut bytes = BytesMut::new();
        encoded_batch::encode(&mut bytes, &WATCH, command.options, command.args);
        let request = Forward::new(command.partition.id(), kind, bytes.freeze(), 1);
        matches!(self.router.routes.forward(node, request).await, SubBatchOutcome::Applied(_))
    }

    /// Watches a command's keys on the local replica, which must lead. `watched` is what the connection watches
    /// already. With `even_if_expired`, expired and locked keys are watched, too.
    pub(crate) fn watch_here(
        &self,
        WatchCommand { partition, options, args }: WatchCommand<'_>,
        watched: &mut Option<WatchedKeys>,
        even_if_expired: bool,
    ) -> Result<WatchToken, WatchRefusal> {
        let (keys, wall) = (args.from(1), self.router.now().wall());
        let Some(mut guard) = partition.enter() else { return Err(WatchRefusal::Busy) };
        let role = guard.role;
        if !matches!(role, Role::Solo | Role::Leader) {
            return Err(WatchRefusal::Role(role));
        }
        if !guard.keyspace.serves(options.scope) {
            return Err(WatchRefusal::Role(Role::Absent));
        }
        let now = wall.max(guard.clock);
        let database = options.database;
        guard.keyspace.select(database);
        for key in keys.iter() {
            let is_locked = guard.keyspace.transactions().is_locked(key, None);
            if is_locked && !even_if_expired {
                return Err(WatchRefusal::Locked);
            }
            if is_locked || !guard.keyspace.is_expired(key, now) {
                continue;
            }
            if role == Role::Solo {
                guard.keyspace.remove(key);
                guard.note_maintenance(&REMOVE_EXPIRED, now, vec![(database, key.to_vec())]);
            } else if !even_if_expired {
                return Err(WatchRefusal::Expired);
            }
        }
        let watched = watched.get_or_insert_default();
        watched.add(&mut guard.keyspace, database, keys);
        Ok(Arc::clone(&watched.token))
    }

    /// Delays the reply to WATCH while a script's effects are not committed. The watch has missed those changes, and a
    /// follower may still serve the values from before them.
    pub(crate) async fn settle_watch(&self, partition: &Partition, token: &WatchToken) {
        const TIMEOUT: Duration = Duration::from_secs(3);
        let is_settled = partition.enter().is_some_and(|state| !state.has_uncommitted());
        if !is_settled && self.router.env.timeout(TIMEOUT, partition.until_speculation_ends()).await.is_none() {
            token.store(true, Ordering::Release);
        }
    }

    /// Waits until `keys` of the local replica are not locked. Returns the new number of `pauses`: the limit if the
    /// wait took too long.
    pub(crate) async fn until_unlocked(&self, partition: &Arc<Partition>, keys: Args<'_>, pauses: u32) -> u32 {
        let mut batch = BytesMut::new();
        encoded_batch::encode_words(&mut batch, &AGE, CommandOptions::default(), (0..keys.len()).map(|at| &keys[at]));
        let is_unlocked = lock_queue::join(partition, &batch.freeze(), None).await.turn().await;
        if is_unlocked { pauses + 1 } else { EXPIRY_PAUSES_MAX }
    }

    /// Watches a command's keys on the local replica although it does not lead. The watch may report a change from just
    /// before, but misses none from now on.
    pub(crate) fn watch_on_follower(
        &self,
        WatchCommand { partition, options, args }: WatchCommand<'_>,
        mut watched: WatchedKeys,
    ) -> Option<WatchedKeys> {
        if let Some(mut guard) = partition.enter()
            && guard.role != Role::Absent
            && guard.keyspace.serves(options.scope)
        {
            watched.add(&mut guard.keyspace, options.database, args.from(1));
            return Some(watched);
        }
        watched.forget(partition);
        None
    }

    /// Ends the watches of the connection `session` at another node.
    pub(crate) fn unwatch_there(&self, node: NodeNo, partition: PartitionId, session: u64) {
        let request = Forward::new(partition, ForwardKind::Unwatch { session }, Bytes::new(), 0);
        drop(self.router.routes.send(node, request));
    }

    /// Ends a connection's watches.
    pub fn unwatch(&self, watch: Watch) {
        match watch.location {
            WatchLocation::Local(watched) => watched.forget(self.router.home(self.router.partition(watch.partition))),
            WatchLocation::Remote(node, along) => {
                self.unwatch_there(node, watch.partition, watch.session);
                if let Some(watched) = along {
                    watched.forget(self.router.home(self.router.partition(watch.partition)));
                }
            }
            WatchLocation::Lost => {}
        }
    }
}

struct WatchRequest<'a> {
    watches: &'a Watches,
    command: WatchCommand<'a>,
    session: u64,
}

impl LeaderRequest for WatchRequest<'_> {
    type Reply = WatchLocation;

    async fn send(&mut self, search: &mut LeaderSearch) -> Result<ControlFlow<WatchLocation, Refusal>, Failure> {
        let (watches, router) = (self.watches, &self.watches.router);
        if self.command.options.scope == Scope::All && !router.routes.is_single_partition() {
            // As if the mode had changed just after this command.
            return Ok(ControlFlow::Break(WatchLocation::Lost));
        }
        // The mode may change meanwhile.
        let command = WatchCommand { partition: router.home(self.command.partition), ..self.command };
        search.partition = Arc::clone(command.partition);
        let role = match watches.watch_after_expiry(command, None).await {
            Ok(watched) => return Ok(ControlFlow::Break(WatchLocation::Local(watched))),
            Err((role, _)) => role,
        };
        match search.leader(&router.routes, role) {
            Some(leader)
                if watches.watch_there(leader, command, ForwardKind::Watch { session: self.session }).await =>
            {
                let along = watches.watch_on_follower(command, WatchedKeys::default());
                Ok(ControlFlow::Break(WatchLocation::Remote(leader, along)))
            }
            _ => Ok(ControlFlow::Continue(Refusal::NotLeader(None))),
        }
    }
}
