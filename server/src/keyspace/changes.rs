//! Notes what a command does to the keys, for those who are told of it (`commands::events`).
//!
//! A command runs on one thread, under the lock of its partition, so its notes are the thread's. Without [`record`] a change costs a
//! look at one flag.

use crate::ids::DatabaseNo;
use std::cell::{Cell, RefCell};

/// What has happened to a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum How {
    /// It was not there before.
    Added,
    /// Its value or its deadline has changed. It is gone if its collection is empty now.
    Changed,
    Removed,
    /// It was removed because it was due.
    Expired,
    /// It was a hash, and was removed because all its fields were due.
    FieldsExpired,
    /// A read has looked for it in vain.
    Missed,
    /// All keys of the database are gone, or others.
    Cleared,
    /// Something that its command has a name for.
    Named(&'static str),
}

/// One change of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    pub database: DatabaseNo,
    pub key: Vec<u8>,
    pub how: How,
}

impl Change {
    fn is_of(&self, database: DatabaseNo, key: &[u8]) -> bool {
        self.database == database && self.key == key
    }
}

thread_local! {
    static RECORDING: Cell<bool> = const { Cell::new(false) };
    static CHANGES: RefCell<Vec<Change>> = const { RefCell::new(Vec::new()) };
}

/// Notes are taken on this thread until it is dropped.
pub struct Recording(());

/// Begins to take notes on this thread.
pub fn record() -> Recording {
    RECORDING.set(true);
    Recording(())
}

impl Recording {
    /// What was noted, in the order in which it happened.
    pub fn end(self) -> Vec<Change> {
        CHANGES.take()
    }
}

impl Drop for Recording {
    fn drop(&mut self) {
        RECORDING.set(false);
        CHANGES.with_borrow_mut(Vec::clear);
    }
}

/// Notes what has happened to a key of a database.
#[inline]
pub fn note(database: DatabaseNo, key: &[u8], how: How) {
    if RECORDING.get() {
        write(database, key, how);
    }
}

/// [`note`] for a change of an item that may just have been made for it: that counts as one change.
#[inline]
pub fn note_edit(database: DatabaseNo, key: &[u8]) {
    if RECORDING.get() && !CHANGES.with_borrow(|all| all.last().is_some_and(|last| last.is_of(database, key))) {
        write(database, key, How::Changed);
    }
}

/// How many notes there are.
pub fn count() -> usize {
    CHANGES.with_borrow(Vec::len)
}

/// [`note`] for something that belongs before the notes that were taken since [`count`] was `place`.
pub fn insert(place: usize, database: DatabaseNo, key: &[u8], how: How) {
    if RECORDING.get() {
        CHANGES.with_borrow_mut(|changes| changes.insert(place, Change { database, key: key.to_vec(), how }));
    }
}

#[cold]
fn write(database: DatabaseNo, key: &[u8], how: How) {
    CHANGES.with_borrow_mut(|changes| changes.push(Change { database, key: key.to_vec(), how }));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keyspace::{Deadline, HashSeed, Keyspace};

    #[test]
    fn changes_are_noted_while_they_are_recorded() {
        let mut keyspace = Keyspace::new(HashSeed::default());
        keyspace.set_string(b"before", b"v", Deadline::Clear, None);
        let recording = record();
        keyspace.set_string(b"k", b"v", Deadline::Clear, None);
        keyspace.set_deadline(b"k", Some(9));
        assert!(!keyspace.remove(b"x"));
        keyspace.select(DatabaseNo(3));
        keyspace.set_string(b"k", b"v", Deadline::At(5), None);
        keyspace.reap(b"k", 5);
        keyspace.select(DatabaseNo::FIRST);
        keyspace.remove(b"k");
        let noted: Vec<_> = recording.end().into_iter().map(|change| (change.database.0, change.how)).collect();
        let expected = [(0, How::Added), (0, How::Changed), (3, How::Added), (3, How::Expired), (0, How::Removed)];
        assert_eq!(noted, expected);
        keyspace.remove(b"before");
        assert_eq!(record().end(), []);
    }
}
