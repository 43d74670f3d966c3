//! Scans and reads the keys, functions and search indexes of an endpoint.

use super::held_times::with_true_times;
use super::link::{Command, Instance, Reply, command, is_unavailable, reply_of, text_of};
use super::model::{Base, Error, Item, Key, Position, Read, Result, Scope, Store, Tolerance, Update};
use super::server::Server;
use super::{Endpoint, NO_DATABASE, info, select, wire};
use crate::indexes::{self, Channel, Indexes};
use crate::replies::{retry, scan_page};
use bytes::Bytes;
use larder_base::clock;
use larder_client::Value;
use larder_protocol::SLOTS;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How often a server without search is asked for indexes, since it counts each attempt as an error.
const SEARCH_PROBE_PERIOD: Duration = Duration::from_secs(60);
/// A read takes no further value once it has this many bytes.
const READ_BYTES: i64 = 8 << 20;
/// Maximum keys in one request of [`Endpoint::read_some`].
const READ_KEYS_MAX: usize = 500;
/// Assumed size of a value if the server refuses MEMORY USAGE.
const ASSUMED_BYTES: i64 = 32 << 10;

/// How the keys of an endpoint are shown.
#[derive(Debug, Clone, Copy, Default)]
pub struct View {
    /// Whether expiry times that an import has left on hold are shown as the true ones.
    pub has_true_times: bool,
    pub omits_unprotected: bool,
}

impl View {
    pub(super) fn show(self, read: Read) -> Read {
        match read {
            Read::Present(Item { is_protected: false, .. }) | Read::Large { is_protected: false }
                if self.omits_unprotected =>
            {
                Read::Omitted
            }
            Read::Present(item) if self.has_true_times => {
                Read::Present(match with_true_times(item.deadline_ms, &item.payload) {
                    (deadline_ms, Cow::Owned(payload)) => Item { deadline_ms, payload: payload.into(), ..item },
                    (deadline_ms, Cow::Borrowed(_)) => Item { deadline_ms, ..item },
                })
            }
            read => read,
        }
    }
}

#[derive(Debug, Default)]
pub struct Cursor {
    /// The endpoint's generation and the owners of the slots at the start. If either changes, the scan starts again.
    generation: Option<u64>,
    layout: Vec<String>,
    /// The shards and databases that are left. The last is being scanned.
    remaining: Vec<(usize, u16)>,
    position: Bytes,
}

impl Store for Endpoint {
    type Cursor = Cursor;

    async fn scan(&mut self, scope: &Scope, cursor: &mut Cursor) -> Result<(Vec<Key>, bool)> {
        self.open_for_reading().await?;
        let generation = Some(self.generation);
        if cursor.generation != generation {
            let (layout, remaining) = (self.layout().await?, self.used_databases(scope).await?);
            *cursor = Cursor { generation, layout, remaining, position: "0".into() };
        }
        let Some(&(shard, database)) = cursor.remaining.last() else {
            cursor.generation = if self.layout().await? == cursor.layout { generation } else { None };
            return Ok((Vec::new(), cursor.generation.is_none()));
        };
        let pattern: Vec<u8> = scope.prefix.iter().flat_map(|byte| [b'\\', *byte]).chain(*b"*").collect();
        let scan = command!["SCAN", cursor.position, "MATCH", pattern, "COUNT", "1000"];
        let commands = if database == 0 { vec![scan] } else { vec![select(database), scan, select(0)] };
        let mut page = None;
        for reply in self.exchange_at(shard, commands).await? {
            page = page.or(scan_page(&self.require(reply)?));
        }
        let (position, names) = page.ok_or_else(|| self.refusal("SCAN has no cursor"))?;
        if position == "0" {
            cursor.remaining.pop();
        }
        cursor.position = position;
        let keys = names.iter().map(|name| Key::new(database, name)).filter(|key| scope.contains(key));
        Ok((keys.collect(), !cursor.remaining.is_empty() || !cursor.layout.is_empty()))
    }

    async fn read(&mut self, keys: &[Key]) -> Result<Vec<Read>> {
        self.open_for_reading().await?;
        if self.instance().identity.is_none() {
            return self.dump(keys).await;
        }
        self.read_items(keys, true).await
    }

    async fn read_large(&mut self, key: &Key, follows: bool) -> Result<(Read, Option<Base>)> {
        self.read_in_slices(key, follows).await
    }

    async fn read_update(&mut self, key: &Key, cursor: u64) -> Result<Option<Update>> {
        self.read_patch(key, cursor).await
    }

    async fn has(&mut self, keys: &[Key]) -> Result<Vec<bool>> {
        let replies =
            self.pipeline(&Vec::from_iter(keys.iter().map(|key| (key.clone(), command!["EXISTS", key.name])))).await?;
        // Other errors mean that the server lacks the key's database, and so the key.
        if let Some(denial) = replies.iter().filter_map(|it| it.as_ref().err()).find(|it| it.starts_with("NOPERM")) {
            return Err(self.refusal(denial));
        }
        Ok(replies.iter().map(|reply| *reply == Ok(Value::Integer(1))).collect())
    }

    async fn session(&mut self) -> Result<Option<u64>> {
        self.open().await?;
        Ok(self.instance().identity.as_ref().map(|_| self.sessions))
    }

    async fn advance(&mut self, seen: Position) -> Result<Position> {
        let reply = self.send_to(0, vec![wire::advance_request(seen)]).await?.remove(0);
        // A node that is not upgraded yet keeps no positions.
        let reply = reply.or_else(|error| if error == "ERR syntax error" { Ok(Value::Integer(0)) } else { Err(error) });
        wire::advance_reply(&self.require(reply)?, seen)
    }

    /// Before Redis 7, expiry times are read as TTLs, and streams have no counters.
    fn tolerance(&self) -> Tolerance {
        if self.instance().is_before_redis_7() { Tolerance::Replayed } else { Tolerance::Exact }
    }

    async fn libraries(&mut self) -> Result<Vec<Bytes>> {
        self.open().await?;
        let mut code: Vec<Bytes> = self.shard_libraries().await?.into_iter().flat_map(BTreeMap::into_values).collect();
        code.sort_unstable();
        code.dedup();
        Ok(code)
    }

    async fn indexes(&mut self) -> Result<Indexes> {
        if self.lacked_search.is_some_and(|at| at.elapsed() < SEARCH_PROBE_PERIOD) {
            return Ok(Indexes { lacks_search: true, ..Indexes::default() });
        }
        let found = Box::pin(indexes::list(self)).await?;
        self.lacked_search = found.lacks_search.then(Instant::now);
        Ok(found)
    }
}

/// In a Redis Cluster, the search module passes definitions on to the other primaries.
impl Channel for Endpoint {
    fn is_larder(&self) -> bool {
        self.instance().is_larder()
    }

    async fn send(&mut self, database: u16, commands: Vec<Command>) -> Result<Vec<Reply>> {
        self.send_to(database, commands).await
    }
}

impl Endpoint {
    /// The search indexes that any of these primaries has.
    pub async fn indexes_of_all(servers: &[Server]) -> Result<Indexes> {
        let mut union = Indexes::default();
        for server in servers {
            let Indexes { mut all, unlisted, .. } = Self::direct(server.clone()).await?.indexes().await?;
            all.retain(|index| union.namesake(index).is_none());
            union.all.extend(all);
            union.unlisted = union.unlisted.or(unlisted);
        }
        Ok(union)
    }

    /// Reads some of `keys`, whatever their size, and removes the ones it has read from the list.
    pub async fn read_some(&mut self, keys: &mut Vec<Key>) -> Result<BTreeMap<Key, Read>> {
        let batch = keys.split_off(keys.len().saturating_sub(READ_KEYS_MAX));
        let unavailable = Error::Transient(format!("{self}: the key {} is unavailable", batch[0]));
        let reads = retry(async || match self.read(&batch).await? {
            reads if reads.iter().any(|read| *read != Read::Deferred) => Ok(reads),
            _ => Err(unavailable.clone()),
        })
        .await?;
        let (mut found, mut has_large) = (BTreeMap::new(), false);
        for (key, read) in batch.into_iter().zip(reads) {
            let read = match read {
                // Read one large value per call, to bound memory.
                Read::Large { .. } if std::mem::replace(&mut has_large, true) => Read::Deferred,
                Read::Large { .. } => retry(async || self.read_large(&key, false).await).await?.0,
                read => read,
            };
            if read == Read::Deferred { keys.push(key) } else { drop(found.insert(key, read)) }
        }
        Ok(found)
    }

    async fn open_for_reading(&mut self) -> Result<()> {
        self.open().await?;
        if std::mem::replace(&mut self.reported_generation, self.generation) != self.generation && self.pin.is_some() {
            return Err(Error::Reset(format!("{self} has a new primary")));
        }
        self.pin.as_ref().and_then(|_| self.staleness()).map_or(Ok(()), |reason| {
            // Reconnect, so that the next call sees whether the replica is still cut off.
            self.close();
            Err(Error::Transient(reason))
        })
    }

    /// The code of each primary's function libraries, by their names.
    pub(crate) async fn shard_libraries(&mut self) -> Result<Vec<BTreeMap<String, Bytes>>> {
        let entry = |of: &Value| Some((text_of(of.get("library_name")?), of.get("library_code")?.as_bytes()?.clone()));
        let mut shards = Vec::new();
        for (shard, reply) in self.everywhere(command!["FUNCTION", "LIST", "WITHCODE"]).await?.into_iter().enumerate() {
            if reply.as_ref().is_err_and(|error| !is_unavailable(error)) {
                // A failed FUNCTION LIST is harmless if INFO counts no libraries.
                let memory = self.exchange_at(shard, vec![command!["INFO", "memory"]]).await?.remove(0);
                let count = info::field::<u64>(&text_of(&self.require(memory)?), "number_of_libraries");
                // A server without functions has no such field, and does not know the command.
                if count.map_or_else(|| reply.as_ref().is_err_and(|it| !it.starts_with("NOPERM")), |it| it == 0) {
                    shards.push(BTreeMap::new());
                    continue;
                }
            }
            shards.push(self.require(reply)?.as_slice().unwrap_or_default().iter().filter_map(entry).collect());
        }
        Ok(shards)
    }

    /// Each Redis Cluster primary's config epoch and slots. Fails while slots migrate, as a scan could miss keys.
    async fn layout(&mut self) -> Result<Vec<String>> {
        let (mut layout, mut slots) = (Vec::new(), 0);
        if !self.instance().is_cluster() || !self.directory.discovers {
            return Ok(layout);
        }
        for reply in self.everywhere(command!["CLUSTER", "NODES"]).await? {
            let nodes = text_of(&self.require(reply)?);
            let own = nodes.lines().find(|line| line.contains("myself,")).unwrap_or_default();
            let words: Vec<&str> = own.split(' ').skip(6).collect();
            for range in words.iter().skip(2) {
                let (first, last) = range.split_once('-').unwrap_or((range, range));
                let (Ok(first), Ok(last)) = (first.parse::<u16>(), last.parse::<u16>()) else {
                    return Err(Error::Transient(format!("{self} cannot be scanned while it migrates slots")));
                };
                slots += (first..=last).len();
            }
            layout.push(words.join(" "));
        }
        if slots != usize::from(SLOTS) {
            self.close();
            return Err(Error::Transient(format!("slots of {self} have moved")));
        }
        Ok(layout)
    }

    /// Reads from the change feed of a Larder.
    pub(super) async fn read_items(&mut self, keys: &[Key], leaves_large: bool) -> Result<Vec<Read>> {
        let (mut asked, mut positions) = (Vec::new(), Vec::new());
        for (position, key) in keys.iter().enumerate() {
            if self.pin.is_some() || self.has_database(key.database).await? {
                asked.push(key.clone());
                positions.push(position);
            }
        }
        let request = if leaves_large { wire::fetch_request(&asked) } else { wire::read_request(&asked) };
        let reply = self.exchange_at(0, vec![request]).await?.remove(0);
        let (identity, found) = wire::read_reply(&self.require(reply)?, asked.len())?;
        self.pin.iter().try_for_each(|pin| pin.check(&identity))?;
        if !found.is_empty() && found.iter().all(|read| *read == Read::Deferred) {
            // This node may be cut off from the others.
            self.close();
        }
        let mut reads = vec![Read::Absent; keys.len()];
        positions.into_iter().zip(found).for_each(|(position, read)| reads[position] = self.view.show(read));
        Ok(reads)
    }

    /// Reads with the commands of Redis: first the sizes, and then as many values as fit.
    async fn dump(&mut self, keys: &[Key]) -> Result<Vec<Read>> {
        let sizes = keys.iter().map(|key| (key, vec![command!["MEMORY", "USAGE", key.name]])).collect();
        let sizes = self.by_key(sizes).await?;
        let is_relative = self.lacks_expiry_times || self.instances.iter().any(Instance::is_before_redis_7);
        let expiry = if is_relative { "PTTL" } else { "PEXPIRETIME" };
        let mut bytes = 0;
        let fitting = sizes.iter().take_while(|size| {
            let has_room = bytes < READ_BYTES;
            bytes += size[0].as_ref().map_or(ASSUMED_BYTES, |size| size.as_i64().unwrap_or(0));
            has_room
        });
        let asked = &keys[..fitting.count()];
        let groups = |is_atomic: bool| {
            Vec::from_iter(asked.iter().map(|key| {
                let (value, time) = (command!["DUMP", key.name], command![expiry, key.name]);
                match is_atomic {
                    true => (key, vec![command!["MULTI"], value, time, command!["EXEC"]]),
                    false => (key, vec![time.clone(), value, time]),
                }
            }))
        };
        let since_ms = if is_relative { clock::unix_ms() } else { 0 };
        let mut replies = self.by_key(groups(true)).await?;
        // A user who may only read has no MULTI, and a full Redis 7.0 refuses every command after it.
        let is_refusal =
            |error: &String| !is_unavailable(error) && !error.starts_with("EXECABORT") && error != NO_DATABASE;
        if replies.iter().flatten().any(|reply| reply.as_ref().is_err_and(is_refusal)) {
            replies = self.by_key(groups(false)).await?;
        }
        let names_expiry = |error: &String| error.to_ascii_lowercase().contains("'pexpiretime'");
        if !is_relative && replies.iter().flatten().any(|reply| reply.as_ref().is_err_and(names_expiry)) {
            self.lacks_expiry_times = true;
            return Box::pin(self.dump(keys)).await;
        }
        let mut reads = Vec::with_capacity(keys.len());
        for (key, replies) in keys.iter().zip(replies) {
            reads.push(match dumped(replies, since_ms) {
                Ok(read) => read,
                Err(error) if error == NO_DATABASE => Read::Absent,
                Err(error) if is_unavailable(&error) || error.starts_with("EXECABORT") => Read::Deferred,
                // A missing permission at the source must not delete keys at the target.
                Err(error) if self.pin.is_some() && !key.is_reserved() => return Err(self.refusal(&error)),
                Err(error) => Read::Unreadable(error),
            });
        }
        reads.resize(keys.len(), Read::Deferred);
        Ok(reads)
    }
}

/// Interprets the replies to DUMP and the expiry command, with or without MULTI. `since_ms` is the time to which a PTTL
/// reply is added, or 0 for PEXPIRETIME.
fn dumped(replies: Vec<Reply>, since_ms: u64) -> std::result::Result<Read, String> {
    let values = replies.into_iter().collect::<std::result::Result<Vec<_>, _>>()?;
    let (payload, expiry) = match values.as_slice() {
        [.., Value::Array(both)] if both.len() == 2 => {
            (reply_of(both[0].clone())?, reply_of(both[1].clone())?.as_i64())
        }
        [Value::Integer(before), payload, Value::Integer(after)]
            if before == after || since_ms > 0 && (0..*before).contains(after) =>
        {
            (payload.clone(), Some(*before))
        }
        _ => return Ok(Read::Deferred),
    };
    Ok(match (payload, expiry) {
        (Value::Null, _) | (_, Some(-2)) => Read::Absent,
        (Value::Bulk(payload), Some(ms)) => {
            let deadline_ms = u64::try_from(ms).ok().map(|ms| since_ms + ms);
            Read::Present(Item { payload, deadline_ms, ..Item::default() })
        }
        _ => Read::Deferred,
    })
}
