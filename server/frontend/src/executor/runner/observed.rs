//! Records a connection's commands: slow and large ones for SLOWLOG and COMMANDLOG, and the keys that it reads for
//! client-side caching (CLIENT TRACKING).

use super::Runner;
use crate::executor::pending::ReplyPlaceholder;
use larder_commands::cluster::larder::explain;
use larder_dispatch::arguments::Commands;
use larder_dispatch::batch::EncodedBatch;
use larder_dispatch::coordinator::Expense;
use larder_dispatch::key_positions;
use larder_engine::bus::request::Reason;
use larder_engine::exec::encoded_batch::BatchReader;
use larder_engine::exec::key_costs::request_bytes;
use larder_engine::node::Clients;
use larder_engine::services::command_logs::{self, Logged};
use larder_engine::spec::key_positions::can_find_keys;
use larder_engine::spec::lookup::{CommandEntry, Lookup};
use larder_engine::spec::table;
use larder_engine::tracking::Mode;
use larder_engine::{Control, Handler};
use larder_protocol::{Args, Flags, slot_of};
use larder_replication::partition::Replies;
use std::time::Instant;

/// Which commands of a batch must be logged or monitored.
pub struct Logging {
    /// Whether any client runs MONITOR.
    pub monitored: bool,
    /// The sizes in bytes from which a request and a reply count as large (COMMANDLOG).
    pub large_from: [usize; 2],
    /// Whether each command must be inspected before it runs.
    pub each: bool,
}

impl Default for Logging {
    fn default() -> Self {
        Self { monitored: false, large_from: [usize::MAX; 2], each: false }
    }
}

impl Logging {
    /// The current logging settings, for a batch of `bytes` bytes.
    pub fn wanted(clients: &Clients, bytes: usize) -> Self {
        let (monitored, large_from) = (clients.monitors.any(), clients.command_logs.large_from());
        Self { monitored, large_from, each: monitored || bytes >= large_from[0] }
    }
}

impl Runner {
    /// Tracks the keys that the client is about to read and cache.
    pub fn track(&mut self, entry: &CommandEntry, args: Args<'_>) {
        self.remember(entry, args);
        // CLIENT CACHING applies to the next command or transaction. CLIENT subcommands do not consume it.
        let is_apart = matches!(entry.spec.handler, Handler::Control(Control::Multi | Control::Exec));
        if !is_apart && !entry.name.starts_with("client|") {
            self.session.caching = None;
        }
    }

    /// Like `track`, but does not consume CLIENT CACHING.
    pub fn remember(&mut self, entry: &CommandEntry, args: Args<'_>) {
        // The placeholder key of a script without keys must not be tracked.
        if !can_find_keys(entry.spec.keys, args) {
            return;
        }
        let may_write = entry.is_write() || entry.spec.runs_scripts && !entry.has(Flags::READONLY);
        if may_write && self.dispatcher.node.clients().other_nodes.any() {
            match entry.name {
                "flushall" | "flushdb" => self.own_changes.add_all(),
                _ => self.own_changes.add(key_positions(entry.spec.keys, args).filter_map(|at| args.get(at))),
            }
        }
        let keeps = match (&self.session.tracked, self.session.caching) {
            (None | Some(Mode::Prefixes(_)), _) => false,
            (Some(Mode::OptIn), choice) => choice == Some(true),
            (Some(Mode::OptOut), choice) => choice != Some(false),
            (Some(Mode::Read), _) => true,
        };
        if keeps && (entry.has(Flags::READONLY) || entry.spec.runs_scripts) {
            let (clients, keys_max) =
                (self.dispatcher.node.clients(), self.dispatcher.node.settings().live().tracked_keys_max());
            let keys = key_positions(entry.spec.keys, args).filter_map(|at| args.get(at));
            clients.tracking.remember(clients, self.session.client.id, keys, keys_max);
        }
    }

    pub fn invalidate_own_writes(&mut self) {
        if !self.own_changes.is_empty() {
            let (changes, clients) = (std::mem::take(&mut self.own_changes), self.dispatcher.node.clients());
            clients.tracking.changed_itself(clients, self.session.client.id, &changes);
        }
    }

    /// Counts a command, or the transaction that `entry` executes, as one that needs keys of several slots.
    #[cold]
    pub fn note_several_slots<'a>(
        &self,
        entry: &CommandEntry,
        commands: impl Iterator<Item = (&'static CommandEntry, Args<'a>)>,
    ) {
        let (database, now_ns) = (self.session.database.0, self.cached.now.boot_ns);
        self.dispatcher.stats.several_slots.add(now_ns, entry.name, || {
            let mut keys = commands
                .flat_map(|(entry, args)| key_positions(entry.spec.keys, args).filter_map(move |at| args.get(at)));
            let first = keys.next();
            let other = first.and_then(|first| keys.find(|key| slot_of(key) != slot_of(first)));
            (database, first.into_iter().chain(other).collect())
        });
    }

    /// Adds the command to COMMANDLOG if it is large.
    #[cold]
    pub fn note_large(&self, entry: &CommandEntry, args: Args<'_>) {
        let bytes = request_bytes(args);
        if bytes >= self.logging.large_from[0] {
            self.remember_for(Reason::LargeRequest, entry, args, bytes as u64);
        }
    }

    /// Ends the measurement that [`Timing::begin`](larder_telemetry::Timing::begin) started, and logs the command if it
    /// was slow or has a large reply.
    #[inline]
    pub fn log_command(&self, begun: Option<Instant>, entry: &CommandEntry, args: Args<'_>, reply_bytes: usize) {
        let slow_us = begun.and_then(|begun| self.dispatcher.stats.timing.end(begun, entry.has(Flags::FAST)));
        self.log_timed_command(slow_us, entry, args, reply_bytes);
    }

    /// [`Runner::log_command`] for a command that the partition's executor has timed.
    #[inline]
    pub fn log_timed_command(&self, slow_us: Option<u64>, entry: &CommandEntry, args: Args<'_>, reply_bytes: usize) {
        if let Some(us) = slow_us
            && self.dispatcher.stats.timing.is_slow(us)
        {
            self.remember_for(Reason::Slow, entry, args, us);
        }
        if reply_bytes >= self.logging.large_from[1] {
            self.remember_for(Reason::LargeReply, entry, args, reply_bytes as u64);
        }
    }

    pub fn remember_for(&self, reason: Reason, entry: &CommandEntry, args: Args<'_>, amount: u64) {
        let node = &self.dispatcher.node;
        command_logs::add(reason, &**node, &self.session.client, Logged { entry, args, amount, note: None });
    }

    /// Logs a distributed transaction with its cost, and with what would make it local.
    #[cold]
    pub fn log_expensive(&self, entry: &CommandEntry, args: Args<'_>, (cost, example): Expense) {
        self.meter.took(entry.index, cost.us);
        if self.dispatcher.stats.timing.is_slow(cost.us) {
            let note = Some(format!("distributed transaction: {}", explain(cost, example, |_| true)));
            let logged = Logged { entry, args, amount: cost.us, note };
            command_logs::add(Reason::Slow, &*self.dispatcher.node, &self.session.client, logged);
        }
    }

    /// Records the time of a command that another task or node executed, and logs it if it was slow.
    pub fn note_late(&self, entry: &CommandEntry, args: Args<'_>, us: u64) {
        self.meter.took(entry.index, us);
        if self.dispatcher.stats.timing.is_slow(us) {
            self.remember_for(Reason::Slow, entry, args, us);
        }
    }

    /// [`Runner::log_command`] for the commands of an encoded batch. `placeholder_at` returns the reply
    /// placeholder at a position.
    #[cold]
    pub fn log_batch_commands<'h>(
        &self,
        batch: &EncodedBatch,
        replies: &Replies,
        placeholder_at: impl Fn(usize) -> Option<&'h ReplyPlaceholder>,
    ) {
        let slow = replies.slow.as_ref().map_or(&[][..], |slow| slow);
        let mut reader = BatchReader::new(&batch.bytes);
        let mut number = 0;
        while let Ok(Some(command)) = reader.next_command() {
            let us = slow.iter().find(|(at, _)| *at as usize == number).map(|(_, us)| *us);
            let reply_bytes = if number < replies.len() { replies.get(number).len() } else { 0 };
            if (us.is_some() || reply_bytes >= self.logging.large_from[1])
                && let Some(placeholder) = placeholder_at(number)
                && let Some((name, _)) = table::named().get(usize::from(placeholder.command))
            {
                // An encoded batch does not contain the name of a command, or that of the container if it is a
                // subcommand.
                let name = name.split('|').next().unwrap_or(name);
                let name = if placeholder.is_lowercase { name.to_owned() } else { name.to_ascii_uppercase() };
                let words = Commands::one([name.as_bytes()].into_iter().chain(command.args.iter().skip(1)));
                if let Ok(entry) = Lookup::global().find(words.get(0)) {
                    us.into_iter().for_each(|us| self.note_late(entry, words.get(0), us));
                    self.log_command(None, entry, words.get(0), reply_bytes);
                }
            }
            number += 1;
        }
    }

    /// [`Runner::log_command`] for a command that other tasks or nodes executed.
    pub fn log_remote_command(&self, begun: Option<Instant>, entry: &CommandEntry, args: Args<'_>, reply_bytes: usize) {
        if let Some(begun) = begun
            && let Some(us) = self.dispatcher.stats.timing.end(begun, entry.has(Flags::FAST))
        {
            self.note_late(entry, args, us);
        }
        self.log_command(None, entry, args, reply_bytes);
    }
}
