//! Keyspace notifications: names the changes that a command makes to keys (`notify-keyspace-events`).
//!
//! ```text
//! command --> changes (keyspace::changes) --> KeyEvent --> pubsub::key_events --> subscribers of all nodes
//! ```
//! A command's row says how its changes are named ([`Event`]). Only the replica that answers the command records
//! events, so each is published once.

use super::{CommandSpec, Family};
use crate::clock::UnixMs;
use crate::config::key_events::Classes;
use crate::ids::DatabaseNo;
use crate::keyspace::Keyspace;
use crate::keyspace::changes::{self, Change, How};
use larder_protocol::Args;
use smallvec::SmallVec;

/// A keyspace notification.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyEvent {
    pub class: Classes,
    pub name: &'static str,
    pub database: DatabaseNo,
    pub key: Vec<u8>,
    /// The client that caused it ([`Context::by`](super::Context::by)).
    pub by: u64,
}

/// The event of FLUSHALL and similar commands. It is not published and only invalidates client-side caches.
pub const CLEARED: &str = "cleared";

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

/// Appends the events for the changes that a command of client `by` made. `is_there` returns whether a key exists now.
pub fn name(
    spec: &CommandSpec,
    (args, by): (Args<'_>, u64),
    changes: &[Change],
    mut is_there: impl FnMut(DatabaseNo, &[u8]) -> bool,
    out: &mut Vec<KeyEvent>,
) {
    let mut ordered: SmallVec<[(u8, KeyEvent); 4]> = SmallVec::new();
    for change in changes {
        let mut names: SmallVec<[&'static str; 4]> = SmallVec::new();
        let mut order = 0;
        if change.how == How::Added && !matches!(spec.event, Event::Silent) {
            names.push("new");
        }
        match (change.how, spec.event) {
            (How::Expired, _) => names.push("expired"),
            (How::FieldsExpired, _) => names.extend(["hexpired", "del"]),
            (How::Cleared, _) => names.push(CLEARED),
            (How::Missed, _) => names.push("keymiss"),
            (How::Named(name), _) => names.push(name),
            // It has no name, and only invalidates client-side caches.
            (_, Event::Silent) => names.push(""),
            (_, Event::By(by)) => {
                let named = by(args, change);
                order = named.0;
                names.extend(named.1.iter().copied());
            }
            (How::Removed, _) => names.push("del"),
            (_, Event::Named(name)) => names.push(name),
            (_, Event::Own) => names.push(spec.name),
        }
        if matches!(change.how, How::Added | How::Changed) && !is_there(change.database, &change.key) {
            names.push("del");
        }
        ordered.extend(names.into_iter().map(|name| {
            let class = class_of(name, spec.family);
            (order, KeyEvent { class, name, database: change.database, key: change.key.clone(), by })
        }));
    }
    ordered.sort_by_key(|(order, _)| *order);
    out.extend(ordered.into_iter().map(|(_, event)| event));
}

/// Runs `work` on `keyspace` at `now`, and passes its changes to [`name`].
pub fn noting<R>(
    spec: &CommandSpec,
    (args, by): (Args<'_>, u64),
    (keyspace, now): (&mut Keyspace, UnixMs),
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
    name(spec, (args, by), &changes, is_there, out);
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
            _ => Classes::GENERIC,
        },
    }
}

#[cfg(test)]
mod tests {
    use crate::commands::stream::xgroup::CREATE;
    use crate::commands::testing::Bench;

    #[test]
    fn whoever_names_a_consumer_first_creates_it() {
        let mut bench = Bench::new();
        bench.call(&CREATE, "XGROUP CREATE s g 0 MKSTREAM");
        for (line, events) in [
            ("XAUTOCLAIM s g a 0 0", "xgroup-createconsumer s"),
            ("XCLAIM s g a 0 1-1", ""),
            ("XCLAIM s g b 0 1-1", "xgroup-createconsumer s"),
            ("XAUTOCLAIM s other c 0 0", ""),
        ] {
            assert_eq!(bench.events(line), events, "{line}");
        }
    }

    #[test]
    fn a_value_that_owes_nothing_to_the_last_one_overwrites_it() {
        let mut bench = Bench::new();
        for (line, events) in [
            ("SET a 1", "new a, set a"),
            ("MSET a 1 b 2", "overwritten a, set a, new b, set b"),
            ("SET a 2 KEEPTTL", "overwritten a, set a"),
            ("GETSET a 3", "overwritten a, set a"),
            ("INCR a", "incrby a"),
            ("APPEND a 0", "append a"),
            ("SADD s 1", "new s, sadd s"),
            ("SUNIONSTORE a s", "overwritten a, type_changed a, sunionstore a"),
            ("SUNIONSTORE a s", "overwritten a, sunionstore a"),
            ("BITOP NOT a b", "overwritten a, type_changed a, set a"),
            ("COPY b a REPLACE", "overwritten a, copy_to a"),
            ("RENAME s a", "overwritten a, type_changed a, rename_from s, rename_to a"),
            ("SORT s STORE a", "keymiss s, del a"),
        ] {
            assert_eq!(bench.events(line), events, "{line}");
        }
    }

    #[test]
    fn a_hash_whose_last_field_expires_is_deleted() {
        let mut bench = Bench::new();
        bench.events("HSETEX fields PX 5 FIELDS 1 f v");
        bench.events("HSETEX whole PX 5 FIELDS 1 f v");
        bench.events("PEXPIRE whole 5");
        bench.now += 5;
        assert_eq!(bench.events("SET fields v"), "hexpired fields, del fields, new fields, set fields");
        assert_eq!(bench.events("SET whole v"), "expired whole, new whole, set whole");
    }

    #[test]
    fn events_are_called_as_in_redis() {
        let mut bench = Bench::new();
        let mut check = |line: &str, events: &str| {
            assert_eq!(bench.events(line), events, "{line}");
        };
        check("SET k v", "new k, set k");
        check("SET k v EX 5", "overwritten k, set k, expire k");
        check("SET k v PXAT 1", "set k, expire k, expired k");
        check("SET k v PXAT 1", "set k, expire k, expired k");
        check("SET k v", "new k, set k");
        check("GETEX k PXAT 1", "del k");
        check("SET k v EX 5", "new k, set k, expire k");
        check("SET k v NX", "");
        check("INCR n", "new n, incrby n");
        check("GET x", "keymiss x");
        check("RENAME k l", "rename_from k, new l, rename_to l");
        check("GETEX l PERSIST", "persist l");
        check("DEL l x", "del l");
        check("RPUSH a 1 2", "new a, rpush a");
        check("LMOVE a b LEFT RIGHT", "new b, rpush b, lpop a");
        check("RPOPLPUSH a b", "lpush b, rpop a, del a");
        check("LMOVE b b LEFT RIGHT", "rpush b, lpop b");
        check("RENAME b a", "rename_from b, new a, rename_to a");
        check("SORT a STORE c", "new c, sortstore c");
        check("SORT x STORE c", "keymiss x, del c");
        check("SADD s 1 2", "new s, sadd s");
        check("SADD s 1 2", "");
        check("SMOVE s t 1", "srem s, new t, sadd t");
        check("SPOP s 5", "spop s, del s");
        check("ZADD z INCR 1 m", "new z, zincr z");
        check("MOVE z 1", "move_from z, new z, move_to z");
        check("XADD x MAXLEN 1 1 f v", "new x, xadd x");
        check("XADD x MAXLEN 1 2 f v", "xadd x, xtrim x");
        check("HSETEX h EX 5 FIELDS 1 f v", "new h, hset h, hexpire h");
        check("HEXPIRE h 0 FIELDS 1 f", "hdel h, del h");
    }
}
