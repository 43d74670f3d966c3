//! Sends batched reads and batched writes. A sub-batch that is refused as a whole is delivered in its segments: one
//! with batched writes, or with transactions.

use super::PipelineBatcher;
use crate::executor::gates::{Candidate, Keys};
use crate::executor::pending::{ReplyPlaceholder, Segment};
use crate::executor::recorder::{Completion, Took};
use crate::executor::runner::Runner;
use crate::executor::runner::reply_window::Round;
use bytes::{Bytes, BytesMut};
use larder_base::ids::PartitionId;
use larder_base::planted::{Bug, planted};
use larder_dispatch::Dispatcher;
use larder_dispatch::batch::{Delivery, EncodedBatch, Failure, RoutedBatch};
use larder_dispatch::coordinator::Request;
use larder_engine::exec::encoded_batch;
use larder_protocol::ReplyBuffer;
use larder_replication::partition::Replies;
use std::sync::Arc;

/// Answers admitted reads by one validated read. Returns false, with nothing done, if that fails.
pub async fn read_together(runner: &mut Runner, reads: &[Candidate<'_>], out: &mut ReplyBuffer) -> bool {
    runner.recorder.stop();
    let mut bytes = BytesMut::new();
    reads.iter().for_each(|read| encoded_batch::encode(&mut bytes, read.entry.spec, runner.options(), read.args));
    let pool = &runner.dispatcher.node.clients().replies.credit;
    let room = runner.window.open(pool, &runner.dispatcher.env, Round::Reads, reads.len()).await;
    let reply_bytes_max = room.limit(reads.len(), reads.len());
    let (bytes, count) = (bytes.freeze(), reads.len() as u32);
    let batch = EncodedBatch { bytes, count, reply_bytes_max, ..EncodedBatch::empty(runner.client_id) };
    let begun = runner.recorder.start_timer(true);
    let Some(replies) = runner.dispatcher.coordinator.read_together(&batch).await else {
        runner.window.narrow();
        return false;
    };
    let reply_bytes = replies.bytes.len();
    runner.window.learn(pool, Round::Reads, reads.len(), reply_bytes);
    // Of the reads on one partition, SLOWLOG gets only the one that has most likely taken the time.
    let longest = (0..reads.len()).max_by_key(|at| replies.get(*at).len());
    for (at, read) in reads.iter().enumerate() {
        let is_timed = read.keys == Keys::SeveralPartitions || longest == Some(at);
        let took = runner.recorder.elapsed_us(begun.filter(|_| is_timed), read.entry);
        let took = took.map_or(Took::Little, Took::Elsewhere);
        runner.complete(Completion::new(read.entry, read.args, replies.get(at), took));
    }
    runner.dispatcher.router.write_off_core(reply_bytes, out, |out| out.raw_owned(replies.bytes)).await;
    true
}

impl PipelineBatcher {
    /// Commits the sub-batch of batched writes. [`Failure::KeysSpread`] says that its segments have to be sent instead.
    pub async fn deliver(&mut self, dispatcher: &Dispatcher, routed: &RoutedBatch, segments: &[Segment]) -> Delivery {
        if routed.batch.count == 0 {
            return Delivery::Applied(Replies::default());
        }
        // All of it is for the first partition.
        if segments.is_empty() {
            return dispatcher
                .coordinator
                .deliver_independent(std::slice::from_ref(routed), dispatcher.now())
                .await
                .remove(0);
        }
        let distributed = (0..segments.len()).filter(|at| segments[*at].partition.is_none());
        let distributed: Vec<_> =
            distributed.filter_map(|at| batch_of(routed, bytes_of(routed, segments, at))).collect();
        if let Some(delivery) = dispatcher.coordinator.write_together(&routed.batch, &distributed).await {
            self.note_success();
            return delivery;
        }
        self.back_off();
        Delivery::Failed(Failure::KeysSpread)
    }
}

/// The segments that have not run: all of a sub-batch that was refused because not all of it could be executed, or
/// those that have given way to blocked clients.
pub fn segments_left(routed: &RoutedBatch, segments: &[Segment], delivered: &Delivery) -> Option<Vec<Segment>> {
    use Failure::{DiskFull, KeysMoved, KeysSpread, OutOfMemory, TooFewReplicas};
    let index = match delivered {
        _ if segments.is_empty() => return None,
        Delivery::Failed(OutOfMemory | DiskFull | TooFewReplicas | KeysSpread | KeysMoved) => 0,
        Delivery::Applied(replies) => replies.first_deferred()?,
        _ => return None,
    };
    let mut left = segments[segments.partition_point(|segment| segment.index <= index) - 1..].to_vec();
    left[0] = Segment { index, byte: routed.batch.commands(0..index).bytes.len(), ..left[0] };
    Some(left)
}

/// The commands of the segment at position `at`.
fn bytes_of(all: &RoutedBatch, segments: &[Segment], at: usize) -> Bytes {
    all.batch.bytes.slice(segments[at].byte..segments.get(at + 1).map_or(all.batch.bytes.len(), |next| next.byte))
}

/// A batch with some of the commands of `all`.
fn batch_of(all: &RoutedBatch, bytes: Bytes) -> Option<EncodedBatch> {
    Some(all.with_commands(&all.partition, bytes)?.batch)
}

/// The commands of a round for one partition, or for the coordinator.
struct Part {
    partition: Option<PartitionId>,
    bytes: BytesMut,
    count: usize,
}

/// Delivers the segments of a refused sub-batch, and points its reply placeholders at their outcomes. A transaction
/// takes a round of its own; other segments share one as far as their order allows. After an outage of a write, the
/// later writes fail.
pub async fn deliver_segments(
    dispatcher: &Dispatcher,
    (sub_batch, routed): (usize, &RoutedBatch),
    segments: &[Segment],
    placeholders: &mut [ReplyPlaceholder],
    delivered: &mut Vec<Delivery>,
) {
    // For each segment: the position of its outcome, and that of its first reply there.
    let (mut places, mut has_failed_write) = (Vec::with_capacity(segments.len()), false);
    let may_join = |next: &Segment| !next.is_ordered || planted(Bug::UnsharedWritesOvertake) && !next.whole;
    for round in segments.chunk_by(|last, next| !last.whole && may_join(next)) {
        let mut parts: Vec<Part> = Vec::new();
        for &Segment { partition, index, .. } in round {
            let number = parts.iter().position(|part| part.partition == partition).unwrap_or_else(|| {
                parts.push(Part { partition, bytes: BytesMut::new(), count: 0 });
                parts.len() - 1
            });
            let (part, at) = (&mut parts[number], places.len());
            places.push((delivered.len() + number, part.count));
            part.bytes.extend_from_slice(&bytes_of(routed, segments, at));
            part.count += segments.get(at + 1).map_or(routed.batch.count as usize, |next| next.index) - index;
        }
        let batches = Vec::from_iter(parts.into_iter().map(|it| (it.partition, batch_of(routed, it.bytes.freeze()))));
        let writes = batches.iter().any(|(_, batch)| batch.as_ref().is_none_or(|batch| batch.writes));
        if has_failed_write && writes {
            delivered.extend(batches.iter().map(|_| Delivery::Failed(Failure::Down)));
            continue;
        }
        let outcomes = deliver_round(dispatcher, routed, batches, round[0].whole).await;
        has_failed_write |= writes && outcomes.iter().any(Delivery::is_outage);
        delivered.extend(outcomes);
    }
    for placeholder in placeholders.iter_mut().filter(|it| it.sub_batch == sub_batch && it.index >= segments[0].index) {
        let at = segments.partition_point(|segment| segment.index <= placeholder.index) - 1;
        (placeholder.sub_batch, placeholder.index) =
            (places[at].0, places[at].1 + placeholder.index - segments[at].index);
    }
}

async fn deliver_round(
    dispatcher: &Dispatcher,
    all: &RoutedBatch,
    parts: Vec<(Option<PartitionId>, Option<EncodedBatch>)>,
    whole: bool,
) -> Vec<Delivery> {
    let (count, mut batches) = (parts.len(), Vec::new());
    for (partition, batch) in parts {
        let Some(batch) = batch else {
            return (0..count).map(|_| Delivery::Failed(Failure::Uncertain)).collect();
        };
        let Some(id) = partition else { return vec![dispatcher.coordinator.transact(Request::new(&batch)).await] };
        batches.push(RoutedBatch { partition: Arc::clone(dispatcher.partition(id)), batch, port: all.port, whole });
    }
    dispatcher.coordinator.deliver_independent(&batches, dispatcher.now()).await
}
