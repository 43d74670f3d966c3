//! A replica's part in the comparison of all replicas: `larder check`.

use super::{ANY_TERM, Partition, SubBatch, SubBatchOutcome};
use bytes::BytesMut;
use larder_base::ids::ClientId;
use larder_engine::exec::encoded_batch::{self, CommandOptions};
use larder_engine::internal::digest::{CHECK_DIGEST, DONE, MORE};
use larder_keyspace::Scope;
use larder_protocol::Args;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

/// What a replica has of a digest scan.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaDigest {
    pub digest: u64,
    pub keys: u64,
}

/// The outcome of a step of a digest scan.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScanProgress {
    More,
    /// The scan has ended by this log index.
    Done(u64),
    /// The step may not have been applied, as when this replica does not lead.
    Failed,
    /// This replica does not have the scan.
    Lost,
}

/// Has all replicas take a step of the digest scan `id`, which `begins` with it or has begun.
pub async fn scan_digests(partition: &Partition, id: u64, begins: bool) -> ScanProgress {
    let (mut encoded, ranges) = (BytesMut::new(), [(0, 0), (0, 8), (8, 8)]);
    let options = CommandOptions { scope: Scope::Nothing, ..CommandOptions::default() };
    let id = id.to_le_bytes();
    encoded_batch::encode(&mut encoded, &CHECK_DIGEST, options, Args::new(&id, &ranges[..2 + usize::from(begins)]));
    let (encoded, client, (done, outcome)) = (encoded.freeze(), ClientId::NONE, oneshot::channel());
    let (grows, scripts, watch) = (false, false, None);
    partition.propose(SubBatch {
        encoded,
        count: 1,
        grows,
        scripts,
        watch,
        client,
        reply_bytes_max: None,
        term_max: ANY_TERM,
        done,
    });
    match outcome.await {
        Ok(SubBatchOutcome::Applied(replies)) => match &replies.bytes[..] {
            MORE => ScanProgress::More,
            DONE => ScanProgress::Done(partition.last_applied().map_or(0, |id| id.index)),
            _ => ScanProgress::Lost,
        },
        _ => ScanProgress::Failed,
    }
}

/// The result of the digest scan `id`. `None` unless this replica has taken all its steps up to `index`, and is
/// not quarantined.
pub async fn digest_at(partition: &Partition, id: u64, index: u64) -> Option<ReplicaDigest> {
    let state = partition.locked().await;
    let is_ready = state.applied.is_some_and(|id| id.index >= index) && state.panic_mark().is_none();
    let scan = state.keyspace.digest_scan(id).filter(|_| is_ready)?;
    Some(ReplicaDigest { digest: scan.digest(), keys: scan.keys })
}

/// Quarantines this replica, so that it serves nothing until it has resynced from another. `mark` is random.
pub async fn distrust(partition: &Partition, mark: u64) {
    partition.locked().await.add_panic_mark(mark | 1);
}

pub fn is_quarantined(partition: &Partition) -> bool {
    partition.quarantine.is_raised.load(std::sync::atomic::Ordering::Acquire)
}
