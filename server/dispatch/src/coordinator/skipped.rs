//! Completes a sub-batch in which a tentative script has left its slot (decision 0027).
//!
//! ```text
//! partition:                              SET a | EVAL, rolled back | GET a, skipped
//! merge, then in the first partition:     EVAL | GET a
//! or, one after the other:                EVAL as a distributed transaction, GET a
//! ```

use crate::Dispatcher;
use crate::router::delivery::{Delivery, Failure, RoutedBatch};
use crate::serve::every_reply;
use futures::future::BoxFuture;
use larder_base::ids::PartitionId;
use larder_engine::client::session::PortKind;
use larder_engine::exec::encoded_batch::{self, BatchReader};
use larder_keyspace::Scope;
use larder_protocol::{Args, ReplyBuffer};
use larder_replication::partition::Replies;

impl Dispatcher {
    /// Delivers the commands that have an empty reply, and returns the replies to the whole batch.
    pub fn deliver_skipped<'a>(&'a self, routed: &'a RoutedBatch, mut replies: Replies) -> BoxFuture<'a, Replies> {
        Box::pin(async move {
            let Some(first) = replies.first_skipped() else { return replies };
            let rest = match self.deliver_from(routed, first).await {
                Ok(rest) => rest,
                Err(failure) => {
                    let slot = self.routes.key_map().first_slot(routed.partition.id());
                    let mut error = ReplyBuffer::default();
                    self.rejection(failure, slot).write(Args::new(&[], &[]), &mut error);
                    every_reply(routed.batch.count - first as u32, &String::from_utf8_lossy(error.as_slice()))
                }
            };
            replies.replace_from(first, &rest);
            replies
        })
    }

    /// Delivers the commands from position `first` on.
    async fn deliver_from(&self, routed: &RoutedBatch, first: usize) -> Result<Replies, Failure> {
        if routed.port != PortKind::Client || !self.prefers_merge() || self.merge_keys().await.is_err() {
            return Ok(self.transact_each(routed, first).await);
        }
        let mut reader = BatchReader::new(&routed.batch.bytes);
        let start: usize = (0..first).filter_map(|_| Some(reader.next_command().ok()??.bytes)).sum();
        let bytes = encoded_batch::with_scope(&routed.batch.bytes[start..], Scope::All).map_err(|_| Failure::Down)?;
        let rest = self.batch_from_same_client(routed, PartitionId(0), bytes).ok_or(Failure::Down)?;
        // No transaction is pipelined behind a tentative script.
        match self.deliver_independent(&[RoutedBatch { whole: false, ..rest }], self.now()).await.pop() {
            Some(Delivery::Applied(replies)) => Ok(replies),
            Some(Delivery::Failed(failure)) => Err(failure),
            Some(Delivery::Dirty) | None => Err(Failure::Uncertain),
        }
    }
}
