//! Calls a data handler in a given context, and records its changes, notifications and key statistics. The callers are
//! a partition's command executor, which builds the context, and scripts.

use super::containment::{self, Aftermath};
use super::encoded_batch::CommandOptions;
use super::evict::EVICT;
use super::{change_count, events};
use crate::scripts::limits::WaitClock;
use crate::spec::table::{ATOMIC_SCAN_ID, FIRST_INTERNAL_ID};
use crate::spec::{DataFn, Handler};
use crate::{CommandError, CommandSpec, Context};
use larder_base::panics::{self, injection};
use larder_keyspace::changes::{self, Recording};
use larder_keyspace::held::TrueTimes;
use larder_protocol::{Args, Flags, ReplyBuffer};
use larder_telemetry::Stats;
use std::ops::AddAssign;
use std::sync::Arc;
use std::time::Instant;

/// A data handler, and whether it may write.
pub type Run = (DataFn, bool);

impl Handler {
    /// The handler for one partition's items; `None` if the command does not work on items.
    pub fn data(&self) -> Option<Run> {
        match self {
            Self::Read(run) | Self::ReadFanout(run, _) | Self::ReadAll(run, _) | Self::Scan(run, _) => {
                Some((*run, false))
            }
            Self::Write(run) | Self::WriteFanout(run, _) | Self::WriteAll(run, _) => Some((*run, true)),
            Self::Container(_) | Self::Connection(_) | Self::Control(_) => None,
        }
    }
}

/// The outcome of one or more executed commands.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct RunOutcome {
    /// Whether the last command was answered with an error.
    pub failed: bool,
    /// Whether that error was caused by a reply that exceeded its limit.
    pub cut: bool,
    /// Whether the command was aborted without effect and must be restarted on an offload thread.
    pub again: bool,
    /// Whether the command is a tentative script that was rolled back, or the COMMIT of a fenced transaction.
    pub rolled_back: bool,
    /// Set if the handler was abandoned, as after a panic. Other replicas may have completed the command.
    pub aftermath: Option<Aftermath>,
    /// Lookups of read commands that found a key.
    pub hits: u64,
    /// Lookups of read commands that found none.
    pub misses: u64,
    /// Keys and elements that were stored or removed.
    pub changes: u64,
    /// What scripts have cost.
    pub spent: super::cost::Cost,
}

impl AddAssign for RunOutcome {
    fn add_assign(&mut self, other: Self) {
        (self.failed, self.cut, self.again) = (other.failed, other.cut, other.again);
        self.hits += other.hits;
        self.misses += other.misses;
        self.changes += other.changes;
        self.spent += other.spent;
    }
}

impl RunOutcome {
    /// Adds the changes to the statistics.
    pub fn count_changes(self, stats: &Stats) {
        if self.changes > 0 {
            stats.changes.add(self.changes);
        }
    }

    /// Adds the lookups and the changes to the statistics.
    pub fn count_into(self, stats: &Stats) {
        self.count_changes(stats);
        if self.hits > 0 {
            stats.keyspace_hits.add(self.hits);
        }
        if self.misses > 0 {
            stats.keyspace_misses.add(self.misses);
        }
    }
}

/// Executes the calls of a script in a distributed transaction, whose keys are in other places than its keyspace.
pub trait Interceptor {
    /// Takes the place of [`run_one`]. The script is suspended until the reply is known.
    fn run(&self, spec: &'static CommandSpec, options: CommandOptions, args: Args<'_>, out: &mut ReplyBuffer);

    /// Whether the script must be aborted. It has cost `spent` so far.
    fn must_stop(&self, spent: super::cost::Cost) -> bool;

    /// Whether the script runs on a thread that serves connections.
    fn is_on_core(&self) -> bool;

    fn waits(&self) -> &Arc<WaitClock>;

    /// Tells that the script was killed or has met a limit, so that its writes must not be committed.
    fn discard_writes(&self);

    /// The Unix time in microseconds.
    fn time_us(&self) -> u64;
}

/// Runs one command. If it fails, or its reply is longer than `reply_bytes_max`, an error replaces what was written of
/// the reply.
#[inline(always)]
pub fn run_one(
    spec: &'static CommandSpec,
    (run, writes): Run,
    mut context: Context<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
    reply_bytes_max: usize,
) -> RunOutcome {
    let mark = out.len();
    out.bound(reply_bytes_max);
    if let Some(effects) = context.effects.as_deref().filter(|_| writes) {
        // A write must make the same random choices when it is replayed. Reads need not.
        context.seed = effects.seed();
    }
    // A script's changes are recorded by the commands that it calls.
    let recording = (context.events.is_some() && !spec.runs_scripts).then(changes::record);
    let counting =
        context.hot_keys.filter(|_| !spec.runs_scripts).map(|hot_keys| (hot_keys, Instant::now(), out.total_len()));
    let sample = context.sample.filter(|_| !spec.runs_scripts);
    let (selected, mut aftermath) = (context.keyspace.database(), None);
    changes::begin_command();
    let true_times = if context.held_ttls { view_of_held_ttls(spec, &mut context) } else { None };
    let result = panics::catch(|| injection::around(spec.name, args, || run(&mut context, args, out)));
    drop(true_times);
    let mut result = result.unwrap_or_else(|caught| {
        aftermath = Some(containment::recover(spec, &mut context, args, selected, caught));
        Err(containment::error_of(caught, spec.name))
    });
    if let Some(recording) = recording {
        record_events(if aftermath.is_some() { &EVICT } else { spec }, &mut context, args, recording);
    }
    let cut = out.unbound() && result.is_ok();
    let changes = match context.changes {
        Some(changes) => changes,
        None if !writes || spec.runs_scripts || result.is_err() => 0,
        None if cut => 1,
        None => change_count::of(spec, args, &out.as_slice()[mark..]),
    };
    if cut {
        result = Err(if writes { CommandError::DoneReplyTooLong } else { CommandError::ReplyTooLong });
    }
    let failed = result.is_err();
    let again = matches!(result, Err(CommandError::RestartOffloaded));
    let rolled_back = matches!(result, Err(CommandError::RolledBack));
    // A script records its own calls.
    if let Some(effects) = context.effects.as_deref_mut().filter(|_| writes && !spec.runs_scripts && !rolled_back) {
        match aftermath {
            None => effects.note_prepared(spec, args),
            Some(aftermath) => aftermath.record(effects, spec, effects.options(), args),
        }
    }
    if let Err(error) = result {
        out.truncate(mark);
        error.write(out);
    }
    if let Some(sample) = sample.filter(|_| !again) {
        sample.take(spec, &mut context, args);
    }
    if let Some((hot_keys, begun, before)) = counting {
        hot_keys.count(spec, args, begun, out.total_len() - before);
    }
    let Context { hits, misses, spent, .. } = context;
    RunOutcome { failed, cut, again, rolled_back, aftermath, hits, misses, changes, spent }
}

/// Lets a client's read see true expiry times. Writes are the follower's, and see overdue keys; so do the reads of a
/// script that may write. A script gets no guard itself, since its thread may run other tasks between its calls.
#[cold]
fn view_of_held_ttls(spec: &CommandSpec, context: &mut Context<'_>) -> Option<TrueTimes> {
    let is_read = spec.flags.contains(Flags::READONLY);
    context.held_ttls = is_read || !spec.runs_scripts;
    let is_from_client = spec.id < FIRST_INTERNAL_ID || spec.id == ATOMIC_SCAN_ID;
    (is_read && is_from_client && !spec.runs_scripts).then(TrueTimes::begin)
}

#[cold]
fn record_events(spec: &CommandSpec, context: &mut Context<'_>, args: Args<'_>, recording: Recording) {
    let changes = recording.end();
    let (Some(events), now, client) = (context.events.as_deref_mut(), context.now, context.client) else { return };
    let selected = context.keyspace.database();
    let keyspace = &mut *context.keyspace;
    events::name(
        spec,
        args,
        client,
        &changes,
        |database, key| {
            keyspace.select(database);
            keyspace.peek(key, now).is_some()
        },
        events,
    );
    context.keyspace.select(selected);
}
