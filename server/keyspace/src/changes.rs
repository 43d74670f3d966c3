//! Records the key changes of a command, for keyspace notifications and client-side caching (`exec::events`).
//!
//! A command runs on one thread under its partition's lock, so the record is thread-local. Unless [`record`] is active,
//! a change only sets one flag and checks another.

use larder_base::ids::DatabaseNo;
use std::cell::{Cell, RefCell};
use std::io::Write;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// The kind of a key change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeKind {
    /// The key was created.
    Added,
    /// The value or the deadline changed. If a collection became empty, the key was removed.
    Changed,
    Removed,
    /// The key expired.
    Expired,
    /// The key was a hash, and was removed because all its fields expired.
    FieldsExpired,
    /// A read did not find the key.
    Missed,
    /// The database was flushed or swapped.
    Cleared,
    /// An event that the command names itself.
    Named(&'static str),
}

/// One change of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    pub database: DatabaseNo,
    pub key: Vec<u8>,
    pub how: ChangeKind,
    /// The changed fields of a hash, as notifications list them: `4:name,3:age`.
    pub fields: Vec<u8>,
}

impl Change {
    fn is_of(&self, database: DatabaseNo, key: &[u8]) -> bool {
        self.database == database && self.key == key
    }
}

thread_local! {
    static RECORDING: Cell<bool> = const { Cell::new(false) };
    /// See [`has_command_changed`].
    static HAS_CHANGED: Cell<bool> = const { Cell::new(false) };
    static CHANGES: RefCell<Vec<Change>> = const { RefCell::new(Vec::new()) };
    /// The fields of the next change.
    static FIELDS: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Whether any node of this process has ever published fields. Until then, recordings save the work of listing them.
static ARE_FIELDS_ENABLED: AtomicBool = AtomicBool::new(false);

/// The event of a larger hash that expires as a whole names no fields.
pub const EXPIRED_FIELDS_LISTED_MAX: usize = 65_536;

/// Makes all later recordings include the changed fields of hashes.
pub fn enable_fields() {
    ARE_FIELDS_ENABLED.store(true, Relaxed);
}

/// Whether [`note_field`] has an effect.
#[inline]
pub fn records_fields() -> bool {
    ARE_FIELDS_ENABLED.load(Relaxed) && RECORDING.get()
}

/// Adds a field to the change that is recorded next.
#[inline]
pub fn note_field(field: &[u8]) {
    if records_fields() {
        write_field(field);
    }
}

/// Records an event that a command names itself, with the fields that it concerns. Does nothing if there are none.
pub fn note_fields<'a>(
    database: DatabaseNo,
    key: &[u8],
    event: &'static str,
    fields: impl IntoIterator<Item = &'a [u8]>,
) {
    if RECORDING.get() && fields.into_iter().inspect(|field| note_field(field)).count() > 0 {
        write(database, key, ChangeKind::Named(event));
    }
}

#[cold]
fn write_field(field: &[u8]) {
    FIELDS.with_borrow_mut(|list| {
        let separator = if list.is_empty() { "" } else { "," };
        // Writing to a vector does not fail.
        let _ = write!(list, "{separator}{}:", field.len());
        list.extend_from_slice(field);
    });
}

/// The names in [`Change::fields`].
pub fn each_field(mut list: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let colon = list.iter().position(|byte| *byte == b':')?;
        let length = std::str::from_utf8(&list[..colon]).ok()?.parse().ok()?;
        let (field, rest) = list[colon + 1..].split_at_checked(length)?;
        list = rest.get(1..).unwrap_or_default();
        Some(field)
    })
}

/// A guard: changes on this thread are recorded until it is dropped.
pub struct Recording(());

/// Starts recording changes on this thread.
pub fn record() -> Recording {
    RECORDING.set(true);
    Recording(())
}

impl Recording {
    /// Stops recording and returns the changes in the order in which they happened.
    pub fn end(self) -> Vec<Change> {
        CHANGES.take()
    }
}

impl Drop for Recording {
    fn drop(&mut self) {
        RECORDING.set(false);
        CHANGES.with_borrow_mut(Vec::clear);
        FIELDS.with_borrow_mut(Vec::clear);
    }
}

/// Runs `work` without recording its changes.
pub fn unrecorded(work: impl FnOnce()) {
    let was_recording = RECORDING.replace(false);
    work();
    RECORDING.set(was_recording);
}

/// To be called before a command that may write.
#[inline]
pub fn begin_command() {
    HAS_CHANGED.set(false);
}

/// Whether a key has changed since [`begin_command`], recorded or not.
pub fn has_command_changed() -> bool {
    HAS_CHANGED.get()
}

/// Records a change of a key.
#[inline]
pub fn note(database: DatabaseNo, key: &[u8], how: ChangeKind) {
    if !matches!(how, ChangeKind::Missed) {
        HAS_CHANGED.set(true);
    }
    if RECORDING.get() {
        write(database, key, how);
    }
}

/// Like [`note`], for an in-place edit. Creating an item and then editing it counts as one change.
#[inline]
pub fn note_edit(database: DatabaseNo, key: &[u8]) {
    HAS_CHANGED.set(true);
    if RECORDING.get() && !CHANGES.with_borrow(|all| all.last().is_some_and(|last| last.is_of(database, key))) {
        write(database, key, ChangeKind::Changed);
    }
}

/// The number of changes recorded so far.
pub fn count() -> usize {
    CHANGES.with_borrow(Vec::len)
}

/// Like [`note`], but inserts the change at index `place`, an earlier result of [`count`].
pub fn insert(place: usize, database: DatabaseNo, key: &[u8], how: ChangeKind) {
    if RECORDING.get() {
        let change = Change { database, key: key.to_vec(), how, fields: Vec::new() };
        CHANGES.with_borrow_mut(|changes| changes.insert(place, change));
    }
}

#[cold]
fn write(database: DatabaseNo, key: &[u8], how: ChangeKind) {
    CHANGES.with_borrow_mut(|changes| changes.push(Change { database, key: key.to_vec(), how, fields: FIELDS.take() }));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Deadline, HashSeed, Keyspace};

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
        keyspace.remove_expired(b"k", 5);
        keyspace.select(DatabaseNo::FIRST);
        keyspace.remove(b"k");
        let noted: Vec<_> = recording.end().into_iter().map(|change| (change.database.0, change.how)).collect();
        let expected = [
            (0, ChangeKind::Added),
            (0, ChangeKind::Changed),
            (3, ChangeKind::Added),
            (3, ChangeKind::Expired),
            (0, ChangeKind::Removed),
        ];
        assert_eq!(noted, expected);
        keyspace.remove(b"before");
        assert_eq!(record().end(), []);
    }
}
