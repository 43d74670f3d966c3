//! Turns an item into the commands that store it at a given kind of server.

use crate::endpoint::link::{Command, command};
use crate::endpoint::model::{Item, Key};
use crate::parts::body;
use bytes::Bytes;
use larder_keyspace::collections::stream::elements_of;
use larder_rdb::stream::Stream;
use larder_rdb::{self as rdb, Reader, Writer, module, rewrite, valkey};

const VERSION_OF_REDIS_6: u16 = 9;
const VERSION_OF_VALKEY_9: u16 = 80;

/// What a target accepts.
#[derive(Debug, Default, Clone, Copy)]
pub struct Dialect {
    pub is_larder: bool,
    pub is_redis_6: bool,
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
            false if self.is_redis_6 => for_redis_6(body(payload)),
            false => rewrite::portable(payload),
        };
        rewritten.map_or_else(|| payload.clone(), Bytes::from)
    }

    /// The commands that store an item. The reply to the first says whether the key was stored.
    pub fn restore(&self, key: &Key, item: &Item, payload: Bytes) -> Vec<Command> {
        let mut restore = command!["RESTORE", key.name, item.deadline_ms.map_or(0, |at| at.max(1)).to_string()];
        restore.extend([payload, "REPLACE".into(), "ABSTTL".into()]);
        if let Some(attributes) = item.attributes.filter(|given| self.is_larder && given.memcached_flags != 0) {
            restore.extend(command!["FLAGS", attributes.memcached_flags.to_string()]);
        }
        std::iter::once(restore).chain(self.blessing(key, item)).collect()
    }

    /// The BLESS command for an item, if supported. A blessing survives an overwrite, so it must also be cleared.
    pub fn blessing(&self, key: &Key, item: &Item) -> Option<Command> {
        let change = if item.attributes.filter(|_| self.has_blessings)?.is_blessed { "SET" } else { "CLEAR" };
        Some(command!["BLESS", change, key.name, "NO-EVICT"])
    }
}

/// The payload of one of Larder's values, if Redis 6 has its type.
fn for_redis_6(body: &[u8]) -> Option<Vec<u8>> {
    let (&kind, value) = body.split_first()?;
    let mut writer = Writer::new(if kind == rdb::TYPE_STREAM_2 { rdb::TYPE_STREAM } else { kind });
    match kind {
        rdb::TYPE_STREAM_2 => {
            Stream::read(&mut Reader::new(value), kind).ok()?.write_as(rdb::TYPE_STREAM, &mut writer, elements_of)
        }
        ..=rdb::TYPE_STREAM => writer.raw(value),
        _ => return None,
    }
    Some(rdb::seal_as(VERSION_OF_REDIS_6, writer))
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
