//! Consumer groups: which entries were delivered to which consumer, and not acknowledged yet.

use super::ages::Ages;
use super::id::StreamId;
use super::sequence::{Keyed, Sequence};
use crate::collections::allocated_bytes;

/// The consumer number of a released entry, which has no owner.
const NO_CONSUMER: u32 = u32::MAX;
/// The value at which the delivery count saturates.
const DELIVERIES_MAX: u64 = i64::MAX as u64;

/// An entry that was delivered but not acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PendingEntry {
    /// The entry's id. The entry itself may have been deleted since.
    pub id: StreamId,
    consumer: u32,
    /// The time of the last delivery, in Unix milliseconds. For released entries, a negative number by which they are
    /// ordered.
    delivered_ms: i64,
    /// The number of deliveries.
    pub deliveries: u64,
}

impl PendingEntry {
    /// The consumer that owns the entry; `None` if it was released.
    pub fn consumer(&self) -> Option<ConsumerRef> {
        (self.consumer != NO_CONSUMER).then_some(ConsumerRef(self.consumer))
    }

    /// The time of the last delivery, in Unix milliseconds; 0 if it was released since.
    pub fn delivered_ms(&self) -> i64 {
        if self.consumer == NO_CONSUMER { 0 } else { self.delivered_ms }
    }

    /// The sort key for ordering pending entries by age.
    pub(super) fn age(&self) -> i64 {
        self.delivered_ms
    }
}

impl Keyed for PendingEntry {
    fn id(&self) -> StreamId {
        self.id
    }
}

/// A reference to a consumer. Valid until the consumer is deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ConsumerRef(u32);

pub struct Consumer {
    name: Box<[u8]>,
    /// When it last sent a command, in Unix milliseconds.
    pub seen_ms: i64,
    /// When it last received or claimed an entry; -1 if never.
    pub active_ms: i64,
    pending: Sequence<StreamId>,
}

impl Consumer {
    pub fn name(&self) -> &[u8] {
        &self.name
    }

    /// The number of entries that are pending for it.
    pub fn pending(&self) -> usize {
        self.pending.len()
    }

    fn bytes(&self) -> usize {
        self.pending.bytes() + allocated_bytes(self.name.len())
    }
}

pub struct Group {
    name: Box<[u8]>,
    /// The id of the last entry that was delivered.
    pub last_id: StreamId,
    /// How many entries of the stream the group has read, if that is known (`entries-read`).
    pub entries_read: Option<i64>,
    pending: Sequence<PendingEntry>,
    ages: Ages,
    consumers: Vec<Option<Consumer>>,
    /// The consumers' numbers, sorted by name.
    by_name: Vec<u32>,
    free: Vec<u32>,
    consumer_bytes: usize,
    /// The inverses of the changes of the current edit, if it records them.
    pub(super) inverses: Option<Vec<GroupInverse>>,
}

/// The inverse of a change of a group's consumers or pending entries.
pub(super) enum GroupInverse {
    /// This entry was not pending.
    Assigned(StreamId),
    /// An entry was pending like this.
    Pending(PendingEntry),
    Times {
        number: u32,
        seen_ms: i64,
        active_ms: i64,
    },
    /// `reused` says whether the number came from the free list.
    Created {
        number: u32,
        reused: bool,
    },
    /// A consumer was deleted. If it was the last one, `free` is the free list that was dropped with it.
    Deleted {
        name: Box<[u8]>,
        seen_ms: i64,
        active_ms: i64,
        free: Vec<u32>,
    },
}

impl Group {
    pub(super) fn new(name: &[u8], last_id: StreamId, entries_read: Option<i64>) -> Self {
        Self {
            name: name.into(),
            last_id,
            entries_read,
            pending: Sequence::default(),
            ages: Ages::default(),
            consumers: Vec::new(),
            by_name: Vec::new(),
            free: Vec::new(),
            consumer_bytes: 0,
            inverses: None,
        }
    }

    pub fn name(&self) -> &[u8] {
        &self.name
    }

    pub(super) fn bytes(&self) -> usize {
        let vectors = self.consumers.capacity() * size_of::<Option<Consumer>>()
            + (self.by_name.capacity() + self.free.capacity()) * size_of::<u32>();
        allocated_bytes(self.name.len()) + self.pending.bytes() + self.ages.bytes() + self.consumer_bytes + vectors
    }

    fn of(&self, number: u32) -> &Consumer {
        self.consumers[number as usize].as_ref().expect("the consumer exists")
    }

    /// Calls `change` to change a consumer, and updates the memory accounting.
    fn change<R>(&mut self, number: u32, change: impl FnOnce(&mut Consumer) -> R) -> R {
        let consumer = self.consumers[number as usize].as_mut().expect("the consumer exists");
        self.consumer_bytes -= consumer.bytes();
        let result = change(consumer);
        self.consumer_bytes += consumer.bytes();
        result
    }

    fn place(&self, name: &[u8]) -> Result<usize, usize> {
        self.by_name.binary_search_by(|number| self.of(*number).name().cmp(name))
    }

    /// The consumers, sorted by name.
    pub fn consumers(&self) -> impl ExactSizeIterator<Item = (ConsumerRef, &Consumer)> {
        self.by_name.iter().map(|number| (ConsumerRef(*number), self.of(*number)))
    }

    /// The consumer at an index in the order of names.
    pub(super) fn consumer_at(&self, place: usize) -> Option<&Consumer> {
        self.by_name.get(place).map(|number| self.of(*number))
    }

    /// A consumer's index in the order of names.
    pub(super) fn place_of(&self, of: ConsumerRef) -> usize {
        self.place(self.of(of.0).name()).expect("the consumer exists")
    }

    pub fn find(&self, name: &[u8]) -> Option<ConsumerRef> {
        self.place(name).ok().map(|place| ConsumerRef(self.by_name[place]))
    }

    pub fn consumer(&self, of: ConsumerRef) -> &Consumer {
        self.of(of.0)
    }

    /// Creates a consumer; returns `None` if the name exists already.
    pub fn create(&mut self, name: &[u8], seen_ms: i64) -> Option<ConsumerRef> {
        let place = self.place(name).err()?;
        let consumer = Consumer { name: name.into(), seen_ms, active_ms: -1, pending: Sequence::default() };
        self.consumer_bytes += consumer.bytes();
        let reused = !self.free.is_empty();
        let number = match self.free.pop() {
            Some(number) => {
                self.consumers[number as usize] = Some(consumer);
                number
            }
            None => {
                self.consumers.push(Some(consumer));
                (self.consumers.len() - 1) as u32
            }
        };
        self.by_name.insert(place, number);
        self.record(GroupInverse::Created { number, reused });
        Some(ConsumerRef(number))
    }

    /// Returns the consumer with this name, creates it if necessary, and notes that it was seen at `now_ms`.
    pub fn get_or_create_consumer(&mut self, name: &[u8], now_ms: i64) -> ConsumerRef {
        match self.find(name) {
            Some(found) => {
                self.record_times(found.0);
                self.change(found.0, |consumer| consumer.seen_ms = now_ms);
                found
            }
            None => self.create(name, now_ms).expect("the name is new"),
        }
    }

    /// Notes that a consumer received entries.
    pub fn set_active(&mut self, of: ConsumerRef, now_ms: i64) {
        self.record_times(of.0);
        self.change(of.0, |consumer| consumer.active_ms = now_ms);
    }

    /// Deletes a consumer with its pending entries; returns how many these were.
    pub fn delete(&mut self, of: ConsumerRef) -> usize {
        let place = self.place(self.of(of.0).name()).expect("the consumer exists");
        self.by_name.remove(place);
        let consumer = self.consumers[of.0 as usize].take().expect("the consumer exists");
        self.consumer_bytes -= consumer.bytes();
        self.free.push(of.0);
        if let Some(inverses) = &mut self.inverses {
            let pending = consumer.pending.iter().filter_map(|id| self.pending.get(*id));
            inverses.extend(pending.copied().map(GroupInverse::Pending));
        }
        if consumer.pending.len() > self.pending.len() / 16 {
            self.pending.retain(|pending| pending.consumer != of.0);
        } else {
            for id in consumer.pending.iter() {
                self.pending.remove(*id);
            }
        }
        self.ages.forget();
        let mut free = Vec::new();
        if self.by_name.is_empty() {
            free = std::mem::take(&mut self.free);
            (self.consumers, self.by_name) = Default::default();
        }
        let Consumer { name, seen_ms, active_ms, pending } = consumer;
        self.record(GroupInverse::Deleted { name, seen_ms, active_ms, free });
        pending.len()
    }

    pub fn pending_count(&self) -> usize {
        self.pending.len()
    }

    /// The lowest and highest id of pending entries.
    pub fn pending_ends(&self) -> Option<(StreamId, StreamId)> {
        Some((self.pending.first()?.id, self.pending.last()?.id))
    }

    /// The pending entries whose ids are not below `from`.
    pub fn pending_from(&self, from: StreamId) -> impl Iterator<Item = &PendingEntry> {
        self.pending.iter_from(self.pending.from(from))
    }

    /// The entries pending for one consumer whose ids are not below `from`.
    pub fn pending_of(&self, of: ConsumerRef, from: StreamId) -> impl Iterator<Item = &PendingEntry> {
        let ids = &self.of(of.0).pending;
        ids.iter_from(ids.from(from)).map(|id| self.pending.get(*id).expect("the group has it pending"))
    }

    pub fn pending(&self, id: StreamId) -> Option<&PendingEntry> {
        self.pending.get(id)
    }

    /// The name of the consumer for which an entry is pending; empty if it was released.
    pub fn owner(&self, pending: &PendingEntry) -> &[u8] {
        pending.consumer().map_or(&[], |of| self.consumer(of).name())
    }

    /// The pending entries that were released, in the order of their ids.
    pub fn released(&self) -> impl Iterator<Item = &PendingEntry> {
        self.pending.iter().filter(|pending| pending.consumer == NO_CONSUMER)
    }

    /// The pending entries, oldest first. Released entries come before all others.
    pub fn oldest(&mut self) -> impl Iterator<Item = &PendingEntry> {
        let order = self.ages.order(self.pending.iter().map(|pending| (pending.age(), pending.id)));
        order.iter().filter_map(|(_, id)| self.pending.get(*id))
    }

    /// The number of pending entries that [`Group::oldest`] and [`Group::release`] would have to sort first.
    pub fn unsorted(&self) -> usize {
        if self.ages.known().is_some() { 0 } else { self.pending.len() }
    }

    /// The delivery time of the first entry in [`Group::oldest`] order that `counts` accepts.
    pub fn oldest_ms(&self, counts: impl Fn(StreamId) -> bool) -> Option<i64> {
        let ms = match self.ages.known() {
            Some(order) => order.iter().find(|(_, id)| counts(*id)).map(|(age, _)| *age),
            None => self.pending.iter().filter(|pending| counts(pending.id)).map(PendingEntry::age).min(),
        };
        ms.map(|ms| ms.max(0))
    }

    /// Makes an entry pending for a consumer, even if it was pending for another one.
    pub fn assign(&mut self, id: StreamId, to: ConsumerRef, delivered_ms: i64, deliveries: u64) {
        self.put(PendingEntry { id, consumer: to.0, delivered_ms, deliveries });
    }

    /// Makes an entry pending without an owner, so that any consumer may claim it at once. Entries are claimed in the
    /// order of their release.
    pub fn release(&mut self, id: StreamId, deliveries: u64) {
        let order = self.ages.order(self.pending.iter().map(|pending| (pending.age(), pending.id)));
        let last = order.range(..(0, StreamId::MIN)).next_back().map_or(i64::MIN, |(age, _)| *age);
        self.put(PendingEntry { id, consumer: NO_CONSUMER, delivered_ms: last.saturating_add(1).min(-1), deliveries });
    }

    /// Adds a released entry from another replica's snapshot.
    pub(super) fn add_released(&mut self, id: StreamId, age: i64, deliveries: u64) {
        self.put(PendingEntry { id, consumer: NO_CONSUMER, delivered_ms: age, deliveries });
    }

    /// Adds a pending entry, or changes it.
    fn put(&mut self, mut now: PendingEntry) {
        let id = now.id;
        now.deliveries = now.deliveries.min(DELIVERIES_MAX);
        let old = self.pending.find(id).map(|place| self.pending.change(place, |old| std::mem::replace(old, now)));
        if old.is_none() {
            self.pending.insert(now);
        }
        self.record(old.map_or(GroupInverse::Assigned(id), GroupInverse::Pending));
        self.ages.note(id, old.map(|old| old.age()), Some(now.age()));
        let (before, after) = (old.and_then(|old| old.consumer()), now.consumer());
        if before != after {
            before.map(|of| self.change(of.0, |consumer| consumer.pending.remove(id)));
            after.map(|of| self.change(of.0, |consumer| consumer.pending.insert(id)));
        }
    }

    /// Counts one more delivery of a pending entry.
    pub fn delivered_again(&mut self, id: StreamId, now_ms: i64) {
        if let Some(pending) = self.pending.get(id).copied().filter(|pending| pending.consumer().is_some()) {
            self.put(PendingEntry { delivered_ms: now_ms, deliveries: pending.deliveries + 1, ..pending });
        }
    }

    /// Removes an entry from the pending ones; returns false if it was not pending.
    pub fn acknowledge(&mut self, id: StreamId) -> bool {
        let Some(pending) = self.pending.remove(id) else { return false };
        self.record(GroupInverse::Pending(pending));
        self.ages.note(id, Some(pending.age()), None);
        pending.consumer().map(|of| self.change(of.0, |consumer| consumer.pending.remove(id)));
        true
    }

    fn record(&mut self, inverse: GroupInverse) {
        if let Some(inverses) = &mut self.inverses {
            inverses.push(inverse);
        }
    }

    fn record_times(&mut self, number: u32) {
        let Consumer { seen_ms, active_ms, .. } = *self.of(number);
        self.record(GroupInverse::Times { number, seen_ms, active_ms });
    }

    /// Undoes the latest change. Consumers get their former numbers, to which earlier inverses refer.
    pub(super) fn undo(&mut self, inverse: GroupInverse) {
        match inverse {
            GroupInverse::Assigned(id) => {
                self.acknowledge(id);
            }
            GroupInverse::Pending(pending) => self.put(pending),
            GroupInverse::Times { number, seen_ms, active_ms } => {
                self.change(number, |consumer| (consumer.seen_ms, consumer.active_ms) = (seen_ms, active_ms));
            }
            GroupInverse::Created { number, reused } => {
                self.by_name.remove(self.place_of(ConsumerRef(number)));
                self.consumer_bytes -= self.consumers[number as usize].take().map_or(0, |consumer| consumer.bytes());
                if reused {
                    self.free.push(number);
                } else {
                    self.consumers.pop();
                }
            }
            GroupInverse::Deleted { name, seen_ms, active_ms, free } => {
                if !free.is_empty() {
                    self.consumers.resize_with(free.len(), || None);
                    self.free = free;
                }
                let restored = self.create(&name, seen_ms).expect("the consumer was deleted");
                self.set_active(restored, active_ms);
            }
        }
    }

    /// A measure of how long it takes to free the group.
    pub(super) fn weight(&self) -> usize {
        1 + self.pending.len() + self.consumers.len()
    }

    #[cfg(any(test, feature = "testing"))]
    pub(super) fn check(&self) {
        self.pending.check();
        let all: Vec<_> = self.consumers.iter().flatten().collect();
        assert_eq!(all.len(), self.by_name.len());
        assert_eq!(all.iter().map(|consumer| consumer.bytes()).sum::<usize>(), self.consumer_bytes);
        let released = self.released().count();
        assert_eq!(all.iter().map(|consumer| consumer.pending()).sum::<usize>() + released, self.pending.len());
        all.iter().for_each(|consumer| consumer.pending.check());
        assert!(self.by_name.windows(2).all(|pair| self.of(pair[0]).name() < self.of(pair[1]).name()));
        for pending in self.pending.iter() {
            assert!(pending.consumer().is_none_or(|of| self.consumer(of).pending.get(pending.id).is_some()));
        }
        if let Some(order) = self.ages.known() {
            assert_eq!(order.len(), self.pending.len());
            assert!(self.pending.iter().all(|pending| order.contains(&(pending.age(), pending.id))));
        }
    }
}
