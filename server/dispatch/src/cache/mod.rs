//! Runs the CACHE commands in steps (`commands::cache::steps`), from the client's node.

mod flush;
pub mod invalidation;
pub mod lookup;

pub use invalidation::StepFailure;
pub use lookup::Answer;

use crate::batch::{Delivery, EncodedBatch, Failure, RoutedBatch};
use crate::coordinator::Coordinator;
use crate::placement::KeyPlacement;
use crate::router::Router;
use crate::waits::Waits;
use bytes::BytesMut;
use larder_base::ids::{ClientId, PartitionId};
use larder_engine::client::PortKind;
use larder_engine::exec::encoded_batch::CommandOptions;
use larder_replication::partition::Replies;
use std::sync::Arc;

/// The connection on whose behalf steps run.
#[derive(Clone, Copy)]
pub struct Sender {
    pub options: CommandOptions,
    pub client: ClientId,
}

/// Runs the steps of CACHE commands.
pub struct CacheSteps {
    pub(crate) router: Arc<Router>,
    pub(crate) coordinator: Arc<Coordinator>,
    pub(crate) placement: Arc<KeyPlacement>,
    pub(crate) waits: Arc<Waits>,
}

impl CacheSteps {
    /// Sends encoded steps to their partitions, concurrently.
    async fn run_steps(&self, sender: Sender, steps: Vec<(PartitionId, BytesMut)>) -> Vec<Result<Replies, Failure>> {
        let route = |(id, bytes): (PartitionId, BytesMut)| {
            let partition = Arc::clone(self.router.partition(id));
            let batch = EncodedBatch::inspect(bytes.freeze(), partition.seed()).expect("it was encoded here");
            RoutedBatch {
                partition,
                batch: EncodedBatch { client: sender.client, ..batch },
                port: PortKind::Client,
                whole: false,
            }
        };
        let routed: Vec<RoutedBatch> = steps.into_iter().map(route).collect();
        let result = |delivery| match delivery {
            Delivery::Applied(replies) => Ok(replies),
            Delivery::Dirty => Err(Failure::Uncertain),
            Delivery::Failed(failure) => Err(failure),
        };
        self.coordinator.deliver_all(&routed, self.router.now()).await.into_iter().map(result).collect()
    }
}
