//! Serves requests that other nodes forward for their connections, since this node leads the partition.

use crate::leader_position::LeaderPosition;
use crate::outcomes::{fencing, query as outcome_query};
use crate::router::local::EncodedBatch;
use crate::watches::{EXPIRY_PAUSE, EXPIRY_PAUSES_MAX, WatchRefusal, WatchedKeys};
use crate::{ClockReading, Dispatcher};
use futures::future::{BoxFuture, join_all};
use larder_base::ids::{ClientId, NodeNo};
use larder_base::limits;
use larder_cluster::routing::routes::{Forward, ForwardKind};
use larder_commands::scripting::eval::unknown_digest;
use larder_engine::exec::encoded_batch::BatchReader;
use larder_engine::internal;
use larder_engine::pubsub::transactional::has_message;
use larder_engine::scripting::propagation;
use larder_engine::spec::read_only_scripts;
use larder_keyspace::PrefetchStep;
use larder_replication::partition::{Fence, Partition, Refusal, Replies, Role, SubBatchOutcome, growing_databases};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;

/// Keys that connections of other nodes watch here, by node and connection.
#[derive(Default)]
pub struct RemoteWatches {
    open: Mutex<HashMap<(NodeNo, u64), RemoteWatch>>,
}

struct RemoteWatch {
    partition: Arc<Partition>,
    watched: WatchedKeys,
}

/// A request that passed [`Dispatcher::accept`].
type AcceptedRequest = (Arc<Partition>, ForwardKind, EncodedBatch);

impl Dispatcher {
    /// Executes a request of node `from` on the local replica of a partition. Refuses if the replica does not lead, so
    /// that the sender looks for the leader elsewhere.
    ///
    /// Call it right after the request was read: the lease for its reads is checked against the clock as read here.
    pub async fn serve_forward(self: &Arc<Self>, request: Forward, from: NodeNo) -> SubBatchOutcome {
        if let Some(outcome) = self.serve_question(&request, from) {
            return outcome.await;
        }
        let now = self.now();
        let outcome = match self.accept(request, from) {
            Ok(accepted) => self.serve_accepted(accepted, from, now).await,
            Err(outcome) => return outcome,
        };
        self.routes.until_logged(true).await;
        outcome
    }

    /// [`Dispatcher::serve_forward`] for several requests that came in one message. Prefetches the memory for all of
    /// their lookups before the first one runs. The outcomes are in the order of the requests.
    pub async fn serve_combined(self: &Arc<Self>, requests: Vec<Forward>, from: NodeNo) -> Vec<SubBatchOutcome> {
        let now = self.now();
        let accepted: Vec<_> = requests.into_iter().map(|request| self.accept(request, from)).collect();
        let writes = accepted.iter().flatten().any(|(_, _, batch)| batch.writes);
        PrefetchStep::up_to_items(|step, queue| {
            for (partition, _, batch) in accepted.iter().flatten().filter(|_| !writes) {
                let keys = batch.keys.iter().flatten();
                partition.prefetch(|keyspace| keys.for_each(|key| keyspace.prefetch(step, *key, queue)));
            }
        });
        let outcomes = accepted.into_iter().map(|accepted| async {
            match accepted {
                Ok(accepted) => self.serve_accepted(accepted, from, now).await,
                Err(outcome) => outcome,
            }
        });
        let mut outcomes = join_all(outcomes).await;
        self.routes.until_logged(writes).await;
        larder_cluster::routing::forwarding::limit_outcomes(&mut outcomes, writes);
        outcomes
    }

    /// Answers the requests that do not depend on who leads.
    fn serve_question(&self, request: &Forward, from: NodeNo) -> Option<BoxFuture<'_, SubBatchOutcome>> {
        const UNKNOWN: SubBatchOutcome = SubBatchOutcome::Refused(Refusal::NoReplica);
        match request.kind {
            ForwardKind::IsActive { id } => {
                let outcome = if self.is_active(id) { SubBatchOutcome::Applied(Replies::default()) } else { UNKNOWN };
                Some(Box::pin(std::future::ready(outcome)))
            }
            ForwardKind::Snapshot { id, step } => Some(Box::pin(self.serve_snapshot(request.partition, id, step))),
            ForwardKind::FencedOutcome(request_id) => {
                let partition = self.routes.partitions().get(request.partition.index())?;
                Some(Box::pin(outcome_query::serve_fenced(partition, request_id)))
            }
            ForwardKind::HasLease => {
                let partition = self.routes.partitions().get(request.partition.index());
                let has_lease = partition.is_some_and(|partition| self.has_lease(partition));
                let outcome = if has_lease { SubBatchOutcome::Applied(Replies::default()) } else { UNKNOWN };
                Some(Box::pin(std::future::ready(outcome)))
            }
            ForwardKind::CheckWatch { session, id } => {
                let open = self.remote_watches.open.lock();
                let watch =
                    open.get(&(from, session)).map(|it| (Arc::clone(&it.partition), Arc::clone(&it.watched.token)));
                Some(Box::pin(async move {
                    let Some((partition, token)) = watch else { return UNKNOWN };
                    self.check_watch(&partition, &token, id).await
                }))
            }
            _ => None,
        }
    }

    /// Checks and decodes a request. The error is the outcome of a request that must not run.
    fn accept(&self, request: Forward, from: NodeNo) -> Result<AcceptedRequest, SubBatchOutcome> {
        let Forward { partition, kind, batch, count, client, term_max, request_id: _ } = request;
        let Some(partition) = self.routes.partitions().get(partition.index()).cloned() else {
            return Err(SubBatchOutcome::Refused(Refusal::NoReplica));
        };
        let (role, term) =
            partition.read_or_summary(|state| (state.role, state.term), |summary| (summary.role, summary.term));
        if role == Role::Leader && term > u64::from(term_max) {
            return Err(SubBatchOutcome::Refused(Refusal::NotLeader(None)));
        }
        match EncodedBatch::inspect(batch, partition.seed()) {
            Ok(batch) if batch.count == count => {
                let client = if client == ClientId::NONE { client } else { client.with_default_node(from) };
                Ok((partition, kind, EncodedBatch { client, term_max: u64::from(term_max), ..batch }))
            }
            Ok(_) => Err(unreadable(count, "the number of commands is not the one announced")),
            Err(error) => Err(unreadable(count, &error.to_string())),
        }
    }

    async fn serve_accepted(
        self: &Arc<Self>,
        (partition, kind, batch): AcceptedRequest,
        from: NodeNo,
        now: ClockReading,
    ) -> SubBatchOutcome {
        if matches!(kind, ForwardKind::Run | ForwardKind::Exec { .. })
            && self.node.clients().pause.refuses_forwarded()
            && self.is_held_by_pause(&batch)
        {
            // The sender has missed the pause, or has already seen its end. It will retry.
            return SubBatchOutcome::Refused(Refusal::NotLeader(None));
        }
        if !batch.writes && batch.needs_sync(&partition, now) {
            Box::pin(partition.sync_with_leader()).await;
        }
        let outcome = match kind {
            ForwardKind::Run => self.admit_and_run(&partition, &batch, None, now).await,
            // Boxed, so that the future of the common request stays small.
            _ => Box::pin(self.serve_other(&partition, kind, &batch, from, now)).await,
        };
        if batch.scripts || batch.writes && batch.keys.contains(&None) && has_message(&batch.bytes) {
            // The client's next PUBLISH leaves from its own node, and could overtake the messages published for it
            // here.
            Box::pin(self.node.clients().other_nodes.committed_messages().arrived()).await;
        }
        outcome
    }

    /// Serves the requests about watches, waits and lost replies.
    async fn serve_other(
        self: &Arc<Self>,
        partition: &Arc<Partition>,
        kind: ForwardKind,
        batch: &EncodedBatch,
        from: NodeNo,
        now: ClockReading,
    ) -> SubBatchOutcome {
        match kind {
            ForwardKind::Watch { session } => self.serve_watch(partition, ((from, session), false), batch).await,
            ForwardKind::WatchMore { session } => self.serve_watch(partition, ((from, session), true), batch).await,
            ForwardKind::Unwatch { session } => {
                self.drop_remote_watch((from, session));
                SubBatchOutcome::Applied(Replies::default())
            }
            ForwardKind::Wait { session, timeout_ms } => {
                self.serve_wait(partition, (from, session), batch, timeout_ms).await
            }
            ForwardKind::ReplicaManager { session, replicas, timeout_ms } => {
                self.serve_replicas(partition, (from, session), replicas, timeout_ms).await
            }
            ForwardKind::Unwait { session } => {
                self.end_remote_wait((from, session));
                SubBatchOutcome::Applied(Replies::default())
            }
            ForwardKind::Run
            | ForwardKind::HasLease
            | ForwardKind::FencedOutcome(_)
            | ForwardKind::IsActive { .. }
            | ForwardKind::CheckWatch { .. }
            | ForwardKind::Snapshot { .. } => SubBatchOutcome::Refused(Refusal::NoReplica),
            ForwardKind::Exec { session } => self.serve_exec(partition, (from, session), batch, now).await,
            ForwardKind::Outcome(query) => outcome_query::serve(partition, from, query, batch.term_max).await,
            ForwardKind::Fence { first, last } => {
                fencing::serve(partition, Fence { node: from, first, last }, None, batch.term_max).await
            }
        }
    }

    /// Whether CLIENT PAUSE for writes holds back an encoded batch.
    pub fn is_held_by_pause(&self, batch: &EncodedBatch) -> bool {
        let clients = self.node.clients();
        let mut reader = BatchReader::new(&batch.bytes);
        while let Ok(Some(command)) = reader.next_command() {
            let writes = command.spec.handler.data().is_some_and(|(_, writes)| writes);
            if writes
                && command.spec.id < internal::FIRST_ID
                && !read_only_scripts::is_declared(&clients.scripts, command.spec, command.args)
            {
                return true;
            }
        }
        false
    }

    async fn admit_and_run(
        &self,
        partition: &Arc<Partition>,
        batch: &EncodedBatch,
        watched: Option<&WatchedKeys>,
        now: ClockReading,
    ) -> SubBatchOutcome {
        let admitted = !(batch.denyoom || batch.scripts) || self.has_memory_for(partition, batch);
        if batch.denyoom && !admitted {
            return SubBatchOutcome::Refused(Refusal::OutOfMemory);
        }
        if !batch.scripts {
            return self.run_in_turn(partition, batch, watched, now).await;
        }
        Box::pin(async {
            self.fetch_scripts(batch).await;
            let batch = EncodedBatch { is_full: !admitted, ..batch.clone() };
            self.run_in_turn(partition, &batch, watched, ClockReading { boot_ns: now.boot_ns, ..self.now() }).await
        })
        .await
    }

    /// Whether there is memory for the writes of an encoded batch.
    pub fn has_memory_for(&self, partition: &Partition, batch: &EncodedBatch) -> bool {
        self.memory.admit(partition) && self.memory.may_grow_all(growing_databases(&batch.bytes))
    }

    /// Asks the other nodes for scripts that the batch names and this node does not know.
    pub async fn fetch_scripts(&self, batch: &EncodedBatch) {
        let scripts = &self.node.clients().scripts;
        let mut digests = Vec::new();
        let mut reader = BatchReader::new(&batch.bytes);
        while let Ok(Some(command)) = reader.next_command() {
            digests.extend(unknown_digest(scripts, command.spec, command.args).map(<[u8]>::to_vec));
        }
        for digest in digests {
            Box::pin(propagation::find(&self.node, &digest)).await;
        }
    }

    /// `who` also says whether the request extends a watch.
    async fn serve_watch(
        &self,
        partition: &Arc<Partition>,
        who: ((NodeNo, u64), bool),
        batch: &EncodedBatch,
    ) -> SubBatchOutcome {
        let mut reader = BatchReader::new(&batch.bytes);
        let Ok(Some(command)) = reader.next_command() else { return unreadable(batch.count, "nothing to watch") };
        let mut pauses = 0;
        loop {
            match self.try_serve_watch(partition, who, &command, pauses >= EXPIRY_PAUSES_MAX) {
                Ok(token) => {
                    let position = LeaderPosition::of(partition);
                    self.settle_watch(partition, &token).await;
                    return SubBatchOutcome::Applied(position.reply());
                }
                Err(WatchRefusal::Role(Role::Follower(leader))) => {
                    return SubBatchOutcome::Refused(Refusal::NotLeader(leader));
                }
                Err(WatchRefusal::Role(_)) => return SubBatchOutcome::Refused(Refusal::NoReplica),
                Err(WatchRefusal::Busy) => drop(partition.turn().await),
                Err(WatchRefusal::Locked) => {
                    pauses = self.until_unlocked(partition, command.args.from(1), pauses).await
                }
                Err(WatchRefusal::Expired) => {
                    pauses += 1;
                    (self.env.sleep)(EXPIRY_PAUSE).await;
                }
            }
        }
    }

    fn try_serve_watch(
        &self,
        partition: &Arc<Partition>,
        (who, extends): ((NodeNo, u64), bool),
        command: &larder_engine::exec::encoded_batch::BatchCommand<'_>,
        even_if_expired: bool,
    ) -> Result<larder_keyspace::WatchToken, WatchRefusal> {
        let mut open = self.remote_watches.open.lock();
        let before = match open.remove(&who) {
            Some(before) if Arc::ptr_eq(&before.partition, partition) => Some(before.watched),
            Some(elsewhere) => {
                elsewhere.watched.forget(self.home(&elsewhere.partition));
                None
            }
            None => None,
        };
        if before.is_none() && (extends || open.len() >= limits::REMOTE_WATCHES_MAX) {
            return Err(WatchRefusal::Role(Role::Absent));
        }
        let keys = (command.options, command.args.from(1));
        let (result, watched) = match self.watch_here(partition, keys, before, self.now().wall(), even_if_expired) {
            Ok(watched) => (Ok(Arc::clone(&watched.token)), Some(watched)),
            // The connection then drops all its watches without sending an Unwatch.
            Err((why @ WatchRefusal::Role(_), before)) => {
                if let Some(before) = before {
                    before.forget(partition);
                }
                (Err(why), None)
            }
            Err((why, before)) => (Err(why), before),
        };
        if let Some(watched) = watched {
            open.insert(who, RemoteWatch { partition: Arc::clone(partition), watched });
        }
        result
    }

    async fn serve_exec(
        &self,
        partition: &Arc<Partition>,
        who: (NodeNo, u64),
        batch: &EncodedBatch,
        now: ClockReading,
    ) -> SubBatchOutcome {
        // The watch is unknown if the link was lost since WATCH, or the node that it was made at was restarted: EXEC
        // answers nil.
        let Some(watch) = self.remote_watches.open.lock().remove(&who) else { return SubBatchOutcome::Dirty };
        let mut outcome = SubBatchOutcome::Refused(Refusal::NotLeader(None));
        // If they differ, one of the two nodes has not learned of a merge or split yet.
        if Arc::ptr_eq(self.home(&watch.partition), partition) {
            outcome = self.admit_and_run(partition, batch, Some(&watch.watched), now).await;
            if let SubBatchOutcome::Refused(Refusal::NotLeader(_)) = outcome {
                let (node, session) = who;
                let session = ClientId(session).with_default_node(node).0;
                outcome = self.exec_at_leader(partition, batch, &watch.watched, session).await;
            }
        }
        if let SubBatchOutcome::Refused(Refusal::NotLeader(_) | Refusal::Locked | Refusal::Misrouted) = outcome {
            // The other node tries again.
            self.remote_watches.open.lock().insert(who, watch);
        } else {
            watch.watched.forget(self.home(&watch.partition));
        }
        outcome
    }

    fn drop_remote_watch(&self, who: (NodeNo, u64)) {
        if let Some(watch) = self.remote_watches.open.lock().remove(&who) {
            watch.watched.forget(self.home(&watch.partition));
        }
    }

    /// Forgets all watches of connections of `node`, since the link to it is lost, and perhaps their Unwatch with it.
    /// Their EXECs will answer nil.
    pub fn drop_watches_of(&self, node: NodeNo) {
        let mut open = self.remote_watches.open.lock();
        for (_, watch) in open.extract_if(|who, _| who.0 == node) {
            watch.watched.forget(self.home(&watch.partition));
        }
    }
}

/// The same reply to each of `count` commands.
pub fn every_reply(count: u32, line: &str) -> Replies {
    let mut replies = Replies::default();
    let mut bytes = Vec::new();
    for _ in 0..(count as usize).min(limits::BATCH_COMMANDS_MAX) {
        bytes.extend_from_slice(line.as_bytes());
        replies.ends.push(bytes.len() as u32);
    }
    replies.bytes = bytes.into();
    replies
}

/// Answers every command of an encoded batch that this node cannot read with an error. Nothing was done.
pub fn unreadable(count: u32, why: &str) -> SubBatchOutcome {
    let line = format!("-ERR the node that leads the partition cannot read the request: {why}\r\n");
    SubBatchOutcome::Applied(every_reply(count, &line))
}
