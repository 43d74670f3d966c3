//! The queue of commands between MULTI and EXEC, and its summary flags.

use crate::executor::gates::{Candidate, Keys};
use larder_base::ids::DatabaseNo;
use larder_commands::generic::flush::is_flush;
use larder_commands::generic::scan::ATOMIC_SCAN;
use larder_dispatch::arguments::Commands;
use larder_dispatch::local_check::{LocalWork, estimate_cost};
use larder_engine::client::PortKind;
use larder_engine::exec::cost::{self, Cost};
use larder_engine::exec::encoded_batch::CommandOptions;
use larder_engine::exec::number;
use larder_engine::services::transactional;
use larder_engine::spec::lookup::CommandEntry;
use larder_engine::spec::{Prepares, Scan};
use larder_engine::{CommandSpec, Family};
use larder_keyspace::Scope;
use larder_keyspace::key_map::{KeyMap, Place};
use larder_protocol::{Args, Flags};
use larder_replication::partition::{LockedState, PartitionState, Refusal};

/// A queued command.
#[derive(Clone, Copy)]
pub(super) struct Queued {
    pub(super) entry: &'static CommandEntry,
    /// Whether it is part of the sub-batch, which is executed atomically. Other commands run before or after that.
    pub(super) shared: bool,
}

impl Queued {
    /// Whether a later sub-batch may depend on it: it removes keys or loads scripts.
    pub(super) fn comes_first(&self) -> bool {
        !self.shared && (self.entry.is_everywhere() || self.entry.spec.family == Family::Scripting)
    }

    /// The command that stands for it in the sub-batch.
    pub(super) fn spec(&self, port: PortKind) -> &'static CommandSpec {
        if self.entry.spec.scans(Scan::Keys) {
            return &ATOMIC_SCAN;
        }
        transactional::command_for(self.entry.spec, port).unwrap_or(self.entry.spec)
    }
}

pub(super) fn is_search(entry: &CommandEntry) -> bool {
    entry.spec.family == Family::Search && entry.is_everywhere()
}

/// The commands queued between MULTI and EXEC.
#[derive(Default)]
pub(in crate::executor) struct Transaction {
    /// Whether a command was refused: then EXEC will be refused, too.
    pub aborted: bool,
    /// The slot of all its keys, once a command with keys was queued.
    pub place: Option<Place>,
    /// Whether one of its commands may need memory.
    pub denyoom: bool,
    pub writes: bool,
    /// Whether it has a command of pub/sub.
    pub(super) uses_pubsub: bool,
    /// Whether it reads a search index.
    pub(super) searches: bool,
    /// Whether it has a FLUSHALL or FLUSHDB.
    pub(super) flushes: bool,
    pub(super) entries: Vec<Queued>,
    pub(super) commands: Commands,
    /// Length of its longest command, which does not count against the limit of a request.
    pub longest_bytes: usize,
    /// How many of the commands are in the sub-batch.
    pub(super) data: usize,
    /// Whether a command on all partitions came after one on the slot.
    pub(super) closed: bool,
    /// Whether a command on the whole database is not in the sub-batch.
    pub(super) left_out: bool,
    /// Whether it needs keys of several slots, watched ones included.
    pub needs_several: bool,
    /// Whether its keys may be in several partitions, so that it goes to the coordinator.
    pub spans: bool,
    /// The version of the users when it began.
    pub users_version: u64,
}

impl Transaction {
    /// Whether commands on the slot are refused from now on, since a command on all partitions would be in the middle
    /// of them.
    pub fn is_closed_to_data(&self) -> bool {
        self.closed
    }

    /// Whether a command on the whole database is not in the sub-batch.
    pub fn has_left_out(&self) -> bool {
        self.left_out
    }

    /// Moves the commands on the whole database that were queued before its first key into the sub-batch.
    pub(super) fn add_left_out_to_sub_batch(&mut self) {
        self.left_out = false;
        let left_out = self.entries.iter_mut().rev().filter(|queued| !queued.shared && queued.entry.is_everywhere());
        for queued in left_out {
            queued.shared = true;
            self.place.get_or_insert(Place::FIRST);
            self.data += 1;
            self.writes |= queued.entry.is_write();
        }
    }

    /// Moves the commands that publish into the sub-batch, if there is one, but not past a command that has to run
    /// before or after it.
    pub(super) fn add_messages_to_sub_batch(&mut self, port: PortKind) {
        let Some(first) = self.entries.iter().position(|queued| queued.shared) else { return };
        let last = self.entries.iter().rposition(|queued| queued.shared).unwrap_or(first);
        let start = self.entries[..first].iter().rposition(Queued::comes_first).unwrap_or(0);
        let end = self.entries[last..].iter().position(Queued::comes_first).map_or(self.entries.len(), |at| last + at);
        for queued in &mut self.entries[start..end] {
            if transactional::command_for(queued.entry.spec, port).is_some() {
                (queued.shared, self.writes) = (true, true);
                self.data += 1;
            }
        }
    }

    pub(super) fn push(&mut self, candidate: &Candidate<'_>) {
        self.needs_several |= candidate.needs_several;
        self.spans |= candidate.spans;
        let entry = candidate.entry;
        self.flushes |= is_flush(entry.spec);
        self.uses_pubsub |= entry.spec.family == Family::PubSub;
        self.searches |= is_search(entry);
        let shared = candidate.keys != Keys::None;
        if let Keys::OnePartition(place) = candidate.keys {
            self.place = Some(place);
            self.data += 1;
            self.writes |= entry.is_write();
            self.denyoom |= entry.has(Flags::DENYOOM);
        }
        if !shared && entry.is_everywhere() {
            self.left_out = true;
            self.closed |= self.data > 0;
        }
        self.entries.push(Queued { entry, shared });
        self.longest_bytes = self.longest_bytes.max(candidate.args.span_bytes());
        self.commands.push(candidate.args.iter());
    }

    /// Whether all commands are in the sub-batch.
    pub(super) fn is_all_data(&self) -> bool {
        self.data == self.entries.len()
    }

    /// Whether it consists only of data commands that name their keys.
    pub fn is_plain(&self) -> bool {
        !self.aborted
            && !self.flushes
            && !self.searches
            && !self.entries.is_empty()
            && self.is_all_data()
            && !self.entries.iter().any(|queued| queued.entry.spec.runs_scripts || queued.entry.is_scan())
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn bytes(&self) -> usize {
        self.commands.memory_bytes()
    }

    /// The databases for which its commands may need memory, one for each such command. `selected` is the database at
    /// its start.
    pub fn growing_databases(&self, mut selected: DatabaseNo) -> impl Iterator<Item = DatabaseNo> {
        self.commands().filter_map(move |(entry, args)| {
            if entry.spec.prepares == Prepares::Database {
                selected = number::database(&args[1], u16::MAX).unwrap_or(selected);
            }
            entry.has(Flags::DENYOOM).then(|| entry.spec.databases.grown(args, selected))
        })
    }

    /// Its commands, in order.
    pub fn commands(&self) -> impl Iterator<Item = (&'static CommandEntry, Args<'_>)> {
        self.iter().map(|(queued, args)| (queued.entry, args))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Queued, Args<'_>)> {
        self.entries.iter().enumerate().map(|(at, queued)| (*queued, self.commands.get(at)))
    }
}

/// A transaction that is to run under one lock hold.
pub(super) struct QueuedWork<'a> {
    pub transaction: &'a Transaction,
    pub options: CommandOptions,
    pub map: &'a KeyMap,
}

impl LocalWork for QueuedWork<'_> {
    fn scope(&self) -> Scope {
        self.options.scope
    }

    fn writes(&self) -> bool {
        self.transaction.writes
    }

    /// Its sub-batch finds out whether its own keys are concerned.
    fn obstacle(&self, state: &PartitionState) -> Option<Refusal> {
        (state.keyspace.transactions().has_locks() || !state.agrees_with(self.map)).then_some(Refusal::Locked)
    }

    fn cost(&self, state: &mut impl LockedState) -> Cost {
        let needs_estimate = self.transaction.commands().filter(|(entry, args)| entry.needs_estimate(*args));
        needs_estimate.fold(self.transaction.len() as Cost * cost::COMMAND, |sum, (entry, args)| {
            sum.saturating_add(estimate_cost(state, entry.spec, self.options, args))
        })
    }
}
