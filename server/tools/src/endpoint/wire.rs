//! The client's side of LARDER CHANGES (`dispatch::changes`).

use super::model::{Attributes, Changes, Error, Feed, Identity, Item, Key, Position, Read, Result, Scope};
use crate::endpoint::Endpoint;
use bytes::Bytes;
use larder_base::byte_reader::ByteReader;
use larder_base::planted::{Bug, planted};
use larder_client::Value;
use larder_commands::cluster::larder::changes::{DEFERRED, LARGE, LARGE_AND_PROTECTED, OMITTED};
use larder_keyspace::change_log::Record;

impl Identity {
    /// Fails if a reply of `seen` may lack writes that this source had. A node that lags may know fewer losses.
    pub fn check(&self, seen: &Self) -> Result<()> {
        let reason = if seen.id != self.id {
            "the source is another cluster than before"
        } else if seen.losses > self.losses && !planted(Bug::MirrorIgnoresLoss) {
            "the source has counted a partition loss, and may lack writes that the target has"
        } else {
            return Ok(());
        };
        Err(Error::Fatal(format!("{reason}. The target is left as it is; --accept-loss makes it equal to the source")))
    }
}

pub(crate) fn malformed() -> Error {
    Error::Fatal("LARDER CHANGES: the reply is malformed".into())
}

/// Every reply begins with the identity.
fn split(reply: &Value) -> Option<(Identity, &[Value])> {
    let [id, losses, rest @ ..] = reply.as_slice()? else { return None };
    let id = id.as_bytes()?.iter().map(|byte| format!("{byte:02x}")).collect();
    Some((Identity { id, losses: losses.as_i64()?.try_into().ok()? }, rest))
}

fn request(verb: &'static str, keys: &[Key]) -> Vec<Bytes> {
    let pairs = keys.iter().flat_map(|key| [key.database.to_string().into(), key.name.clone()]);
    ["LARDER", "CHANGES", verb].map(Bytes::from).into_iter().chain(pairs).collect()
}

pub fn read_request(keys: &[Key]) -> Vec<Bytes> {
    request("READ", keys)
}

/// Like [`read_request`], but large values are left to [`slice_request`].
pub fn fetch_request(keys: &[Key]) -> Vec<Bytes> {
    request("FETCH", keys)
}

pub fn slice_request(key: &Key, cursor: u64) -> Vec<Bytes> {
    [request("SLICE", std::slice::from_ref(key)), vec![cursor.to_string().into()]].concat()
}

pub fn advance_request(seen: Position) -> Vec<Bytes> {
    [request("ADVANCE", &[]), vec![seen.mirror.to_string().into(), seen.number.to_string().into()]].concat()
}

pub fn advance_reply(reply: &Value, seen: Position) -> Result<Position> {
    match reply.as_i64().ok_or_else(malformed)?.unsigned_abs() {
        number if number >= seen.number => Ok(Position { number, ..seen }),
        _ => Err(Error::Fatal(
            "the source has gone back to an older state, and may lack writes that the target has. The target is left as \
             it is: `larder promote` with its URL keeps it as the primary; --accept-loss makes it equal to the source"
                .into(),
        )),
    }
}

/// A step of a value cursor. The item's payload is a slice or a patch.
pub struct Slice {
    pub item: Item,
    /// The next value cursor; 0 if it is closed.
    pub cursor: u64,
    pub has_more: bool,
}

/// Parses the reply to [`slice_request`]. It has no slice if the cursor was closed, or its partition has not answered.
pub fn slice_reply(reply: &Value) -> Result<(Identity, Option<Slice>)> {
    let Some((identity, [value])) = split(reply) else { return Err(malformed()) };
    let slice = match (read_item(value).ok_or_else(malformed)?, value.as_slice()) {
        (Read::Present(item), Some([_, _, _, _, _, Value::Integer(cursor), Value::Integer(more), ..])) => {
            Some(Slice { item, cursor: cursor.unsigned_abs(), has_more: *more != 0 })
        }
        _ => None,
    };
    Ok((identity, slice))
}

pub fn read_reply(reply: &Value, count: usize) -> Result<(Identity, Vec<Read>)> {
    let (identity, items) = split(reply).filter(|(_, items)| items.len() == count).ok_or_else(malformed)?;
    Ok((identity, items.iter().map(read_item).collect::<Option<_>>().ok_or_else(malformed)?))
}

fn read_item(value: &Value) -> Option<Read> {
    Some(match value {
        Value::Null => Read::Absent,
        Value::Integer(DEFERRED) => Read::Deferred,
        Value::Integer(OMITTED) => Read::Omitted,
        Value::Integer(LARGE) => Read::Large { is_protected: false },
        Value::Integer(LARGE_AND_PROTECTED) => Read::Large { is_protected: true },
        Value::Error(reason) => Read::Unreadable(String::from_utf8_lossy(reason).into_owned()),
        _ => {
            let [payload, deadline, flags, blessing, rest @ ..] = value.as_slice()? else { return None };
            let (memcached_flags, is_blessed) = (flags.as_i64()?.try_into().ok()?, blessing.as_i64()? != 0);
            Read::Present(Item {
                payload: payload.as_bytes()?.clone(),
                deadline_ms: deadline.as_i64()?.try_into().ok(),
                attributes: Some(Attributes { memcached_flags, is_blessed }),
                is_protected: is_blessed || rest.first().and_then(Value::as_i64) == Some(1),
            })
        }
    })
}

/// A place in the change feed of a cluster.
pub struct Cursor {
    source: Identity,
    bytes: Bytes,
}

impl Cursor {
    pub fn new(source: Identity) -> Self {
        Self { source, bytes: "0".into() }
    }

    pub fn request(&self) -> [Bytes; 4] {
        ["LARDER".into(), "CHANGES".into(), "POLL".into(), self.bytes.clone()]
    }

    /// Reads the reply to [`Cursor::request`].
    pub fn advance(&mut self, reply: &Value) -> Result<Changes> {
        use Value::{Bulk, Integer};
        let Some((seen, [Bulk(next), Integer(complete), Integer(gap), Bulk(records), ..])) = split(reply) else {
            return Err(malformed());
        };
        self.source.check(&seen)?;
        let scans = Vec::from_iter((*gap != 0).then(Scope::default));
        let mut changes = Changes { keys: Vec::new(), scans, is_complete: *complete != 0 };
        let mut reader = ByteReader::new(records);
        while !reader.is_empty() {
            let Record { database, is_prefix, name } = Record::read(&mut reader).ok_or_else(malformed)?;
            let key = Key::new(database.0, name);
            match is_prefix {
                true => changes.scans.push(Scope { database: Some(key.database), prefix: key.name }),
                false => changes.keys.push(key),
            }
        }
        self.bytes = Bytes::copy_from_slice(next);
        Ok(changes)
    }
}

pub struct ChangeFeed {
    source: Endpoint,
    cursor: Cursor,
    /// Counts the incomplete polls in a row.
    incomplete: u32,
}

impl ChangeFeed {
    pub fn new(source: Endpoint, identity: Identity) -> Self {
        Self { source, cursor: Cursor::new(identity), incomplete: 0 }
    }
}

impl Feed for ChangeFeed {
    async fn poll(&mut self) -> Result<Changes> {
        let reply = self.source.call(&self.cursor.request()).await?;
        let changes = self.cursor.advance(&reply)?;
        self.incomplete = if changes.is_complete { 0 } else { self.incomplete + 1 };
        if self.incomplete % 4 == 3 {
            // The node may be cut off, so try the next.
            self.source.close();
        }
        Ok(changes)
    }
}
