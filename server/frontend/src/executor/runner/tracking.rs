//! Tracks the keys that a connection reads and writes, for client-side caching (CLIENT TRACKING).

use super::Runner;
use larder_dispatch::key_positions;
use larder_engine::spec::key_positions::can_find_keys;
use larder_engine::spec::lookup::CommandEntry;
use larder_engine::tracking::Mode;
use larder_engine::{Control, Handler};
use larder_protocol::{Args, Flags};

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
}
