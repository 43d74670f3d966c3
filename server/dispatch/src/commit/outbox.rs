//! Sends the APPLY steps of several transactions to a partition as one sub-batch.
//!
//! Transactions that commit in one log entry are answered together. Their steps wait only until the tasks that are
//! ready have run, so there is no timer.

use super::Resolver;
use crate::batch::no_keys;
use bytes::BytesMut;
use futures::FutureExt;
use futures::future::BoxFuture;
use larder_base::ids::{ClientId, PartitionId};
use larder_engine::exec::encoded_batch;
use larder_engine::internal::transaction::APPLY;
use larder_keyspace::transactions::{Decision, TransactionId};
use larder_replication::partition::Role;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// An outbox is flushed as soon as it holds this many bytes.
const BYTES_MAX: usize = 4096;

/// A committed transaction, and the number of participants that have not confirmed its APPLY.
struct Committed {
    id: TransactionId,
    commit_partition: PartitionId,
    unconfirmed: AtomicUsize,
}

#[derive(Default)]
pub(crate) struct Outbox {
    steps: BytesMut,
    transactions: Vec<Arc<Committed>>,
}

impl Resolver {
    /// Has the participants apply a transaction in the background. Once all have, its decision may be forgotten.
    pub(crate) fn apply_soon(self: &Arc<Self>, id: TransactionId, commit_partition: PartitionId, decision: Decision) {
        if decision.is_empty() {
            return self.applied[commit_partition.index()].lock().push(id);
        }
        let committed = Arc::new(Committed { id, commit_partition, unconfirmed: decision.len().into() });
        for (partition, program) in decision {
            let mut outbox = self.outboxes[partition.index()].lock();
            encoded_batch::encode_words(&mut outbox.steps, &APPLY, no_keys(), [&id.to_bytes()[..], &program]);
            outbox.transactions.push(Arc::clone(&committed));
            let (is_first, is_full) = (outbox.transactions.len() == 1, outbox.steps.len() >= BYTES_MAX);
            drop(outbox);
            if is_full || is_first && self.router.partition(partition).role() == Role::Solo {
                self.flush_outbox(partition);
            } else if is_first {
                let this = Arc::clone(self);
                (self.router.env.spawn)(Box::pin(async move {
                    if let Some(confirming) = this.send_outbox(partition) {
                        confirming.await;
                    }
                }));
            }
        }
    }

    /// Sends the waiting steps, ahead of what this task sends next.
    pub(crate) fn flush_outbox(self: &Arc<Self>, partition: PartitionId) {
        if let Some(confirming) = self.send_outbox(partition) {
            self.router.detach(confirming);
        }
    }

    fn send_outbox(self: &Arc<Self>, partition: PartitionId) -> Option<BoxFuture<'static, ()>> {
        let Outbox { steps, transactions } = std::mem::take(&mut *self.outboxes[partition.index()].lock());
        if transactions.is_empty() {
            return None;
        }
        let this = Arc::clone(self);
        let confirming =
            self.router.insist(vec![self.router.step(partition, steps, ClientId::NONE)]).map(move |replies| {
                for committed in transactions.iter().filter(|_| replies.iter().all(Option::is_some)) {
                    if committed.unconfirmed.fetch_sub(1, Relaxed) == 1 {
                        this.applied[committed.commit_partition.index()].lock().push(committed.id);
                    }
                }
            });
        Some(confirming.boxed())
    }
}
