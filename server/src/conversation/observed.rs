//! What others see of this connection's commands: SLOWLOG and COMMANDLOG show those that took long or moved much
//! data. And what its client keeps of the replies (CLIENT TRACKING).

use super::Conversation;
use super::pending::ReplyPlace;
use crate::commands::block::BlockReader;
use crate::commands::key_positions::can_find_keys;
use crate::commands::lookup::{Entry, Lookup};
use crate::commands::server::logged_commands::{Reason, request_bytes};
use crate::commands::session::Clients;
use crate::commands::tracking::Mode;
use crate::commands::{Control, Handler, table};
use crate::dispatch::arguments::Commands;
use crate::dispatch::key_positions;
use crate::dispatch::run::Block;
use crate::partition::Replies;
use larder_protocol::{Args, Flags, slot_of};
use std::time::Instant;

/// Which commands of a batch others want to see.
pub(super) struct Logging {
    /// Whether MONITOR shows them to somebody.
    pub monitored: bool,
    /// From how many bytes on a command and a reply are large (COMMANDLOG).
    pub large_from: [usize; 2],
    /// Whether each has to be looked at before it runs.
    pub each: bool,
}

impl Default for Logging {
    fn default() -> Self {
        Self { monitored: false, large_from: [usize::MAX; 2], each: false }
    }
}

impl Logging {
    /// What is wanted now, for a batch of so many bytes.
    pub fn wanted(clients: &Clients, bytes: usize) -> Self {
        let (monitored, large_from) = (clients.monitors.any(), clients.command_logs.large_from());
        Self { monitored, large_from, each: monitored || bytes >= large_from[0] }
    }
}

impl Conversation {
    /// Notes what the client is about to read and keep.
    pub(super) fn track(&mut self, entry: &Entry, args: Args<'_>) {
        self.remember(entry, args);
        // What CLIENT CACHING says holds for one command, or for a transaction. Those about the client itself do not count.
        let is_apart = matches!(entry.spec.handler, Handler::Control(Control::Multi | Control::Exec));
        if !is_apart && !entry.name.starts_with("client|") {
            self.session.caching = None;
        }
    }

    /// The same for a command that does not end what CLIENT CACHING has said.
    pub(super) fn remember(&mut self, entry: &Entry, args: Args<'_>) {
        // What stands in for the keys of a script that names none is no key.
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

    /// Tells the client which of the values that it keeps it has changed itself. To be called before its replies are sent.
    pub fn tell_own_changes(&mut self) {
        if !self.own_changes.is_empty() {
            let (changes, clients) = (std::mem::take(&mut self.own_changes), self.dispatcher.node.clients());
            clients.tracking.changed_itself(clients, self.session.client.id, &changes);
        }
    }

    /// Counts a command, or the transaction that `entry` carries out, as one that needs keys of several slots.
    #[cold]
    pub(super) fn note_several_slots<'a>(
        &self,
        entry: &Entry,
        commands: impl Iterator<Item = (&'static Entry, Args<'a>)>,
    ) {
        let (database, now_ns) = (self.session.database.0, self.seen.moment.boot_ns);
        self.dispatcher.stats.several_slots.add(now_ns, entry.name, || {
            let mut keys = commands
                .flat_map(|(entry, args)| key_positions(entry.spec.keys, args).filter_map(move |at| args.get(at)));
            let first = keys.next();
            let other = first.and_then(|first| keys.find(|key| slot_of(key) != slot_of(first)));
            (database, first.into_iter().chain(other).collect())
        });
    }

    /// Notes a command that is a large one.
    #[cold]
    pub(super) fn note_large(&self, entry: &Entry, args: Args<'_>) {
        let bytes = request_bytes(args);
        if bytes >= self.logging.large_from[0] {
            self.remember_for(Reason::LargeRequest, entry, args, bytes as u64);
        }
    }

    /// Ends what [`Timing::begin`](crate::telemetry::Timing::begin) has begun, and notes a command that was slow or has a large reply.
    #[inline]
    pub(super) fn look_back(&self, begun: Option<Instant>, entry: &Entry, args: Args<'_>, reply_bytes: usize) {
        if let Some(begun) = begun
            && let Some(us) = self.dispatcher.stats.timing.end(begun, entry.has(Flags::FAST))
            && self.dispatcher.stats.timing.is_slow(us)
        {
            self.remember_for(Reason::Slow, entry, args, us);
        }
        if reply_bytes >= self.logging.large_from[1] {
            self.remember_for(Reason::LargeReply, entry, args, reply_bytes as u64);
        }
    }

    pub(super) fn remember_for(&self, reason: Reason, entry: &Entry, args: Args<'_>, amount: u64) {
        let node = &self.dispatcher.node;
        node.clients().command_logs.add(reason, &**node, &self.session.client, (entry, args), amount);
    }

    /// Notes a command that was not carried out by this connection's own task, whose time was not counted yet.
    pub(super) fn note_late(&self, entry: &Entry, args: Args<'_>, us: u64) {
        self.meter.took(entry.index, us);
        if self.dispatcher.stats.timing.is_slow(us) {
            self.remember_for(Reason::Slow, entry, args, us);
        }
    }

    /// [`Conversation::look_back`] for the commands of a block. `hole_at` is the place for the reply at a position.
    #[cold]
    pub(super) fn look_back_at_block<'h>(
        &self,
        block: &Block,
        replies: &Replies,
        hole_at: impl Fn(usize) -> Option<&'h ReplyPlace>,
    ) {
        let slow = replies.slow.as_ref().map_or(&[][..], |slow| slow);
        let mut reader = BlockReader::new(&block.bytes);
        let mut number = 0;
        while let Ok(Some(command)) = reader.next_command() {
            let us = slow.iter().find(|(at, _)| *at as usize == number).map(|(_, us)| *us);
            let reply_bytes = if number < replies.len() { replies.get(number).len() } else { 0 };
            if (us.is_some() || reply_bytes >= self.logging.large_from[1])
                && let Some(hole) = hole_at(number)
                && let Some((name, _)) = table::named().get(usize::from(hole.command))
            {
                // A block does not contain the name of a command, or that of the container if it is a subcommand.
                let name = name.split('|').next().unwrap_or(name);
                let name = if hole.is_lowercase { name.to_owned() } else { name.to_ascii_uppercase() };
                let words = Commands::one([name.as_bytes()].into_iter().chain(command.args.iter().skip(1)));
                if let Ok(entry) = Lookup::global().find(words.get(0)) {
                    us.into_iter().for_each(|us| self.note_late(entry, words.get(0), us));
                    self.look_back(None, entry, words.get(0), reply_bytes);
                }
            }
            number += 1;
        }
    }

    /// [`Conversation::look_back`] for a command that other tasks or nodes carried out.
    pub(super) fn look_back_late(&self, begun: Option<Instant>, entry: &Entry, args: Args<'_>, reply_bytes: usize) {
        if let Some(begun) = begun
            && let Some(us) = self.dispatcher.stats.timing.end(begun, entry.has(Flags::FAST))
        {
            self.note_late(entry, args, us);
        }
        self.look_back(None, entry, args, reply_bytes);
    }
}
