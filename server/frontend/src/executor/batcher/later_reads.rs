//! Keeps reads out of a sub-batch, with which they would be forwarded and replicated.
//!
//! ```text
//! SET a, GET b, SET c, GET c, GET d, GET e
//! `------- sub-batch -------'  `- held: they run here, after its reply
//! ```
//! The reads at the end of a batch are *held*, so they still take effect in their order. Holding an earlier one would
//! cost another round. Under `pipeline-order per-key`, any read of another key may overtake the sub-batch instead.

use super::{Pipeline, Span};
use crate::executor::gates::Candidate;
use crate::executor::pending::Pending;
use crate::executor::prefetch::Prefetcher;
use larder_base::ids::PartitionId;
use larder_config::PipelineOrder;
use larder_engine::spec::lookup::{CommandEntry, Lookup};
use larder_protocol::Args;
use larder_replication::partition::PartitionGuard;
use larder_replication::partition::follower_reads::serves_as_follower;

/// The most reads that are examined under one hold of a partition's lock.
const HOLD_READS_MAX: usize = 64;

/// What becomes of a read whose partition has a sub-batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LaterRead {
    Joins,
    /// It waits for the replies to the pending commands.
    Held,
    /// It runs as if there were no sub-batch.
    Overtakes,
}

/// What is known about the end of the batch. It holds until the pending commands are sent.
#[derive(Debug, Clone, Copy, Default)]
pub enum Tail {
    #[default]
    Unknown,
    /// From this position on there are only plain reads.
    Reads(usize),
    /// From this position on, this node is also likely to answer them itself.
    Local(usize),
}

impl Tail {
    /// Whether a read at this position is known to join its sub-batch.
    #[inline]
    pub fn excludes(self, at: usize) -> bool {
        matches!(self, Self::Reads(from) | Self::Local(from) if at < from)
    }
}

impl Pipeline<'_> {
    /// Decides on the command in turn: a read, whose partition has a replica here and a sub-batch.
    #[inline(never)]
    pub fn place_read(
        &self,
        read: &Candidate<'_>,
        partition: PartitionId,
        prefetcher: &Prefetcher,
        pending: &mut Pending,
    ) -> LaterRead {
        let (at, end) = (self.rest.at - 1, self.rest.batch.len());
        if !read.entry.is_plain_read(read.args) {
            return LaterRead::Joins;
        }
        if self.runner.pipeline_order() == PipelineOrder::PerKey {
            let shares_keys = pending.may_share_keys(partition, read.entry, read.args);
            return if shares_keys { LaterRead::Joins } else { LaterRead::Overtakes };
        }
        // The reply window ends this round earlier, and each round would look through the whole batch.
        if pending.placeholders.len() + (end - at) > self.runner.window.commands() {
            return LaterRead::Joins;
        }
        if let Tail::Unknown = pending.tail {
            pending.tail = Tail::Reads(self.tail_of(prefetcher, |_, entry, args| entry.is_plain_read(args)));
        }
        // Only now are all writes of the batch among the pending commands.
        if matches!(pending.tail, Tail::Reads(from) if at >= from) {
            pending.tail = Tail::Local(self.local_tail(prefetcher, pending));
        }
        if pending.tail.excludes(at) { LaterRead::Joins } else { LaterRead::Held }
    }

    /// The first position, from the command in turn on, behind which all commands are well-formed and accepted.
    fn tail_of(
        &self,
        prefetcher: &Prefetcher,
        mut accepts: impl FnMut(usize, &CommandEntry, Args<'_>) -> bool,
    ) -> usize {
        let (batch, first) = (self.rest.batch, self.rest.at - 1);
        let last_refused = (first..batch.len()).rfind(|at| {
            let args = batch.args(self.rest.input, *at);
            let entry = prefetcher.of(*at).map(|it| it.entry).or_else(|| Lookup::for_clients().find(args).ok());
            !entry.is_some_and(|entry| entry.spec.arity.allows(args.len()) && accepts(*at, entry, args))
        });
        last_refused.map_or(first, |at| at + 1)
    }

    /// [`Pipeline::tail_of`] the reads that this node is likely to answer itself once the pending commands are
    /// answered. This is only a prediction: each read is checked like any other when it runs.
    fn local_tail(&self, prefetcher: &Prefetcher, pending: &mut Pending) -> usize {
        let (runner, now_ns, options) = (self.runner, self.runner.cached.now.boot_ns, self.runner.options());
        let mut locked: Option<(PartitionId, PartitionGuard<'_>)> = None;
        self.tail_of(prefetcher, |at, entry, args| {
            let known = prefetcher.of(at).and_then(|prefetched| prefetched.key);
            let span = known.map(|(place, _)| Span::One(place.partition));
            let Some(Span::One(id)) = span.or_else(|| Span::of(&runner.cached.map, entry, args)) else { return false };
            let partition = runner.dispatcher.partition(id);
            if partition.may_answer_alone(now_ns) {
                return true;
            }
            // A follower learns only after the reply that a write is committed.
            if partition.is_absent() || pending.may_share_keys(id, entry, args) {
                return false;
            }
            locked.take_if(|(other, _)| *other != id || at.is_multiple_of(HOLD_READS_MAX));
            locked = locked.take().or_else(|| Some((id, partition.enter()?)));
            let key_hash = known.and_then(|(_, hash)| hash).map(u64::from);
            let Some((_, state)) = &mut locked else { return false };
            serves_as_follower(state, partition, entry.spec, args, key_hash, options, now_ns)
        })
    }
}
