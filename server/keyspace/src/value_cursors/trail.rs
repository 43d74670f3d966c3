//! A trail: the part of a list or stream that a cursor's reader has already. The rest is its next patch.

use super::Patch;
use crate::ValueRef;
use crate::collections::list::ListRef;
use crate::collections::listpack::Element;
use crate::collections::stream::{StreamId, StreamRef};

/// What an element costs beyond its bytes.
const ELEMENT_BYTES: usize = 32;
/// A patch that cannot be divided may exceed its usual size by this factor.
const EXCESS_MAX: usize = 4;
const DELETED_MAX: usize = 8192;

pub(super) enum Trail {
    List {
        kept: Kept,
        at_savepoint: Kept,
    },
    /// `deleted` may name entries that a rollback has restored. It is incomplete beyond [`DELETED_MAX`].
    Stream {
        last_id: StreamId,
        deleted: Vec<StreamId>,
    },
}

/// Adjacent elements that have not changed.
#[derive(Clone, Copy)]
pub(super) struct Kept {
    old_start: usize,
    start: usize,
    length: usize,
    /// Whether all other elements are new. Only then may a patch leave some of them to the next.
    is_rest_new: bool,
}

impl Kept {
    fn splice(&mut self, at: usize, removed: usize, added: usize) {
        let end = self.start + self.length;
        if at >= end {
            return;
        }
        if at + removed <= self.start {
            self.start = self.start + added - removed;
            return;
        }
        let (before, after) = (at.saturating_sub(self.start), end.saturating_sub(at + removed));
        self.is_rest_new &= added == 0 && before.min(after) == 0;
        if before >= after {
            self.length = before;
        } else {
            *self = Self { old_start: self.old_start + self.length - after, start: at + added, length: after, ..*self };
        }
    }
}

/// Copies elements up to a number of bytes.
struct Budget {
    used: usize,
    usual: usize,
}

impl Budget {
    fn is_spent(&self) -> bool {
        self.used >= self.usual
    }

    fn copy(&mut self, element: Element<'_>) -> Option<Vec<u8>> {
        self.used += ELEMENT_BYTES + element.len();
        (self.used <= EXCESS_MAX * self.usual).then(|| element.to_vec())
    }

    /// Copies at least one element, and all unless it `may_stop`.
    fn copy_some<'a>(&mut self, elements: impl Iterator<Item = Element<'a>>, may_stop: bool) -> Option<Vec<Vec<u8>>> {
        let mut copies = Vec::new();
        for element in elements {
            if may_stop && self.is_spent() && !copies.is_empty() {
                break;
            }
            copies.push(self.copy(element)?);
        }
        Some(copies)
    }
}

impl Trail {
    /// The trail of a reader who has all of the value.
    pub(super) fn of(value: ValueRef<'_>) -> Option<Self> {
        match value {
            ValueRef::List(list @ ListRef::Large(_)) => Some(Self::of_elements(0, list.len())),
            ValueRef::Stream(stream) => Some(Self::Stream { last_id: stream.last_id(), deleted: Vec::new() }),
            _ => None,
        }
    }

    fn of_elements(start: usize, length: usize) -> Self {
        let kept = Kept { old_start: 0, start, length, is_rest_new: true };
        Self::List { kept, at_savepoint: kept }
    }

    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::List { .. } => 0,
            Self::Stream { deleted, .. } => deleted.capacity() * size_of::<StreamId>(),
        }
    }

    pub(super) fn savepoint(&mut self) {
        if let Self::List { kept, at_savepoint } = self {
            *at_savepoint = *kept;
        }
    }

    pub(super) fn rollback(&mut self) {
        if let Self::List { kept, at_savepoint } = self {
            *kept = *at_savepoint;
        }
    }

    pub(super) fn splice(&mut self, at: usize, removed: usize, added: usize) {
        if let Self::List { kept, .. } = self {
            kept.splice(at, removed, added);
        }
    }

    pub(super) fn delete(&mut self, id: StreamId, first_id: StreamId) {
        // The patch trims up to the first entry anyway.
        if let Self::Stream { last_id, deleted } = self
            && id != first_id
            && id <= *last_id
            && deleted.len() <= DELETED_MAX
        {
            deleted.push(id);
        }
    }

    /// The next patch, and whether changes are left for another. `None` if the value must be read whole.
    pub(super) fn take_patch(&mut self, value: ValueRef<'_>, bytes: usize) -> Option<(Patch, bool)> {
        let budget = Budget { used: 0, usual: bytes };
        let (patch, has_more, next) = match (&*self, value) {
            (Self::List { kept, .. }, ValueRef::List(list)) if kept.length > 0 => list_patch(list, *kept, budget)?,
            (Self::Stream { last_id, deleted }, ValueRef::Stream(stream)) if deleted.len() <= DELETED_MAX => {
                stream_patch(stream, *last_id, deleted, budget)?
            }
            _ => return None,
        };
        *self = next;
        Some((patch, has_more))
    }
}

fn list_patch(list: ListRef<'_>, kept: Kept, mut budget: Budget) -> Option<(Patch, bool, Trail)> {
    let Kept { old_start, start, length, is_rest_new } = kept;
    let mut end = |offset: usize| Some(((old_start + offset) as u64, budget.copy(list.at(start + offset)?)?));
    let ends = [end(0)?, end(length - 1)?];
    let head = budget.copy_some(list.back_from(start).skip(1), is_rest_new)?;
    let tail = budget.copy_some(list.from(start + length), is_rest_new)?;
    let known = head.len() + length + tail.len();
    let next = Trail::of_elements(start - head.len(), known);
    Some((Patch::List { kept: ends, head, tail }, known < list.len(), next))
}

fn stream_patch(
    stream: StreamRef<'_>,
    mut last_id: StreamId,
    deleted: &[StreamId],
    mut budget: Budget,
) -> Option<(Patch, bool, Trail)> {
    let first_id = (stream.len() > 0).then(|| stream.first_id());
    let is_gap = |id: &StreamId| first_id.is_some_and(|first_id| first_id < *id) && stream.entry(*id).is_none();
    let deleted = deleted.iter().copied().filter(is_gap).collect();
    let (mut added, mut has_more) = (Vec::new(), false);
    for entry in last_id.next().into_iter().flat_map(|next| stream.range(next..=StreamId::MAX)) {
        has_more = budget.is_spent();
        if has_more {
            break;
        }
        added.push((entry.id, budget.copy_some(entry.pairs().flat_map(<[_; 2]>::from), false)?));
        last_id = entry.id;
    }
    let next = Trail::Stream { last_id: if has_more { last_id } else { stream.last_id() }, deleted: Vec::new() };
    Some((Patch::Stream { first_id, deleted, added }, has_more, next))
}
