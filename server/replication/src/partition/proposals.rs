//! The traits through which a partition calls its Raft group.

use super::sub_batch::SubBatch;

/// Accepts sub-batches to be proposed for a partition. Any thread may use it.
pub(crate) trait Proposals: Send + Sync {
    /// Takes a sub-batch. Its outcome comes through `share.done`.
    fn push(&self, sub_batch: SubBatch);

    /// Takes a sub-batch that goes ahead of the others.
    fn push_first(&self, sub_batch: SubBatch);

    /// Takes a sub-batch that may wait briefly for another one, to share its entry. It goes ahead of that one.
    fn push_lazy(&self, sub_batch: SubBatch);

    /// Ends the wait of lazy sub-batches.
    fn hurry(&self);

    /// Refuses all waiting and future sub-batches.
    fn close(&self);
}

/// What a partition asks its group about the other replicas.
pub(crate) trait Followers: Send + Sync {
    /// See [`Partition::followers`](super::Partition::followers).
    fn followers(&self) -> Option<(u64, Vec<u64>)>;

    /// See [`Partition::sync_with_leader`](super::Partition::sync_with_leader).
    fn sync_with_leader(self: std::sync::Arc<Self>) -> futures::future::BoxFuture<'static, ()>;
}
