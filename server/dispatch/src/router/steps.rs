//! Steps: internal commands for a given partition, which are never rerouted.

use super::Router;
use crate::batch::{Delivery, EncodedBatch, Failure, RoutedBatch, no_keys, own_keys};
use bytes::{Bytes, BytesMut};
use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use larder_base::ids::{ClientId, DatabaseNo, PartitionId};
use larder_engine::CommandSpec;
use larder_engine::client::PortKind;
use larder_engine::exec::encoded_batch;
use larder_engine::internal::transaction::reads::AGE;
use larder_engine::spec::table;
use larder_replication::partition::{Replies, Role};
use std::sync::Arc;

/// How often an idempotent step is sent before it is left to recovery.
const TRIES_MAX: usize = 3;

impl Router {
    /// Addresses steps of a transaction to a partition. After a change of mode they are refused, not rerouted.
    pub fn step(&self, id: PartitionId, bytes: BytesMut, client: ClientId) -> RoutedBatch {
        let partition = Arc::clone(self.partition(id));
        let batch = EncodedBatch::inspect(bytes.freeze(), partition.seed()).expect("it was encoded here");
        RoutedBatch {
            partition,
            batch: EncodedBatch { client, keyed: false, ..batch },
            port: PortKind::Client,
            whole: true,
        }
    }

    /// A command that a partition executes wherever its keys are.
    pub(crate) fn keyless_step(
        &self,
        partition: PartitionId,
        spec: &CommandSpec,
        words: &[&[u8]],
        client: ClientId,
    ) -> RoutedBatch {
        let mut bytes = BytesMut::new();
        encoded_batch::encode_words(&mut bytes, spec, no_keys(), words.iter().copied());
        self.step(partition, bytes, client)
    }

    /// Sends idempotent steps at once, ahead of what this task sends next. The future repeats those whose outcome is
    /// unknown, and yields the replies of each that has succeeded.
    pub(crate) fn insist(self: &Arc<Self>, steps: Vec<RoutedBatch>) -> BoxFuture<'static, Vec<Option<Replies>>> {
        let (now, this) = (self.now(), Arc::clone(self));
        let sent: Vec<_> = steps.iter().map(|step| self.send(step, None, now)).collect();
        Box::pin(async move {
            let this = &this;
            let all = join_all(steps.iter().zip(sent).map(|(step, sent)| async move {
                let mut delivery = this.await_delivery(step, sent, now).await;
                for _ in 1..TRIES_MAX {
                    if matches!(delivery, Delivery::Failed(Failure::Uncertain)) {
                        delivery = this.deliver(step, this.now()).await;
                    }
                }
                match delivery {
                    Delivery::Applied(replies) if !replies.bytes.starts_with(b"-") => Some(replies),
                    _ => None,
                }
            }));
            let all = all.await;
            this.until_solo_logged(&steps).await;
            all
        })
    }

    /// Lets a task finish in the background, unless it is done at once.
    pub fn detach(&self, mut task: BoxFuture<'static, ()>) {
        if (&mut task).now_or_never().is_none() {
            (self.env.spawn)(task);
        }
    }

    /// A solo partition executes a step before it is in the write-ahead log. Other nodes must not act on it earlier.
    pub(crate) async fn until_solo_logged(&self, steps: &[RoutedBatch]) {
        let is_solo = |step: &RoutedBatch| step.partition.role() == Role::Solo;
        if self.routes.has_wal() && steps.iter().any(is_solo) && self.routes.topology().nodes.len() > 1 {
            self.routes.until_logged(true).await;
        }
    }

    /// Waits, without taking a lock, until partitions have leaders and have released their present locks on `keys`, or
    /// on any key. An attempt that needs whole partitions begins with this, so that it does not hold the healthy ones
    /// while it waits for another.
    pub(crate) async fn until_free(&self, partitions: &[PartitionId], keys: Option<&[Bytes]>) -> Result<(), Failure> {
        let all = || partitions.iter().map(|id| self.partition(*id));
        if all().any(|it| it.extent().is_in_transit()) && !all().any(|it| it.availability.is_down()) {
            self.complete_merge_or_split().await;
        }
        let (mut read, spec) = (BytesMut::new(), if keys.is_some() { &AGE } else { table::by_name("dbsize") });
        let words = keys.unwrap_or_default().iter().map(|key| &key[..]);
        encoded_batch::encode_words(&mut read, spec, own_keys(DatabaseNo::FIRST), words);
        let reads: Vec<_> = partitions.iter().map(|id| self.step(*id, read.clone(), ClientId::NONE)).collect();
        self.deliver_all(&reads, self.now()).await.into_iter().try_for_each(|delivery| match delivery {
            Delivery::Failed(failure @ (Failure::Down | Failure::Locked)) => Err(failure),
            _ => Ok(()),
        })
    }
}
