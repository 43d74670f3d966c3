//! Held expiry times: those that an import stores 1,115 years late, so that only its source decides when a key ends.
//!
//! Writes, expiry, snapshots and migrations take a held time as it is stored. A client's read runs under a
//! [`TrueTimes`] guard: its lookups report the true time, and hide what is overdue.

use crate::collections::CollectionKind;
use crate::collections::hash::HashMut;
use crate::collections::listpack::Text;
use crate::{ExpiryOutcome, Keyspace, StoredItem, ValueRef};
use larder_base::clock::UnixMs;
use larder_base::ids::DatabaseNo;
use larder_base::limits::{HELD_EXPIRY_MS, true_expiry_ms};
use std::cell::Cell;
use std::marker::PhantomData;

thread_local! {
    static SEES_TRUE_TIMES: Cell<bool> = const { Cell::new(false) };
}

/// While this exists, the lookups of its thread go by true expiry times. The thread must change no item meanwhile.
pub struct TrueTimes {
    before: bool,
    on_this_thread: PhantomData<*const ()>,
}

impl TrueTimes {
    #[cold]
    pub fn begin() -> Self {
        Self { before: SEES_TRUE_TIMES.replace(true), on_this_thread: PhantomData }
    }
}

impl Drop for TrueTimes {
    fn drop(&mut self) {
        SEES_TRUE_TIMES.set(self.before);
    }
}

/// A stored deadline as the running command sees it.
#[inline(always)]
pub(crate) fn seen(deadline: UnixMs) -> UnixMs {
    if deadline < HELD_EXPIRY_MS.start { deadline } else { seen_if_held(deadline) }
}

#[cold]
fn seen_if_held(deadline: UnixMs) -> UnixMs {
    true_expiry_ms(deadline).filter(|_| SEES_TRUE_TIMES.get()).unwrap_or(deadline)
}

/// The time with which the stored deadlines of a hash's fields are compared, given the `first` of them.
pub(crate) fn instant_of_fields(first: Option<UnixMs>, now: UnixMs) -> UnixMs {
    first.map_or(now, |first| now + (first - seen(first)))
}

fn is_held(item: StoredItem<'_>) -> bool {
    let of_fields = if let Some(ValueRef::Hash(hash)) = item.plain() { hash.first_deadline() } else { None };
    item.deadline.into_iter().chain(of_fields).any(|deadline| HELD_EXPIRY_MS.contains(&deadline))
}

/// The position of a search for held times in one keyspace.
#[derive(Debug, Clone, Copy, Default)]
pub struct Cursor {
    database: DatabaseNo,
    position: u64,
}

impl Cursor {
    /// Visits about `count` items, and returns those with held times. After the last database, it starts over.
    pub fn next(&mut self, keyspace: &mut Keyspace, count: usize, now: UnixMs) -> Vec<(DatabaseNo, Vec<u8>)> {
        let used = keyspace.stats(now).into_iter().map(|(database, _)| database);
        let Some(database) = used.filter(|database| *database >= self.database).min() else {
            *self = Self::default();
            return Vec::new();
        };
        let (from, mut found) = (if database == self.database { self.position } else { 0 }, Vec::new());
        keyspace.select(database);
        let next = keyspace.survey(from, count, now, &mut |key, item, _| {
            found.extend(is_held(item).then(|| (database, key.to_vec())));
        });
        *self = match next {
            Some(position) => Self { database, position },
            None => Self { database: DatabaseNo(database.0.wrapping_add(1)), position: 0 },
        };
        found
    }
}

/// Gives an item and its fields their true expiry times, and removes what is overdue at `now`.
pub fn release(keyspace: &mut Keyspace, key: &[u8], now: UnixMs) -> ExpiryOutcome {
    let released = |deadline: Option<UnixMs>| true_expiry_ms(deadline?).map(|at| at.max(now));
    let Some(item) = keyspace.peek(key, now) else { return ExpiryOutcome::Nothing };
    let (deadline, mut fields) = (released(item.deadline), Vec::new());
    if let Some(ValueRef::Hash(hash)) = item.plain()
        && hash.first_deadline().is_some()
    {
        for (field, _, deadline) in hash.timed_pairs() {
            fields.extend(released(deadline).map(|at| (field.bytes(&mut Text::default()).to_vec(), at)));
        }
    }
    if !fields.is_empty() {
        let _ = keyspace.edit_collection(key, now, CollectionKind::Hash, false, None, |edit| {
            for (field, at) in &fields {
                HashMut(edit).set_deadline(field, Some(*at));
            }
        });
    }
    if deadline.is_some() {
        keyspace.set_deadline(key, deadline);
    }
    keyspace.remove_expired(key, now)
}
