//! EXEC under WATCH after the watched keys got a new leader, or after a change to single-partition mode.
//!
//! The replica on which a client watches keys sees every change also as a follower, since it applies the same entries.
//! On EXEC, it asks the new leader to watch the keys too, and catches up to the leader's applied index at that moment.
//! If no key has changed by then, the new leader can do the rest.

use super::Watches;
use crate::batch::EncodedBatch;
use crate::leader_position::LeaderPosition;
use crate::watched_keys::WatchedKeys;
use bytes::BytesMut;
use larder_base::ids::{NodeNo, PartitionId};
use larder_base::planted::{Bug, planted};
use larder_cluster::routing::routes::{Forward, ForwardKind};
use larder_commands::transactions::WATCH;
use larder_engine::exec::encoded_batch::{self, CommandOptions};
use larder_keyspace::Scope;
use larder_replication::partition::{Partition, Refusal, Role, SubBatchOutcome};
use std::sync::Arc;
use std::time::Duration;

/// Poll interval while the local replica catches up.
const POLL_PAUSE: Duration = Duration::from_millis(1);
/// Number of polls after which EXEC is nil.
const POLLS_MAX: u32 = 500;

/// Guard for keys watched at another node during an EXEC. Dropping it ends the watch, also if the client disconnects.
struct RemoteWatchGuard<'a> {
    watches: &'a Watches,
    node: NodeNo,
    partition: PartitionId,
    session: u64,
    /// Whether EXEC has already ended the watch.
    is_over: bool,
}

impl Drop for RemoteWatchGuard<'_> {
    fn drop(&mut self) {
        if !self.is_over {
            self.watches.unwatch_there(self.node, self.partition, self.session);
        }
    }
}

impl Watches {
    /// Runs a transaction whose keys are watched on the local replica, which does not lead. `session` identifies the
    /// client. A refusal may be retried.
    pub(crate) async fn exec_at_leader(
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
        let leader = self.router.routes.leader_elsewhere(partition, role);
        let refused = SubBatchOutcome::Refused(Refusal::NotLeader(leader));
        let Some(leader) = leader else { return refused };
        let mut there =
            RemoteWatchGuard { watches: self, node: leader, partition: partition.id(), session, is_over: false };
        match self.watch_at(leader, partition, watched, session).await {
            SubBatchOutcome::Applied(replies) => match LeaderPosition::read(&replies) {
                Some(LeaderPosition::At { term, index }) => {
                    if self.is_unchanged(partition, term, index, watched, batch.scope()).await {
                        let kind = ForwardKind::Exec { session };
                        let term_max = u32::try_from(batch.term_max).unwrap_or(u32::MAX);
                        let request = Forward::new(partition.id(), kind, batch.bytes.clone(), batch.count);
                        let outcome = self.router.routes.forward(leader, Forward { term_max, ..request }).await;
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
            encoded_batch::encode_words(&mut bytes, &WATCH, options, keys);
            let request = Forward::new(partition.id(), ForwardKind::Watch { session }, bytes.freeze(), 1);
            outcome = self.router.routes.forward(node, request).await;
            if !matches!(outcome, SubBatchOutcome::Applied(_)) {
                break;
            }
        }
        outcome
    }

    /// Waits until the local replica has applied an entry, and returns whether no watched key has changed until then.
    async fn is_unchanged(
        &self,
        partition: &Partition,
        term: u64,
        index: u64,
        watched: &WatchedKeys,
        scope: Scope,
    ) -> bool {
        for _ in 0..POLLS_MAX {
            // Another generation of the group restarts its numbering, and may have the same numbers; but not with the
            // same leader in the same term.
            let caught_up = partition.read_or_summary(
                |state| state.term == term && state.applied().is_some_and(|id| id.index >= index),
                |_| false,
            );
            if caught_up || planted(Bug::WatchesDoNotFollow) {
                return !watched.is_dirty(&partition.locked().await, scope, self.router.now().wall());
            }
            (self.router.env.sleep)(POLL_PAUSE).await;
        }
        false
    }
}
