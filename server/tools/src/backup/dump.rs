//! Reads the keys and functions of a cluster into an RDB file.
//!
//! The keys come from a snapshot. Where that is refused, as by an ACL, they are scanned. A SCAN cursor is a slot
//! and a position in the order of the keys' hashes. That order is the same on all replicas, in single-partition and
//! sharded mode. So a failed step is repeated from its cursor at any node, and no key is missed.

use super::client::ClusterClient;
use super::snapshot::dump_snapshot;
use crate::endpoint::held_times::with_true_times;
use crate::endpoint::markers::is_mirror_key;
use crate::replies::{Reply, SCAN_COUNT, scan_page};
use crate::{ExitError, failed};
use bytes::Bytes;
use larder_client::Value;
use larder_rdb::file_writer::FileWriter;
use std::collections::HashSet;

/// The values that are requested together take about this much memory, unless a single one is larger.
const BATCH_BYTES: u64 = 8 << 20;

/// The code of the cluster's function libraries.
pub(super) async fn libraries(client: &mut ClusterClient) -> Result<Vec<Bytes>, ExitError> {
    let list = client.call(&[b"FUNCTION", b"LIST", b"WITHCODE"]).await?;
    let code = |library: &Value| library.get("library_code")?.as_bytes().cloned();
    list.as_slice().and_then(|list| list.iter().map(code).collect()).ok_or_else(|| failed("FUNCTION LIST: no code"))
}

/// Writes the function libraries, and returns their number.
pub async fn dump_libraries(client: &mut ClusterClient, file: &mut FileWriter) -> Result<usize, ExitError> {
    let libraries = libraries(client).await?;
    libraries.iter().try_for_each(|code| file.library(code)).map_err(unwritten)?;
    Ok(libraries.len())
}

/// Fails if a dump would lack keys, since nodes report some in a `hidden` database, beyond the first `databases`.
pub fn check_databases(hidden: impl Iterator<Item = u16>, databases: u64) -> Result<(), String> {
    match hidden.map(u64::from).max().filter(|hidden| *hidden >= databases) {
        Some(hidden) => Err(format!(
            "database {hidden} has keys that cannot be read: restart the nodes with --databases {}",
            hidden + 1
        )),
        None => Ok(()),
    }
}

/// Writes the `wanted` keys of the databases in `sizes`, each once, and returns their number. `progress` is
/// called with the keys written and the keys that there were at the beginning. `warn` is called if they are not read
/// from a snapshot, or if some are omitted.
pub async fn dump_keys(
    client: &mut ClusterClient,
    file: &mut FileWriter,
    sizes: Vec<(u64, u64)>,
    wanted: impl Fn(&[u8]) -> bool,
    progress: impl Fn(u64, u64),
    warn: impl FnOnce(String),
) -> Result<u64, ExitError> {
    // Omit a mirror's own keys: any server that loaded them would be marked as that mirror's target.
    let wanted = |key: &[u8]| wanted(key) && !is_mirror_key(key);
    let total = sizes.iter().map(|(_, keys)| keys).sum();
    match dump_snapshot(client, file, &wanted, |written| progress(written, total)).await? {
        Ok((written, warning)) => {
            if let Some(warning) = warning {
                warn(warning);
            }
            return Ok(written);
        }
        Err(reason) => warn(no_snapshot(&reason)),
    }
    let mut written = 0;
    for (database, _) in sizes {
        client.select(database);
        file.database(database).map_err(unwritten)?;
        let (mut cursor, mut previous) = (Bytes::from_static(b"0"), HashSet::new());
        loop {
            let mut keys;
            (cursor, keys) = scan(client, &cursor).await?;
            // A cursor is rounded down, so a step may begin with the last keys of the step before. It never goes back
            // further.
            let repeated = std::mem::replace(&mut previous, keys.iter().cloned().collect());
            keys.retain(|key| !repeated.contains(key) && wanted(key));
            for batch in batches(client, keys).await? {
                written += dump_batch(client, file, &batch).await?;
            }
            progress(written, total);
            if &cursor[..] == b"0" {
                break;
            }
        }
    }
    Ok(written)
}

/// The warning that a server has refused a snapshot.
fn no_snapshot(reason: &str) -> String {
    format!(
        "keys are read one by one, so the file may have parts of concurrent transactions, and no blessings ({reason})"
    )
}

async fn scan(client: &mut ClusterClient, cursor: &[u8]) -> Result<(Bytes, Vec<Bytes>), ExitError> {
    let reply = client.call(&[b"SCAN", cursor, b"COUNT", SCAN_COUNT]).await?;
    scan_page(&reply).ok_or_else(|| failed("SCAN: the reply has no cursor and keys"))
}

/// Groups keys by the size of their values, so that memory stays bounded here and on the node.
async fn batches(client: &mut ClusterClient, keys: Vec<Bytes>) -> Result<Vec<Vec<Bytes>>, ExitError> {
    let commands: Vec<[&[u8]; 3]> = keys.iter().map(|key| [&b"MEMORY"[..], b"USAGE", key]).collect();
    let sizes = client.pipeline(&commands).await?;
    let (mut batches, mut bytes) = (Vec::<Vec<Bytes>>::new(), 0);
    for (key, size) in keys.into_iter().zip(sizes) {
        // If MEMORY USAGE is denied, keys are read one by one.
        let size = size.map_or(BATCH_BYTES, |size| size.as_i64().unwrap_or(0).unsigned_abs());
        match batches.last_mut() {
            Some(batch) if bytes + size <= BATCH_BYTES => {
                batch.push(key);
                bytes += size;
            }
            _ => {
                batches.push(vec![key]);
                bytes = size;
            }
        }
    }
    Ok(batches)
}

async fn dump_batch(client: &mut ClusterClient, file: &mut FileWriter, keys: &[Bytes]) -> Result<u64, ExitError> {
    // A transaction per key would cost a round trip between nodes, so one is used only if the two reads of the expiry
    // time disagree, or contradict DUMP.
    let names: [&[u8]; 3] = [b"PEXPIRETIME", b"DUMP", b"PEXPIRETIME"];
    let commands: Vec<[&[u8]; 2]> = keys.iter().flat_map(|key| names.map(|name| [name, &key[..]])).collect();
    let mut replies = client.pipeline(&commands).await?.into_iter();
    let mut written = 0;
    for key in keys {
        let mut next = || value_of(key, replies.next());
        let (before, mut payload, mut expiry) = (next()?, next()?, next()?);
        if before.as_i64() != expiry.as_i64() || (expiry.as_i64() == Some(-2)) != payload.is_null() {
            (payload, expiry) = dump_atomically(client, key).await?;
        }
        match (payload.as_bytes(), expiry.as_i64()) {
            (Some(payload), Some(expiry @ -1..)) => {
                write_item(file, key, u64::try_from(expiry).ok(), payload)?;
                written += 1;
            }
            // The key was deleted or has expired since the scan.
            (_, Some(-2)) => {}
            _ => return Err(unread(key, "DUMP or PEXPIRETIME has failed")),
        }
    }
    Ok(written)
}

async fn dump_atomically(client: &mut ClusterClient, key: &[u8]) -> Result<(Value, Value), ExitError> {
    let commands: [&[&[u8]]; 4] = [&[b"MULTI"], &[b"DUMP", key], &[b"PEXPIRETIME", key], &[b"EXEC"]];
    match value_of(key, client.pipeline(&commands).await?.pop())?.as_slice() {
        Some([payload, expiry]) => Ok((payload.clone(), expiry.clone())),
        _ => Err(unread(key, "EXEC has failed")),
    }
}

fn value_of(key: &[u8], reply: Option<Reply>) -> Result<Value, ExitError> {
    reply.unwrap_or_else(|| Err("no reply".to_owned())).map_err(|reason| unread(key, &reason))
}

fn unread(key: &[u8], reason: &str) -> ExitError {
    failed(format!("key {} cannot be read: {reason}", key.escape_ascii()))
}

/// Writes a key with its true expiry times: a server that loads the file would not release an import's hold on them.
pub(super) fn write_item(
    file: &mut FileWriter,
    key: &[u8],
    expiry_ms: Option<u64>,
    payload: &[u8],
) -> Result<(), ExitError> {
    let (expiry_ms, payload) = with_true_times(expiry_ms, payload);
    file.item(key, expiry_ms, &payload).map_err(unwritten)
}

pub(super) fn unwritten(error: std::io::Error) -> ExitError {
    failed(format!("the file cannot be written: {error}"))
}
