//! Watches keys for the connections of other nodes, and runs their transactions.

use super::{EXPIRY_PAUSES_MAX, WatchCommand, WatchRefusal, Watches};
use crate::batch::{EncodedBatch, RemoteSession};
use crate::clock::ClockReading;
use crate::leader_position::LeaderPosition;
use crate::replies::unreadable;
use crate::watched_keys::WatchedKeys;
use larder_base::ids::{ClientId, NodeNo};
use larder_base::limits;
use larder_engine::exec::encoded_batch::BatchReader;
use larder_keyspace::WatchToken;
use larder_keyspace::transactions::TransactionId;
use larder_replication::partition::{Partition, Refusal, Role, SubBatchOutcome};
use std::sync::Arc;

pub(super) struct RemoteWatch {
    partition: Arc<Partition>,
    watched: WatchedKeys,
}

impl Watches {
    /// Serves a WATCH. One that `extends` a watch is refused if that is gone.
    pub(crate) async fn serve_watch(
        &self,
        partition: &Arc<Partition>,
        who: RemoteSession,
        extends: bool,
        batch: &EncodedBatch,
    ) -> SubBatchOutcome {
        let mut reader = BatchReader::new(&batch.bytes);
        let Ok(Some(command)) = reader.next_command() else { return unreadable(batch.count, "nothing to watch") };
        let (command, mut pauses) = (WatchCommand { partition, options: command.options, args: command.args }, 0);
        loop {
            let waited = match self.try_serve_watch(command, who, extends, pauses >= EXPIRY_PAUSES_MAX) {
                Ok(token) => {
                    let position = LeaderPosition::of(partition);
                    self.settle_watch(partition, &token).await;
                    return SubBatchOutcome::Applied(position.reply());
                }
                Err(why) => self.wait_out(why, command, &mut pauses).await,
            };
            match waited {
                Ok(()) => {}
                Err(Role::Follower(leader)) => return SubBatchOutcome::Refused(Refusal::NotLeader(leader)),
                Err(_) => return SubBatchOutcome::Refused(Refusal::NoReplica),
            }
        }
    }

    fn try_serve_watch(
        &self,
        command: WatchCommand<'_>,
        who: RemoteSession,
        extends: bool,
        even_if_expired: bool,
    ) -> Result<WatchToken, WatchRefusal> {
        let (mut open, partition) = (self.remote.lock(), command.partition);
        let mut watched = match open.remove(&who) {
            Some(before) if Arc::ptr_eq(&before.partition, partition) => Some(before.watched),
            Some(elsewhere) => {
                elsewhere.watched.forget(self.router.home(&elsewhere.partition));
                None
            }
            None => None,
        };
        if watched.is_none() && (extends || open.len() >= limits::REMOTE_WATCHES_MAX) {
            return Err(WatchRefusal::Role(Role::Absent));
        }
        let result = self.watch_here(command, &mut watched, even_if_expired);
        match (watched, &result) {
            // The connection then drops all its watches without sending an Unwatch.
            (Some(watched), Err(WatchRefusal::Role(_))) => watched.forget(partition),
            (Some(watched), _) => _ = open.insert(who, RemoteWatch { partition: Arc::clone(partition), watched }),
            (None, _) => {}
        }
        result
    }

    /// Checks a watch once the transaction `id` has locked its keys.
    pub(crate) async fn serve_check(&self, who: RemoteSession, id: TransactionId) -> SubBatchOutcome {
        let watch = self.remote.lock().get(&who).map(|it| (Arc::clone(&it.partition), Arc::clone(&it.watched.token)));
        let Some((partition, token)) = watch else { return SubBatchOutcome::Refused(Refusal::NoReplica) };
        self.check_watch(&partition, &token, id).await
    }

    pub(crate) async fn serve_exec(
        &self,
        partition: &Arc<Partition>,
        who: RemoteSession,
        batch: &EncodedBatch,
        now: ClockReading,
    ) -> SubBatchOutcome {
        // The watch is unknown if the link was lost since WATCH, or the node that it was made at was restarted: EXEC
        // answers nil.
        let Some(watch) = self.remote.lock().remove(&who) else { return SubBatchOutcome::Dirty };
        let mut outcome = SubBatchOutcome::Refused(Refusal::NotLeader(None));
        // If the partitions differ, one of the two nodes has not learned of a change of mode yet.
        if Arc::ptr_eq(self.router.home(&watch.partition), partition) {
            outcome = self.router.admit_and_run(partition, batch, Some(&watch.watched), now).await;
            if let SubBatchOutcome::Refused(Refusal::NotLeader(_)) = outcome {
                let session = ClientId(who.number).with_default_node(who.node).0;
                outcome = self.exec_at_leader(partition, batch, &watch.watched, session).await;
            }
        }
        if let SubBatchOutcome::Refused(Refusal::NotLeader(_) | Refusal::Locked | Refusal::Misrouted) = outcome {
            // The other node tries again.
            self.remote.lock().insert(who, watch);
        } else {
            watch.watched.forget(self.router.home(&watch.partition));
        }
        outcome
    }

    pub(crate) fn drop_remote_watch(&self, who: RemoteSession) {
        if let Some(watch) = self.remote.lock().remove(&who) {
            watch.watched.forget(self.router.home(&watch.partition));
        }
    }

    /// Forgets all watches of connections of `node`, since the link to it is lost, and perhaps their Unwatch with it.
    /// Their EXECs will answer nil.
    pub fn drop_watches_of(&self, node: NodeNo) {
        let mut open = self.remote.lock();
        for (_, watch) in open.extract_if(|who, _| who.node == node) {
            watch.watched.forget(self.router.home(&watch.partition));
        }
    }
}
