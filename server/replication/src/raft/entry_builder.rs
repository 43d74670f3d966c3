//! The entry builder: chooses the waiting sub-batches that form the next log entry.

use super::inbox::Inbox;
use crate::partition::{Fences, Refusal, Replies, SubBatch, SubBatchOutcome, merge};
use crate::persistence_hooks::write_gate;
use larder_base::ids::ClientId;
use larder_engine::internal::transaction;
use std::collections::VecDeque;

/// An entry gets no more sub-batches once it has this many commands. It may have more, since a sub-batch is never
/// split.
const ENTRY_COMMANDS_MAX: u32 = 1024;
/// A sub-batch of at least a quarter of an entry's maximum size gets its own entry.
const LARGE_SUB_BATCH_DIVISOR: usize = 4;

/// The sub-batches of the next entry.
#[derive(Default)]
pub(super) struct EntryBuilder {
    pub sub_batches: Vec<SubBatch>,
    pub commands: u32,
    pub bytes: usize,
    /// Whether it is one sub-batch that fills an entry by itself.
    pub is_long: bool,
}

/// Sub-batches that were taken out of the inbox and are not proposed yet.
#[derive(Default)]
pub(super) struct Queue {
    /// The next entry, which may only leave while no other one is in flight.
    deferred: Option<EntryBuilder>,
    /// An entry gets no more sub-batches once it has this many bytes.
    entry_bytes_max: usize,
    waiting: VecDeque<SubBatch>,
    /// Sub-batches that fill an entry by themselves. The others proceed while one of these waits for memory.
    long: VecDeque<SubBatch>,
    /// Sub-batches that wait for memory of one database until the next round.
    held_back: Vec<SubBatch>,
    /// Whether the first of the long sub-batches, or of the others, waits for memory in this round.
    long_waits: bool,
    short_waits: bool,
    /// Whether the last entry freed memory. Other sub-batches then go next, since evictions may follow each other for a
    /// long time.
    freed: bool,
}

impl Queue {
    /// Sets how many bytes fill an entry.
    pub(super) fn set_entry_bytes_max(&mut self, bytes: usize) {
        self.entry_bytes_max = bytes;
    }

    fn is_long(&self, sub_batch: &SubBatch) -> bool {
        sub_batch.encoded.len() >= self.entry_bytes_max / LARGE_SUB_BATCH_DIVISOR
    }

    /// Takes the sub-batches of the next entry. Sub-batches that free memory go before the others, but take turns with
    /// them if both can be proposed.
    pub(super) fn next(&mut self, inbox: &Inbox) -> Option<EntryBuilder> {
        if let Some(builder) = self.deferred.take() {
            return Some(builder);
        }
        let others = if std::mem::take(&mut self.freed) { self.next_of_others(inbox) } else { None };
        others
            .or_else(|| {
                let sub_batch = inbox.next_first()?;
                self.freed = true;
                Some(EntryBuilder::of(sub_batch))
            })
            .or_else(|| self.next_of_others(inbox))
    }

    /// A long sub-batch, or one under WATCH, makes an entry alone; the others go together, as many as an entry holds.
    fn next_of_others(&mut self, inbox: &Inbox) -> Option<EntryBuilder> {
        if !self.long_waits
            && let Some(sub_batch) = self.long.pop_front()
        {
            return Some(EntryBuilder { is_long: true, ..EntryBuilder::of(sub_batch) });
        }
        if self.short_waits {
            return self.next_of_transactions(inbox);
        }
        let mut builder = EntryBuilder::default();
        while builder.commands < ENTRY_COMMANDS_MAX && builder.bytes < self.entry_bytes_max {
            let Some(sub_batch) = self.waiting.pop_front().or_else(|| inbox.next()) else { break };
            if sub_batch.watch.is_some() {
                if builder.sub_batches.is_empty() {
                    return Some(EntryBuilder::of(sub_batch));
                }
                self.waiting.push_front(sub_batch);
                break;
            }
            if !self.is_long(&sub_batch) {
                builder.add(sub_batch);
            } else if builder.sub_batches.is_empty() && self.long.is_empty() {
                return Some(EntryBuilder { is_long: true, ..EntryBuilder::of(sub_batch) });
            } else {
                self.long.push_back(sub_batch);
            }
        }
        (!builder.sub_batches.is_empty()).then_some(builder)
    }

    /// While others wait for memory, takes the steps of distributed transactions that need none. Their locks may be
    /// what keeps keys from being evicted.
    fn next_of_transactions(&mut self, inbox: &Inbox) -> Option<EntryBuilder> {
        self.waiting.extend(std::iter::from_fn(|| inbox.next()));
        let mut builder = EntryBuilder::default();
        for sub_batch in std::mem::take(&mut self.waiting) {
            if !sub_batch.grows && builder.bytes < self.entry_bytes_max && transaction::is_step(&sub_batch.encoded) {
                builder.add(sub_batch);
            } else {
                self.waiting.push_back(sub_batch);
            }
        }
        (!builder.sub_batches.is_empty()).then_some(builder)
    }

    /// Keeps an entry that must be the only one in flight. Nothing overtakes it, or it could starve.
    pub(super) fn defer(&mut self, builder: EntryBuilder) {
        self.deferred = Some(builder);
    }

    /// Puts back an entry that must wait for memory. In this round only the other size class of sub-batches proceeds.
    pub(super) fn put_back(&mut self, builder: EntryBuilder) {
        if builder.is_long {
            self.long_waits = true;
            builder.sub_batches.into_iter().for_each(|sub_batch| self.long.push_front(sub_batch));
        } else {
            self.short_waits = true;
            builder.sub_batches.into_iter().rev().for_each(|sub_batch| self.waiting.push_front(sub_batch));
        }
    }

    /// Lets sub-batches that wait for memory be tried again.
    pub(super) fn begin_round(&mut self) {
        (self.long_waits, self.short_waits) = (false, false);
        for sub_batch in std::mem::take(&mut self.held_back).into_iter().rev() {
            if self.is_long(&sub_batch) {
                self.long.push_front(sub_batch);
            } else {
                self.waiting.push_front(sub_batch);
            }
        }
    }

    /// Removes the sub-batches that `must_wait` from the entry, for this round. Returns whether there were any.
    pub(super) fn hold_back(&mut self, builder: &mut EntryBuilder, must_wait: impl Fn(&SubBatch) -> bool) -> bool {
        let before = self.held_back.len();
        if builder.sub_batches.iter().any(&must_wait) {
            let EntryBuilder { sub_batches, is_long, .. } = std::mem::take(builder);
            builder.is_long = is_long;
            for sub_batch in sub_batches {
                if sub_batch.grows && must_wait(&sub_batch) {
                    self.held_back.push(sub_batch);
                } else {
                    builder.add(sub_batch);
                }
            }
        }
        self.held_back.len() > before
    }

    /// Refuses the entry's sub-batches that may allocate, and puts the others back.
    pub(super) fn refuse_growth(&mut self, builder: EntryBuilder) {
        let (grow, rest): (Vec<_>, Vec<_>) = builder.sub_batches.into_iter().partition(|sub_batch| sub_batch.grows);
        for sub_batch in grow {
            let _ = sub_batch.done.send(SubBatchOutcome::Refused(Refusal::OutOfMemory));
        }
        rest.into_iter().rev().for_each(|sub_batch| self.waiting.push_front(sub_batch));
    }

    /// Answers BUSY to the sub-batches of clients, and to the steps that begin or commit their transactions. The
    /// node's own work keeps waiting.
    pub(super) fn refuse_as_busy(&mut self, inbox: &Inbox) {
        let unless_refused = |sub_batch: SubBatch| {
            let is_refused = match transaction::is_step(&sub_batch.encoded) {
                true => !transaction::only_releases(&sub_batch.encoded),
                false => sub_batch.client != ClientId::NONE,
            };
            if !is_refused {
                return Some(sub_batch);
            }
            let _ = sub_batch.done.send(SubBatchOutcome::Applied(Replies::busy(sub_batch.count)));
            None
        };
        self.waiting.extend(std::iter::from_fn(|| inbox.next()));
        self.waiting = self.waiting.drain(..).filter_map(unless_refused).collect();
        self.long = self.long.drain(..).filter_map(unless_refused).collect();
        self.held_back = self.held_back.drain(..).filter_map(unless_refused).collect();
    }

    /// Refuses all sub-batches, since this replica cannot commit them.
    pub(super) fn refuse_all(self) {
        self.deferred.into_iter().for_each(EntryBuilder::refuse);
        for sub_batch in self.waiting.into_iter().chain(self.long).chain(self.held_back) {
            let _ = sub_batch.done.send(SubBatchOutcome::Refused(Refusal::NotLeader(None)));
        }
    }
}

impl EntryBuilder {
    fn of(sub_batch: SubBatch) -> Self {
        let mut builder = Self::default();
        builder.add(sub_batch);
        builder
    }

    fn add(&mut self, sub_batch: SubBatch) {
        self.commands += sub_batch.count;
        self.bytes += sub_batch.encoded.len();
        self.sub_batches.push(sub_batch);
    }

    /// Takes the sub-batches from a position on out of the entry.
    pub(super) fn split_off(&mut self, position: usize) -> Self {
        let mut rest = Self::default();
        self.sub_batches.drain(position..).for_each(|sub_batch| rest.add(sub_batch));
        self.commands -= rest.commands;
        self.bytes -= rest.bytes;
        rest
    }

    /// Whether it must be the only entry in flight: it has scripts, or a transaction under WATCH.
    pub(super) fn goes_alone(&self) -> bool {
        self.sub_batches.iter().any(|sub_batch| sub_batch.scripts || sub_batch.watch.is_some())
    }

    pub(super) fn has_scripts(&self) -> bool {
        self.sub_batches.iter().any(|sub_batch| sub_batch.scripts)
    }

    /// Whether it orders a merge or a split.
    pub(super) fn is_order(&self) -> bool {
        let first = self.sub_batches.first().filter(|sub_batch| sub_batch.watch.is_some());
        first.is_some_and(|sub_batch| merge::map_epoch_in(&sub_batch.encoded).is_some())
    }

    /// Refuses the sub-batches that may no longer be appended in `term`, or that are fenced.
    pub(super) fn refuse_outdated(&mut self, term: u64, fences: &Fences) {
        self.refuse_unless(
            |sub_batch| sub_batch.term_max >= term && !fences.fences_any_of(sub_batch),
            Refusal::NotLeader(None),
        );
    }

    /// Refuses the sub-batches that may change anything. Transactions under way still end on a full disk, in the space
    /// that is preallocated for writes in flight: otherwise their keys could not be read.
    pub(super) fn refuse_writes(&mut self, refusal: Refusal) {
        let is_exempt = |batch: &[u8]| refusal == Refusal::DiskFull && transaction::only_releases(batch);
        self.refuse_unless(|it| !write_gate::writes(&it.encoded, true) || is_exempt(&it.encoded), refusal);
    }

    /// Like [`Self::refuse_writes`], but expiry, eviction and merges go on.
    pub(super) fn refuse_client_writes(&mut self, refusal: Refusal) {
        self.refuse_unless(|sub_batch| !write_gate::writes(&sub_batch.encoded, false), refusal);
    }

    fn refuse_unless(&mut self, may_enter: impl Fn(&SubBatch) -> bool, refusal: Refusal) {
        if self.sub_batches.iter().all(&may_enter) {
            return;
        }
        for sub_batch in std::mem::take(&mut self.sub_batches) {
            if may_enter(&sub_batch) {
                self.sub_batches.push(sub_batch);
            } else {
                self.commands -= sub_batch.count;
                self.bytes -= sub_batch.encoded.len();
                let _ = sub_batch.done.send(SubBatchOutcome::Refused(refusal));
            }
        }
    }

    /// Refuses all sub-batches, since this replica does not lead.
    pub(super) fn refuse(self) {
        for sub_batch in self.sub_batches {
            let _ = sub_batch.done.send(SubBatchOutcome::Refused(Refusal::NotLeader(None)));
        }
    }

    /// Answers all sub-batches with an unknown outcome.
    pub(super) fn give_up(&mut self) {
        for sub_batch in self.sub_batches.drain(..) {
            let _ = sub_batch.done.send(SubBatchOutcome::Uncertain);
        }
    }

    /// Whether any of the sub-batches may need memory.
    pub(super) fn grows(&self) -> bool {
        self.sub_batches.iter().any(|sub_batch| sub_batch.grows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::ANY_TERM;
    use crate::partition::proposals::Proposals;
    use bytes::{Bytes, BytesMut};
    use larder_base::ids::ClientId;
    use larder_engine::exec::encoded_batch::{CommandOptions, encode_words};
    use tokio::sync::oneshot;

    fn sub_batch(bytes: usize) -> SubBatch {
        let (done, _) = oneshot::channel();
        SubBatch {
            encoded: Bytes::from(vec![0; bytes]),
            count: 1,
            grows: true,
            scripts: false,
            watch: None,
            client: ClientId::NONE,
            reply_bytes_max: None,
            term_max: ANY_TERM,
            done,
        }
    }

    const ENTRY_BYTES: usize = 64 * 1024;

    fn queue() -> Queue {
        Queue { entry_bytes_max: ENTRY_BYTES, ..Queue::default() }
    }

    fn next(queue: &mut Queue, inbox: &Inbox) -> Option<Vec<usize>> {
        let builder = queue.next(inbox)?;
        Some(builder.sub_batches.iter().map(|sub_batch| sub_batch.encoded.len()).collect())
    }

    #[test]
    fn evictions_take_turns_with_writes() {
        let (mut queue, inbox) = (queue(), Inbox::default());
        [10, 11].into_iter().for_each(|bytes| inbox.push(sub_batch(bytes)));
        [1, 2, 3].into_iter().for_each(|bytes| inbox.push_first(sub_batch(bytes)));
        assert_eq!(next(&mut queue, &inbox), Some(vec![1]));
        assert_eq!(next(&mut queue, &inbox), Some(vec![10, 11]));
        assert_eq!(next(&mut queue, &inbox), Some(vec![2]));
        inbox.push(sub_batch(12));
        let builder = queue.next(&inbox).unwrap();
        assert_eq!(builder.bytes, 12);
        // While it waits for memory, sub-batches that free some need not take turns.
        queue.put_back(builder);
        assert_eq!(next(&mut queue, &inbox), Some(vec![3]));
        assert_eq!(next(&mut queue, &inbox), None);
        queue.begin_round();
        assert_eq!(next(&mut queue, &inbox), Some(vec![12]));
        assert_eq!(next(&mut queue, &inbox), None);
    }

    #[test]
    fn the_reads_of_a_transaction_overtake_writes_that_wait_for_memory() {
        let (mut queue, inbox, mut fetch) = (queue(), Inbox::default(), BytesMut::new());
        encode_words(&mut fetch, &transaction::reads::FETCH, CommandOptions::default(), [&b"id"[..], b"0", b"key"]);
        let length = fetch.len();
        inbox.push(sub_batch(1));
        inbox.push(SubBatch { encoded: fetch.freeze(), grows: false, ..sub_batch(0) });
        inbox.push(SubBatch { grows: false, ..sub_batch(2) });
        let builder = queue.next(&inbox).unwrap();
        queue.put_back(builder);
        assert_eq!(next(&mut queue, &inbox), Some(vec![length]));
        assert_eq!(next(&mut queue, &inbox), None);
    }

    #[test]
    fn a_large_write_that_waits_for_memory_blocks_no_other() {
        const LONG: usize = ENTRY_BYTES / LARGE_SUB_BATCH_DIVISOR;
        let (mut queue, inbox) = (queue(), Inbox::default());
        [1, LONG, 2, LONG + 1, 3].into_iter().for_each(|bytes| inbox.push(sub_batch(bytes)));
        assert_eq!(next(&mut queue, &inbox), Some(vec![1, 2, 3]), "long ones go alone");
        let builder = queue.next(&inbox).unwrap();
        assert_eq!(builder.bytes, LONG);
        queue.put_back(builder);
        assert_eq!(next(&mut queue, &inbox), None);
        [4, 5].into_iter().for_each(|bytes| inbox.push(sub_batch(bytes)));
        assert_eq!(next(&mut queue, &inbox), Some(vec![4, 5]));
        queue.begin_round();
        assert_eq!(next(&mut queue, &inbox), Some(vec![LONG]));
        assert_eq!(next(&mut queue, &inbox), Some(vec![LONG + 1]));
        assert_eq!(next(&mut queue, &inbox), None);
    }
}
