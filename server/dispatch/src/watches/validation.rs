//! WATCH in a distributed transaction: the watched keys are locked, and then checked where they are watched.

use super::Watches;
use crate::commit::AbortReason;
use crate::watched_keys::{Watch, WatchLocation};
use futures::future::join_all;
use larder_cluster::routing::routes::ForwardKind;
use larder_keyspace::WatchToken;
use larder_keyspace::transactions::TransactionId;
use larder_replication::partition::{Partition, Replies, Role, SubBatchOutcome};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How often, and at which interval, a follower checks whether it has caught up with a lock.
const POLLS_MAX: u32 = 500;
const POLL_PAUSE: Duration = Duration::from_millis(1);
/// Timeout for asking a former leader, which has probably failed. A live one learns of the lock within a heartbeat.
const DEPOSED_TIMEOUT: Duration = Duration::from_millis(150);

impl Watches {
    /// Checks that the watched keys, which the transaction `id` has locked, are unchanged. Locking removes the expired
    /// ones, which counts as a change. The watches stay, for the next attempt.
    pub(crate) async fn check_watches(&self, watches: &[Watch], id: TransactionId) -> Result<(), AbortReason> {
        let checks = watches.iter().map(|watch| async move {
            let here = match &watch.location {
                WatchLocation::Local(watched) => Some(watched),
                WatchLocation::Remote(node, along) => {
                    let question = ForwardKind::CheckWatch { session: watch.session, id };
                    let leads = self.router.routes.leader(watch.partition) == Some(*node);
                    let probe = self.router.liveness.probe(*node, watch.partition, question);
                    let answer = if leads {
                        probe.await
                    } else {
                        self.router.env.timeout(DEPOSED_TIMEOUT, probe).await.flatten()
                    };
                    match answer {
                        Some(outcome @ (SubBatchOutcome::Applied(_) | SubBatchOutcome::Dirty)) => return outcome,
                        // A leader that is only slow must not make EXEC fail.
                        None if along.is_none() && leads => {
                            return SubBatchOutcome::Uncertain;
                        }
                        _ => along.as_ref(),
                    }
                }
                WatchLocation::Lost => None,
            };
            let Some(watched) = here else { return SubBatchOutcome::Dirty };
            self.check_watch(self.router.partition(watch.partition), &watched.token, id).await
        });
        join_all(checks).await.into_iter().zip(watches).try_for_each(|(outcome, watch)| match outcome {
            SubBatchOutcome::Applied(_) => Ok(()),
            SubBatchOutcome::Dirty => Err(AbortReason::Dirty),
            _ => Err(AbortReason::HeldUp(watch.partition)),
        })
    }

    /// Checks a token of the local replica once that has applied the lock, and so every earlier change.
    pub(crate) async fn check_watch(
        &self,
        partition: &Partition,
        token: &WatchToken,
        id: TransactionId,
    ) -> SubBatchOutcome {
        for _ in 0..POLLS_MAX {
            {
                let state = partition.locked().await;
                if token.load(Ordering::Acquire) || state.role == Role::Absent {
                    break;
                }
                if state.keyspace.transactions().lock_of(id).is_some() {
                    return SubBatchOutcome::Applied(Replies::default());
                }
            }
            (self.router.env.sleep)(POLL_PAUSE).await;
        }
        SubBatchOutcome::Dirty
    }
}
