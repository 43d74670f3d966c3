//! Wrong ways to deliver a sub-batch, which the simulation has to find.

use super::Router;
use crate::batch::{Delivery, EncodedBatch, Failure, RoutedBatch};
use crate::replies::replies_of;
use bytes::BytesMut;
use futures::future::BoxFuture;
use larder_engine::exec::encoded_batch::{self, BatchReader};
use std::sync::Arc;

impl Router {
    /// Sends the commands of an encoded batch one by one, as planted bugs do: [`Bug::ExecInParts`], and from last to
    /// first [`Bug::ReroutedOvertakes`].
    pub fn deliver_one_by_one<'a>(&'a self, routed: &'a RoutedBatch, backwards: bool) -> BoxFuture<'a, Delivery> {
        Box::pin(async move {
            let (mut batches, mut replies) = (Vec::new(), Vec::new());
            let mut reader = BatchReader::new(&routed.batch.bytes);
            while let Ok(Some(command)) = reader.next_command() {
                let mut bytes = BytesMut::new();
                encoded_batch::encode(&mut bytes, command.spec, command.options, command.args);
                batches.extend(EncodedBatch::inspect(bytes.freeze(), routed.partition.seed()));
            }
            if backwards {
                batches.reverse();
            }
            for batch in batches {
                let routed =
                    RoutedBatch { partition: Arc::clone(&routed.partition), batch, port: routed.port, whole: true };
                match self.deliver(&routed, self.now()).await {
                    Delivery::Applied(one) => replies.push(one),
                    _ => return Delivery::Failed(Failure::Uncertain),
                }
            }
            if backwards {
                replies.reverse();
            }
            Delivery::Applied(replies_of(replies.iter().map(|one| one.get(0))))
        })
    }

    /// Sends an encoded batch, but answers its leading reads from the state before it, as [`Bug::ReadsGoAhead`] does.
    pub async fn deliver_reads_first(&self, routed: &RoutedBatch) -> Delivery {
        let (mut bytes, mut reader) = (BytesMut::new(), BatchReader::new(&routed.batch.bytes));
        while let Ok(Some(command)) = reader.next_command()
            && command.spec.handler.data().is_some_and(|(_, writes)| !writes)
        {
            encoded_batch::encode(&mut bytes, command.spec, command.options, command.args);
        }
        let Ok(batch) = EncodedBatch::inspect(bytes.freeze(), routed.partition.seed()) else {
            return Delivery::Failed(Failure::Uncertain);
        };
        if batch.count == 0 || batch.count == routed.batch.count {
            return self.deliver(routed, self.now()).await;
        }
        let reads = RoutedBatch { partition: Arc::clone(&routed.partition), batch, port: routed.port, whole: true };
        let reads = match self.deliver(&reads, self.now()).await {
            Delivery::Applied(reads) => reads,
            settled => return settled,
        };
        let settled = self.deliver(routed, self.now()).await;
        let Delivery::Applied(replies) = &settled else { return settled };
        Delivery::Applied(replies_of(
            (0..replies.len()).map(|at| if at < reads.len() { reads.get(at) } else { replies.get(at) }),
        ))
    }
}
