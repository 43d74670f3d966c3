//! Builds a large collection at the target in chunks, under a temporary name, and then renames it.

use super::MirrorTarget;
use super::payload::{self, OVERHEAD_BYTES, body};
use crate::endpoint::link::{Command, command};
use crate::endpoint::markers::PART_PREFIX;
use crate::endpoint::model::{Item, Key, Result};
use crate::mirror::sink::Written;
use bytes::Bytes;
use larder_client::Value;
use larder_protocol::slot_of;
use larder_rdb::{self as rdb, Malformed, Reader, valkey};

const PART_BYTES: usize = 512 << 10;
/// TTL of the temporary key, so that an unfinished value expires if its mirror dies.
const PART_TTL_MS: &str = "60000";

/// The elements of a collection that have yet to be written.
pub struct Parts {
    name: String,
    verb: &'static str,
    has_field_ttls: bool,
    left: u64,
    rest: Bytes,
    is_begun: bool,
}

impl Parts {
    /// Parses a list, set, sorted set or hash. Fails for other types, and for encodings that Larder does not write.
    fn of(key: &Key, payload: &Bytes) -> std::result::Result<Self, Malformed> {
        let timed = valkey::translated(body(payload))?.map(Bytes::from);
        let has_field_ttls = timed.is_some();
        let value = timed.unwrap_or_else(|| payload.slice_ref(body(payload)));
        let mut reader = Reader::new(&value);
        let verb = match reader.byte()? {
            rdb::TYPE_LIST => "RPUSH",
            rdb::TYPE_SET => "SADD",
            rdb::TYPE_SORTED_SET => "ZADD",
            kind if kind == rdb::TYPE_HASH || has_field_ttls => "HSET",
            _ => return Err(Malformed),
        };
        let (left, slot) = (reader.length()?, slot_of(&key.name));
        let tag = (0..u32::MAX).find(|tag| slot_of(tag.to_string().as_bytes()) == slot).unwrap_or_default();
        let (name, rest) = (format!("{PART_PREFIX}{tag}}}"), value.slice_ref(reader.rest()));
        Ok(Self { name, verb, has_field_ttls, left, rest, is_begun: false })
    }

    /// The commands that add the next elements. Fails for an element above `argument_bytes`.
    fn next(&mut self, argument_bytes: usize) -> std::result::Result<Vec<Command>, Malformed> {
        let (name, mut reader) = (&self.name, Reader::new(&self.rest));
        let (mut part, mut bytes) = (vec![command![self.verb, name]], 0);
        while self.left > 0 && bytes < PART_BYTES {
            let mut words = Vec::new();
            for _ in 0..if self.verb == "HSET" { 2 } else { 1 } {
                let word = Some(reader.string()?).filter(|word| word.len() <= argument_bytes).ok_or(Malformed)?;
                bytes += word.len() + OVERHEAD_BYTES;
                words.push(Bytes::from(word.into_owned()));
            }
            if self.verb == "ZADD" {
                words.insert(0, format!("{:e}", reader.double()?).into());
            } else if self.has_field_ttls {
                let at = reader.milliseconds()?;
                part.extend(
                    (at != u64::MAX).then(|| command!["HPEXPIREAT", name, at.to_string(), "FIELDS", "1", words[0]]),
                );
            }
            part[0].extend(words);
            self.left -= 1;
        }
        self.rest = self.rest.slice_ref(reader.rest());
        Ok(part)
    }
}

impl MirrorTarget {
    /// A step of [`Sink::write_part`](crate::mirror::sink::Sink::write_part). If a chunk fails, the value is sent whole
    /// by RESTORE, which needs neither other commands nor the memory for two versions.
    pub(super) async fn write_next_part(
        &mut self,
        key: &Key,
        item: &Item,
        parts: Option<Parts>,
    ) -> Result<Option<Written>> {
        let parts = parts.or_else(|| Parts::of(key, &item.payload).ok());
        if let (Some(mut parts), true) = (parts, self.fence.endpoint.has_database(key.database).await?) {
            match self.add_part(key, item, &mut parts).await? {
                None => {
                    self.parts = Some(parts);
                    return Ok(None);
                }
                Some(Written::Done) => return Ok(Some(Written::Done)),
                Some(_) => {}
            }
        }
        Ok(self.write_items(&[(key.clone(), Some(item.clone()))]).await?.pop())
    }

    /// Writes a value that the target does not take in one argument.
    pub(super) async fn write_in_parts(&mut self, key: &Key, item: &Item) -> Result<Written> {
        let Ok(mut parts) = Parts::of(key, &item.payload) else { return Ok(self.too_long()) };
        // Another value that is being assembled may have the same temporary name.
        self.parts.take_if(|other| other.name == parts.name);
        loop {
            if let Some(written) = self.add_part(key, item, &mut parts).await? {
                return Ok(written);
            }
            self.fence.renew().await?;
        }
    }

    fn too_long(&self) -> Written {
        Written::Refused(format!(
            "it exceeds {} bytes: raise the target's proto-max-bulk-len and client-query-buffer-limit, and restart the \
             mirror",
            self.dialect.argument_bytes
        ))
    }

    /// Writes the next chunk, or renames the complete value. Returns `None` while there is more to do.
    async fn add_part(&mut self, key: &Key, item: &Item, parts: &mut Parts) -> Result<Option<Written>> {
        let (name, is_last, is_begun) =
            (parts.name.clone(), parts.left == 0, std::mem::replace(&mut parts.is_begun, true));
        let prolong = command!["PEXPIRE", name, PART_TTL_MS];
        let mut commands = vec![if is_begun { prolong.clone() } else { command!["UNLINK", name] }];
        if is_last {
            commands.push(payload::expiry(name.as_bytes(), item));
            // UNLINK first, since RENAME would block all clients while it frees the old value. Not at a sharded target,
            // where no transaction hides the missing key.
            commands.extend((!self.fence.is_sharded).then(|| command!["UNLINK", key.name]));
            commands.push(command!["RENAME", name, key.name]);
            commands.extend(self.dialect.blessing(key, item));
        } else {
            let Ok(part) = parts.next(self.dialect.argument_bytes) else { return Ok(Some(self.too_long())) };
            commands.extend(part.into_iter().chain([prolong]));
        }
        let replies = self.send(vec![(key, commands)]).await?.remove(0);
        let failure = match self.outcome(&replies)? {
            _ if is_begun && replies[0] == Ok(Value::Integer(0)) => Written::Deferred("its parts were evicted".into()),
            Written::Done => return Ok(is_last.then_some(Written::Done)),
            Written::Refused(error) => Written::Refused(payload::explain(&item.payload, &error)),
            deferred => deferred,
        };
        self.send(vec![(key, vec![command!["DEL", name]])]).await?;
        Ok(Some(failure))
    }
}
