//! WAIT and WAITAOF: tracks the partitions that the connection has written to, and queries their leaders.

use super::runner::Runner;
use futures::future::BoxFuture;
use larder_base::ids::PartitionId;
use larder_commands::generic::wait::{read_wait, read_waitaof};
use larder_dispatch::batch::Delivery;
use larder_dispatch::rejection::Rejection;
use larder_dispatch::waits::WaitResult;
use larder_dispatch::waits::followers::FollowerQuery;
use larder_engine::client::Unblock;
use larder_engine::{CommandError, Control};
use larder_protocol::{Args, ReplyBuffer};
use larder_replication::partition::Replies;
use smallvec::SmallVec;
use std::sync::Arc;

/// The partitions that a connection has written to, as a set of bits.
#[derive(Debug, Default)]
pub(super) struct WrittenPartitions {
    all: SmallVec<u64, 1>,
    /// Whether it has written since its last replies were sent.
    pub(super) lately: bool,
}

impl WrittenPartitions {
    #[inline(always)]
    pub fn mark(&mut self, partition: PartitionId) {
        let (word, bit) = (partition.index() / 64, partition.index() % 64);
        if self.all.len() <= word {
            self.all.resize(word + 1, 0);
        }
        self.all[word] |= 1 << bit;
        self.lately = true;
    }

    /// After a change to sharded mode: what was sent to the first partition may have run in any of `count`.
    pub fn spread(&mut self, count: u16) {
        if self.iter().next() == Some(PartitionId(0)) {
            (0..count).map(PartitionId).for_each(|id| self.mark(id));
        }
    }

    fn iter(&self) -> impl Iterator<Item = PartitionId> {
        let bits = self
            .all
            .iter()
            .enumerate()
            .flat_map(|(word, bits)| (0..64).map(move |bit| (word * 64 + bit, bits >> bit & 1)));
        bits.filter(|(_, set)| *set == 1).map(|(index, _)| PartitionId(index as u16))
    }
}

/// Writes WAITAOF's reply: the number of local and of remote replicas that have the writes on disk.
fn on_disks(out: &mut ReplyBuffer, here: i64, elsewhere: i64) {
    out.array_header(2);
    out.integer(here);
    out.integer(elsewhere);
}

/// The reply to WAIT or WAITAOF. CLIENT UNBLOCK may have ended it early, which can make the reply an error.
fn ended(why: Option<Unblock>, write: impl FnOnce(&mut ReplyBuffer)) -> Delivery {
    let mut out = ReplyBuffer::default();
    match why {
        Some(Unblock::Error) => Rejection::Unblocked.write(Args::new(&[], &[]), &mut out),
        // The connection closes without an answer.
        Some(Unblock::Forced) => {}
        Some(Unblock::Denied) => Rejection::DeniedNow.write(Args::new(&[], &[]), &mut out),
        Some(Unblock::Timeout | Unblock::ReadOnly) | None => write(&mut out),
    }
    Delivery::Applied(Replies::one(out.take()))
}

/// WAIT and WAITAOF. They `may_wait` outside of a transaction only; in one they answer at once.
pub(super) fn count_replicas(
    runner: &Runner,
    control: Control,
    args: Args<'_>,
    may_wait: bool,
) -> Result<BoxFuture<'static, WaitResult>, CommandError> {
    let log = (control == Control::WaitAof).then(|| runner.dispatcher.node.persistence_stats().log).flatten();
    let (replicas, wait) = if control == Control::Wait { read_wait(args) } else { read_waitaof(args, log) }?;
    // In this mode replicas acknowledge a change only after syncing it, so every acknowledgement counts as on disk.
    let are_synced = log.is_some_and(|log| log.is_synced);
    let deadline_ns = match wait {
        _ if !may_wait || replicas == 0 => Some(0),
        wait => runner.dispatcher.router.deadline_ns(wait),
    };
    let query = FollowerQuery { replicas: replicas.clamp(0, i64::from(u32::MAX)) as u32, deadline_ns };
    let (dispatcher, client) = (Arc::clone(&runner.dispatcher), Arc::clone(&runner.session.client));
    if control == Control::Wait || are_synced {
        let written: Vec<_> = runner.written.iter().collect();
        return Ok(Box::pin(async move {
            let (counted, why) = tokio::select! {
                biased;
                counted = dispatcher.waits.count(&written, query) => (counted, None),
                why = client.until_unblocked() => (dispatcher.waits.count(&written, query.now()).await, Some(why)),
            };
            match counted {
                Ok(count) if are_synced => (ended(why, |out| on_disks(out, 1, count)), None),
                Ok(count) => (ended(why, |out| out.integer(count)), None),
                Err(failure) => (Delivery::Failed(failure), None),
            }
        }));
    }
    Ok(Box::pin(async move {
        let why = tokio::select! {
            biased;
            why = client.until_unblocked() => Some(why),
            () = dispatcher.env.until(query.deadline_ns) => None,
        };
        (ended(why, |out| on_disks(out, 0, 0)), None)
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn written_partitions_are_recorded() {
        let mut written = WrittenPartitions::default();
        for id in [3, 64, 0, 3, 200] {
            written.mark(PartitionId(id));
        }
        assert_eq!(written.iter().map(|id| id.0).collect::<Vec<_>>(), [0, 3, 64, 200]);
    }
}
