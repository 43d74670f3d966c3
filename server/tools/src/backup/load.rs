//! Loads the functions and keys of a file into a cluster, and verifies that the keys were not evicted.

use super::Archive;
use super::archive::ArchivedKey;
use super::client::ClusterClient;
use crate::{ExitError, failed};
use std::iter::Peekable;

/// Maximum keys and bytes per batch.
const BATCH_KEYS: usize = 256;
const BATCH_BYTES: usize = 4 << 20;
/// Allowed clock skew between nodes: a key this close to its expiry may be gone already.
const CLOCK_MARGIN_MS: u64 = 1000;

/// The next keys, all of one database. Empty at the end.
fn next_batch(
    keys: &mut Peekable<impl Iterator<Item = Result<ArchivedKey, ExitError>>>,
) -> Result<Vec<ArchivedKey>, ExitError> {
    let (mut batch, mut bytes) = (Vec::<ArchivedKey>::new(), 0);
    while batch.len() < BATCH_KEYS && bytes < BATCH_BYTES {
        let database = batch.first().map(|key| key.database);
        let belongs = |next: &Result<ArchivedKey, ExitError>| match (next, database) {
            (Ok(next), Some(database)) => next.database == database,
            _ => true,
        };
        let Some(key) = keys.next_if(belongs).transpose()? else { break };
        bytes += key.name.len() + key.payload.len();
        batch.push(key);
    }
    Ok(batch)
}

/// Stores everything, replacing keys and libraries of the same name. Returns how many keys were left out because they
/// have expired. `progress` is called with the number of keys so far.
pub async fn load(client: &mut ClusterClient, archive: &Archive, progress: impl Fn(u64)) -> Result<u64, ExitError> {
    for code in &archive.libraries {
        client.call(&[b"FUNCTION", b"LOAD", b"REPLACE", code]).await?;
    }
    let now_ms = client.now_ms().await?;
    let (mut keys, mut done, mut expired) = (archive.read_keys().peekable(), 0, 0);
    loop {
        let mut batch = next_batch(&mut keys)?;
        let Some(first) = batch.first() else { return Ok(expired) };
        client.select(first.database);
        let count = batch.len();
        batch.retain(|key| key.expiry_ms.is_none_or(|expiry_ms| expiry_ms > now_ms));
        let numbers = |key: &ArchivedKey| [key.expiry_ms.unwrap_or(0).to_string(), key.flags.to_string()];
        let numbers: Vec<_> = batch.iter().map(numbers).collect();
        let commands: Vec<Vec<&[u8]>> = (batch.iter().zip(&numbers))
            .map(|(key, [expiry, flags])| {
                let words = [&b"RESTORE"[..], &key.name, expiry.as_bytes(), &key.payload, b"ABSTTL", b"REPLACE"];
                let blessing = key.is_blessed.then_some(&b"NO-EVICT"[..]);
                [&words[..], blessing.as_slice(), &[b"FLAGS", flags.as_bytes()][..if key.flags == 0 { 0 } else { 2 }]]
                    .concat()
            })
            .collect();
        for (key, reply) in batch.iter().zip(client.pipeline(&commands).await?) {
            reply.map_err(|reason| failed(format!("key {} cannot be stored: {reason}", key.name.escape_ascii())))?;
        }
        expired += (count - batch.len()) as u64;
        done += count as u64;
        progress(done);
    }
}

/// How many keys of the file the cluster lacks although they have not expired. RESTORE succeeds even if it evicts other
/// keys.
pub async fn count_missing(
    client: &mut ClusterClient,
    archive: &Archive,
    progress: impl Fn(u64),
) -> Result<u64, ExitError> {
    let (mut keys, mut done, mut missing) = (archive.read_keys().peekable(), 0, 0);
    loop {
        let batch = next_batch(&mut keys)?;
        let Some(first) = batch.first() else { return Ok(missing) };
        client.select(first.database);
        let commands: Vec<[&[u8]; 2]> = batch.iter().map(|key| [&b"EXISTS"[..], &key.name]).collect();
        let mut absent = Vec::new();
        for (key, reply) in batch.iter().zip(client.pipeline(&commands).await?) {
            let found = reply.map_err(|reason| failed(format!("EXISTS: {reason}")))?;
            absent.extend((found.as_i64() != Some(1)).then_some(key));
        }
        if !absent.is_empty() {
            let now_ms = client.now_ms().await? + CLOCK_MARGIN_MS;
            missing += absent.iter().filter(|key| !may_have_expired(key, now_ms)).count() as u64;
        }
        done += batch.len() as u64;
        progress(done);
    }
}

fn may_have_expired(key: &ArchivedKey, now_ms: u64) -> bool {
    // A hash expires with its last field. Its payload begins with the earliest expiry time of a field.
    let first_field_ms = match key.payload.split_first() {
        Some((&(larder_rdb::TYPE_HASH_METADATA | larder_rdb::TYPE_HASH_LISTPACK_EX), rest)) => {
            larder_rdb::Reader::new(rest).milliseconds().ok()
        }
        _ => None,
    };
    [key.expiry_ms, first_field_ms].into_iter().flatten().any(|expiry_ms| expiry_ms <= now_ms)
}
