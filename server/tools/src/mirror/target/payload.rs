//! Turns an item into the commands that store it at a given kind of server.

use crate::endpoint::link::{Command, command};
use crate::mirror::model::{Item, Key};
use bytes::Bytes;
use larder_protocol::slot_of;
use larder_rdb::{self as rdb, Malformed, Reader, Writer, module, rewrite, valkey};

const FOOTER_BYTES: usize = 10;
const VERSION_OF_VALKEY_9: u16 = 80;
const PART_BYTES: usize = 512 << 10;
/// What an argument costs beyond its bytes.
pub const OVERHEAD_BYTES: usize = 16;

/// What a target accepts.
#[derive(Debug, Default, Clone, Copy)]
pub struct Dialect {
    pub is_larder: bool,
    pub is_valkey_9: bool,
    pub has_blessings: bool,
    pub argument_bytes: usize,
    pub batch_bytes: usize,
}

impl Dialect {
    pub fn payload(&self, payload: &Bytes) -> Bytes {
        let rewritten = match self.is_valkey_9 {
            true => valkey::translated(body(payload)).ok().flatten().map(|value| {
                let mut writer = Writer::empty();
                writer.raw(&value);
                rdb::seal_as(VERSION_OF_VALKEY_9, writer)
            }),
            false => rewrite::portable(payload),
        };
        rewritten.map_or_else(|| payload.clone(), Bytes::from)
    }

    /// The reply to the first command says whether the key was stored.
    pub fn restore(&self, key: &Key, item: &Item, payload: Bytes) -> Vec<Command> {
        let mut restore = command!["RESTORE", key.name, item.deadline_ms.map_or(0, |at| at.max(1)).to_string()];
        restore.extend([payload, "REPLACE".into(), "ABSTTL".into()]);
        if let Some(attributes) = item.attributes.filter(|given| self.is_larder && given.memcached_flags != 0) {
            restore.extend(command!["FLAGS", attributes.memcached_flags.to_string()]);
        }
        std::iter::once(restore).chain(self.blessing(key, item)).collect()
    }

    /// A blessing survives an overwrite, so it must also be cleared.
    pub fn blessing(&self, key: &Key, item: &Item) -> Option<Command> {
        let change = if item.attributes.filter(|_| self.has_blessings)?.is_blessed { "SET" } else { "CLEAR" };
        Some(command!["BLESS", change, key.name, "NO-EVICT"])
    }
}

fn body(payload: &[u8]) -> &[u8] {
    &payload[..payload.len().saturating_sub(FOOTER_BYTES)]
}

/// Adds the likely cause to the error with which a target has refused a payload.
pub fn explain(payload: &[u8], error: &str) -> String {
    let mut reader = Reader::new(payload);
    let cause = match reader.byte() {
        Ok(rdb::TYPE_HASH_METADATA | rdb::TYPE_HASH_LISTPACK_EX) => "TTLs of hash fields need Redis 7.4 or Valkey 9",
        Ok(module::TYPE) => match reader.length().map(|id| module::TypeId(id).name()).as_deref() {
            Ok(module::JSON) => "a JSON document needs the JSON module, and must be within its limits",
            Ok(module::BLOOM) => "a Bloom filter needs the Bloom module of Redis",
            _ => return error.to_owned(),
        },
        _ => return error.to_owned(),
    };
    format!("{cause} ({error})")
}

/// A name in the slot of `key`, under which its value is assembled.
pub fn temporary_name(key: &Key) -> String {
    let slot = slot_of(&key.name);
    let tag = (0..u32::MAX).find(|tag| slot_of(tag.to_string().as_bytes()) == slot).unwrap_or_default();
    format!("larder:mirror:part:{{{tag}}}")
}

/// Groups of commands that build a collection under `name`. Fails for other types, for encodings that Larder does not
/// write, and for an element above `argument_bytes`.
pub fn parts(payload: &[u8], name: &str, argument_bytes: usize) -> Result<Vec<Vec<Command>>, Malformed> {
    let timed = valkey::translated(body(payload))?;
    let mut reader = Reader::new(timed.as_deref().unwrap_or(body(payload)));
    let (verb, strings) = match reader.byte()? {
        rdb::TYPE_LIST => ("RPUSH", 1),
        rdb::TYPE_SET => ("SADD", 1),
        rdb::TYPE_SORTED_SET => ("ZADD", 1),
        kind if kind == rdb::TYPE_HASH || timed.is_some() => ("HSET", 2),
        _ => return Err(Malformed),
    };
    let (mut parts, mut left) = (Vec::new(), reader.length()?);
    while left > 0 {
        let (mut part, mut bytes) = (vec![command![verb, name]], 0);
        while left > 0 && bytes < PART_BYTES {
            let mut words = Vec::new();
            for _ in 0..strings {
                let word = Some(reader.string()?).filter(|word| word.len() <= argument_bytes).ok_or(Malformed)?;
                bytes += word.len() + OVERHEAD_BYTES;
                words.push(Bytes::from(word.into_owned()));
            }
            if verb == "ZADD" {
                words.insert(0, format!("{:e}", reader.double()?).into());
            } else if timed.is_some() {
                let at = reader.milliseconds()?;
                part.extend(
                    (at != u64::MAX).then(|| command!["HPEXPIREAT", name, at.to_string(), "FIELDS", "1", words[0]]),
                );
            }
            part[0].extend(words);
            left -= 1;
        }
        parts.push(part);
    }
    Ok(parts)
}
