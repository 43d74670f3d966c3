//! ACL denials: the entries of ACL LOG, and INFO's counters.

use super::selector::{Call, Refused};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Equal denials within this time share an entry, as in Redis.
const SAME_MS: u64 = 60_000;

/// The reason for a denial.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Reason {
    Auth,
    Command,
    Key,
    Channel,
    Database,
    /// A client's certificate names no user (`tls-auth-clients-user`).
    #[serde(rename = "tls-cert")]
    TlsCert,
}

impl Reason {
    pub fn word(self) -> &'static str {
        match self {
            Self::Auth => "auth",
            Self::Command => "command",
            Self::Key => "key",
            Self::Channel => "channel",
            Self::Database => "database",
            Self::TlsCert => "tls-cert",
        }
    }
}

/// Where the command came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Origin {
    TopLevel,
    Multi,
    Lua,
}

impl Origin {
    pub fn word(self) -> &'static str {
        match self {
            Self::TopLevel => "toplevel",
            Self::Multi => "multi",
            Self::Lua => "lua",
        }
    }
}

/// A denied access and its user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Denial {
    pub reason: Reason,
    pub origin: Origin,
    /// The name of the command, the key or the channel.
    pub object: Vec<u8>,
    pub user: Vec<u8>,
}

/// An entry of ACL LOG.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AclLogEntry {
    pub id: u64,
    pub count: u64,
    pub denial: Denial,
    /// The CLIENT LIST line of the client that caused the latest denial.
    pub client: String,
    pub created_ms: u64,
    pub updated_ms: u64,
}

/// The latest entries, the latest last, and the counters.
#[derive(Debug, Default)]
pub struct Denials {
    log: Mutex<(u64, VecDeque<AclLogEntry>)>,
    counters: [AtomicU64; 6],
}

impl Denials {
    /// Records a denial.
    #[cold]
    pub fn add(&self, denial: Denial, client: String, now_ms: u64, length_max: usize) {
        self.counters[denial.reason as usize].fetch_add(1, Relaxed);
        let (next, entries) = &mut *self.log.lock();
        let is_same = |entry: &AclLogEntry| entry.denial == denial && now_ms.saturating_sub(entry.created_ms) < SAME_MS;
        if let Some(mut entry) = entries.iter().rposition(is_same).and_then(|at| entries.remove(at)) {
            entry.count += 1;
            (entry.client, entry.updated_ms) = (client, now_ms);
            entries.push_back(entry);
        } else {
            entries.push_back(AclLogEntry {
                id: *next,
                count: 1,
                denial,
                client,
                created_ms: now_ms,
                updated_ms: now_ms,
            });
            *next += 1;
        }
        let surplus = entries.len().saturating_sub(length_max);
        entries.drain(..surplus);
    }

    pub fn entries(&self) -> Vec<AclLogEntry> {
        self.log.lock().1.iter().cloned().collect()
    }

    pub fn clear(&self) {
        self.log.lock().1.clear();
    }

    /// Number of denials for a reason.
    pub fn count(&self, reason: Reason) -> u64 {
        self.counters[reason as usize].load(Relaxed)
    }
}

impl Refused {
    /// The entry of ACL LOG.
    pub fn denial(self, call: &Call<'_>, user: &[u8], origin: Origin) -> Denial {
        let (reason, object) = match self {
            Self::Command => (Reason::Command, call.entry.name.as_bytes()),
            Self::Database => (Reason::Database, call.entry.name.as_bytes()),
            Self::AnyKey => (Reason::Key, call.entry.name.as_bytes()),
            Self::Key(at) => (Reason::Key, call.args.get(at).unwrap_or_default()),
            Self::Channel(at) => (Reason::Channel, call.args.get(at).unwrap_or_default()),
        };
        Denial { reason, origin, object: object.to_vec(), user: user.to_vec() }
    }

    /// The error's text without its first word. `in_full`: with the names of user, key and channel, for an operator.
    pub fn text(self, call: &Call<'_>, user: &[u8], in_full: bool) -> Vec<u8> {
        let sentence = |what: &[u8], name: &[u8], end: &[u8]| {
            [b"User ", user, b" has no permissions to ", what, b" '", name, b"'", end].concat()
        };
        let arg = |at: usize| call.args.get(at).unwrap_or_default();
        match self {
            Self::Command => sentence(b"run the", call.entry.name.as_bytes(), b" command"),
            Self::AnyKey => {
                let is_by = call.args.iter().skip(2).any(|word| word.eq_ignore_ascii_case(b"by"));
                let option: &[u8] = if is_by { b"BY" } else { b"GET" };
                [option, b" option of SORT denied due to insufficient ACL permissions"].concat()
            }
            Self::Key(at) if in_full => sentence(b"access the", arg(at), b" key"),
            Self::Channel(at) if in_full => sentence(b"access the", arg(at), b" channel"),
            Self::Key(_) => b"No permissions to access a key".to_vec(),
            Self::Channel(_) => b"No permissions to access a channel".to_vec(),
            Self::Database => b"No permissions to access database".to_vec(),
        }
    }
}
