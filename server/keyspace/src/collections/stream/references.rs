//! The effect of deleting entries on the groups that have them pending.

use super::{StreamId, StreamMut, Trim, TrimTo};

/// How a deletion treats the groups' references to an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum References {
    /// KEEPREF: the entries stay pending.
    #[default]
    Keep,
    /// DELREF: the references are removed, too.
    Delete,
    /// ACKED: only entries that all groups have read and acknowledged are deleted.
    Acknowledged,
}

/// The outcome of deleting an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Deletion {
    Done,
    /// There was no such entry.
    Missing,
    /// A group has not read it or not acknowledged it.
    Referenced,
}

impl StreamMut<'_, '_> {
    /// Deletes one entry.
    pub fn delete_one(&mut self, id: StreamId, references: References) -> Deletion {
        if references == References::Delete {
            self.acknowledge_everywhere(&[id]);
        }
        // As in Redis, this applies even if the entry does not exist.
        if references == References::Acknowledged && self.is_referenced(id) {
            return Deletion::Referenced;
        }
        if self.read().entry(id).is_none() {
            return Deletion::Missing;
        }
        self.delete(&[id]);
        Deletion::Done
    }

    /// Trims the stream; returns how many entries were removed.
    pub fn trim_with(&mut self, trim: &Trim, references: References) -> usize {
        let stream = self.read();
        let has_pending = stream.groups().any(|group| group.pending_count() > 0);
        if references == References::Keep || references == References::Delete && !has_pending {
            return self.trim(trim);
        }
        let wanted = match trim.to {
            TrimTo::Length(most) => stream.len().saturating_sub(usize::try_from(most).unwrap_or(usize::MAX)),
            TrimTo::Id(_) => stream.len(),
        };
        let all = stream.range(StreamId::MIN..=StreamId::MAX).map(|entry| entry.id);
        let old = all.take_while(|id| !matches!(trim.to, TrimTo::Id(least) if *id >= least));
        if references == References::Delete {
            let mut ids: Vec<StreamId> = old.take(wanted).collect();
            // An approximate trim removes only whole blocks, so it may remove fewer entries.
            ids.truncate(self.trim(trim));
            self.acknowledge_everywhere(&ids);
            return ids.len();
        }
        let limit = if trim.limit > 0 { trim.limit as usize } else { usize::MAX };
        // No entry after the last one that all groups have read can be removed.
        let read_by_all = stream.groups().map(|group| group.last_id).min().unwrap_or(StreamId::MAX);
        let free = old.take_while(|id| *id <= read_by_all).filter(|id| !self.is_referenced(*id));
        let ids: Vec<StreamId> = free.take(wanted.min(limit)).collect();
        if ids.is_empty() { 0 } else { self.delete(&ids) }
    }

    /// Whether a group has not read an entry yet, or has it pending.
    fn is_referenced(&self, id: StreamId) -> bool {
        self.read().groups().any(|group| group.last_id < id || group.pending(id).is_some())
    }

    /// Removes these entries from the pending lists of all groups.
    fn acknowledge_everywhere(&mut self, ids: &[StreamId]) {
        let (stream, recorder) = self.large();
        for place in 0..stream.groups.len() {
            stream.change_group(place, recorder, |group, _| {
                for id in ids {
                    group.acknowledge(*id);
                }
            });
        }
    }
}
