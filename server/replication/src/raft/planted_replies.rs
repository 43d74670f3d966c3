//! Replies that are sent too early on purpose: planted faults that the simulation has to find.

use crate::partition::{Partition, Replies, SubBatchOutcome};
use bytes::{Bytes, BytesMut};
use larder_base::planted::{Bug, planted};
use larder_engine::Handler;
use larder_engine::exec::encoded_batch;
use larder_engine::exec::encoded_batch::{BatchReader, CommandOptions};
use larder_engine::spec::table;
use larder_protocol::{Args, ReplyBuffer};
use tokio::sync::oneshot;

/// With [`Bug::AnswerBeforeQuorum`] or [`Bug::PopBeforeQuorum`], answers sub-batches that are only about to be
/// proposed.
#[inline]
pub(super) fn answer(partition: &Partition, batches: &[Bytes], done: &mut [oneshot::Sender<SubBatchOutcome>]) {
    if !planted(Bug::AnswerBeforeQuorum) && !planted(Bug::PopBeforeQuorum) {
        return;
    }
    for (at, (batch, done)) in batches.iter().zip(done).enumerate() {
        let reply = match planted(Bug::PopBeforeQuorum) {
            // Nothing in the entry comes before its first sub-batch, so that one's reply is known.
            true if at == 0 => popped(partition, batch),
            true => None,
            false => set(batch),
        };
        if let Some(bytes) = reply {
            let early = std::mem::replace(done, oneshot::channel().0);
            let replies = Replies::one(bytes);
            let _ = early.send(SubBatchOutcome::Applied(replies));
        }
    }
}

/// The reply to a sub-batch that is a single SET.
fn set(batch: &[u8]) -> Option<Bytes> {
    let mut reader = BatchReader::new(batch);
    let is_set = reader.next_command().ok()??.spec.name == "set";
    let more = reader.next_command().ok()?.is_some();
    (is_set && !more).then(|| Bytes::from_static(b"+OK\r\n"))
}

/// The reply to a sub-batch that is a single LPOP or BLPOP of one element, if there is an element.
fn popped(partition: &Partition, batch: &[u8]) -> Option<Bytes> {
    let mut reader = BatchReader::new(batch);
    let command = reader.next_command().ok()??;
    let waits = match command.spec.name {
        "lpop" if command.args.len() == 2 => false,
        "blpop" if command.args.len() == 3 => true,
        _ => return None,
    };
    let key = command.args[1].to_vec();
    if reader.next_command().ok()?.is_some() {
        return None;
    }
    let bytes = [&key[..], b"00"].concat();
    let end = key.len() as u32;
    let ranges = [(0, 0), (0, end), (end, end + 1), (end + 1, end + 2)];
    let mut range = BytesMut::new();
    encoded_batch::encode(&mut range, table::by_name("lrange"), CommandOptions::default(), Args::new(&bytes, &ranges));
    let mut reader = BatchReader::new(&range);
    let command = reader.next_command().ok()??;
    let Handler::Read(run) = &command.spec.handler else { return None };
    let mut out = ReplyBuffer::default();
    let mut state = partition.lock();
    let now = state.clock;
    run(&mut state.context(now, larder_base::clock::tick_of(now), command.options, 0), command.args, &mut out).ok()?;
    drop(state);
    let element = out.take().strip_prefix(b"*1\r\n").map(<[u8]>::to_vec)?;
    if waits {
        out.array_header(2);
        out.bulk(&key);
    }
    out.raw(&element);
    Some(out.take())
}
