//! The change log: a bounded ring with the names of a region's changed keys, kept while a mirror reads it.
//!
//! It is not replicated state. *Marks* come through the Raft log, so each is at the same point of the history on all
//! replicas that have it. A reader continues by offset in the ring that it read last, and by its last mark in any
//! other (decision 0058).

use crate::Keyspace;
use larder_base::byte_reader::ByteReader;
use larder_base::ids::DatabaseNo;
use larder_base::planted::{Bug, planted};
use larder_base::varint::{self, put_number};
use std::collections::VecDeque;

/// How long records are kept, and a log without a reader.
const RETENTION_NS: u64 = 60_000_000_000;
const MARKS_MAX: usize = 1024;
/// The longest header of a record: two varints.
const HEADER_BYTES: usize = 8;

/// A changed key, or the prefix of keys that may all have changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Record<'a> {
    pub database: DatabaseNo,
    pub is_prefix: bool,
    pub name: &'a [u8],
}

impl<'a> Record<'a> {
    pub fn read(reader: &mut ByteReader<'a>) -> Option<Self> {
        let head = reader.varint()?;
        Some(Self {
            database: DatabaseNo((head >> 1).try_into().ok()?),
            is_prefix: head & 1 == 1,
            name: reader.bytes()?,
        })
    }
}

/// A reader's place. The default is in no log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Position {
    log: u64,
    offset: u64,
    /// The last mark that the reader has passed, or 0.
    mark: u64,
}

impl Position {
    pub fn encode(all: &[Self]) -> Vec<u8> {
        let mut out = Vec::new();
        put_number(&mut out, all.len() as u64);
        all.iter().flat_map(|it| [it.log, it.offset, it.mark]).for_each(|number| put_number(&mut out, number));
        out
    }

    pub fn decode(reader: &mut ByteReader<'_>) -> Option<Vec<Self>> {
        reader.list(|it| Some(Self { log: it.varint()?, offset: it.varint()?, mark: it.varint()? }))
    }
}

struct Mark {
    id: u64,
    offset: u64,
    at_ns: u64,
}

#[derive(Default)]
pub struct ChangeLog {
    /// Chosen at the first read, so that it differs between replicas.
    id: u64,
    /// The oldest record may lack its beginning.
    ring: VecDeque<u8>,
    /// The offset of the ring's first byte.
    start: u64,
    marks: VecDeque<Mark>,
    savepoint: u64,
    /// The database and hash of the last key, while no position can be behind it. A hot key is not repeated.
    last: Option<(DatabaseNo, u64)>,
    limit_bytes: usize,
    used_ns: u64,
}

/// The logs of all regions, which begin now where there is none. Each may take `limit_bytes`.
pub fn open(keyspace: &mut Keyspace, limit_bytes: usize, now_ns: u64) -> impl Iterator<Item = &mut ChangeLog> {
    keyspace.all_mut().map(move |region| {
        let log = &mut **region.change_log.get_or_insert_default();
        (log.limit_bytes, log.used_ns, log.last) = (limit_bytes, now_ns, None);
        log.trim();
        log
    })
}

/// Drops the logs that have lost their readers.
pub fn close_unused(keyspace: &mut Keyspace, now_ns: u64) {
    let is_unused = |log: &ChangeLog| log.used_ns + RETENTION_NS < now_ns;
    if keyspace.all().any(|region| region.change_log.as_deref().is_some_and(is_unused)) {
        keyspace.all_mut().for_each(|region| drop(region.change_log.take_if(|log| is_unused(log))));
    }
}

impl ChangeLog {
    #[inline(never)]
    pub(crate) fn bytes(&self) -> usize {
        size_of::<Self>() + self.ring.capacity() + self.marks.capacity() * size_of::<Mark>()
    }

    fn end(&self) -> u64 {
        self.start + self.ring.len() as u64
    }

    /// The rest of the limit is for marks.
    fn ring_limit(&self) -> usize {
        self.limit_bytes / 4 * 3
    }

    fn drop_before(&mut self, offset: u64) {
        self.ring.drain(..self.ring.len().min(offset.saturating_sub(self.start) as usize));
        self.start = self.start.max(offset);
    }

    /// Makes all positions invalid.
    pub(crate) fn lose_track(&mut self) {
        self.drop_before(self.end() + 1);
    }

    fn trim(&mut self) {
        while let Some(mark) = self.marks.pop_front_if(|mark| mark.at_ns + RETENTION_NS < self.used_ns) {
            self.drop_before(mark.offset);
        }
        self.drop_before(self.end().saturating_sub(self.ring_limit() as u64));
        if self.ring.capacity() > self.ring_limit().min(4 * self.ring.len()) {
            self.ring.shrink_to_fit();
        }
    }

    #[inline(never)]
    pub(crate) fn add_key(&mut self, database: DatabaseNo, hash: u64, name: &[u8]) {
        if self.last.replace((database, hash)) != Some((database, hash)) {
            self.add(Record { database, is_prefix: false, name });
        }
    }

    pub(crate) fn add_prefix(&mut self, database: DatabaseNo, name: &[u8]) {
        self.add(Record { database, is_prefix: true, name });
    }

    fn add(&mut self, Record { database, is_prefix, name }: Record<'_>) {
        let (bytes, limit) = (HEADER_BYTES + name.len(), self.ring_limit());
        if bytes > limit {
            return self.lose_track();
        }
        if self.ring.len() + bytes > self.ring.capacity() {
            self.drop_before((self.end() + bytes as u64).saturating_sub(limit as u64));
            self.ring.reserve_exact((self.ring.len() / 2 + bytes).min(limit - self.ring.len()));
        }
        varint::write(u64::from(database.0) << 1 | u64::from(is_prefix), |byte| self.ring.push_back(byte));
        varint::write(name.len() as u64, |byte| self.ring.push_back(byte));
        self.ring.extend(name);
    }

    pub(crate) fn savepoint(&mut self) {
        self.savepoint = self.end();
    }

    /// Removes the records since the savepoint.
    pub(crate) fn rollback(&mut self) {
        (self.start, self.last) = (self.start.min(self.savepoint), None);
        self.ring.truncate((self.savepoint - self.start) as usize);
    }

    /// `id` must be unique, and not 0.
    pub fn mark(&mut self, id: u64) {
        let kept = (self.limit_bytes / 256).clamp(2, MARKS_MAX) - 1;
        self.marks.drain(..self.marks.len().saturating_sub(kept));
        self.marks.push_back(Mark { id, offset: self.end(), at_ns: self.used_ns });
    }

    /// Whether the last mark is older than `period_ns`, or on its way out of the ring.
    pub fn needs_mark(&self, period_ns: u64) -> bool {
        self.marks.back().is_none_or(|mark| {
            mark.at_ns + period_ns <= self.used_ns || self.end() - mark.offset > self.limit_bytes as u64 / 8
        })
    }

    /// Appends all records behind `position` to `out`, and moves it to the end. Returns false if some are missing.
    pub fn read(&mut self, position: &mut Position, random: u64, out: &mut Vec<u8>) -> bool {
        if self.id == 0 {
            self.id = random | 1;
        }
        let is_passed = |mark: &&Mark| mark.id == position.mark || planted(Bug::CursorResumesAtLatestMark);
        let from = match position.log == self.id {
            true => Some(position.offset),
            false => self.marks.iter().rfind(is_passed).map(|mark| mark.offset),
        };
        *position = Position { log: self.id, offset: self.end(), mark: self.marks.back().map_or(0, |mark| mark.id) };
        let Some(from) = from.filter(|from| (self.start..=self.end()).contains(from)) else { return false };
        let ((front, back), skipped) = (self.ring.as_slices(), (from - self.start) as usize);
        out.extend_from_slice(front.get(skipped..).unwrap_or_default());
        out.extend_from_slice(&back[skipped.saturating_sub(front.len())..]);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Deadline, HashSeed};
    use larder_base::random::SplitMix;

    const LIMIT: usize = 2048;

    fn log(keyspace: &mut Keyspace, now_ns: u64) -> &mut ChangeLog {
        open(keyspace, LIMIT, now_ns).next().unwrap()
    }

    #[test]
    fn a_reader_gets_all_committed_changes_from_any_replica_or_a_gap() {
        for seed in 0..20 {
            let (mut rng, mut replicas) = (SplitMix::new(seed), [(); 2].map(|()| Keyspace::new(HashSeed::default())));
            let (mut history, mut read, mut position) = (Vec::new(), 0, Position::default());
            let (mut leader, mut resumed, mut gaps) = (0, 0, 0);
            for step in 1..2000 {
                let (now_ns, length) = (step * RETENTION_NS / 100, if rng.below(50) == 0 { 2000 } else { 100 });
                let key = format!("{step}{}", "k".repeat(rng.below(length))).into_bytes();
                match rng.below(8) {
                    0 => replicas.iter_mut().for_each(|it| log(it, now_ns).mark(step)),
                    1 => {
                        replicas[leader].savepoint();
                        replicas[leader].set_string(&key, b"v", Deadline::Clear, None);
                        replicas[leader].rollback();
                    }
                    2 => {
                        let (before, mut out) = (std::mem::replace(&mut leader, rng.below(2)), Vec::new());
                        let log = log(&mut replicas[leader], now_ns);
                        assert!(log.bytes() <= LIMIT, "seed {seed}");
                        if log.read(&mut position, step << 1, &mut out) {
                            let mut reader = ByteReader::new(&out);
                            let names =
                                Vec::from_iter(std::iter::from_fn(|| Some(Record::read(&mut reader)?.name.to_vec())));
                            assert!(history.ends_with(&names) && names.ends_with(&history[read..]), "seed {seed}");
                            assert!(before != leader || names.len() == history.len() - read, "seed {seed}");
                            resumed += usize::from(before != leader);
                        } else {
                            gaps += 1;
                        }
                        read = history.len();
                    }
                    _ => {
                        replicas.iter_mut().for_each(|it| it.set_string(&key, b"v", Deadline::Clear, None));
                        history.push(key);
                    }
                }
            }
            assert!(resumed > 50 && gaps > 1, "seed {seed}: {resumed} {gaps}");
        }
    }

    #[test]
    fn a_log_counts_as_used_memory_until_a_minute_after_its_last_reader() {
        let mut keyspace = Keyspace::new(HashSeed::default());
        let empty = keyspace.memory_bytes();
        log(&mut keyspace, 5).add_key(DatabaseNo::FIRST, 0, &[0; 1000]);
        close_unused(&mut keyspace, RETENTION_NS + 5);
        assert!(keyspace.memory_bytes() > empty + 1000);
        close_unused(&mut keyspace, RETENTION_NS + 6);
        assert_eq!(keyspace.memory_bytes(), empty);
    }
}
