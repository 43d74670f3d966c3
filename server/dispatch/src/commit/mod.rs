//! The commit protocol of distributed transactions (decision 0039): attempts, and what follows their decisions.

pub(crate) mod attempt;
pub(crate) mod outbox;
pub(crate) mod recovery;

use crate::batch::{Failure, RoutedBatch, no_keys};
use crate::router::Router;
use bytes::{Bytes, BytesMut};
use futures::FutureExt;
use futures::future::BoxFuture;
use larder_base::byte_reader::ByteReader;
use larder_base::ids::{ClientId, PartitionId};
use larder_engine::exec::encoded_batch::{self, CommandOptions};
use larder_engine::internal::transaction::reads::string_of;
use larder_engine::internal::transaction::{ABORT, ABORTED, APPLY, FORGET, FORGOTTEN, RELEASED, RESOLVE};
use larder_keyspace::transactions::{self, Decision, TransactionId};
use larder_replication::partition::Replies;
use outbox::Outbox;
use parking_lot::Mutex;
use std::sync::Arc;

/// The capacity for a sub-batch of steps on a few short keys.
pub(crate) const STEP_BYTES: usize = 256;

/// Why an attempt has ended without committing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AbortReason {
    /// A key of this partition is locked.
    Conflict(PartitionId),
    /// This partition has no leader, or a lock there is not being released.
    HeldUp(PartitionId),
    /// The attempt was presumed abandoned, a key has expired under its locks, or keys have moved.
    Aborted,
    /// A PREPARE has taken so long that the attempt has released its locks.
    Overdue,
    /// The transaction must restart with more locks.
    Restart,
    /// A key that was read without a lock has changed.
    Outdated,
    /// A watched key has changed.
    Dirty,
    /// A script keeps a partition busy.
    Busy,
    Failed(Failure),
}

/// The fate of a transaction, according to its commit partition.
pub(crate) enum Fate {
    Committed(Decision),
    Aborted,
    /// The decision was dropped. If the transaction committed, every participant has applied it.
    Forgotten,
}

/// What the participants have done with an APPLY.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Applied {
    /// Every participant still held its lock, and has applied the transaction.
    Now,
    /// A participant had already released its lock.
    OrReleased,
    /// A participant has not answered.
    NotEverywhere,
}

/// Finishes decided transactions: participants apply or abort them, and commit partitions drop their decisions.
pub(crate) struct Resolver {
    router: Arc<Router>,
    /// For each partition, the decisions that all participants have applied.
    applied: Vec<Mutex<Vec<TransactionId>>>,
    /// For each partition, the APPLY steps that are about to be sent.
    outboxes: Vec<Mutex<Outbox>>,
}

impl Resolver {
    pub fn new(router: &Arc<Router>) -> Self {
        let partitions = router.routes.partitions();
        Self { router: Arc::clone(router), applied: partitions.side_table(), outboxes: partitions.side_table() }
    }

    pub(crate) fn abort_step(&self, partition: PartitionId, id: TransactionId) -> RoutedBatch {
        self.router.keyless_step(partition, &ABORT, &[&id.to_bytes()], ClientId::NONE)
    }

    pub(crate) fn forget_step(
        &self,
        partition: PartitionId,
        ids: &[TransactionId],
        coordinator_knows: bool,
    ) -> RoutedBatch {
        let mut bytes = BytesMut::new();
        encode_forget(&mut bytes, no_keys(), ids, coordinator_knows);
        self.router.step(partition, bytes, ClientId::NONE)
    }

    /// Sends APPLY to the participants.
    pub(crate) fn apply_everywhere(
        &self,
        id: TransactionId,
        decision: Decision,
        client: ClientId,
    ) -> BoxFuture<'static, Applied> {
        let step = |(partition, program): (_, Bytes)| {
            self.router.keyless_step(partition, &APPLY, &[&id.to_bytes(), &program], client)
        };
        let applying = self.router.insist(decision.into_iter().map(step).collect());
        let judge = |replies: &Option<Replies>| match replies {
            Some(replies) if replies.get(0) == RELEASED => Applied::OrReleased,
            Some(_) => Applied::Now,
            None => Applied::NotEverywhere,
        };
        applying.map(move |all| all.iter().map(judge).max().unwrap_or(Applied::Now)).boxed()
    }

    /// Asks the commit partition for the fate of a transaction, which is aborted if it is still open.
    pub async fn resolve(&self, commit_partition: PartitionId, id: TransactionId) -> Option<Fate> {
        let step = self.router.keyless_step(commit_partition, &RESOLVE, &[&id.to_bytes()], ClientId::NONE);
        match self.router.insist(vec![step]).await.pop()??.get(0) {
            ABORTED => Some(Fate::Aborted),
            FORGOTTEN => Some(Fate::Forgotten),
            reply => transactions::read_decision(&mut ByteReader::new(string_of(reply)?)).map(Fate::Committed),
        }
    }
}

fn encode_forget(out: &mut BytesMut, options: CommandOptions, ids: &[TransactionId], coordinator_knows: bool) {
    let ids: Vec<_> = ids.iter().map(|id| id.to_bytes()).collect();
    let knows: &[u8] = if coordinator_knows { b"1" } else { b"0" };
    encoded_batch::encode_words(out, &FORGET, options, [knows].into_iter().chain(ids.iter().map(|id| &id[..])));
}
