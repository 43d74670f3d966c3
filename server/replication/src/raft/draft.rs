//! The entry builder: chooses the waiting sub-batches that form the next log entry.

use super::proposer::Inbox;
use crate::partition::{Fences, Refusal, Share, ShareOutcome, arrange};
use std::collections::VecDeque;

/// An entry gets no more sub-batches once it has this many commands. It may have more, since a sub-batch is never
/// split.
const ENTRY_COMMANDS_MAX: u32 = 1024;
/// A sub-batch of at least a quarter of an entry's maximum size gets its own entry.
const LONG_SHARE: usize = 4;

/// The sub-batches of the next entry.
#[derive(Default)]
pub(super) struct Draft {
    pub shares: Vec<Share>,
    pub commands: u32,
    pub bytes: usize,
    /// Whether it is one sub-batch that fills an entry by itself.
    pub is_long: bool,
}

/// Sub-batches that were taken out of the inbox and are not proposed yet.
#[derive(Default)]
pub(super) struct Queue {
    /// The next entry, which may only leave while no other one is in flight.
    deferred: Option<Draft>,
    /// An entry gets no more sub-batches once it has this many bytes.
    entry_bytes_max: usize,
    waiting: VecDeque<Share>,
    /// Sub-batches that fill an entry by themselves. The others proceed while one of these waits for memory.
    long: VecDeque<Share>,
    /// Sub-batches that wait for memory of one database until the next round.
    held_back: Vec<Share>,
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

    fn is_long(&self, share: &Share) -> bool {
        share.block.len() >= self.entry_bytes_max / LONG_SHARE
    }

    /// Takes the sub-batches of the next entry. Sub-batches that free memory go before the others, but take turns with
    /// them if both can be proposed.
    pub(super) fn next(&mut self, inbox: &Inbox) -> Option<Draft> {
        if let Some(draft) = self.deferred.take() {
            return Some(draft);
        }
        let others = if std::mem::take(&mut self.freed) { self.next_of_others(inbox) } else { None };
        others
            .or_else(|| {
                let share = inbox.next_first()?;
                self.freed = true;
                Some(Draft::of(share))
            })
            .or_else(|| self.next_of_others(inbox))
    }

    /// A long sub-batch, or one under WATCH, makes an entry alone; the others go together, as many as an entry holds.
    fn next_of_others(&mut self, inbox: &Inbox) -> Option<Draft> {
        if !self.long_waits
            && let Some(share) = self.long.pop_front()
        {
            return Some(Draft { is_long: true, ..Draft::of(share) });
        }
        if self.short_waits {
            return None;
        }
        let mut draft = Draft::default();
        while draft.commands < ENTRY_COMMANDS_MAX && draft.bytes < self.entry_bytes_max {
            let Some(share) = self.waiting.pop_front().or_else(|| inbox.next()) else { break };
            if share.watch.is_some() {
                if draft.shares.is_empty() {
                    return Some(Draft::of(share));
                }
                self.waiting.push_front(share);
                break;
            }
            if !self.is_long(&share) {
                draft.add(share);
            } else if draft.shares.is_empty() && self.long.is_empty() {
                return Some(Draft { is_long: true, ..Draft::of(share) });
            } else {
                self.long.push_back(share);
            }
        }
        (!draft.shares.is_empty()).then_some(draft)
    }

    /// Keeps an entry that must be the only one in flight. Nothing overtakes it, or it could starve.
    pub(super) fn defer(&mut self, draft: Draft) {
        self.deferred = Some(draft);
    }

    /// Puts back an entry that must wait for memory. In this round only the other size class of sub-batches proceeds.
    pub(super) fn put_back(&mut self, draft: Draft) {
        if draft.is_long {
            self.long_waits = true;
            draft.shares.into_iter().for_each(|share| self.long.push_front(share));
        } else {
            self.short_waits = true;
            draft.shares.into_iter().rev().for_each(|share| self.waiting.push_front(share));
        }
    }

    /// Lets sub-batches that wait for memory be tried again.
    pub(super) fn begin_round(&mut self) {
        (self.long_waits, self.short_waits) = (false, false);
        for share in std::mem::take(&mut self.held_back).into_iter().rev() {
            if self.is_long(&share) {
                self.long.push_front(share);
            } else {
                self.waiting.push_front(share);
            }
        }
    }

    /// Removes the sub-batches that `must_wait` from the entry, for this round. Returns whether there were any.
    pub(super) fn hold_back(&mut self, draft: &mut Draft, must_wait: impl Fn(&Share) -> bool) -> bool {
        let before = self.held_back.len();
        if draft.shares.iter().any(&must_wait) {
            let Draft { shares, is_long, .. } = std::mem::take(draft);
            draft.is_long = is_long;
            for share in shares {
                if share.grows && must_wait(&share) {
                    self.held_back.push(share);
                } else {
                    draft.add(share);
                }
            }
        }
        self.held_back.len() > before
    }

    /// Refuses the entry's sub-batches that may allocate, and puts the others back.
    pub(super) fn refuse_growth(&mut self, draft: Draft) {
        let (grow, rest): (Vec<_>, Vec<_>) = draft.shares.into_iter().partition(|share| share.grows);
        for share in grow {
            let _ = share.done.send(ShareOutcome::Refused(Refusal::OutOfMemory));
        }
        rest.into_iter().rev().for_each(|share| self.waiting.push_front(share));
    }

    /// Refuses all sub-batches, since this replica no longer proposes.
    pub(super) fn refuse_all(self) {
        self.deferred.into_iter().for_each(Draft::refuse);
        for share in self.waiting.into_iter().chain(self.long).chain(self.held_back) {
            let _ = share.done.send(ShareOutcome::Refused(Refusal::NotLeader(None)));
        }
    }
}

impl Draft {
    fn of(share: Share) -> Self {
        let mut draft = Self::default();
        draft.add(share);
        draft
    }

    fn add(&mut self, share: Share) {
        self.commands += share.count;
        self.bytes += share.block.len();
        self.shares.push(share);
    }

    /// Whether it must be the only entry in flight: it has scripts, or a transaction under WATCH.
    pub(super) fn goes_alone(&self) -> bool {
        self.shares.iter().any(|share| share.scripts || share.watch.is_some())
    }

    /// Whether it orders a merge or a split.
    pub(super) fn is_order(&self) -> bool {
        let first = self.shares.first().filter(|share| share.watch.is_some());
        first.is_some_and(|share| arrange::layout_in(&share.block).is_some())
    }

    /// Refuses the sub-batches that may no longer be appended in `term`, or that are fenced.
    pub(super) fn refuse_outdated(&mut self, term: u64, fences: &Fences) {
        self.refuse_unless(|share| share.term_max >= term && !fences.shut_out_any_of(share), Refusal::NotLeader(None));
    }

    pub(super) fn refuse_unless(&mut self, may_enter: impl Fn(&Share) -> bool, refusal: Refusal) {
        if self.shares.iter().all(&may_enter) {
            return;
        }
        for share in std::mem::take(&mut self.shares) {
            if may_enter(&share) {
                self.shares.push(share);
            } else {
                self.commands -= share.count;
                self.bytes -= share.block.len();
                let _ = share.done.send(ShareOutcome::Refused(refusal));
            }
        }
    }

    /// Refuses all sub-batches, since this replica does not lead.
    pub(super) fn refuse(self) {
        for share in self.shares {
            let _ = share.done.send(ShareOutcome::Refused(Refusal::NotLeader(None)));
        }
    }

    /// Answers all sub-batches with an unknown outcome.
    pub(super) fn give_up(&mut self) {
        for share in self.shares.drain(..) {
            let _ = share.done.send(ShareOutcome::Uncertain);
        }
    }

    /// Whether any of the sub-batches may need memory.
    pub(super) fn grows(&self) -> bool {
        self.shares.iter().any(|share| share.grows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::ANY_TERM;
    use crate::partition::proposals::Proposals;
    use bytes::Bytes;
    use tokio::sync::oneshot;

    fn share(bytes: usize) -> Share {
        let (done, _) = oneshot::channel();
        Share {
            block: Bytes::from(vec![0; bytes]),
            count: 1,
            grows: true,
            scripts: false,
            watch: None,
            by: 0,
            term_max: ANY_TERM,
            done,
        }
    }

    const ENTRY_BYTES: usize = 64 * 1024;

    fn queue() -> Queue {
        Queue { entry_bytes_max: ENTRY_BYTES, ..Queue::default() }
    }

    fn next(queue: &mut Queue, inbox: &Inbox) -> Option<Vec<usize>> {
        let draft = queue.next(inbox)?;
        Some(draft.shares.iter().map(|share| share.block.len()).collect())
    }

    #[test]
    fn what_frees_memory_takes_turns_with_the_others() {
        let (mut queue, inbox) = (queue(), Inbox::default());
        [10, 11].into_iter().for_each(|bytes| inbox.push(share(bytes)));
        [1, 2, 3].into_iter().for_each(|bytes| inbox.push_first(share(bytes)));
        assert_eq!(next(&mut queue, &inbox), Some(vec![1]));
        assert_eq!(next(&mut queue, &inbox), Some(vec![10, 11]));
        assert_eq!(next(&mut queue, &inbox), Some(vec![2]));
        inbox.push(share(12));
        let draft = queue.next(&inbox).unwrap();
        assert_eq!(draft.bytes, 12);
        // While it waits for memory, sub-batches that free some need not take turns.
        queue.put_back(draft);
        assert_eq!(next(&mut queue, &inbox), Some(vec![3]));
        assert_eq!(next(&mut queue, &inbox), None);
        queue.begin_round();
        assert_eq!(next(&mut queue, &inbox), Some(vec![12]));
        assert_eq!(next(&mut queue, &inbox), None);
    }

    #[test]
    fn who_waits_for_much_holds_up_nobody() {
        const LONG: usize = ENTRY_BYTES / LONG_SHARE;
        let (mut queue, inbox) = (queue(), Inbox::default());
        [1, LONG, 2, LONG + 1, 3].into_iter().for_each(|bytes| inbox.push(share(bytes)));
        assert_eq!(next(&mut queue, &inbox), Some(vec![1, 2, 3]), "long ones go alone");
        let draft = queue.next(&inbox).unwrap();
        assert_eq!(draft.bytes, LONG);
        queue.put_back(draft);
        assert_eq!(next(&mut queue, &inbox), None);
        [4, 5].into_iter().for_each(|bytes| inbox.push(share(bytes)));
        assert_eq!(next(&mut queue, &inbox), Some(vec![4, 5]));
        queue.begin_round();
        assert_eq!(next(&mut queue, &inbox), Some(vec![LONG]));
        assert_eq!(next(&mut queue, &inbox), Some(vec![LONG + 1]));
        assert_eq!(next(&mut queue, &inbox), None);
    }
}
