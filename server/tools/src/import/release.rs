//! Gives held keys and hash fields their true expiry times (`expiry`), by a scan of the cluster. It may be repeated at
//! any time.

use super::hold::HOLDING;
use crate::endpoint::held_times::released;
use crate::endpoint::info;
use bytes::Bytes;
use larder_base::clock;
use larder_client::{Connection, Error, Value};
use std::time::{Duration, Instant};

/// How many keys, or fields of each hash, are asked for at once.
const KEYS: &str = "500";
const FIELDS: &str = "200";
/// How long a subscription that has ended may still be counted, and the pause between two counts.
const UNSUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(10);

/// The result of a release.
#[derive(Debug, Default, Clone, Copy)]
pub struct ReleaseSummary {
    /// Number of keys and hash fields whose true expiry time was restored.
    pub keys: u64,
    /// Number of keys whose true expiry time had passed, so that they are gone.
    pub expired: u64,
    /// Whether the release was left to another running import, which releases all held times at its end.
    pub is_deferred: bool,
}

/// A held time.
struct HeldExpiry {
    key: Bytes,
    field: Option<Bytes>,
    held_ms: u64,
    true_ms: u64,
}

impl HeldExpiry {
    fn of(key: &Bytes, field: Option<&Bytes>, time: &Value) -> Option<Self> {
        let held_ms = u64::try_from(time.as_i64()?).ok()?;
        Some(Self { true_ms: released(held_ms)?, held_ms, key: key.clone(), field: field.cloned() })
    }

    /// The command that reads the time.
    fn read(&self) -> Vec<Bytes> {
        self.command("PEXPIRETIME", &[])
    }

    /// The command that replaces the expiry time, unless a client has removed the TTL.
    fn write(&self, at_ms: u64) -> Vec<Bytes> {
        self.command("PEXPIREAT", &[at_ms.to_string().into(), "XX".into()])
    }

    fn command(&self, name: &'static str, arguments: &[Bytes]) -> Vec<Bytes> {
        let (name, fields): (Bytes, Vec<Bytes>) = match &self.field {
            None => (name.into(), Vec::new()),
            Some(field) => (format!("H{name}").into(), vec!["FIELDS".into(), "1".into(), field.clone()]),
        };
        [&[name, self.key.clone()][..], arguments, &fields].concat()
    }
}

/// Visits all databases, and adds to `done`. `on_progress` is called with the number of keys visited.
pub(super) async fn run(
    mut connection: Connection,
    with_fields: bool,
    done: &mut ReleaseSummary,
    on_progress: &impl Fn(u64),
) -> Result<(), Error> {
    let mut visited = 0;
    for database in databases(&mut connection).await? {
        connection.call(&[b"SELECT", database.to_string().as_bytes()]).await?;
        let mut cursor = Bytes::from("0");
        loop {
            let (next, keys) = page(&connection.call(&[b"SCAN", &cursor, b"COUNT", KEYS.as_bytes()]).await?)?;
            let commands: Vec<[&[u8]; 2]> = keys.iter().map(|key| [&b"PEXPIRETIME"[..], &key[..]]).collect();
            let mut held = Vec::new();
            for (key, time) in keys.iter().zip(connection.pipeline(&commands).await) {
                held.extend(HeldExpiry::of(key, None, &time?));
            }
            set(&mut connection, &held, done).await?;
            if with_fields {
                release_fields(&mut connection, &keys, done).await?;
            }
            if done.is_deferred {
                return Ok(());
            }
            visited += keys.len() as u64;
            on_progress(visited);
            cursor = next;
            if cursor == "0" {
                break;
            }
        }
    }
    Ok(())
}

/// Deletes all keys without FLUSHALL, which `rename-command` may have disabled. Then selects the database `selected`.
pub(super) async fn delete_all(connection: &mut Connection, selected: u64) -> Result<(), Error> {
    for database in databases(connection).await? {
        connection.call(&[b"SELECT", database.to_string().as_bytes()]).await?;
        let mut cursor = Bytes::from("0");
        loop {
            let (next, keys) = page(&connection.call(&[b"SCAN", &cursor, b"COUNT", KEYS.as_bytes()]).await?)?;
            let commands: Vec<[&[u8]; 2]> = keys.iter().map(|key| [&b"UNLINK"[..], &key[..]]).collect();
            connection.pipeline(&commands).await.into_iter().try_for_each(|reply| reply.map(drop))?;
            cursor = next;
            if cursor == "0" {
                break;
            }
        }
    }
    connection.call(&[b"SELECT", selected.to_string().as_bytes()]).await.map(drop)
}

/// The databases that have keys. INFO alone would leave out those whose partitions have no leader at the moment.
async fn databases(connection: &mut Connection) -> Result<Vec<u64>, Error> {
    let mut found = Vec::new();
    for number in 0..=u64::from(u16::MAX) {
        match connection.call(&[b"SELECT", number.to_string().as_bytes()]).await {
            Ok(_) => {}
            Err(Error::Reply(reason)) if reason.contains("out of range") => break,
            Err(Error::Reply(reason)) if reason.starts_with("NOPERM") => {
                let listed = info::databases(&info::section(connection, "keyspace").await?);
                return Ok(listed.ok_or(Error::Reply(reason))?.iter().map(|it| it.number.into()).collect());
            }
            Err(error) => return Err(error),
        }
        if connection.call(&[b"DBSIZE"]).await?.as_i64() != Some(0) {
            found.push(number);
        }
    }
    Ok(found)
}

/// The cursor and the names in a reply to SCAN or HSCAN.
fn page(reply: &Value) -> Result<(Bytes, Vec<Bytes>), Error> {
    let read = || {
        let [cursor, names] = reply.as_slice()? else { return None };
        Some((cursor.as_bytes()?.clone(), names.as_slice()?.iter().filter_map(Value::as_bytes).cloned().collect()))
    };
    read().ok_or_else(|| Error::Reply("ERR the reply to SCAN has no cursor".into()))
}

/// Maps a WRONGTYPE error, from a key that is not a hash, to `None`.
fn of_hash(reply: Result<Value, Error>) -> Result<Option<Value>, Error> {
    match reply {
        Err(Error::Reply(reason)) if reason.starts_with("WRONGTYPE") => Ok(None),
        reply => reply.map(Some),
    }
}

/// Releases the held field expiry times of the hashes among `keys`, scanning all of them in one pipeline per page.
async fn release_fields(connection: &mut Connection, keys: &[Bytes], done: &mut ReleaseSummary) -> Result<(), Error> {
    let types: Vec<[&[u8]; 2]> = keys.iter().map(|key| [&b"TYPE"[..], &key[..]]).collect();
    let mut open = Vec::new();
    for (key, kind) in keys.iter().zip(connection.pipeline(&types).await) {
        if kind?.as_str() == Some("hash") {
            open.push((key.clone(), Bytes::from("0")));
        }
    }
    while !open.is_empty() && !done.is_deferred {
        let scan = |(key, cursor): &(Bytes, Bytes)| -> [Bytes; 6] {
            ["HSCAN".into(), key.clone(), cursor.clone(), "COUNT".into(), FIELDS.into(), "NOVALUES".into()]
        };
        let pages = connection.pipeline(&open.iter().map(scan).collect::<Vec<_>>()).await;
        let mut questions: Vec<Vec<Bytes>> = Vec::new();
        for ((key, _), reply) in std::mem::take(&mut open).into_iter().zip(pages) {
            let Some(reply) = of_hash(reply)? else { continue };
            let (cursor, fields) = page(&reply)?;
            if !fields.is_empty() {
                let head = ["HPEXPIRETIME".into(), key.clone(), "FIELDS".into(), fields.len().to_string().into()];
                questions.push(head.into_iter().chain(fields).collect());
            }
            if cursor != "0" {
                open.push((key, cursor));
            }
        }
        let mut held = Vec::new();
        for (question, reply) in questions.iter().zip(connection.pipeline(&questions).await) {
            let reply = of_hash(reply)?;
            let times = question[4..].iter().zip(reply.as_ref().and_then(Value::as_slice).unwrap_or_default());
            held.extend(times.filter_map(|(field, time)| HeldExpiry::of(&question[1], Some(field), time)));
        }
        set(connection, &held, done).await?;
    }
    Ok(())
}

async fn set(connection: &mut Connection, held: &[HeldExpiry], done: &mut ReleaseSummary) -> Result<(), Error> {
    if held.is_empty() || done.is_deferred {
        return Ok(());
    }
    // Checked after reading the times: another import subscribes before it stores a held time, so it is not missed.
    if is_held_by_another(connection).await? {
        done.is_deferred = true;
        return Ok(());
    }
    // Clients may be writing already. So each time is read again just before it is replaced, and a time that a client
    // has set is put back. A script could do that atomically, but would switch the cluster to single-partition mode.
    let commands: Vec<_> = held.iter().flat_map(|one| [one.read(), one.write(one.true_ms)]).collect();
    let replies = connection.pipeline(&commands).await.into_iter().map(of_hash).collect::<Result<Vec<_>, _>>()?;
    let mut repairs = Vec::new();
    for (one, found) in held.iter().zip(replies.iter().step_by(2)) {
        let found = found.as_ref().and_then(|found| found.as_slice().map_or(Some(found), <[Value]>::first)?.as_i64());
        if let Some(at_ms) = found.and_then(|at_ms| u64::try_from(at_ms).ok()).filter(|at_ms| *at_ms != one.held_ms) {
            repairs.push(one.write(released(at_ms).unwrap_or(at_ms)));
        }
    }
    connection.pipeline(&repairs).await.into_iter().try_for_each(|reply| of_hash(reply).map(drop))?;
    let now_ms = clock::unix_ms();
    done.keys += held.len() as u64;
    done.expired += held.iter().filter(|one| one.field.is_none() && one.true_ms <= now_ms).count() as u64;
    Ok(())
}

async fn is_held_by_another(connection: &mut Connection) -> Result<bool, Error> {
    let begun = Instant::now();
    while begun.elapsed() < UNSUBSCRIBE_TIMEOUT {
        let reply = match connection.call(&[b"PUBSUB", b"NUMSUB", HOLDING.as_bytes()]).await {
            Err(Error::Reply(reason)) if reason.starts_with("NOPERM") => return Ok(false),
            reply => reply?,
        };
        if reply.get(HOLDING).and_then(Value::as_i64).unwrap_or(0) == 0 {
            return Ok(false);
        }
        tokio::time::sleep(PAUSE).await;
    }
    Ok(true)
}
