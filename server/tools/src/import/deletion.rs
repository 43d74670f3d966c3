//! Empties a cluster key by key.

use crate::endpoint::info;
use bytes::Bytes;
use larder_client::{Connection, Error, Value};

/// How many keys are asked for at once.
const KEYS: &str = "500";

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

/// The cursor and the names in a reply to SCAN.
fn page(reply: &Value) -> Result<(Bytes, Vec<Bytes>), Error> {
    let read = || {
        let [cursor, names] = reply.as_slice()? else { return None };
        Some((cursor.as_bytes()?.clone(), names.as_slice()?.iter().filter_map(Value::as_bytes).cloned().collect()))
    };
    read().ok_or_else(|| Error::Reply("ERR the reply to SCAN has no cursor".into()))
}
