//! Divides a large collection into commands that build it under a temporary name. RESTORE takes a value as one
//! argument, which a server limits, and blocks other clients while it reads it.

mod load;
mod stream;

use self::stream::StreamParts;
use crate::endpoint::markers::PART_PREFIX;
use crate::replies::{Command, command};
use bytes::Bytes;
use larder_commands::generic::{dump, restore};
use larder_keyspace::{HashSeed, Keyspace};
use larder_protocol::slot_of;
use larder_rdb::{self as rdb, Malformed, Reader, valkey};

pub(crate) use load::{ARGUMENT_LIMITS, LargeValue};
pub(crate) use stream::text as id_text;

/// Payloads up to this size are stored whole. It is the lowest `proto-max-bulk-len`.
pub const WHOLE_BYTES_MAX: usize = 1 << 20;
/// Assumed overhead per command argument, for size limits.
pub const OVERHEAD_BYTES: usize = 16;
const PART_BYTES: usize = 512 << 10;
/// TTL of the temporary key, so that an unfinished value expires if its writer dies.
const PART_TTL_MS: &str = "60000";
const FOOTER_BYTES: usize = 10;

/// A payload without its version and checksum.
pub fn body(payload: &[u8]) -> &[u8] {
    &payload[..payload.len().saturating_sub(FOOTER_BYTES)]
}

/// The command that gives an existing key this expiry time, or none.
pub fn expiry(name: &[u8], at_ms: Option<u64>) -> Command {
    at_ms.map_or(command!["PERSIST", name], |at| command!["PEXPIREAT", name, at.to_string()])
}

/// The time at which the last field of a hash expires, if all of them have a TTL.
pub fn last_field_expiry(payload: &[u8]) -> Option<u64> {
    let timed = valkey::translated(body(payload)).ok()??;
    let (mut reader, mut last_ms) = (Reader::new(&timed[1..]), 0);
    for _ in 0..reader.length().ok()? {
        reader.skip_string().and_then(|()| reader.skip_string()).ok()?;
        last_ms = reader.milliseconds().ok()?.max(last_ms);
    }
    (last_ms != u64::MAX).then_some(last_ms)
}

/// What remains to be written of a collection.
pub struct Parts {
    /// The temporary key. It is in the slot of the value's own key.
    pub name: String,
    pub is_begun: bool,
    rest: Rest,
}

enum Rest {
    Elements(Elements),
    Stream(Box<StreamParts>),
}

impl Parts {
    /// Parses a list, set, sorted set, hash or stream, and fails for other types. Hash fields that have expired at
    /// `now_ms` are left out.
    pub fn of(key: &[u8], payload: &Bytes, now_ms: u64) -> Result<Self, Malformed> {
        let rest = match *payload.first().ok_or(Malformed)? {
            rdb::TYPE_STRING | rdb::module::TYPE => return Err(Malformed),
            rdb::TYPE_STREAM | rdb::TYPE_STREAM_2 | rdb::TYPE_STREAM_3 | rdb::TYPE_STREAM_4 | rdb::TYPE_STREAM_5 => {
                Rest::Stream(Box::new(StreamParts::of(payload)?))
            }
            _ => Rest::Elements(Elements::of(payload, now_ms).or_else(|_| Elements::of(&unpacked(payload)?, now_ms))?),
        };
        let slot = slot_of(key);
        let tag = (0..u32::MAX).find(|tag| slot_of(tag.to_string().as_bytes()) == slot).unwrap_or_default();
        Ok(Self { name: format!("{PART_PREFIX}{tag}}}"), is_begun: false, rest })
    }

    /// Whether a value can be divided so that no argument exceeds `argument_bytes`.
    pub fn can_divide(payload: &Bytes, argument_bytes: usize) -> bool {
        let Ok(mut parts) = Self::of(b"", payload, 0) else { return false };
        while !parts.is_done() {
            if parts.next(argument_bytes).is_err() {
                return false;
            }
        }
        true
    }

    pub fn is_done(&self) -> bool {
        match &self.rest {
            Rest::Elements(elements) => elements.left == 0,
            Rest::Stream(stream) => stream.is_done(),
        }
    }

    /// The command that renews the temporary key. Its reply is 0 if that has expired or was evicted.
    pub fn renewal(&self) -> Command {
        command!["PEXPIRE", self.name, PART_TTL_MS]
    }

    /// The commands of the next part. After the first part, they begin with the [renewal](Self::renewal). Fails for an
    /// argument above `argument_bytes`.
    pub fn next(&mut self, argument_bytes: usize) -> Result<Vec<Command>, Malformed> {
        let is_begun = std::mem::replace(&mut self.is_begun, true);
        let mut commands = vec![if is_begun { self.renewal() } else { command!["UNLINK", self.name] }];
        match &mut self.rest {
            Rest::Elements(elements) => commands.extend(elements.next(&self.name)?),
            Rest::Stream(stream) => commands.extend(stream.next(&self.name)),
        }
        commands.push(self.renewal());
        if commands.iter().flatten().all(|word| word.len() <= argument_bytes) { Ok(commands) } else { Err(Malformed) }
    }
}

/// The payload as Larder's DUMP writes it, element by element. Redis has packed encodings, too.
fn unpacked(payload: &[u8]) -> Result<Bytes, Malformed> {
    let mut keyspace = Keyspace::new(HashSeed::default());
    restore::load(&mut keyspace, b"key", payload).map_err(|_| Malformed)?;
    let item = keyspace.peek(b"key", 0).ok_or(Malformed)?;
    Ok(dump::payload(item.read(&mut Vec::new()).value).into())
}

/// The remaining elements of a list, set, sorted set or hash.
struct Elements {
    verb: &'static str,
    has_field_ttls: bool,
    now_ms: u64,
    left: u64,
    rest: Bytes,
}

impl Elements {
    /// Fails for encodings that Larder does not write.
    fn of(payload: &Bytes, now_ms: u64) -> Result<Self, Malformed> {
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
        let left = reader.length()?;
        Ok(Self { verb, has_field_ttls, now_ms, left, rest: value.slice_ref(reader.rest()) })
    }

    fn next(&mut self, name: &str) -> Result<Vec<Command>, Malformed> {
        let mut reader = Reader::new(&self.rest);
        let (mut part, mut bytes) = (vec![command![self.verb, name]], 0);
        while self.left > 0 && bytes < PART_BYTES {
            self.left -= 1;
            let mut words = Vec::new();
            for _ in 0..if self.verb == "HSET" { 2 } else { 1 } {
                words.push(Bytes::from(reader.string()?.into_owned()));
            }
            if self.verb == "ZADD" {
                words.insert(0, format!("{:e}", reader.double()?).into());
            } else if self.has_field_ttls {
                match reader.milliseconds()? {
                    u64::MAX => {}
                    at if at <= self.now_ms => continue,
                    at => part.push(command!["HPEXPIREAT", name, at.to_string(), "FIELDS", "1", words[0]]),
                }
            }
            bytes += words.iter().map(|word| word.len() + OVERHEAD_BYTES).sum::<usize>();
            part[0].extend(words);
        }
        self.rest = self.rest.slice_ref(reader.rest());
        Ok(if bytes == 0 { Vec::new() } else { part })
    }
}
