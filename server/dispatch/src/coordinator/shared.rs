//! Batched reads and batched writes: independent commands of a pipeline that run as one partitioned transaction.
//!
//! They take effect at one instant, which satisfies every `pipeline-order`. This is best effort: if the transaction
//! fails, the caller sends the commands one by one.

use super::partitioned::Partitioned;
use super::{AttemptHistory, Coordinator, Request};
use crate::batch::{Delivery, EncodedBatch, Failure, own_keys};
use crate::commit::AbortReason;
use crate::key_positions;
use crate::sampling::sample_distributed;
use bytes::BytesMut;
use larder_base::ids::ClientId;
use larder_engine::exec::encoded_batch::{self, BatchCommand, BatchReader};
use larder_engine::internal::blocked::{AWAITED, may_feed, only_adds};
use larder_engine::long_replies::is_over_limit;
use larder_engine::{CommandSpec, Family};
use larder_keyspace::key_map::KeyMap;
use larder_protocol::Flags;
use larder_replication::partition::Replies;
use std::collections::{BTreeMap, BTreeSet};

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
        if split.has_failed_mget(&replies) || (0..replies.len()).any(|at| is_over_limit(replies.get(at))) {
            return None;
        }
        self.router.stats.distributed_reads.add(batch.count.into());
        Some(replies)
    }

    /// Whether a client is blocked on a key that the writes push to and then use. It has to be served in between.
    async fn would_pass_blocked_clients(&self, map: &KeyMap, batch: &EncodedBatch) -> bool {
        let (mut reader, mut fed, mut used) = (BatchReader::new(&batch.bytes), BTreeSet::new(), BTreeSet::new());
        while let Ok(Some(BatchCommand { spec, options, args, .. })) = reader.next_command() {
            for key in key_positions(spec.keys, args).filter_map(|at| args.get(at)) {
                let name = (options.database, batch.bytes.slice_ref(key));
                used.extend((fed.contains(&name) && !only_adds(spec, args)).then(|| name.clone()));
                fed.extend(may_feed(spec).then_some(name));
            }
        }
        if used.is_empty() || self.router.node.level() < AWAITED.level {
            return false;
        }
        let mut questions: BTreeMap<_, BytesMut> = BTreeMap::new();
        for (database, key) in used {
            let question = questions.entry(map.partition_of(&key)).or_default();
            encoded_batch::encode_words(question, &AWAITED, own_keys(database), [&key[..]]);
        }
        let steps: Vec<_> = questions.into_iter().map(|(id, it)| self.router.step(id, it, ClientId::NONE)).collect();
        let is_clear = |delivery: &Delivery| matches!(delivery, Delivery::Applied(it) if !it.bytes.contains(&b'1'));
        !self.router.deliver_all(&steps, self.router.now()).await.iter().all(is_clear)
    }

    /// Commits batched writes. `None` if nothing was done. `distributed` lists the writes that would be distributed
    /// transactions by themselves; only these are counted, and sampled for learning affinity rules.
    pub async fn write_together(&self, batch: &EncodedBatch, distributed: &[EncodedBatch]) -> Option<Delivery> {
        let map = Some(self.router.routes.key_map()).filter(|map| !map.is_single)?;
        let (request, begun_ns) = (Request::new(batch), self.router.now().boot_ns);
        let split = Partitioned::of(&map, request)?;
        if split.has_pushes && self.would_pass_blocked_clients(&map, batch).await {
            return None;
        }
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
