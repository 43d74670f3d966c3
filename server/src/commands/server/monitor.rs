//! MONITOR: <https://redis.io/docs/latest/commands/monitor/>

use super::SERVER;
use crate::commands::lookup::Entry;
use crate::commands::port::{ConnectionContext, Flow, NodePort};
use crate::commands::pubsub::news::News;
use crate::commands::pubsub::other_nodes::{OtherNodes, Told};
use crate::commands::secrets;
use crate::commands::session::Client;
use crate::commands::{CommandError, CommandSpec, Handler};
use crate::ids::DatabaseNo;
use bytes::Bytes;
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::fmt::{Display, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

pub static MONITOR: CommandSpec = CommandSpec {
    name: "monitor",
    arity: Arity::Exactly(1),
    flags: Flags::ADMIN.union(Flags::NOSCRIPT).union(Flags::LOADING).union(Flags::STALE),
    summary: "See every command that clients send from now on.",
    differs: "On the client port, covers all nodes; commands at different nodes come in no certain order.",
    handler: Handler::Connection(monitor),
    ..SERVER
};

fn monitor(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    if context.session.in_exec {
        return Err(CommandError::text("ERR MONITOR isn't allowed for DENY BLOCKING client"));
    }
    let told = context.node.clients().monitor(&context.session.client);
    Ok(told.confirm(reply, ReplyBuffer::ok))
}

/// The clients that see the commands of all others.
#[derive(Debug, Default)]
pub struct Monitors {
    clients: RwLock<BTreeMap<u64, Arc<Client>>>,
    /// Whether other nodes have any. Changes under the lock of `clients`, as `any` does.
    elsewhere: AtomicBool,
    any: Arc<AtomicBool>,
}

/// Tells other nodes how many of the clients want to see their commands, too.
fn news(clients: &BTreeMap<u64, Arc<Client>>) -> News<'static> {
    News::Monitors(clients.values().filter(|client| !client.uses_cluster_port()).count() as u32)
}

impl Monitors {
    /// What says [`Monitors::any`], for those that have no node at hand.
    pub(in crate::commands) fn flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.any)
    }

    /// Adds a client.
    pub(in crate::commands) fn add(&self, client: &Arc<Client>, others: &OtherNodes) -> Told {
        client.open_inbox();
        let mut clients = self.clients.write();
        clients.insert(client.id, Arc::clone(client));
        self.any.store(true, Ordering::Relaxed);
        others.tell_all(news(&clients))
    }

    /// Forgets a client.
    pub(in crate::commands) fn remove(&self, client: &Client, others: &OtherNodes) {
        if self.has(client) {
            let mut clients = self.clients.write();
            clients.remove(&client.id);
            self.any.store(!clients.is_empty() || self.elsewhere.load(Ordering::Relaxed), Ordering::Relaxed);
            drop(others.tell_all(news(&clients)));
        }
    }

    /// Notes whether other nodes have any.
    pub(in crate::commands) fn set_elsewhere(&self, any: bool) {
        let clients = self.clients.write();
        self.elsewhere.store(any, Ordering::Relaxed);
        self.any.store(any || !clients.is_empty(), Ordering::Relaxed);
    }

    /// Tells a node how many there are here.
    pub(in crate::commands) fn tell(&self, tell: impl FnOnce(News<'_>)) {
        tell(news(&self.clients.read()));
    }

    /// Whether a client is one of them.
    pub fn has(&self, client: &Client) -> bool {
        self.any() && self.clients.read().contains_key(&client.id)
    }

    /// Whether there are any, on this node or another one.
    #[inline]
    pub fn any(&self) -> bool {
        self.any.load(Ordering::Relaxed)
    }

    /// Shows them a command, unless it is an operator's. `from` is an address, or `lua`.
    #[cold]
    pub fn show(&self, node: &dyn NodePort, from: impl Display, database: DatabaseNo, entry: &Entry, args: Args<'_>) {
        // Redis hides scripts from its general rule, and then shows them all the same.
        if entry.has(Flags::ADMIN) || entry.has(Flags::SKIP_MONITOR) && !entry.spec.runs_scripts {
            return;
        }
        let line = line(from, database, &secrets::shown(entry, args));
        self.show_here(node, &line, false);
        if self.elsewhere.load(Ordering::Relaxed) {
            node.clients().other_nodes.show(&line);
        }
    }

    /// Shows a line to those of this node. Clients of the cluster port see only what happens here.
    pub(in crate::commands) fn show_here(&self, node: &dyn NodePort, line: &Bytes, is_from_elsewhere: bool) {
        let limit = node.settings().live().output_limit(true).hard_bytes;
        let sees = |client: &&Arc<Client>| !(client.is_killed() || is_from_elsewhere && client.uses_cluster_port());
        for client in self.clients.read().values().filter(sees) {
            if client.open_inbox().push_line(line) > limit && limit > 0 {
                tracing::warn!(client = client.id, address = %client.address, "closing a client that is too slow for MONITOR");
                client.kill();
            }
        }
    }
}

fn line(from: impl Display, database: DatabaseNo, args: &[&[u8]]) -> Bytes {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let mut line = format!("+{}.{:06} [{database} {from}]", now.as_secs(), now.subsec_micros());
    for arg in args {
        line.push_str(" \"");
        arg.iter().for_each(|byte| quote(*byte, &mut line));
        line.push('"');
    }
    line.push_str("\r\n");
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
        assert!(line.ends_with(" [3 lua] \"SET\" \"a\\\"b\\\\ \\r\\n\\t\\a\" \"\\xc3\\xa9\\x00\"\r\n"), "{line}");
    }
}
