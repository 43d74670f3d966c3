//! The inbox of a Raft group: the queue between connections and the proposer.

use super::handover::Handover;
use super::in_flight::InFlightWindow;
use crate::partition::proposals::Proposals;
use crate::partition::sub_batch::ReplySlots;
use crate::partition::{Refusal, SubBatch, SubBatchOutcome};
use crossbeam::queue::SegQueue;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use tokio::sync::Notify;

/// Where sub-batches wait for their entry. Any thread may push.
#[derive(Default)]
pub struct Inbox {
    sub_batches: SegQueue<SubBatch>,
    /// Sub-batches that free memory, which others may be waiting for.
    first: SegQueue<SubBatch>,
    /// Sub-batches that are not worth an entry of their own yet.
    lazy: SegQueue<SubBatch>,
    /// Notified when a sub-batch arrives, an entry finishes, or the inbox is closed.
    pub(super) wake: Notify,
    pub(super) window: InFlightWindow,
    /// The reply slots of entries that are not answered yet, for [`Inbox::give_up`].
    proposed: Mutex<Vec<Weak<ReplySlots>>>,
    /// Set by [`Inbox::give_up`] for the proposer, which holds sub-batches of its own.
    gave_up: AtomicBool,
    closed: AtomicBool,
    pub(super) handover: Handover,
}

impl Proposals for Inbox {
    fn push(&self, sub_batch: SubBatch) {
        self.sub_batches.push(sub_batch);
        self.pushed();
    }

    fn push_first(&self, sub_batch: SubBatch) {
        self.first.push(sub_batch);
        self.pushed();
    }

    fn push_lazy(&self, sub_batch: SubBatch) {
        self.lazy.push(sub_batch);
        self.pushed();
    }

    fn hurry(&self) {
        // One takes the others along.
        if let Some(sub_batch) = self.has_only_lazy().then(|| self.lazy.pop()).flatten() {
            self.push(sub_batch);
        }
    }

    fn close(&self) {
        self.closed.store(true, Ordering::Release);
        self.refuse_all();
        self.wake.notify_one();
    }
}

impl Inbox {
    /// Takes the next sub-batch that goes ahead of the others.
    pub(super) fn next_first(&self) -> Option<SubBatch> {
        self.first.pop()
    }

    /// Takes the next of the other sub-batches.
    pub(super) fn next(&self) -> Option<SubBatch> {
        if self.sub_batches.is_empty() { None } else { self.lazy.pop().or_else(|| self.sub_batches.pop()) }
    }

    /// Whether lazy sub-batches wait, and none that would take them along.
    pub(super) fn has_only_lazy(&self) -> bool {
        !self.lazy.is_empty() && self.sub_batches.is_empty()
    }

    /// Whether an ordinary sub-batch waits.
    pub(super) fn has_eager(&self) -> bool {
        !self.sub_batches.is_empty()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    fn pushed(&self) {
        self.wake.notify_one();
        if self.is_closed() {
            self.refuse_all();
        }
    }

    /// Finishes an entry that was sent at `begun_ns`, whatever its outcome.
    pub(super) fn finish_entry(&self, begun_ns: u64, now_ns: u64) {
        self.window.end(begun_ns, now_ns);
        self.wake.notify_one();
    }

    /// Registers the reply slots of an entry, for [`Inbox::give_up`].
    pub(super) fn note_proposed(&self, waiting: &Arc<ReplySlots>) {
        let mut proposed = self.proposed.lock();
        proposed.retain(|waiting| waiting.strong_count() > 0);
        proposed.push(Arc::downgrade(waiting));
    }

    /// Fails all pending writes, during a resync or after a long time without a quorum. openraft keeps appended entries
    /// for as long as it leads, so their outcome is reported as unknown now. The other sub-batches are refused.
    pub fn give_up(&self) {
        for waiting in self.proposed.lock().iter().filter_map(Weak::upgrade) {
            waiting.give_up();
        }
        self.refuse_all();
        self.gave_up.store(true, Ordering::Release);
        self.wake.notify_one();
    }

    /// Whether [`Inbox::give_up`] was called since the last time this was.
    pub(super) fn take_gave_up(&self) -> bool {
        self.gave_up.load(Ordering::Relaxed) && self.gave_up.swap(false, Ordering::Acquire)
    }

    pub(super) fn refuse_all(&self) {
        while let Some(sub_batch) = [&self.first, &self.lazy, &self.sub_batches].into_iter().find_map(SegQueue::pop) {
            let _ = sub_batch.done.send(SubBatchOutcome::Refused(Refusal::NotLeader(None)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::ANY_TERM;
    use larder_base::ids::ClientId;

    fn sub_batch(count: u32) -> SubBatch {
        let (encoded, client, done) = (bytes::Bytes::new(), ClientId::NONE, tokio::sync::oneshot::channel().0);
        SubBatch {
            encoded,
            count,
            grows: false,
            scripts: false,
            watch: None,
            client,
            reply_bytes_max: None,
            term_max: ANY_TERM,
            done,
        }
    }

    #[test]
    fn lazy_sub_batches_leave_ahead_of_another_or_when_hurried() {
        let inbox = Inbox::default();
        let taken = || std::iter::from_fn(|| inbox.next()).map(|it| it.count).collect::<Vec<_>>();
        inbox.push_lazy(sub_batch(1));
        assert!(taken().is_empty() && inbox.has_only_lazy());
        inbox.push(sub_batch(2));
        inbox.hurry();
        assert_eq!(taken(), [1, 2]);
        (3..6).for_each(|count| inbox.push_lazy(sub_batch(count)));
        inbox.hurry();
        assert_eq!(taken().len(), 3);
        inbox.push_lazy(sub_batch(6));
        inbox.close();
        assert!(!inbox.has_only_lazy());
    }
}
