//! EXEC under WATCH after the watched keys got a new leader, or were merged.
//!
//! The replica on which a client watches keys sees every change also as a follower, since it applies the same entries.
//! On EXEC, it asks the new leader to watch the keys too, and catches up to the leader's applied index at that moment.
//! If no key has changed by then, the new leader can do the rest.

use super::WatchedKeys;
use crate::Dispatcher;
use crate::leader_position::LeaderPosition;
use crate::router::local::{EncodedBatch, Submission};
use bytes::BytesMut;
use larder_base::ids::{DatabaseNo, NodeNo, PartitionId};
use larder_base::planted::{Bug, planted};
use larder_cluster::routing::routes::{Forward, ForwardKind};
use larder_commands::transactions::WATCH;
use larder_engine::exec::encoded_batch::{self, CommandOptions};
use larder_protocol::Args;
use larder_replication::partition::{Partition, Refusal, Role, SubBatchOutcome};
use std::sync::Arc;
use std::time::Duration;

/// Poll interval while the local replica catches up.
const POLL_PAUSE: Duration = Duration::from_millis(1);
/// Number of polls after which EXEC is nil.
const POLLS_MAX: u32 = 500;

/// Guard for keys watched at another node during an EXEC. Dropping it ends the watch, also if the client disconnects.
struct RemoteWatchGuard<'a> {
    dispatcher: &'a Dispatcher,
    node: NodeNo,
    partition: PartitionId,
    session: u64,
    /// Whether EXEC has already ended the watch.
    is_over: bool,
}

impl Drop for RemoteWatchGuard<'_> {
    fn drop(&mut self) {
        if !self.is_over {
            self.dispatcher.unwatch_there(self.node, self.partition, self.session);
        }
    }
}

impl Dispatcher {
    /// Runs a transaction whose keys are watched on the local replica, which does not lead. `session` identifies the
    /// client. A refusal may be retried.
    pub async fn exec_at_leader(
        &self,
        partition: &Arc<Partition>,
        batch: &EncodedBatch,
        watched: &WatchedKeys,
        session: u64,
    ) -> SubBatchOutcome {
        let role = partition.role();
        if role == Role::Absent {
            // Without a replica, changes go unnoticed.
            return SubBatchOutcome::Dirty;
        }
        let leader = self.leader_elsewhere(partition, role);
        let refused = SubBatchOutcome::Refused(Refusal::NotLeader(leader));
        let Some(leader) = leader else { return refused };
        let mut there =
            RemoteWatchGuard { dispatcher: self, node: leader, partition: partition.id(), session, is_over: false };
        match self.watch_at(leader, partition, watched, session).await {
            SubBatchOutcome::Applied(replies) => match LeaderPosition::read(&replies) {
                Some(LeaderPosition::At { term, index }) => {
                    if self.is_unchanged(partition, (term, index), watched).await {
                        let kind = ForwardKind::Exec { session };
                        let term_max = u32::try_from(batch.term_max).unwrap_or(u32::MAX);
                        let request = Forward::new(partition.id(), kind, batch.bytes.clone(), batch.count);
                        let sent = Submission::Later(self.routes.forward(leader, Forward { term_max, ..request }));
                        let outcome = sent.outcome().await;
                        there.is_over = matches!(outcome, SubBatchOutcome::Applied(_));
                        return outcome;
                    }
                    SubBatchOutcome::Dirty
                }
                Some(LeaderPosition::Unsettled) => refused,
                None => SubBatchOutcome::Dirty,
            },
            _ => refused,
        }
    }

    /// Asks another node to watch the same keys. The outcome is that of the last request.
    async fn watch_at(
        &self,
        node: NodeNo,
        partition: &Partition,
        watched: &WatchedKeys,
        session: u64,
    ) -> SubBatchOutcome {
        let mut outcome = SubBatchOutcome::Dirty;
        for (database, keys) in watched.by_database() {
            let mut bytes = BytesMut::new();
            let options = CommandOptions { database, ..CommandOptions::default() };
            let (joined, ranges) = arguments(&keys);
            encoded_batch::encode(&mut bytes, &WATCH, options, Args::new(&joined, &ranges));
            let request = Forward::new(partition.id(), ForwardKind::Watch { session }, bytes.freeze(), 1);
            outcome = Submission::Later(self.routes.forward(node, request)).outcome().await;
            if !matches!(outcome, SubBatchOutcome::Applied(_)) {
                break;
            }
        }
        outcome
    }

    /// Waits until the local replica has applied an entry, and returns whether no watched key has changed until then.
    async fn is_unchanged(&self, partition: &Partition, (term, index): (u64, u64), watched: &WatchedKeys) -> bool {
        for _ in 0..POLLS_MAX {
            // Another generation of the group restarts its numbering, and may have the same numbers; but not with the
            // same leader in the same term.
            let caught_up = partition.read_or_summary(
                |state| state.term == term && state.applied().is_some_and(|id| id.index >= index),
                |_| false,
            );
            if caught_up || planted(Bug::WatchesDoNotFollow) {
                return !watched.is_dirty(&partition.locked().await, self.now().wall());
            }
            (self.env.sleep)(POLL_PAUSE).await;
        }
        false
    }
}

/// Encodes a WATCH of `keys`: its bytes, and the range of each argument.
fn arguments(keys: &[&[u8]]) -> (Vec<u8>, Vec<(u32, u32)>) {
    let (mut bytes, mut ranges) = (Vec::new(), Vec::with_capacity(keys.len() + 1));
    for argument in std::iter::once(WATCH.name.as_bytes()).chain(keys.iter().copied()) {
        let start = bytes.len() as u32;
        bytes.extend_from_slice(argument);
        ranges.push((start, bytes.len() as u32));
    }
    (bytes, ranges)
}

impl WatchedKeys {
    /// The keys of each database.
    fn by_database(&self) -> Vec<(DatabaseNo, Vec<&[u8]>)> {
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
