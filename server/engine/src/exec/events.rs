//! Keyspace notifications: names the changes that a command makes to keys (`notify-keyspace-events`).
//!
//! ```text
//! command --> changes (keyspace::changes) --> KeyEvent --> services::key_events --> subscribers of all nodes
//! ```
//! A command's row says how its changes are named ([`Event`]). Only the replica that answers the command records
//! events, so each is published once.

use crate::bus::message::Topic;
use crate::{CommandSpec, Family};
use larder_base::clock::UnixMs;
use larder_base::ids::{ClientId, DatabaseNo};
use larder_config::key_events::Classes;
use larder_keyspace::Keyspace;
use larder_keyspace::changes::{self, Change, ChangeKind};
use larder_protocol::Args;
use smallvec::SmallVec;

/// A keyspace notification.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyEvent {
    pub class: Classes,
    pub name: &'static str,
    pub database: DatabaseNo,
    pub key: Vec<u8>,
    /// The client that caused it.
    pub client: ClientId,
    /// See [`Change::fields`].
    pub fields: Vec<u8>,
}

/// The event of FLUSHALL and similar commands. It is not published and only invalidates client-side caches.
pub const CLEARED: &str = "cleared";

impl KeyEvent {
    /// An event that invalidates all client-side caches.
    pub fn cleared() -> Self {
        Self {
            class: Classes::default(),
            name: CLEARED,
            database: DatabaseNo::FIRST,
            key: Vec::new(),
            client: ClientId::NONE,
            fields: Vec::new(),
        }
    }
}

/// How a command's changes are named. Removing a key causes `del`, also when a collection becomes empty.
#[derive(Clone, Copy)]
pub enum Event {
    /// The command's name.
    Own,
    /// A fixed name.
    Named(&'static str),
    /// The names that this function returns. Several changes are ordered by the returned number, lowest first.
    By(fn(Args<'_>, &Change) -> (u8, &'static [&'static str])),
    /// The changes are not published.
    Silent,
}

/// Appends the events for the changes that a command of `client` made. `is_there` returns whether a key exists now.
pub fn name(
    spec: &CommandSpec,
    args: Args<'_>,
    client: ClientId,
    changes: &[Change],
    mut is_there: impl FnMut(DatabaseNo, &[u8]) -> bool,
    out: &mut Vec<KeyEvent>,
) {
    let mut ordered: SmallVec<(u8, KeyEvent), 4> = SmallVec::new();
    for change in changes {
        let mut names: SmallVec<&'static str, 4> = SmallVec::new();
        let mut order = 0;
        // In Redis, these commands delete an existing key and add it again.
        let is_added_again =
            change.how == ChangeKind::Named("overwritten") && matches!(spec.name, "rename" | "copy" | "restore");
        if change.how == ChangeKind::Added && !matches!(spec.event, Event::Silent) || is_added_again {
            names.push("new");
        }
        match (change.how, spec.event) {
            (ChangeKind::Expired, _) => names.push("expired"),
            (ChangeKind::FieldsExpired, _) => names.extend(["hexpired", "del"]),
            (ChangeKind::Cleared, _) => names.push(CLEARED),
            (ChangeKind::Missed, _) => names.push("keymiss"),
            (ChangeKind::Named(name), _) => names.push(name),
            // It has no name, and only invalidates client-side caches.
            (_, Event::Silent) => names.push(""),
            (_, Event::By(name_of)) => {
                let named = name_of(args, change);
                order = named.0;
                names.extend(named.1.iter().copied());
            }
            (ChangeKind::Removed, _) => names.push("del"),
            (_, Event::Named(name)) => names.push(name),
            (_, Event::Own) => names.push(spec.name),
        }
        if matches!(change.how, ChangeKind::Added | ChangeKind::Changed) && !is_there(change.database, &change.key) {
            names.push("del");
        }
        ordered.extend(names.into_iter().map(|name| {
            let class = class_of(name, spec.family);
            let fields = if class == Classes::HASH { change.fields.clone() } else { Vec::new() };
            (order, KeyEvent { class, name, database: change.database, key: change.key.clone(), client, fields })
        }));
    }
    ordered.sort_by_key(|(order, _)| *order);
    out.extend(ordered.into_iter().map(|(_, event)| event));
}

/// Runs `work` on `keyspace` at `now`, and passes its changes to [`name`].
pub fn noting<R>(
    spec: &CommandSpec,
    args: Args<'_>,
    client: ClientId,
    keyspace: &mut Keyspace,
    now: UnixMs,
    out: &mut Vec<KeyEvent>,
    work: impl FnOnce(&mut Keyspace) -> R,
) -> R {
    let recording = changes::record();
    let result = work(keyspace);
    let (changes, selected) = (recording.end(), keyspace.database());
    let is_there = |database, key: &[u8]| {
        keyspace.select(database);
        keyspace.peek(key, now).is_some()
    };
    name(spec, args, client, &changes, is_there, out);
    keyspace.select(selected);
    result
}

fn class_of(name: &str, family: Family) -> Classes {
    match name {
        "" | CLEARED => Classes::default(),
        "new" => Classes::NEW,
        "overwritten" => Classes::OVERWRITTEN,
        "type_changed" => Classes::TYPE_CHANGED,
        "keymiss" => Classes::MISSED,
        "expired" => Classes::EXPIRED,
        "evicted" => Classes::EVICTED,
        "del" | "expire" | "persist" | "rename_from" | "rename_to" | "move_from" | "move_to" | "copy_to"
        | "restore" => Classes::GENERIC,
        "sortstore" => Classes::LIST,
        "hexpired" => Classes::HASH,
        _ => match family {
            Family::String | Family::Bitmap | Family::HyperLogLog => Classes::STRING,
            Family::List => Classes::LIST,
            Family::Set => Classes::SET,
            Family::Hash => Classes::HASH,
            Family::SortedSet | Family::Geo => Classes::SORTED_SET,
            Family::Stream => Classes::STREAM,
            Family::Json | Family::Bloom => Classes::MODULE,
            _ => Classes::GENERIC,
        },
    }
}

/// A message whose transaction or script has not committed yet.
#[derive(Debug)]
pub struct PendingMessage {
    pub(crate) topic: Topic,
    pub(crate) channel: Box<[u8]>,
    pub(crate) payload: Box<[u8]>,
    /// Number of the partition's pending keyspace notifications that come before it.
    pub events_before: usize,
}
