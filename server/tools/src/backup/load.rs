//! Loads the functions and keys of a file into a cluster, and verifies that the keys have stayed.

use super::Archive;
use super::archive::ArchivedKey;
use super::client::ClusterClient;
use super::fit::MemoryRules;
use crate::parts::{LargeValue, WHOLE_BYTES_MAX};
use crate::{ExitError, Outcome, failed};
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

/// Stores everything that has not expired, replacing keys and libraries of the same name. `progress` is called with the
/// number of keys so far.
pub async fn load(client: &mut ClusterClient, archive: &Archive, progress: impl Fn(u64)) -> Outcome {
    for code in &archive.libraries {
        client.call(&[b"FUNCTION", b"LOAD", b"REPLACE", code]).await?;
    }
    let now_ms = client.now_ms().await?;
    let (mut keys, mut done) = (archive.read_keys().peekable(), 0);
    loop {
        let batch = next_batch(&mut keys)?;
        let Some(first) = batch.first() else { return Ok(()) };
        client.select(first.database);
        let mut whole = Vec::new();
        for key in batch.iter().filter(|key| !key.has_expired(now_ms)) {
            match store_in_parts(client, key).await? {
                Some(stored) => stored.map_err(|reason| refused(key, &reason))?,
                None => whole.push(key),
            }
        }
        store_whole(client, &whole).await?;
        done += batch.len() as u64;
        progress(done);
    }
}

fn refused(key: &ArchivedKey, reason: &str) -> ExitError {
    failed(format!("key {} cannot be stored: {reason}", key.name.escape_ascii()))
}

/// `None` if the key must be stored whole.
async fn store_in_parts(
    client: &mut ClusterClient,
    key: &ArchivedKey,
) -> Result<Option<Result<(), String>>, ExitError> {
    if key.payload.len() <= WHOLE_BYTES_MAX {
        return Ok(None);
    }
    let ArchivedKey { ref name, ref payload, expiry_ms, is_blessed, .. } = *key;
    let database = key.database.try_into().unwrap_or(u16::MAX);
    client.store_large(&LargeValue { database, key: name, payload, expiry_ms, is_blessed, replaces: true }).await
}

async fn store_whole(client: &mut ClusterClient, keys: &[&ArchivedKey]) -> Outcome {
    let numbers =
        Vec::from_iter(keys.iter().map(|key| [key.expiry_ms.unwrap_or(0).to_string(), key.flags.to_string()]));
    let commands: Vec<Vec<&[u8]>> = (keys.iter().zip(&numbers))
        .map(|(key, [expiry, flags])| {
            let words = [&b"RESTORE"[..], &key.name, expiry.as_bytes(), &key.payload, b"ABSTTL", b"REPLACE"];
            let blessing = key.is_blessed.then_some(&b"NO-EVICT"[..]);
            [&words[..], blessing.as_slice(), &[b"FLAGS", flags.as_bytes()][..if key.flags == 0 { 0 } else { 2 }]]
                .concat()
        })
        .collect();
    for (key, reply) in keys.iter().zip(client.pipeline(&commands).await?) {
        reply.map_err(|reason| refused(key, &reason))?;
    }
    Ok(())
}

/// What has become of the keys of a file. RESTORE succeeds even if it evicts other keys.
#[derive(Debug, Default, Clone, Copy)]
pub struct Census {
    /// Number of keys whose expiry time has passed.
    pub expired: u64,
    /// Number of other keys that the cluster lacks, and how many of them have a TTL, and may be evicted.
    pub missing: u64,
    pub missing_with_ttl: u64,
    pub missing_evictable: u64,
}

impl Census {
    /// Looks for each key in the cluster. `progress` is called with the number of keys so far.
    pub async fn take(
        client: &mut ClusterClient,
        archive: &Archive,
        rules: &MemoryRules,
        progress: impl Fn(u64),
    ) -> Result<Self, ExitError> {
        let (mut keys, mut done, mut census) = (archive.read_keys().peekable(), 0, Self::default());
        loop {
            let batch = next_batch(&mut keys)?;
            let Some(first) = batch.first() else { return Ok(census) };
            client.select(first.database);
            let commands: Vec<[&[u8]; 2]> = batch.iter().map(|key| [&b"EXISTS"[..], &key.name]).collect();
            let (replies, now_ms) = (client.pipeline(&commands).await?, client.now_ms().await?);
            for (key, reply) in batch.iter().zip(replies) {
                let exists = reply.map_err(|reason| failed(format!("EXISTS: {reason}")))?.as_i64() == Some(1);
                if key.has_expired(if exists { now_ms } else { now_ms + CLOCK_MARGIN_MS }) {
                    census.expired += 1;
                } else if !exists {
                    census.missing += 1;
                    census.missing_with_ttl += u64::from(key.gone_ms().is_some());
                    census.missing_evictable += u64::from(rules.may_evict(key));
                }
            }
            done += batch.len() as u64;
            progress(done);
        }
    }

    /// Fails if keys are gone, unless they were evicted and that is allowed. `evictions` is the count of the nodes
    /// during the restore, if they report it.
    pub fn check(&self, evictions: Option<u64>, allows_eviction: bool) -> Outcome {
        let Self { missing, missing_with_ttl, missing_evictable, .. } = *self;
        let remedy = "raise maxmemory, or give --allow-eviction";
        Err(failed(match evictions {
            None | Some(0) if missing == 0 => return Ok(()),
            Some(0) if missing_with_ttl == missing => format!(
                "{missing} keys have expired before their time, by the clock of the node that answers. Unless clients \
                 deleted them, correct the clocks of the nodes"
            ),
            _ if evictions == Some(0) || missing_evictable < missing => {
                format!("{missing} keys are gone again: keep clients away until the restore has ended")
            }
            _ if allows_eviction => return Ok(()),
            Some(evicted) if missing == 0 => format!("{evicted} other keys were evicted meanwhile: {remedy}"),
            _ => format!("{missing} keys were evicted again, none of them protected: {remedy}"),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_evictions_are_blamed_on_memory() {
        let gone = |missing_with_ttl, missing_evictable| Census {
            expired: 9,
            missing: 5,
            missing_with_ttl,
            missing_evictable,
        };
        let reason = |census: Census, evictions, allows| census.check(evictions, allows).unwrap_err().reason;
        assert_eq!(Census { expired: 9, ..Census::default() }.check(Some(0), false), Ok(()));
        assert!(reason(gone(5, 5), Some(0), true).contains("expired"));
        assert!(reason(gone(4, 5), Some(0), true).contains("keep clients away"));
        assert!(reason(gone(5, 4), Some(7), true).contains("keep clients away"));
        assert!(reason(gone(5, 5), Some(7), false).contains("evicted"));
        assert_eq!(gone(5, 5).check(Some(7), true), Ok(()));
    }
}
