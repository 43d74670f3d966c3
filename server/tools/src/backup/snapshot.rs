//! Reads a point-in-time snapshot of a cluster into an RDB file, with LARDER SNAPSHOT.

use super::checkpoint::keys;
use super::client::ClusterClient;
use super::dump::{unwritten, write_item};
use crate::{ExitError, failed};
use bytes::Bytes;
use larder_base::clock;
use larder_client::Value;
use larder_keyspace::{HashSeed, Keyspace, SnapshotLoader};
use larder_rdb::file_writer::FileWriter;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Maximum attempts. A node's loss, a switch to single-partition mode or a replica transfer ends a snapshot.
const ATTEMPTS_MAX: usize = 20;
/// How long checkpoints, snapshot transfers and other backups are waited for, and the pause between requests.
const BUSY_MAX: Duration = Duration::from_secs(600);
const BUSY_PAUSE: Duration = Duration::from_millis(100);

/// An open snapshot: the cluster's time, and a handle for each partition.
struct Snapshot {
    now_ms: u64,
    handles: Vec<Bytes>,
}

/// Writes the `wanted` keys as they were at one instant, and returns their number, with a warning if some were omitted.
/// If the server refuses a snapshot, nothing is written, and the inner error is its reason.
/// `progress` is called with the keys written.
pub async fn dump_snapshot(
    client: &mut ClusterClient,
    file: &mut FileWriter,
    wanted: impl Fn(&[u8]) -> bool,
    progress: impl Fn(u64),
) -> Result<Result<(u64, Option<String>), String>, ExitError> {
    let start = file.position().map_err(unwritten)?;
    for _ in 0..ATTEMPTS_MAX {
        let snapshot = match open(client).await? {
            Ok(snapshot) => snapshot,
            Err(reason) => return Ok(Err(reason)),
        };
        if let Some((written, omitted)) = read(client, file, &snapshot, &wanted, &progress).await? {
            let warning = format!("{omitted} tagged keys are omitted, since a copy would miss their invalidations");
            return Ok(Ok((written, (omitted > 0).then_some(warning))));
        }
        let closes: Vec<[&[u8]; 4]> =
            snapshot.handles.iter().map(|handle| [&b"LARDER"[..], b"SNAPSHOT", b"CLOSE", handle]).collect();
        client.pipeline(&closes).await?;
        if !file.truncate(start).map_err(unwritten)? {
            return Err(failed(
                "the snapshot was interrupted, and a pipe cannot be rewound: discard its output, and try again",
            ));
        }
    }
    Err(failed(format!("the snapshot was interrupted {ATTEMPTS_MAX} times: try again when the cluster is stable")))
}

async fn open(client: &mut ClusterClient) -> Result<Result<Snapshot, String>, ExitError> {
    let begun = Instant::now();
    while begun.elapsed() < BUSY_MAX {
        match client.try_call(&[b"LARDER", b"SNAPSHOT", b"OPEN"]).await? {
            Ok(reply) if reply.is_null() => tokio::time::sleep(BUSY_PAUSE).await,
            Ok(reply) => return parse_snapshot(&reply).map(Ok).ok_or_else(malformed),
            Err(reason) => return Ok(Err(reason)),
        }
    }
    Err(failed("a checkpoint, the transfer of a replica or another backup does not end"))
}

fn parse_snapshot(reply: &Value) -> Option<Snapshot> {
    let (now_ms, handles) = reply.as_slice()?.split_first()?;
    let handles = handles.iter().map(|handle| handle.as_bytes().cloned()).collect::<Option<_>>()?;
    Some(Snapshot { now_ms: now_ms.as_i64()?.unsigned_abs(), handles })
}

fn malformed() -> ExitError {
    failed("LARDER SNAPSHOT: the reply is malformed")
}

/// Returns the keys written and omitted; `None` if the snapshot is lost.
/// The partitions take turns, so that none piles up old versions of its items.
async fn read(
    client: &mut ClusterClient,
    file: &mut FileWriter,
    snapshot: &Snapshot,
    wanted: impl Fn(&[u8]) -> bool,
    progress: impl Fn(u64),
) -> Result<Option<(u64, u64)>, ExitError> {
    let mut unread: VecDeque<_> = snapshot
        .handles
        .iter()
        .map(|handle| (handle, 0u64, SnapshotLoader::of_items(Keyspace::new(HashSeed::default()))))
        .collect();
    let (mut written, mut omitted, mut selected) = (0, 0, None);
    while let Some((handle, part, mut loader)) = unread.pop_front() {
        let number = part.to_string();
        let Ok(reply) = client.try_call(&[b"LARDER", b"SNAPSHOT", b"READ", handle, number.as_bytes()]).await? else {
            return Ok(None);
        };
        let Some([bytes, more]) = reply.as_slice() else { return Err(malformed()) };
        loader.load(bytes.as_bytes().ok_or_else(malformed)?, clock::tick()).map_err(|_| malformed())?;
        let items = if more.as_i64() == Some(0) {
            omitted += loader.omitted();
            loader.finish().map_err(|_| malformed())?
        } else {
            let items = loader.take_complete();
            unread.push_back((handle, part + 1, loader));
            items
        };
        for key in keys(items, None) {
            if key.expiry_ms.is_some_and(|expiry_ms| expiry_ms < snapshot.now_ms) || !wanted(&key.name) {
                continue;
            }
            if selected.replace(key.database) != Some(key.database) {
                file.database(key.database).map_err(unwritten)?;
            }
            file.flags(key.flags).map_err(unwritten)?;
            file.blessing(key.is_blessed).map_err(unwritten)?;
            write_item(file, &key.name, key.expiry_ms, &key.payload)?;
            written += 1;
        }
        progress(written);
    }
    Ok(Some((written, omitted)))
}
