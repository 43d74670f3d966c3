//! Fails a command whose handler has panicked, and leaves its keys in a state that is the same wherever it panics.
//!
//! A command that had changed nothing has no effect. Otherwise the keys that it writes are dropped: half a change would
//! be a wrong value, and no undo log is kept for ordinary commands.

use super::effects::Effects;
use super::encoded_batch::CommandOptions;
use crate::spec::key_positions::key_positions;
use crate::spec::table::{self, FIRST_INTERNAL_ID};
use crate::spec::{Databases, key_runs};
use crate::{CommandError, CommandSpec, Context, Family};
use larder_base::ids::DatabaseNo;
use larder_base::panics::{self, Caught};
use larder_base::random::mix;
use larder_keyspace::changes;
use larder_protocol::Args;
use smallvec::SmallVec;

/// What is left of a command whose handler was abandoned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Aftermath {
    Unchanged = 1,
    KeysDropped = 2,
}

impl Aftermath {
    /// The command's share of the [panic mark](larder_keyspace::Keyspace::panic_mark). `seed` is that of its context.
    pub fn mark(self, seed: u64) -> u64 {
        mix(seed ^ self as u64) | 1
    }

    /// Records in `effects` what takes the place of the command, which had these options.
    #[cold]
    pub fn record(self, effects: &mut Effects, spec: &CommandSpec, options: CommandOptions, args: Args<'_>) {
        if self == Self::Unchanged {
            return;
        }
        with_dropped_keys(spec, args, |keys| {
            if keys.len() == 1 {
                // A command on whole databases leaves nothing to drop.
                return effects.note(spec, options, args);
            }
            for database in written_databases(spec, args, options.database) {
                effects.note(table::by_name("del"), CommandOptions { database, ..options }, keys);
            }
        });
    }
}

/// Passes the keys of [`Aftermath::KeysDropped`] to `then`, as the arguments of a command.
pub fn with_dropped_keys(spec: &CommandSpec, args: Args<'_>, then: impl FnOnce(Args<'_>)) {
    let (mut bytes, mut ranges) = (Vec::new(), vec![(0, 0)]);
    for key in written_keys(spec, args) {
        ranges.push((bytes.len() as u32, (bytes.len() + key.len()) as u32));
        bytes.extend_from_slice(key);
    }
    then(Args::new(&bytes, &ranges));
}

/// The reply to a command whose handler was abandoned.
pub fn error_of(caught: Caught, command: &'static str) -> CommandError {
    match caught {
        Caught::Panic => CommandError::Panicked(command),
        Caught::OutOfMemory => CommandError::text("OOM the server cannot allocate the memory for this value"),
    }
}

/// Cleans up after a handler that began with the database `selected`.
#[cold]
pub(super) fn recover(
    spec: &'static CommandSpec,
    context: &mut Context<'_>,
    args: Args<'_>,
    selected: DatabaseNo,
    caught: Caught,
) -> Aftermath {
    let writes = spec.handler.data().is_some_and(|(_, writes)| writes);
    // These change locks, leases and the key map, which dropping keys does not repair.
    if spec.id >= FIRST_INTERNAL_ID && (writes || spec.family == Family::Transactions) {
        panics::escalate(spec.name);
    }
    let has_changed = writes && !spec.runs_scripts && changes::has_command_changed();
    let mut dropped_keys = 0;
    if spec.runs_scripts {
        // As after any error in a script, the calls so far keep their effects.
        context.keyspace.release();
    } else if has_changed {
        for database in written_databases(spec, args, selected) {
            context.keyspace.select(database);
            written_keys(spec, args).for_each(|key| _ = context.keyspace.remove(key));
        }
        if context.effects.is_some() && written_keys(spec, args).next().is_none() {
            // No effects can describe what it has done.
            context.keyspace.add_panic_mark(Aftermath::KeysDropped.mark(context.seed));
        }
        dropped_keys = if context.keyspace.is_dry_run() { 0 } else { written_keys(spec, args).count() as u64 };
    }
    context.keyspace.select(selected);
    context.changes = Some(dropped_keys);
    if caught == Caught::Panic {
        panics::count(spec.name, dropped_keys);
    }
    if has_changed { Aftermath::KeysDropped } else { Aftermath::Unchanged }
}

fn written_keys<'a>(spec: &'a CommandSpec, args: Args<'a>) -> impl Iterator<Item = &'a [u8]> {
    let runs = key_runs::runs(spec);
    let is_written = move |at: &usize| !key_runs::flags_at(spec, &runs, args, *at).contains(&"RO");
    key_positions(spec.keys, args).filter(is_written).filter_map(move |at| args.get(at))
}

fn written_databases(spec: &CommandSpec, args: Args<'_>, selected: DatabaseNo) -> SmallVec<DatabaseNo, 2> {
    let grown = spec.databases.grown(args, selected);
    let source = (matches!(spec.databases, Databases::At(_)) && grown != selected).then_some(selected);
    source.into_iter().chain([grown]).collect()
}
