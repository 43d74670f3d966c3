//! The savepoint of a script: all that has to be undone if it meets a limit, leaves its slot, or is moved
//! to an offload thread.

use crate::Context;
use larder_base::planted::{Bug, planted};

/// The state of a script's context when the script began.
pub(super) struct Savepoint {
    effects: (usize, u64),
    events: usize,
    messages: usize,
    /// Whether the keyspace keeps an undo log. It starts with the script's first write. The script of a
    /// transaction with a savepoint of its own has none, and is undone with all of that.
    has_undo_log: bool,
}

impl Savepoint {
    pub fn new(context: &Context<'_>) -> Self {
        Self {
            effects: context.effects.as_ref().map_or((0, 0), |effects| effects.position()),
            events: context.events.as_ref().map_or(0, |events| events.len()),
            messages: context.messages.as_ref().map_or(0, |messages| messages.len()),
            has_undo_log: false,
        }
    }

    /// Must be called before each write.
    pub fn prepare_write(&mut self, context: &mut Context<'_>) {
        if !context.keyspace.has_savepoint() {
            self.has_undo_log = true;
            context.keyspace.savepoint();
        }
    }

    /// Keeps what the script has done.
    pub fn release(self, context: &mut Context<'_>) {
        if self.has_undo_log {
            context.keyspace.release();
        }
    }

    /// Undoes the script's changes, and drops its effects, notifications, messages and stats.
    pub fn rollback(self, context: &mut Context<'_>) {
        match self.has_undo_log {
            true if planted(Bug::RollbackKeepsChanges) => context.keyspace.release(),
            true => context.keyspace.rollback(),
            false => {}
        }
        context.effects.iter_mut().for_each(|effects| effects.truncate(self.effects));
        context.events.iter_mut().for_each(|events| events.truncate(self.events));
        context.messages.iter_mut().for_each(|messages| messages.truncate(self.messages));
        (context.hits, context.misses, context.changes) = (0, 0, None);
    }
}
