//! WATCH at the keys' leader, on this node or another, and the EXEC that follows it.

use super::ClientExecutor;
use super::gates::{Candidate, Keys};
use bytes::{Bytes, BytesMut};
use larder_base::ids::{NodeNo, PartitionId};
use larder_cluster::routing::routes::{Forward, ForwardKind};
use larder_commands::transactions::WATCH;
use larder_dispatch::Dispatcher;
use larder_dispatch::coordinator::Request;
use larder_dispatch::fragments::pieces;
use larder_dispatch::rejection::Rejection;
use larder_dispatch::router::delivery::{Delivery, Failure, LeaderSearch};
use larder_dispatch::router::local::{EncodedBatch, Submission};
use larder_dispatch::watches::{EXPIRY_PAUSE, EXPIRY_PAUSES_MAX, Watch, WatchLocation, WatchRefusal, WatchedKeys};
use larder_engine::client::session::PortKind;
use larder_engine::exec::encoded_batch;
use larder_keyspace::key_map::Place;
use larder_protocol::Args;
use larder_replication::partition::{OutcomeTracker, Partition, RecoveredOutcome, Refusal, Role, SubBatchOutcome};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Attempts to run EXEC through the node that watches the keys, before the local replica takes over.
const TRIES_THERE_MAX: u32 = 8;
/// How often EXEC joins the lock queue, where it waits at least a second.
const LOCK_WAITS_MAX: u32 = 4;

/// Guard that owns a connection's watches and ends them when dropped, also if the client disconnects during EXEC.
pub(super) struct WatchGuard {
    pub watches: Vec<Watch>,
    dispatcher: Arc<Dispatcher>,
}

impl Drop for WatchGuard {
    fn drop(&mut self) {
        self.watches.drain(..).for_each(|watch| self.dispatcher.unwatch(watch));
    }
}

/// The request that has the node with the watches of `session` run a transaction.
fn exec_request(
    partition: PartitionId,
    session: u64,
    batch: &EncodedBatch,
    tracker: Option<&OutcomeTracker>,
) -> Forward {
    let request = Forward::new(partition, ForwardKind::Exec { session }, batch.bytes.clone(), batch.count);
    match tracker {
        Some(tracker) => Forward { request_id: Some(tracker.request_id), term_max: tracker.term, ..request },
        None => request,
    }
}

/// Whether the node `there` has transferred its leadership, and so may be about to stop. After a merge, though, it
/// knows more than this node.
fn is_handed_over(dispatcher: &Dispatcher, partition: &Partition, watch: &Watch, there: Option<NodeNo>) -> bool {
    let role = partition.role();
    partition.id() == watch.partition
        && (matches!(role, Role::Solo | Role::Leader) || dispatcher.leader_elsewhere(partition, role) != there)
}

impl ClientExecutor {
    /// Takes the connection's watches.
    pub(super) fn take_watch(&mut self) -> WatchGuard {
        let watches = std::mem::take(&mut self.watches);
        if !watches.is_empty() {
            self.session.client.watching.store(0, Ordering::Relaxed);
        }
        WatchGuard { watches, dispatcher: Arc::clone(&self.dispatcher) }
    }

    /// Runs a transaction unless a watched key has changed. The replica that watches the keys forwards it if the leader
    /// has changed.
    pub(super) async fn exec_watched(&self, place: Place, watch: &Watch, batch: &EncodedBatch) -> Delivery {
        let (dispatcher, session) = (&self.dispatcher, watch.session);
        let (mut there, here) = match &watch.location {
            WatchLocation::Local(watched) => (None, Some(watched)),
            WatchLocation::Remote(node, along) => (Some(*node), along.as_ref()),
            WatchLocation::Lost => (None, None),
        };
        let (mut search, mut tries) = (None, 0);
        loop {
            let partition = dispatcher.routes.partition_of(place);

            if here.is_some() && (is_handed_over(dispatcher, partition, watch, there) || tries > TRIES_THERE_MAX) {
                there = None;
            }
            tries += 1;
            let mut trace = None;
            let outcome = match (there, here) {
                (None, None) => SubBatchOutcome::Dirty,
                (Some(node), _) => {
                    trace = batch.writes.then(|| dispatcher.trace_for(partition, self.client_id)).flatten();
                    let request = exec_request(partition.id(), session, batch, trace.as_ref());
                    Submission::Later(dispatcher.routes.forward(node, request)).outcome().await
                }
                (None, Some(watched)) => {
                    // The lease is checked against the clock as read at the beginning of the batch, or after the pause.
                    let now = if search.is_none() { self.cached.now } else { dispatcher.now() };
                    match dispatcher.run_in_turn(partition, batch, Some(watched), now).await {
                        SubBatchOutcome::Refused(Refusal::NotLeader(_)) => {
                            dispatcher.exec_at_leader(partition, batch, watched, session).await
                        }
                        outcome => outcome,
                    }
                }
            };
            match outcome {
                SubBatchOutcome::Applied(replies) => {
                    replies.lookups.count_into(&dispatcher.stats);
                    return Delivery::Applied(replies);
                }
                SubBatchOutcome::Uncertain => match dispatcher.recover_outcome(trace, |_| true).await {
                    RecoveredOutcome::Applied(replies) if replies.len() == batch.count as usize => {
                        return Delivery::Applied(replies);
                    }
                    RecoveredOutcome::Lost if here.is_some() => there = None,
                    RecoveredOutcome::Lost => return Delivery::Dirty,
                    _ => return Delivery::Failed(Failure::Uncertain),
                },
                SubBatchOutcome::Refused(Refusal::Unreachable) if there.is_some() && here.is_some() => there = None,
                SubBatchOutcome::Refused(Refusal::NotLeader(_)) => {}
                SubBatchOutcome::Refused(Refusal::Misrouted) => {
                    return dispatcher
                        .transact(Request { watches: std::slice::from_ref(watch), ..Request::new(batch) })
                        .await;
                }
                SubBatchOutcome::Refused(Refusal::Locked) if tries <= LOCK_WAITS_MAX => {}
                SubBatchOutcome::Refused(refusal) if let Some(failure) = Failure::of(refusal) => {
                    return Delivery::Failed(failure);
                }
                // It is no longer known whether the keys have changed.
                SubBatchOutcome::Dirty | SubBatchOutcome::Refused(_) => return Delivery::Dirty,
            }
            if partition.extent().is_in_transit() {
                dispatcher.complete_merge_or_split().await;
            }
            let search = search.get_or_insert_with(|| LeaderSearch::new(self.session.port, dispatcher, partition));
            if !search.pause(dispatcher).await {
                return Delivery::Failed(Failure::Down);
            }
        }
    }

    pub(super) async fn watch_keys(&mut self, candidate: &Candidate<'_>) -> Result<(), Rejection> {
        let Keys::OnePartition(place) = candidate.keys else { return Err(Rejection::CrossSlot) };
        self.meter.stop();
        if !candidate.spans {
            return self.watch_in_partition(place, candidate.args).await;
        }
        for piece in pieces(&self.cached.map, candidate.entry.spec, candidate.args)? {
            self.watch_in_partition(Place { slot: piece.slot, partition: piece.partition }, piece.command.get(0))
                .await?;
        }
        Ok(())
    }

    /// Runs a WATCH whose keys are all in the partition of `slot`.
    async fn watch_in_partition(&mut self, place: Place, args: Args<'_>) -> Result<(), Rejection> {
        let partition_of = |place| self.dispatcher.routes.partition_for(place, self.cached.merged).id();
        let known = self.watches.iter().position(|watch| partition_of(watch.place) == partition_of(place));
        let (before, session, mut names) = match known.map(|at| self.watches.remove(at)) {
            Some(watch) => (Some(watch.location), watch.session, watch.names),
            None if self.watches.is_empty() => (None, self.session.client.id, BTreeSet::new()),
            None => (None, self.dispatcher.next_session(), BTreeSet::new()),
        };
        let keys = args.from(1);
        let partition = self.dispatcher.routes.partition_of(place);
        let along = |watched| self.dispatcher.watch_on_follower(partition, (self.options(), keys), watched);
        let location = match before {
            None => self.watch_somewhere(place, args, session).await?,
            Some(WatchLocation::Local(watched)) => match self.watch_after_expiry(place, keys, Some(watched)).await {
                Ok(watched) => WatchLocation::Local(watched),
                Err((_, Some(watched))) => along(watched).map_or(WatchLocation::Lost, WatchLocation::Local),
                Err((_, None)) => WatchLocation::Lost,
            },
            Some(WatchLocation::Remote(node, watched)) => {
                let watched = watched.and_then(along);
                match self.watch_there(node, args, place, ForwardKind::WatchMore { session }).await {
                    SubBatchOutcome::Applied(_) => WatchLocation::Remote(node, watched),
                    _ => {
                        self.dispatcher.unwatch_there(node, partition.id(), session);
                        watched.map_or(WatchLocation::Lost, WatchLocation::Local)
                    }
                }
            }
            Some(WatchLocation::Lost) => WatchLocation::Lost,
        };
        names.extend(keys.iter().map(|key| (self.session.database, Bytes::copy_from_slice(key))));
        self.watches.insert(
            known.unwrap_or(self.watches.len()),
            Watch { place, partition: partition.id(), location, session, names },
        );
        let count: usize = self.watches.iter().map(|watch| watch.names.len()).sum();
        self.session.client.watching.store(count as u64, Ordering::Relaxed);
        Ok(())
    }

    /// Handles the first WATCH: watches the keys on whichever node leads their partition.
    async fn watch_somewhere(&self, place: Place, args: Args<'_>, session: u64) -> Result<WatchLocation, Rejection> {
        let mut search =
            LeaderSearch::new(self.session.port, &self.dispatcher, self.dispatcher.routes.partition_of(place));
        loop {
            if self.cached.merged && !self.dispatcher.routes.is_merged() {
                // As if the keys had been split again just after this command.
                return Ok(WatchLocation::Lost);
            }
            // Keys may be merged meanwhile.
            let partition = self.dispatcher.routes.partition_of(place);
            let role = match self.watch_after_expiry(place, args.from(1), None).await {
                Ok(watched) => return Ok(WatchLocation::Local(watched)),
                Err((role, _)) => role,
            };
            match (self.dispatcher.leader_elsewhere(partition, role), self.port_for(partition, false)) {
                (Some(leader), PortKind::Cluster) => {
                    return Err(self.dispatcher.rejection(Failure::Elsewhere(leader), place.slot));
                }
                (Some(leader), PortKind::Client | PortKind::Sentinel) => {
                    if let SubBatchOutcome::Applied(_) =
                        self.watch_there(leader, args, place, ForwardKind::Watch { session }).await
                    {
                        let keys = (self.options(), args.from(1));
                        return Ok(WatchLocation::Remote(
                            leader,
                            self.dispatcher.watch_on_follower(partition, keys, WatchedKeys::default()),
                        ));
                    }
                }
                (None, _) => {}
            }
            if partition.extent().is_in_transit() {
                self.dispatcher.complete_merge_or_split().await;
            }
            if !search.pause(&self.dispatcher).await {
                return Err(Rejection::Down);
            }
        }
    }

    /// Watches keys on the local replica, once expired ones are removed. On error, returns the role of the replica,
    /// which does not lead, and the earlier watches.
    pub(super) async fn watch_after_expiry(
        &self,
        place: Place,
        keys: Args<'_>,
        mut watched: Option<WatchedKeys>,
    ) -> Result<WatchedKeys, (Role, Option<WatchedKeys>)> {
        let partition = self.dispatcher.routes.partition_of(place);
        let mut pauses = 0;
        loop {
            let even_if_expired = pauses >= EXPIRY_PAUSES_MAX;
            match self.dispatcher.watch_here(
                partition,
                (self.options(), keys),
                watched,
                self.dispatcher.now().wall(),
                even_if_expired,
            ) {
                Ok(watched) => {
                    self.dispatcher.settle_watch(partition, &watched.token).await;
                    return Ok(watched);
                }
                Err((WatchRefusal::Role(role), before)) => return Err((role, before)),
                Err((WatchRefusal::Busy, before)) => {
                    watched = before;
                    drop(partition.turn().await);
                }
                Err((WatchRefusal::Locked, before)) => {
                    watched = before;
                    pauses = self.dispatcher.until_unlocked(partition, keys, pauses).await;
                }
                Err((WatchRefusal::Expired, before)) => {
                    (watched, pauses) = (before, pauses + 1);
                    (self.dispatcher.env.sleep)(EXPIRY_PAUSE).await;
                }
            }
        }
    }

    async fn watch_there(&self, node: NodeNo, args: Args<'_>, place: Place, kind: ForwardKind) -> SubBatchOutcome {
        let mut bytes = BytesMut::new();
        encoded_batch::encode(&mut bytes, &WATCH, self.options(), args);
        let request = Forward::new(self.dispatcher.routes.partition_of(place).id(), kind, bytes.freeze(), 1);
        Submission::Later(self.dispatcher.routes.forward(node, request)).outcome().await
    }
}
