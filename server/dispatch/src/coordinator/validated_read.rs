//! Reads of several partitions without locks or log entries.
//!
//! Each partition reports how long the keys have been unchanged. If all ages exceed the duration of the round, the
//! values all existed when it began. Like leader leases, this depends only on the rates of clocks. Otherwise a second
//! round checks that the keys are still unchanged.

use super::Coordinator;
use crate::batch::{Delivery, Failure, RoutedBatch, own_keys, part_of_limit};
use crate::commit::AbortReason;
use crate::replies::{is_busy, reply_at};
use bytes::{Bytes, BytesMut};
use larder_base::ids::{ClientId, DatabaseNo, PartitionId};
use larder_base::planted::{Bug, planted};
use larder_engine::exec::budget::request_bytes_max;
use larder_engine::exec::encoded_batch;
use larder_engine::internal::transaction::reads::{AGE, read_age};
use larder_keyspace::Age;
use larder_replication::partition::Replies;
use std::num::NonZeroU32;

/// How often the values are read before the caller takes locks.
const READS_MAX: usize = 2;

/// Commands that read keys of one partition.
pub struct Read<'a> {
    pub partition: PartitionId,
    pub commands: BytesMut,
    pub database: DatabaseNo,
    pub keys: &'a [Bytes],
}

impl Coordinator {
    /// The replies to each read and to the AGE of its keys, all as of one instant. `None` if keys keep changing.
    /// Expensive reads are made one after the other, so that they can stop once their replies are too long.
    /// It fails with [`Failure::ReplyTooLong`] also if a read exceeds its part of `reply_bytes_max`.
    pub(crate) async fn read_validated(
        &self,
        mut reads: Vec<Read<'_>>,
        is_expensive: bool,
        reply_bytes_max: Option<NonZeroU32>,
    ) -> Result<Option<Vec<Vec<Bytes>>>, AbortReason> {
        let with_age = |read: &Read<'_>, mut bytes: BytesMut| {
            encoded_batch::encode_words(
                &mut bytes,
                &AGE,
                own_keys(read.database),
                read.keys.iter().map(|key| &key[..]),
            );
            self.router.step(read.partition, bytes, ClientId::NONE)
        };
        let keys = reads.iter().map(|read| read.keys.len()).sum();
        let steps = reads.iter_mut().map(|read| {
            let commands = std::mem::take(&mut read.commands);
            let mut step = with_age(read, commands);
            step.batch.reply_bytes_max = reply_bytes_max.map(|bytes| part_of_limit(bytes, read.keys.len(), keys));
            step
        });
        let steps: Vec<_> = steps.collect();
        for round in 0..READS_MAX {
            let begun_ns = self.router.now().boot_ns;
            let all = self.read_round(&steps, is_expensive).await?;
            let elapsed_ns = self.router.now().boot_ns.saturating_sub(begun_ns);
            let is_old: Vec<bool> = all.iter().map(|(_, age)| age.ns > elapsed_ns + elapsed_ns / 5).collect();
            let mut is_valid =
                all.len() == 1 || is_old.iter().all(|is_old| *is_old) || planted(Bug::MgetIsOnlyFannedOut);
            if !is_valid {
                self.router.stats.distributed_reads_repeated.add((round == 0).into());
                let checks: Vec<_> = reads.iter().map(|read| with_age(read, BytesMut::new())).collect();
                let again = self.read_round(&checks, false).await?;
                let is_same: Vec<bool> =
                    all.iter().zip(again).map(|((_, age), (_, later))| age.version == later.version).collect();
                // If all partitions but one were unchanged throughout, the instant is when that one was read.
                let unsteady = is_old.iter().zip(&is_same).filter(|(is_old, is_same)| !**is_old || !**is_same).count();
                is_valid = unsteady <= 1 || is_same.iter().all(|is_same| *is_same);
            }
            if is_valid {
                let split =
                    |(replies, _): (Replies, Age)| (0..replies.len()).map(|at| reply_at(&replies, at)).collect();
                return Ok(Some(all.into_iter().map(split).collect()));
            }
        }
        Ok(None)
    }

    /// Delivers sub-batches that end with AGE.
    async fn read_round(&self, steps: &[RoutedBatch], one_by_one: bool) -> Result<Vec<(Replies, Age)>, AbortReason> {
        let (mut all, mut bytes) = (Vec::with_capacity(steps.len()), 0);
        for together in steps.chunks(if one_by_one { 1 } else { steps.len().max(1) }) {
            let now = self.router.now();
            self.router.sync_followers(together, now).await;
            for delivery in self.router.deliver_all(together, now).await {
                let replies = match delivery {
                    Delivery::Applied(replies) if is_busy(&replies) => return Err(AbortReason::Busy),
                    Delivery::Applied(replies) => replies,
                    Delivery::Failed(Failure::KeysMoved) | Delivery::Dirty => return Err(AbortReason::Aborted),
                    Delivery::Failed(failure) => return Err(AbortReason::Failed(failure)),
                };
                // A reply that was too long still holds its memory, so treat an error as exceeding the limit.
                bytes = if one_by_one && replies.bytes.starts_with(b"-") {
                    usize::MAX
                } else {
                    bytes + replies.bytes.len()
                };
                let age = read_age(replies.get(replies.len() - 1));
                match age.filter(|_| steps.len() == 1 || bytes <= request_bytes_max(self.router.node.settings().live()))
                {
                    Some(age) => all.push((replies, age)),
                    None => return Err(AbortReason::Failed(Failure::ReplyTooLong)),
                }
            }
        }
        Ok(all)
    }
}
