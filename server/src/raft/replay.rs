//! Repeats what the log on a node's disk says about its copies, behind the items that were saved before.
//!
//! What the last entries of a copy changed may never have been committed. They count nevertheless, as they would if the copy were
//! elected: somebody may have been answered.

use super::recorder::{Change, Origin, Progress, progress};
use crate::clock::UnixMs;
use crate::commands::block::BlockError;
use crate::ids::PartitionId;
use crate::journal::{Record, RecordKind};
use crate::keyspace::{HashSeed, Keyspace};
use crate::partition::entry::{Entry, LeaderId, LogId};
use crate::partition::{EarlyEntry, Partition, Role};
use crate::world::World;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// Copies without groups, of all partitions of a node.
pub struct Replay {
    partitions: Arc<[Arc<Partition>]>,
    copies: Vec<Copy>,
    /// For each copy and generation, up to which entry each truncation went, with the number of its record.
    truncations: BTreeMap<(PartitionId, u32), Vec<(u64, u64)>>,
    /// Copies whose next entry exchanges keys with others that are not ready.
    stopped: BTreeSet<PartitionId>,
    /// Number of the next record, in both passes.
    next: u64,
}

#[derive(Default)]
struct Copy {
    /// Whether there is anything.
    is_here: bool,
    generation: u32,
    /// Whether it cannot be followed further, since something is missing.
    is_broken: bool,
    /// Entries that wait for the copies of other partitions, which they exchange keys with.
    waiting: VecDeque<Entry>,
}

impl Replay {
    pub fn new(world: World, seed: HashSeed, partitions: u16) -> Self {
        let partition = |index| Arc::new(Partition::within(world, PartitionId(index), seed, Role::Follower(None)));
        let partitions: Arc<[Arc<Partition>]> = (0..partitions).map(partition).collect();
        partitions.iter().for_each(|partition| partition.set_siblings(&partitions));
        let copies = partitions.iter().map(|_| Copy::default()).collect();
        Self { partitions, copies, truncations: BTreeMap::new(), stopped: BTreeSet::new(), next: 0 }
    }

    /// Begins a partition with what was saved of it. The items may have the changes of an `early` entry: term, leader and seed.
    pub fn begin(
        &mut self,
        id: PartitionId,
        (generation, applied): Progress,
        early: Option<(u64, u64, u64)>,
        (keyspace, clock): (Keyspace, UnixMs),
    ) {
        let Some(copy) = self.copies.get_mut(id.index()) else { return };
        (copy.is_here, copy.generation) = (true, generation);
        let mut state = self.partitions[id.index()].lock();
        state.begin_with_items(keyspace, clock);
        let (term, node_id, index) = applied;
        state.applied = (index > 0).then_some(LogId { leader_id: LeaderId { term, node_id }, index });
        state.expect_early(
            early.map(|(term, node_id, seed)| EarlyEntry { leader_id: LeaderId { term, node_id }, seed }),
        );
    }

    /// First pass: takes note of what a record says about others.
    pub fn look(&mut self, record: &Record<Vec<u8>>) {
        if record.kind == RecordKind::Truncate {
            let truncations = self.truncations.entry((record.partition, record.generation)).or_default();
            truncations.push((self.next, record.index));
        }
        self.next += 1;
    }

    /// Whether a record says that its copy has come further than this.
    pub fn is_beyond(record: &Record<Vec<u8>>, (generation, (term, node_id, index)): Progress) -> bool {
        let own = LeaderId { term, node_id };
        let is_replaced = || matches!(Change::read(record.clone(), own), Ok(Change::Gap(by)) if by > Some(own));
        (record.generation, record.index) > (generation, index)
            || record.kind == RecordKind::Gap && record.generation == generation && is_replaced()
    }

    /// Ends the first pass.
    pub fn begin_again(&mut self) {
        self.next = 0;
    }

    /// Second pass, over the same records: applies one to the copies.
    ///
    /// # Errors
    /// If it does not decode.
    pub fn repeat(&mut self, record: Record<Vec<u8>>) -> Result<(), BlockError> {
        let (id, generation, index, number) = (record.partition, record.generation, record.index, self.next);
        self.next += 1;
        let Some(copy) = self.copies.get_mut(id.index()) else { return Ok(()) };
        if generation < copy.generation || copy.is_broken && record.kind != RecordKind::Begin {
            return Ok(());
        }
        let now = progress(copy.generation, self.partitions[id.index()].last_applied());
        let last = copy.waiting.back().map_or(now.1.2, |entry| entry.log_id.index);
        let leader_id =
            copy.waiting.back().map_or(LeaderId { term: now.1.0, node_id: now.1.1 }, |entry| entry.log_id.leader_id);
        match Change::read(record, leader_id).map_err(|_| BlockError::Malformed)? {
            Change::Truncate => {}
            Change::Begin(..) if copy.is_here && generation == copy.generation => {}
            Change::Begin(first, origin) => {
                let mut state = self.partitions[id.index()].lock();
                copy.is_broken = match origin {
                    Origin::Empty(shape) => {
                        copy.waiting.clear();
                        drop(state.reset());
                        state.begin_with(shape);
                        false
                    }
                    Origin::Earlier(progress) => copy.is_broken || !copy.waiting.is_empty() || progress != now,
                    Origin::Elsewhere => true,
                };
                if !copy.is_broken {
                    (copy.is_here, copy.generation) = (true, generation);
                    state.applied = Some(first);
                }
            }
            // What the node had before may be as long, and end with entries that a later leader has replaced.
            Change::Gap(by) => copy.is_broken |= generation > copy.generation || index > last || by > Some(leader_id),
            Change::Entry(entry) => {
                let is_void = |truncations: &Vec<(u64, u64)>| {
                    truncations.iter().any(|(later, after)| *later > number && *after < index)
                };
                // Left by an earlier start of the node, and replaced before the items were saved.
                let is_outdated = generation == copy.generation && entry.log_id.leader_id < leader_id;
                if is_outdated || self.truncations.get(&(id, generation)).is_some_and(is_void) {
                    return Ok(());
                }
                if !copy.is_here || generation > copy.generation || index > last + 1 {
                    copy.is_broken = true;
                } else if index == last + 1 {
                    copy.waiting.push_back(entry);
                    self.go_on(id)?;
                }
            }
        }
        Ok(())
    }

    /// Applies what a copy waits with, and then what others do that have waited for it.
    fn go_on(&mut self, id: PartitionId) -> Result<(), BlockError> {
        let mut has_moved = self.apply(id)?;
        while has_moved && !self.stopped.is_empty() {
            has_moved = false;
            for other in self.stopped.clone() {
                has_moved |= self.apply(other)?;
            }
        }
        Ok(())
    }

    /// Applies what a copy waits with, as far as possible. Returns whether anything was applied.
    fn apply(&mut self, id: PartitionId) -> Result<bool, BlockError> {
        let (partition, waiting) = (&self.partitions[id.index()], &mut self.copies[id.index()].waiting);
        let before = waiting.len();
        while let Some(entry) = waiting.front() {
            if !partition.apply_rest(std::slice::from_ref(entry))? {
                self.stopped.insert(id);
                return Ok(waiting.len() < before);
            }
            waiting.pop_front();
        }
        self.stopped.remove(&id);
        Ok(before > 0)
    }

    /// Whether the log has changes of items that are neither in it nor among those that were saved.
    pub fn has_gap(&self) -> bool {
        self.copies.iter().any(|copy| copy.is_broken)
    }

    /// Whether each copy that there is has all changes of its log, in one layout.
    pub fn is_settled(&self) -> bool {
        let here = || self.partitions.iter().zip(&self.copies).filter(|(_, copy)| copy.is_here);
        let layouts: BTreeSet<_> = here().map(|(partition, _)| partition.lock().keyspace.layout()).collect();
        layouts.len() == 1
            && here().all(|(partition, copy)| {
                let state = partition.lock();
                let is_waiting = copy.is_broken || !copy.waiting.is_empty() || state.early_entry().is_some();
                !is_waiting && !state.keyspace.extent().is_between()
            })
    }

    /// Ends the second pass. Returns the copies that there are, how far each has come, and whether that is all of it.
    pub fn end(self) -> Vec<(Arc<Partition>, Progress, bool)> {
        let layout = self.partitions.iter().map(|partition| partition.lock().keyspace.layout()).max();
        // The log may end in the middle of a change of the layout, which is completed here. Keys are joined when the first partition
        // comes last, and spread when it comes first, so the partitions are gone through in both orders.
        for partition in self.partitions.iter().rev().chain(self.partitions.iter()) {
            if let Some(layout) = layout
                && partition.lock().keyspace.layout() < layout
            {
                partition.arrange_now(None, layout);
            }
        }
        let ended = |(partition, copy): (&Arc<Partition>, &Copy)| {
            let progress = progress(copy.generation, partition.last_applied());
            copy.is_here.then(|| (Arc::clone(partition), progress, !copy.is_broken && copy.waiting.is_empty()))
        };
        self.partitions.iter().zip(&self.copies).filter_map(ended).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::codec::WriteMessage;
    use super::super::recorder::first_log_id;
    use super::*;
    use crate::ids::{CopyId, Incarnation, NodeNo};
    use crate::journal::Journal;
    use crate::keyspace::Shape;
    use crate::level::Level;
    use crate::partition::entry::{Mutations, Payload};
    use crate::partition::testing::encode;
    use crate::raft::{Origin, Recorder};
    use bytes::BytesMut;
    use proptest::prelude::*;

    const SEED: HashSeed = HashSeed([5; 16]);
    const ME: CopyId = CopyId { node: NodeNo(1), incarnation: Incarnation(3) };

    fn entry(term: u64, index: u64, value: u8) -> Entry {
        let command = ["append", ["a", "b", "c"][usize::from(value % 3)], &value.to_string()];
        let (tick, seed, level) = (10_000, 0, Level::FIRST);
        let mutations = Mutations { tick, seed, expects: None, limits: None, level, blocks: vec![encode(&command)] };
        let log_id = LogId { leader_id: LeaderId { term, node_id: ME.pack() }, index };
        Entry { log_id, payload: Payload::Normal(Arc::new(mutations)) }
    }

    fn record(kind: RecordKind, index: u64, entry: Option<&Entry>) -> Record<Vec<u8>> {
        let mut body = BytesMut::new();
        entry.into_iter().for_each(|entry| body.put_entry(entry));
        Record { kind, partition: PartitionId(1), generation: 2, index, body: body.to_vec() }
    }

    /// How a generation begins, as it is written.
    fn begin(origin: Origin) -> Record<Vec<u8>> {
        let dir = tempfile::tempdir().unwrap();
        let journal = Journal::open(dir.path(), crate::journal::SyncMode::Never).unwrap();
        Recorder::new(Arc::clone(&journal), PartitionId(1), 2).begin(ME, origin);
        journal.begin_file().unwrap();
        crate::journal::segments(dir.path()).unwrap()[0].records().unwrap().next().unwrap().unwrap()
    }

    fn replay(base: Option<(Progress, Keyspace)>, records: &[Record<Vec<u8>>]) -> (u64, Progress, bool) {
        replay_behind(None, base, records)
    }

    fn replay_behind(
        early: Option<(u64, u64, u64)>,
        base: Option<(Progress, Keyspace)>,
        records: &[Record<Vec<u8>>],
    ) -> (u64, Progress, bool) {
        let mut replay = Replay::new(World::default(), SEED, 3);
        if let Some((progress, keyspace)) = base {
            replay.begin(PartitionId(1), progress, early, (keyspace, 0));
        }
        records.iter().for_each(|record| replay.look(record));
        replay.begin_again();
        records.iter().for_each(|record| replay.repeat(record.clone()).unwrap());
        let ended = replay.end();
        let (partition, progress, is_complete) = &ended[0];
        assert_eq!((ended.len(), partition.id()), (1, PartitionId(1)));
        (partition.lock().keyspace.digest(), *progress, *is_complete)
    }

    /// A copy that has applied these entries, as the naive model.
    fn applied(entries: &[Entry]) -> Arc<Partition> {
        let partition = Arc::new(Partition::new(PartitionId(1), SEED, Role::Follower(None)));
        partition.lock().applied = Some(first_log_id(ME));
        assert!(partition.apply_rest(entries).unwrap());
        partition
    }

    proptest! {
        /// Whatever was taken back, and wherever the items were saved, the copy has what its log said at the end.
        #[test]
        fn the_log_leads_to_what_the_copy_had(
            steps in prop::collection::vec((0u8..6, any::<u8>(), any::<prop::sample::Index>()), 1..40),
            saved in prop::option::of(any::<prop::sample::Index>()),
        ) {
            let (mut log, mut records) = (Vec::<Entry>::new(), vec![begin(Origin::Empty(Shape::FIRST))]);
            let (mut term, mut committed) = (1, 0);
            for (kind, value, at) in steps {
                if kind == 0 && log.len() > committed {
                    // Another leader takes back what was not committed.
                    let keep = committed + at.index(log.len() - committed);
                    log.truncate(keep);
                    records.push(record(RecordKind::Truncate, keep as u64 + 1, None));
                    term += 1;
                } else if kind == 1 {
                    committed = log.len();
                } else {
                    log.push(entry(term, log.len() as u64 + 2, value));
                    records.push(record(RecordKind::Entry, log.len() as u64 + 1, log.last()));
                }
            }
            let expected = applied(&log);
            let last = progress(2, expected.last_applied());
            let digest = expected.lock().keyspace.digest();
            // What is saved was committed.
            let base = saved.map(|at| {
                let partition = applied(&log[..at.index(committed + 1)]);
                let progress = progress(2, partition.last_applied());
                let keyspace = std::mem::replace(&mut partition.lock().keyspace, Keyspace::new(SEED));
                (progress, keyspace)
            });
            prop_assert_eq!(replay(base, &records), (digest, last, true));
        }
    }

    /// A node may be stopped while the entry of a script is on its way, whose changes it has already.
    #[test]
    fn changes_that_were_there_early_are_not_repeated() {
        let log: Vec<Entry> = (2..5).map(|index| entry(1, index, index as u8)).collect();
        let mut early = log[1].clone();
        let Payload::Normal(mutations) = &mut early.payload else { unreachable!() };
        Arc::make_mut(mutations).seed = 77;
        let (saved, expected) = (applied(&log[..2]), applied(&log));
        let keyspace = std::mem::replace(&mut saved.lock().keyspace, Keyspace::new(SEED));
        let base = Some((progress(2, Some(log[0].log_id)), keyspace));
        let records = [&early, &log[2]].map(|entry| record(RecordKind::Entry, entry.log_id.index, Some(entry)));
        let digest = expected.lock().keyspace.digest();
        assert_eq!(
            replay_behind(Some((1, ME.pack(), 77)), base, &records),
            (digest, progress(2, expected.last_applied()), true)
        );
    }

    /// A leader ends with entries that nobody else has. After its restart it gets the items of the next leader, whose log is shorter.
    #[test]
    fn entries_of_an_earlier_start_are_not_mixed_with_those_that_replace_them() {
        let old: Vec<Entry> = (2..6).map(|index| entry(1, index, 0)).collect();
        let new: Vec<Entry> = [old[0].clone()].into_iter().chain((3..8).map(|index| entry(2, index, 1))).collect();
        let logged = |entry: &Entry| record(RecordKind::Entry, entry.log_id.index, Some(entry));
        let mut body = BytesMut::new();
        body.put_log_id(&new[1].log_id);
        let gap = Record { body: body.to_vec(), ..record(RecordKind::Gap, 3, None) };
        assert!(Replay::is_beyond(&gap, progress(2, Some(old[3].log_id))));
        assert!(!Replay::is_beyond(&gap, progress(2, Some(new[1].log_id))));
        let mut records = vec![begin(Origin::Empty(Shape::FIRST))];
        records.extend(old.iter().map(logged).chain([gap]).chain(new[2..].iter().map(logged)));
        let outcome = |log: &[Entry], is_complete| {
            let partition = applied(log);
            let digest = partition.lock().keyspace.digest();
            (digest, progress(2, partition.last_applied()), is_complete)
        };
        assert_eq!(replay(None, &records), outcome(&old, false), "before the items that have come are saved");
        let keyspace = std::mem::replace(&mut applied(&new[..2]).lock().keyspace, Keyspace::new(SEED));
        let saved = (progress(2, Some(new[1].log_id)), keyspace);
        assert_eq!(replay(Some(saved), &records), outcome(&new, true));
    }

    #[test]
    fn a_copy_is_followed_up_to_the_first_thing_that_is_missing() {
        let log: Vec<Entry> = (2..6).map(|index| entry(1, index, index as u8)).collect();
        let entries: Vec<_> =
            log.iter().map(|entry| record(RecordKind::Entry, entry.log_id.index, Some(entry))).collect();
        let begun = begin(Origin::Empty(Shape::FIRST));
        let after = |count: usize| {
            let partition = applied(&log[..count]);
            let digest = partition.lock().keyspace.digest();
            (digest, progress(2, partition.last_applied()))
        };
        let (digest, last) = after(2);
        let gap = record(RecordKind::Gap, 9, None);
        for records in [
            vec![begun.clone(), entries[0].clone(), entries[1].clone(), entries[3].clone()],
            vec![begun.clone(), entries[0].clone(), entries[1].clone(), gap, entries[2].clone()],
        ] {
            assert_eq!(replay(None, &records), (digest, last, false));
        }
        // A generation that goes on from what this node had, and one that goes on from something else.
        let earlier = (1, (4, 2, 70));
        let base = || Some((earlier, Keyspace::new(SEED)));
        let (digest, last) = after(1);
        assert_eq!(replay(base(), &[begin(Origin::Earlier(earlier)), entries[0].clone()]), (digest, last, true));
        for origin in [Origin::Earlier((1, (4, 2, 71))), Origin::Elsewhere] {
            let (_, progress, is_complete) = replay(base(), &[begin(origin), entries[0].clone()]);
            assert_eq!((progress, is_complete), (earlier, false));
        }
    }
}
