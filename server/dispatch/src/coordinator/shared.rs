//! Batched reads and batched writes: independent commands of a pipeline that run as one partitioned transaction.
//!
//! They take effect at one instant, which satisfies every `pipeline-order`. This is best effort: if the transaction
//! fails, the caller sends the commands one by one.

use super::partitioned::Partitioned;
use super::{AttemptHistory, Coordinator, Request};
use crate::batch::{Delivery, EncodedBatch, Failure};
use crate::commit::AbortReason;
use crate::replies::is_too_long_reply;
use crate::sampling::sample_distributed;
use larder_engine::{CommandSpec, Family};
use larder_protocol::Flags;
use larder_replication::partition::Replies;

/// The second attempt commits in the partition where the first met a lock, and the third queues for its locks.
const ATTEMPTS_MAX: usize = 3;
/// Minimum batch size for queueing for locks, which takes a round for each partition and admits one transaction at a
/// time. Smaller batches are faster one by one.
const QUEUEING_COMMANDS_MIN: u32 = 128;

/// Whether a command adds elements that clients may be blocked for.
pub fn is_push(spec: &CommandSpec) -> bool {
    matches!(spec.family, Family::List | Family::SortedSet | Family::Stream) && spec.flags.contains(Flags::DENYOOM)
}

impl Coordinator {
    /// Answers independent reads by one validated read. `None` if that fails: it neither retries nor takes locks.
    pub async fn read_together(&self, batch: &EncodedBatch) -> Option<Replies> {
        let map = Some(self.router.routes.key_map()).filter(|map| !map.is_single)?;
        let split = Partitioned::merging_mgets(&map, Request::new(batch))?;
        let replies = self.read_partitioned(&split, Request::new(batch)).await.ok()??;
        // The reads of a partition have shared one limit, and each may fit by itself.
        if split.has_failed_mget(&replies) || (0..replies.len()).any(|at| is_too_long_reply(replies.get(at))) {
            return None;
        }
        self.router.stats.distributed_reads.add(batch.count.into());
        Some(replies)
    }

    /// Commits batched writes. `None` if nothing was done. `distributed` lists the writes that would be distributed
    /// transactions by themselves; only these are counted, and sampled for learning affinity rules.
    pub async fn write_together(&self, batch: &EncodedBatch, distributed: &[EncodedBatch]) -> Option<Delivery> {
        let map = Some(self.router.routes.key_map()).filter(|map| !map.is_single)?;
        let (request, begun_ns) = (Request::new(batch), self.router.now().boot_ns);
        let split = Partitioned::of(&map, request)?;
        let may_queue = batch.count >= QUEUEING_COMMANDS_MIN;
        let mut history = AttemptHistory { is_shared: true, may_queue, ..AttemptHistory::new(map) };
        for attempt in 0..ATTEMPTS_MAX {
            if history.is_ordered && !may_queue {
                break;
            }
            history.attempt_begun_ns = self.router.now().boot_ns;
            match self.run_partitioned(&split, request, &mut history).await {
                Ok((replies, _)) => {
                    for one in distributed {
                        self.count_commit(Request::new(one), &history, attempt > 0, begun_ns);
                        sample_distributed(&self.router, &one.bytes, std::iter::empty());
                    }
                    return Some(Delivery::Applied(replies));
                }
                Err(AbortReason::Failed(Failure::Uncertain)) => return Some(Delivery::Failed(Failure::Uncertain)),
                Err(reason @ AbortReason::Conflict(_)) => {
                    self.recover_from(reason, Some(&split), &mut history).await.ok()?;
                }
                Err(_) => break,
            }
        }
        None
    }
}
