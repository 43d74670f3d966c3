//! Patches long lists and streams at the target, if their state there matches their `Base`.
//!
//! One round trip watches and checks the keys, and the fence's transaction changes them. A sharded target gets the
//! commands without a transaction. After any unexpected reply, the key is copied whole.

use super::MirrorTarget;
use crate::endpoint::link::{Command, Reply, command};
use crate::endpoint::model::{Base, Key, Result, Update};
use crate::parts::{body, expiry, id_text as text};
use bytes::Bytes;
use larder_client::Value;
use larder_keyspace::collections::stream::StreamId;
use larder_keyspace::value_cursors::Patch;
use larder_rdb::stream::{Group, Id, Stream};
use larder_rdb::{Reader, TYPE_STREAM_2};
use std::collections::BTreeMap;

/// Commands, each with its expected reply. `None` accepts any reply but an error.
#[derive(Default)]
struct Script(Vec<(Command, Option<Value>)>);

impl Script {
    fn add(&mut self, command: Command) {
        self.0.push((command, None));
    }

    fn expect(&mut self, command: Command, reply: Value) {
        self.0.push((command, Some(reply)));
    }

    /// Adds `command` followed by `arguments`, unless there are no arguments.
    fn add_with(&mut self, mut command: Command, arguments: impl IntoIterator<Item = impl AsRef<[u8]>>) {
        let length = command.len();
        command.extend(arguments.into_iter().map(|argument| Bytes::copy_from_slice(argument.as_ref())));
        self.0.extend((command.len() > length).then_some((command, None)));
    }

    fn commands(&self) -> Vec<Command> {
        self.0.iter().map(|(command, _)| command.clone()).collect()
    }

    fn accepts(&self, replies: &[Reply]) -> bool {
        let fits = |((_, expected), reply): (&(Command, Option<Value>), &Reply)| {
            reply.as_ref().is_ok_and(|reply| expected.as_ref().is_none_or(|expected| expected == reply))
        };
        replies.len() == self.0.len() && self.0.iter().zip(replies).all(fits)
    }
}

fn text_of_id(id: &StreamId) -> String {
    text((id.ms, id.sequence))
}

fn length_command(key: &Key, patch: &Patch) -> Command {
    command![if matches!(patch, Patch::List { .. }) { "LLEN" } else { "XLEN" }, key.name]
}

impl MirrorTarget {
    pub(super) async fn write_updates(&mut self, updates: &[(Key, Base, Update)]) -> Result<Vec<Option<u64>>> {
        let mut checks = Vec::new();
        for (key, base, update) in updates {
            self.fence.endpoint.has_database(key.database).await?;
            checks.push(self.check_of(key, base, &update.patch));
        }
        let groups = updates.iter().zip(&checks).map(|((key, ..), check)| (key, check.commands())).collect();
        let (pipelines, places) = self.fence.endpoint.route(groups);
        let found = places.gather(&self.fence.endpoint.exchange(pipelines).await?);
        let mut changes = Vec::new();
        for (at, (key, base, update)) in updates.iter().enumerate().filter(|(at, _)| checks[*at].accepts(&found[*at])) {
            changes.extend(self.change_of(key, base, update).map(|script| (at, key, script)));
        }
        let replies = self.send(changes.iter().map(|(_, key, script)| (*key, script.commands())).collect()).await?;
        let mut lengths = vec![None; updates.len()];
        for ((at, _, script), replies) in changes.iter().zip(replies) {
            let length = replies.last().and_then(|reply| reply.as_ref().ok()?.as_i64());
            lengths[*at] = length.filter(|_| script.accepts(&replies)).map(i64::unsigned_abs);
        }
        Ok(lengths)
    }

    fn check_of(&self, key: &Key, base: &Base, patch: &Patch) -> Script {
        let mut script = Script::default();
        if !self.fence.is_sharded {
            script.add(command!["WATCH", key.name]);
        }
        script.expect(length_command(key, patch), Value::Integer(base.length as i64));
        match patch {
            Patch::List { kept, .. } => {
                for (index, element) in kept {
                    script.expect(command!["LINDEX", key.name, index.to_string()], Value::Bulk(element.clone().into()));
                }
            }
            // XLEN cannot distinguish an empty stream from a missing key.
            Patch::Stream { .. } => script.expect(command!["EXISTS", key.name], Value::Integer(1)),
        }
        script
    }

    /// The commands that apply an update; the last returns the new length. `None` if commands cannot express it.
    fn change_of(&self, key: &Key, base: &Base, update: &Update) -> Option<Script> {
        let (name, mut script, mut length) = (&key.name, Script::default(), None);
        match &update.patch {
            Patch::List { kept: [(first, _), (last, _)], head, tail } => {
                script.add(command!["LTRIM", name, first.to_string(), last.to_string()]);
                script.add_with(command!["LPUSH", name], head);
                script.add_with(command!["RPUSH", name], tail);
            }
            Patch::Stream { first_id, deleted, added } => {
                script.add(match first_id {
                    Some(id) => command!["XTRIM", name, "MINID", text_of_id(id)],
                    None => command!["XTRIM", name, "MAXLEN", "0"],
                });
                script.add_with(command!["XDEL", name], deleted.iter().map(text_of_id));
                added.iter().for_each(|(id, words)| script.add_with(command!["XADD", name, text_of_id(id)], words));
                if !update.has_more {
                    let (old, new) = (read_outline(&base.outline)?, read_outline(&update.item.payload)?);
                    self.change_outline(name, &old, &new, &mut script)?;
                    length = Some(Value::Integer(new.length as i64));
                }
            }
        }
        script.add(expiry(name, update.item.deadline_ms));
        self.dialect.blessing(key, &update.item).into_iter().for_each(|command| script.add(command));
        script.0.push((length_command(key, &update.patch), length));
        Some(script)
    }

    fn change_outline(&self, name: &[u8], old: &Stream<'_>, new: &Stream<'_>, script: &mut Script) -> Option<()> {
        let has_counters = !self.dialect.is_redis_6;
        let counters = new.counters.filter(|_| has_counters).map(|counters| {
            command!["ENTRIESADDED", counters.entries_added.to_string(), "MAXDELETEDID", text(counters.max_deleted_id)]
        });
        script.add([command!["XSETID", name, text(new.last_id)], counters.unwrap_or_default()].concat());
        for gone in old.groups.iter().filter(|old| !new.groups.iter().any(|new| new.name == old.name)) {
            script.add(command!["XGROUP", "DESTROY", name, gone.name]);
        }
        for group in &new.groups {
            let before = old.groups.iter().find(|old| old.name == group.name);
            let verb = if before.is_some() { "SETID" } else { "CREATE" };
            let read = has_counters.then(|| command!["ENTRIESREAD", group.entries_read.to_string()]);
            script.add(
                [command!["XGROUP", verb, name, group.name, text(group.last_id)], read.unwrap_or_default()].concat(),
            );
            change_group(name, before.unwrap_or(&Group::default()), group, script)?;
        }
        Some(())
    }
}

fn read_outline(payload: &[u8]) -> Option<Stream<'_>> {
    Stream::read(&mut Reader::new(body(payload).get(1..)?), TYPE_STREAM_2).ok()
}

/// The owner, the time of delivery and the number of deliveries of each pending entry.
fn pending<'a>(group: &'a Group<'_>) -> BTreeMap<Id, (&'a [u8], i64, u64)> {
    let owned = group.consumers.iter().flat_map(|consumer| consumer.pending.iter().map(|id| (*id, &*consumer.name)));
    let owners: BTreeMap<Id, &[u8]> = owned.collect();
    group.pending.iter().filter_map(|(id, at_ms, count)| Some((*id, (*owners.get(id)?, *at_ms, *count)))).collect()
}

fn change_group(name: &[u8], old: &Group<'_>, new: &Group<'_>, script: &mut Script) -> Option<()> {
    let has = |group: &Group<'_>, consumer: &[u8]| group.consumers.iter().any(|it| *it.name == *consumer);
    // DUMP gives released entries to a consumer without a name, which XCLAIM would really create.
    if has(old, b"") || has(new, b"") {
        return None;
    }
    for consumer in new.consumers.iter().filter(|it| !has(old, &it.name)) {
        script.add(command!["XGROUP", "CREATECONSUMER", name, new.name, consumer.name]);
    }
    let (before, now) = (pending(old), pending(new));
    script.add_with(
        command!["XACK", name, new.name],
        before.keys().filter(|id| !now.contains_key(id)).map(|id| text(*id)),
    );
    for (id, (owner, at_ms, count)) in now.iter().filter(|(id, delivery)| before.get(id) != Some(delivery)) {
        let (id, at_ms, count) = (text(*id), at_ms.to_string(), count.to_string());
        let claim =
            command!["XCLAIM", name, new.name, owner, "0", id, "TIME", at_ms, "RETRYCOUNT", count, "FORCE", "JUSTID"];
        // An entry that was deleted cannot become pending.
        script.expect(claim, Value::Array(vec![Value::Bulk(id.into())]));
    }
    for consumer in old.consumers.iter().filter(|it| !has(new, &it.name)) {
        script.add(command!["XGROUP", "DELCONSUMER", name, new.name, consumer.name]);
    }
    Some(())
}
