//! The clients that run MONITOR, and the lines that they receive.

use super::Client;
use crate::bus::message::BusMessage;
use crate::bus::peers::{BusPeers, PendingAcks};
use crate::spec::lookup::CommandEntry;
use crate::spec::secrets;
use bytes::Bytes;
use larder_base::ids::DatabaseNo;
use larder_config::Settings;
use larder_protocol::{Args, Flags};
use parking_lot::RwLock;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::{Display, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

/// The clients in MONITOR.
#[derive(Debug, Default)]
pub struct Monitors {
    clients: RwLock<BTreeMap<u64, Arc<Client>>>,
    /// Whether other nodes have any. Changes under the lock of `clients`, as `any` does.
    elsewhere: AtomicBool,
    any: Arc<AtomicBool>,
}

/// The bus message with the number of clients that also monitor other nodes.
pub fn count_message(clients: &BTreeMap<u64, Arc<Client>>) -> BusMessage<'static> {
    BusMessage::Monitors(clients.values().filter(|client| !client.uses_cluster_port()).count() as u32)
}

impl Monitors {
    /// The flag behind [`Monitors::any`], for callers without access to the node.
    pub fn flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.any)
    }

    /// Adds a client and notifies the other nodes.
    pub fn add(&self, client: &Arc<Client>, others: &BusPeers) -> PendingAcks {
        client.open_inbox();
        let mut clients = self.clients.write();
        clients.insert(client.id, Arc::clone(client));
        self.any.store(true, Ordering::Relaxed);
        others.notify_all(count_message(&clients))
    }

    /// Removes a client and notifies the other nodes.
    pub fn remove(&self, client: &Client, others: &BusPeers) {
        if self.has(client) {
            let mut clients = self.clients.write();
            clients.remove(&client.id);
            self.any.store(!clients.is_empty() || self.elsewhere.load(Ordering::Relaxed), Ordering::Relaxed);
            drop(others.notify_all(count_message(&clients)));
        }
    }

    /// Records whether other nodes have clients in MONITOR.
    pub fn set_elsewhere(&self, any: bool) {
        let clients = self.clients.write();
        self.elsewhere.store(any, Ordering::Relaxed);
        self.any.store(any || !clients.is_empty(), Ordering::Relaxed);
    }

    /// Passes this node's monitor count to `notify`, as a bus message.
    pub fn notify(&self, notify: impl FnOnce(BusMessage<'_>)) {
        notify(count_message(&self.clients.read()));
    }

    /// The size of the lines that wait for this node's monitors.
    pub fn waiting_bytes(&self) -> u64 {
        self.clients.read().values().filter(|client| !client.is_killed()).map(|it| it.open_inbox().bytes()).sum()
    }

    /// Whether a client is in MONITOR.
    pub fn has(&self, client: &Client) -> bool {
        self.any() && self.clients.read().contains_key(&client.id)
    }

    /// Whether any client is in MONITOR, on this node or another one.
    #[inline]
    pub fn any(&self) -> bool {
        self.any.load(Ordering::Relaxed)
    }

    /// Sends an executed command, as formatted by [`describe`], to all monitors.
    #[cold]
    pub fn show(&self, settings: &Settings, others: &BusPeers, command: &[u8]) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let time = format!("+{}.{:06} ", now.as_secs(), now.subsec_micros());
        let line = Bytes::from([time.as_bytes(), command, b"\r\n"].concat());
        self.show_here(settings, &line, false);
        if self.elsewhere.load(Ordering::Relaxed) {
            others.show(&line);
        }
    }

    /// Sends a line to this node's monitors. Clients of the cluster port see only local commands.
    pub fn show_here(&self, settings: &Settings, line: &Bytes, is_from_elsewhere: bool) {
        let limit = settings.live().output_limit(true).hard_bytes;
        let sees = |client: &&Arc<Client>| !(client.is_killed() || is_from_elsewhere && client.uses_cluster_port());
        for client in self.clients.read().values().filter(sees) {
            if client.open_inbox().push_line(line) > limit && limit > 0 {
                tracing::warn!(client = client.id, address = %client.address, "closing a client that is too slow for MONITOR");
                client.kill();
            }
        }
    }
}

/// A command as MONITOR shows it, without the time; `None` for a hidden or administrative command. `from` is an
/// address, or `lua`.
#[cold]
pub fn describe(from: impl Display, database: DatabaseNo, entry: &CommandEntry, args: Args<'_>) -> Option<Bytes> {
    // Redis flags scripts with SKIP_MONITOR, but shows them anyway.
    let is_hidden = entry.has(Flags::ADMIN) || entry.has(Flags::SKIP_MONITOR) && !entry.spec.runs_scripts;
    (!is_hidden).then(|| line(from, database, &secrets::shown(entry, args)))
}

/// Limit for the calls that are buffered until their script ends. Beyond it they are shown at once, ahead of the
/// script's command.
const CALLS_BYTES_MAX: usize = 1024 * 1024;

thread_local! {
    /// The calls of the script on this thread, and their total length. They are shown after the script's own command,
    /// and not at all if the script is restarted.
    static CALLS: RefCell<(Vec<Bytes>, usize)> = const { RefCell::new((Vec::new(), 0)) };
}

/// Notes a command that the script on this thread calls. Returns the calls that must be shown at once.
#[cold]
pub fn note_call(database: DatabaseNo, entry: &CommandEntry, args: Args<'_>) -> Vec<Bytes> {
    let Some(call) = describe("lua", database, entry, args) else { return Vec::new() };
    let bytes = CALLS.with_borrow_mut(|(calls, bytes)| {
        *bytes += call.len();
        calls.push(call);
        *bytes
    });
    if bytes > CALLS_BYTES_MAX { take_calls() } else { Vec::new() }
}

/// Takes the calls of the script that has just run on this thread. Must be called after every script.
pub fn take_calls() -> Vec<Bytes> {
    CALLS.take().0
}

/// Calls `suspend`, during which other scripts may run on this thread.
pub fn while_suspended<R>(suspend: impl FnOnce() -> R) -> R {
    let calls = CALLS.take();
    let result = suspend();
    CALLS.set(calls);
    result
}

fn line(from: impl Display, database: DatabaseNo, args: &[&[u8]]) -> Bytes {
    let mut line = format!("[{database} {from}]");
    for arg in args {
        line.push_str(" \"");
        arg.iter().for_each(|byte| quote(*byte, &mut line));
        line.push('"');
    }
    line.into()
}

/// Writes a byte as Redis quotes it.
fn quote(byte: u8, line: &mut String) {
    match byte {
        b'\\' => line.push_str("\\\\"),
        b'"' => line.push_str("\\\""),
        b'\n' => line.push_str("\\n"),
        b'\r' => line.push_str("\\r"),
        b'\t' => line.push_str("\\t"),
        7 => line.push_str("\\a"),
        8 => line.push_str("\\b"),
        b' '..=b'~' => line.push(char::from(byte)),
        _ => drop(write!(line, "\\x{byte:02x}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_quoted_as_in_redis() {
        let line = line("lua", DatabaseNo(3), &[b"SET", b"a\"b\\ \r\n\t\x07", b"\xc3\xa9\0"]);
        let line = std::str::from_utf8(&line).unwrap();
        assert_eq!(line, "[3 lua] \"SET\" \"a\\\"b\\\\ \\r\\n\\t\\a\" \"\\xc3\\xa9\\x00\"");
    }
}
