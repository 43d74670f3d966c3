//! Pipelined reads that share their round trips. A read of several partitions and the plain reads behind it become one
//! validated read, so they all see one instant. If that fails, each runs alone.

use super::ClientExecutor;
use super::gates::{self, Candidate, Keys};
use super::keyed::Cursor;
use super::runner::reply_window::Round;
use bytes::BytesMut;
use larder_dispatch::batch::EncodedBatch;
use larder_dispatch::key_positions;
use larder_dispatch::rejection::Rejection;
use larder_engine::exec::encoded_batch;
use larder_protocol::ReplyBuffer;

/// With more arguments, one of the keys is too likely to change during the round.
const ARGUMENTS_MAX: usize = 1024;

/// Whether an admitted command is a plain read that divides by partition, and other nodes have to answer.
pub(super) fn begins_shared_read(executor: &ClientExecutor, candidate: &Candidate<'_>) -> bool {
    let (runner, Candidate { entry, args, .. }) = (&executor.runner, candidate);
    let is_local = |key| {
        let partition = runner.dispatcher.partition(runner.cached.map.partition_of(key));
        partition.may_answer_alone(runner.cached.now.boot_ns)
    };
    candidate.keys == Keys::SeveralPartitions
        && !candidate.needs_several
        && entry.is_plain_read(*args)
        && runner.may_share_rounds()
        && !key_positions(entry.spec.keys, *args).filter_map(|at| args.get(at)).all(is_local)
}

/// Admits the plain reads that follow. The last may be one that is refused.
fn admit_following<'a>(
    executor: &mut ClientExecutor,
    reads: &mut Vec<Candidate<'a>>,
    rest: &mut Cursor<'a>,
) -> Option<(Candidate<'a>, Rejection)> {
    let mut arguments: usize = reads.iter().map(|read| read.args.len()).sum();
    while rest.at < rest.batch.len() && reads.len() < executor.runner.window.commands() {
        let args = rest.batch.args(rest.input, rest.at);
        let entry = executor.lookup.find(args).ok().filter(|entry| entry.spec.arity.allows(args.len()))?;
        arguments += args.len();
        if arguments > ARGUMENTS_MAX || !entry.is_plain_read(args) || executor.is_paused(entry, args) {
            break;
        }
        let mut read =
            Candidate { entry, args, key: None, keys: Keys::None, needs_several: false, spans: false, is_full: false };
        let admitted = gates::admit(&executor.gate_state(), &mut read);
        if admitted.is_ok() && (read.needs_several || read.keys == Keys::None) {
            break;
        }
        rest.at += 1;
        if let Err(rejection) = admitted {
            return Some((read, rejection));
        }
        executor.note(entry);
        executor.runner.meter.begin(entry);
        reads.push(read);
    }
    None
}

/// Answers a command that [`begins_shared_read`], and the plain reads behind it.
pub(super) async fn read_together<'a>(
    executor: &mut ClientExecutor,
    first: Candidate<'a>,
    rest: &mut Cursor<'a>,
    out: &mut ReplyBuffer,
) {
    let mut reads = vec![first];
    let refused = admit_following(executor, &mut reads, rest);
    if reads.len() > 1 && answer_all(executor, &reads, out).await {
        reads.clear();
    }
    let is_alone = reads.len() == 1;
    for read in reads {
        // The key map may have changed since it was admitted.
        executor.barrier(Candidate { spans: read.spans || !is_alone, ..read }, out).await;
    }
    if let Some((read, rejection)) = refused {
        executor.reject(read.entry, rejection, read.args, out);
    }
}

async fn answer_all(executor: &mut ClientExecutor, reads: &[Candidate<'_>], out: &mut ReplyBuffer) -> bool {
    executor.flush(out).await;
    let (runner, mut bytes) = (&mut executor.runner, BytesMut::new());
    runner.meter.stop();
    reads.iter().for_each(|read| encoded_batch::encode(&mut bytes, read.entry.spec, runner.options(), read.args));
    let pool = &runner.dispatcher.node.clients().replies.credit;
    let room = runner.window.open(pool, &runner.dispatcher.env, Round::Reads, reads.len()).await;
    let reply_bytes_max = room.limit(reads.len(), reads.len());
    let (bytes, count) = (bytes.freeze(), reads.len() as u32);
    let batch = EncodedBatch { bytes, count, reply_bytes_max, ..EncodedBatch::empty(runner.client_id) };
    let begun = runner.dispatcher.stats.timing.begin(true);
    let Some(replies) = runner.dispatcher.coordinator.read_together(&batch).await else {
        runner.window.narrow();
        return false;
    };
    let reply_bytes = replies.bytes.len();
    runner.window.learn(pool, Round::Reads, reads.len(), reply_bytes);
    for (at, read) in reads.iter().enumerate() {
        runner.log_remote_command(begun, read.entry, read.args, replies.get(at).len());
        runner.meter.answered(read.entry.index, replies.get(at));
    }
    runner.dispatcher.router.write_off_core(reply_bytes, out, |out| out.raw_owned(replies.bytes)).await;
    executor.resume();
    true
}
