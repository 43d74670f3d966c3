//! Blocking commands (BLPOP and others) on the connection's side: the connection parks, and resumes when the wait ends.

use super::ClientExecutor;
use super::gates::Candidate;
use bytes::BytesMut;
use futures::FutureExt;
use futures::future::BoxFuture;
use larder_dispatch::batch::Delivery;
use larder_dispatch::rejection::Rejection;
use larder_dispatch::waits::{Wait, WaitResult};
use larder_engine::client::{Client, Unblock};
use larder_engine::exec::encoded_batch;
use larder_engine::spec::blocking::is_null;
use larder_engine::spec::lookup::CommandEntry;
use larder_keyspace::key_map::Place;
use larder_protocol::{Args, ReplyBuffer, Slot};
use larder_replication::partition::BlockedCommand;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The event that a parked connection waits for.
///
/// The futures are in mutexes only because a `ClientExecutor` is borrowed across awaits and therefore has to be `Sync`.
/// The mutexes are never contended.
pub(super) enum Parked {
    /// The reply of a blocking command.
    Command { wait: Mutex<BoxFuture<'static, WaitResult>>, slot: Slot, mark: BlockedGuard },
    /// The end of CLIENT PAUSE, before a command that has not begun.
    Pause { over: Mutex<BoxFuture<'static, ()>>, mark: BlockedGuard },
}

/// Marks a client as blocked until it is dropped.
pub(super) struct BlockedGuard(Arc<Client>);

impl BlockedGuard {
    fn new(client: &Arc<Client>) -> Self {
        client.set_blocked(true);
        Self(Arc::clone(client))
    }

    pub fn paused(client: &Arc<Client>) -> Self {
        client.set_paused();
        Self(Arc::clone(client))
    }
}

impl Drop for BlockedGuard {
    fn drop(&mut self) {
        self.0.set_blocked(false);
    }
}

impl ClientExecutor {
    /// Tries a blocking command, and parks it if it has to wait. Everything before it in the batch is answered.
    pub(super) fn begin_wait(
        &mut self,
        candidate: &Candidate<'_>,
        place: Place,
        out: &mut ReplyBuffer,
    ) -> Result<(), Rejection> {
        self.runner.read_clocks();
        let mut bytes = BytesMut::new();
        encoded_batch::encode(&mut bytes, candidate.entry.spec, self.runner.options(), candidate.args);
        let batch = bytes.freeze();
        let Ok(Some(wanted)) = BlockedCommand::read(batch.clone()) else { return Err(Rejection::Malformed) };
        let dispatcher = Arc::clone(&self.runner.dispatcher);
        let deadline_ns = dispatcher.router.deadline_ns(wanted.wait());
        let (partition, client) = (dispatcher.partition(place.partition), &self.runner.session.client);
        let wait = Wait { partition: Arc::clone(partition), wanted, deadline_ns, client: Arc::clone(client) };
        if candidate.entry.is_write() {
            self.runner.written.mark(partition.id());
        }
        if candidate.spans {
            self.runner.mark_written(candidate.entry, candidate.args);
        }
        let spans = candidate.spans;
        let wait = async move { dispatcher.waits.wait_anywhere(wait, spans).await };
        self.park(Box::pin(wait), place.slot, out)?;
        if self.parked.is_some() {
            self.runner.session.client.set_waits_for(Some(batch));
        }
        Ok(())
    }

    /// Parks a wait, or appends its reply if it is over already.
    pub(super) fn park(
        &mut self,
        mut wait: BoxFuture<'static, WaitResult>,
        slot: Slot,
        out: &mut ReplyBuffer,
    ) -> Result<(), Rejection> {
        match (&mut wait).now_or_never() {
            Some(waited) => self.end_wait(waited, slot, out),
            None => {
                self.runner.recorder.stop();
                let mark = BlockedGuard::new(&self.runner.session.client);
                self.parked = Some(Parked::Command { wait: Mutex::new(wait), slot, mark });
                Ok(())
            }
        }
    }

    /// Waits for the parked command and appends its reply, or waits until CLIENT PAUSE is over. If this is dropped
    /// before, the command gives up its place in the queue.
    pub async fn finish_wait(&mut self, out: &mut ReplyBuffer) {
        let (waited, slot) = match self.parked.take() {
            None => return,
            Some(Parked::Pause { over, mark }) => {
                over.into_inner().await;
                drop(mark);
                return;
            }
            Some(Parked::Command { wait, slot, mark }) => {
                let waited = wait.into_inner().await;
                drop(mark);
                self.runner.session.client.set_waits_for(None);
                (waited, slot)
            }
        };
        self.resume();
        out.set_version(self.runner.session.version);
        let mark = out.len();
        if let Err(rejection) = self.end_wait(waited, slot, out) {
            rejection.write(Args::new(&[], &[]), out);
        }
        self.answered_late(mark, out);
        self.end_command(mark, out);
        self.runner.session.client.last_active_boot_ms.store(self.runner.cached.now.boot_ms(), Ordering::Relaxed);
    }

    /// Appends the reply of a wait that is over.
    pub(super) fn end_wait(
        &mut self,
        (delivered, why): WaitResult,
        slot: Slot,
        out: &mut ReplyBuffer,
    ) -> Result<(), Rejection> {
        self.has_failed_write |= delivered.is_outage() && self.last.is_some_and(CommandEntry::is_write);
        match delivered {
            Delivery::Applied(replies) => match why {
                Some(Unblock::Error) if is_null(replies.get(0)) => Err(Rejection::Unblocked),
                Some(Unblock::Denied) if is_null(replies.get(0)) => Err(Rejection::DeniedNow),
                Some(Unblock::ReadOnly) if is_null(replies.get(0)) => Err(Rejection::ReadOnly),
                // The node is shutting down. The connection closes without a reply, as in Redis, and the client
                // reconnects. It would take the reply to a later command for this one's.
                Some(Unblock::Forced) if is_null(replies.get(0)) => {
                    self.closing = true;
                    Ok(())
                }
                _ => {
                    out.raw(replies.get(0));
                    Ok(())
                }
            },
            Delivery::Dirty => Err(Rejection::Uncertain),
            Delivery::Failed(failure) => Err(self.runner.dispatcher.router.rejection(failure, slot)),
        }
    }
}
