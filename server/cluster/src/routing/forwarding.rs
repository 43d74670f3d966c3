//! The wire format of forwarded requests and their outcomes. A sub-batch is the commands of one connection's batch for
//! one partition; it is forwarded to the partition's leader.

use super::routes::{Forward, ForwardKind, OutcomeQuery, SnapshotStep};
use crate::rpc::service;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use larder_base::ids::{ClientId, NodeNo, PartitionId};
use larder_engine::exec::encoded_batch;
use larder_engine::internal::request_id::{Answer, RequestId};
use larder_keyspace::transactions::TransactionId;
use larder_peer::Body;
use larder_replication::partition::{Lookups, Refusal, Replies, SubBatchOutcome};
use larder_replication::raft::codec::{Malformed, Reader, WriteMessage};
use std::num::NonZeroU32;

/// Upper bound of the size of an encoded request without its commands.
const REQUEST_BYTES: usize = 80;
/// The kind of a request with a limit for its replies.
const LIMITED_RUN: u8 = 24;

impl Body for Forward {
    fn size_hint(&self) -> usize {
        self.batch.len() + REQUEST_BYTES
    }

    fn write(&self, out: &mut BytesMut) {
        put_request(out, self);
    }
}

/// The reply to a [`Forward`].
pub struct Outcome<'a>(pub &'a SubBatchOutcome);

impl Body for Outcome<'_> {
    fn size_hint(&self) -> usize {
        64 + if let SubBatchOutcome::Applied(replies) = self.0 { replies.bytes.len() + 4 * replies.len() } else { 0 }
    }

    fn write(&self, out: &mut BytesMut) {
        put_outcome(out, self.0);
        put_trailer(out, self.0);
    }
}

pub fn encode_request(request: &Forward) -> Bytes {
    request.to_bytes()
}

fn put_request(out: &mut BytesMut, request: &Forward) {
    out.put_u16_le(request.partition.0);
    let (kind, session) = match request.kind {
        ForwardKind::Outcome(query) => (11, query.request_id.client.0),
        ForwardKind::FencedOutcome(request_id) => (17, request_id.client.0),
        ForwardKind::Fence { last, .. } => (10, last),
        ForwardKind::Run if request.request_id.is_some() => (7, request.client.0),
        ForwardKind::Exec { session } if request.request_id.is_some() => (8, session),
        ForwardKind::Wait { session, .. } if request.request_id.is_some() => (9, session),
        ForwardKind::CheckWatch { session, .. } => (13, session),
        ForwardKind::IsActive { .. } => (14, 0),
        ForwardKind::HasLease => (15, 0),
        ForwardKind::WatchMore { session } => (16, session),
        ForwardKind::Snapshot { step: SnapshotStep::Probe, .. } => (20, 0),
        ForwardKind::Snapshot { step: SnapshotStep::OpenLocked, .. } => (21, 0),
        ForwardKind::Snapshot { step: SnapshotStep::OpenMerged, .. } => (22, 0),
        ForwardKind::Snapshot { step: SnapshotStep::Read(part), .. } => (23, part),
        ForwardKind::Run if request.reply_bytes_max.is_some() => (LIMITED_RUN, request.client.0),
        ForwardKind::Run => (0, request.client.0),
        ForwardKind::Watch { session } => (1, session),
        ForwardKind::Unwatch { session } => (2, session),
        ForwardKind::Exec { session } => (3, session),
        ForwardKind::Wait { session, .. } => (4, session),
        ForwardKind::Unwait { session } => (5, session),
        ForwardKind::ReplicaManager { session, .. } => (6, session),
    };
    out.put_u8(kind);
    out.put_u64_le(session);
    if let (LIMITED_RUN, Some(bytes)) = (kind, request.reply_bytes_max) {
        out.put_u32_le(bytes.get());
    }
    if let ForwardKind::ReplicaManager { replicas, .. } = request.kind {
        out.put_u32_le(replicas);
    }
    if let ForwardKind::Outcome(OutcomeQuery { request_id, term, first, last }) = request.kind {
        out.put_u64_le(request_id.number);
        out.put_u32_le(term);
        out.put_u64_le(first);
        out.put_u64_le(last);
    }
    if let ForwardKind::Fence { first: number, .. } | ForwardKind::FencedOutcome(RequestId { number, .. }) =
        request.kind
    {
        out.put_u64_le(number);
    }
    if let ForwardKind::Wait { timeout_ms, .. } | ForwardKind::ReplicaManager { timeout_ms, .. } = request.kind {
        out.put_u64_le(timeout_ms.unwrap_or(u64::MAX));
    }
    if let ForwardKind::CheckWatch { id, .. } | ForwardKind::IsActive { id } | ForwardKind::Snapshot { id, .. } =
        request.kind
    {
        out.put_bytes_value(&id.to_bytes());
    }
    out.put_u32_le(request.count);
    out.put_u32_le(request.term_max);
    let Some(request_id) = request.request_id else { return out.put_bytes_value(&request.batch) };
    // The request id is encoded as the first command of the batch, but is not included in `count`.
    let start = out.len();
    out.put_u32_le(0);
    request_id.encode(out, encoded_batch::scope(&request.batch), Answer::Follows);
    out.put_slice(&request.batch);
    let length = (out.len() - start - 4) as u32;
    out[start..start + 4].copy_from_slice(&length.to_le_bytes());
}

/// Whether a message is a request that carries a request id.
pub fn has_request_id(service: u8, body: &[u8]) -> bool {
    matches!(service, service::FORWARD | service::WAIT) && matches!(body.get(2), Some(7..=9))
}

pub fn decode_request(body: Bytes) -> Result<Forward, Malformed> {
    let mut reader = Reader(body);
    let request = read_request(&mut reader)?;
    reader.end()?;
    Ok(request)
}

fn read_request(reader: &mut Reader) -> Result<Forward, Malformed> {
    let partition = PartitionId(reader.u16()?);
    let kind = reader.u8()?;
    let session = reader.u64()?;
    let client = if matches!(kind, 0 | 3 | 7 | 8 | LIMITED_RUN) { ClientId(session) } else { ClientId::NONE };
    let reply_bytes_max = if kind == LIMITED_RUN { NonZeroU32::new(reader.u32()?) } else { None };
    let kind = match kind {
        0 | 7 | LIMITED_RUN => ForwardKind::Run,
        1 => ForwardKind::Watch { session },
        2 => ForwardKind::Unwatch { session },
        3 | 8 => ForwardKind::Exec { session },
        4 | 9 => ForwardKind::Wait { session, timeout_ms: timeout(reader)? },
        5 => ForwardKind::Unwait { session },
        6 => ForwardKind::ReplicaManager { session, replicas: reader.u32()?, timeout_ms: timeout(reader)? },
        10 => ForwardKind::Fence { first: reader.u64()?, last: session },
        11 => ForwardKind::Outcome(OutcomeQuery {
            request_id: RequestId { client: ClientId(session), number: reader.u64()? },
            term: reader.u32()?,
            first: reader.u64()?,
            last: reader.u64()?,
        }),
        13 => ForwardKind::CheckWatch { session, id: TransactionId::from_bytes(&reader.bytes()?).ok_or(Malformed)? },
        14 => ForwardKind::IsActive { id: TransactionId::from_bytes(&reader.bytes()?).ok_or(Malformed)? },
        15 => ForwardKind::HasLease,
        16 => ForwardKind::WatchMore { session },
        17 => ForwardKind::FencedOutcome(RequestId { client: ClientId(session), number: reader.u64()? }),
        20..=23 => {
            let steps = [SnapshotStep::Probe, SnapshotStep::OpenLocked, SnapshotStep::OpenMerged];
            let step = steps.get(usize::from(kind - 20)).copied().unwrap_or(SnapshotStep::Read(session));
            ForwardKind::Snapshot { id: TransactionId::from_bytes(&reader.bytes()?).ok_or(Malformed)?, step }
        }
        _ => return Err(Malformed),
    };
    let count = reader.u32()?;
    let term_max = reader.u32()?;
    let batch = reader.bytes()?;
    Ok(Forward {
        partition,
        kind,
        batch,
        count,
        client,
        term_max,
        request_id: None,
        only_reads: false,
        reply_bytes_max,
    })
}

/// A timeout in milliseconds; `None` if there is no limit.
fn timeout(reader: &mut Reader) -> Result<Option<u64>, Malformed> {
    Ok(Some(reader.u64()?).filter(|ms| *ms != u64::MAX))
}

pub fn encode_outcome(outcome: &SubBatchOutcome) -> Bytes {
    Outcome(outcome).to_bytes()
}

/// The outcome in a message is followed by trailer records of a tag (u32) and a value (u64). Any tag other than these
/// two is the position of a slow command, and its value the duration in microseconds.
///
/// The value is the hits, then the misses.
const LOOKUPS: u32 = u32::MAX;
/// The value is the position of a script, then the length of one of its calls, which follows.
const CALL: u32 = u32::MAX - 1;

fn put_record(out: &mut BytesMut, tag: u32, value: u64) {
    out.put_u32_le(tag);
    out.put_u64_le(value);
}

fn put_trailer(out: &mut BytesMut, outcome: &SubBatchOutcome) {
    let SubBatchOutcome::Applied(Replies { slow, lookups, calls, .. }) = outcome else { return };
    let pair = |high: u32, low: u32| u64::from(high) << 32 | u64::from(low);
    slow.iter().flat_map(|slow| slow.iter()).for_each(|(at, us)| put_record(out, *at, *us));
    if *lookups != Lookups::default() {
        put_record(out, LOOKUPS, pair(lookups.hits, lookups.misses));
    }
    for (at, call) in calls.iter().flat_map(|calls| calls.iter()) {
        put_record(out, CALL, pair(*at, call.len() as u32));
        out.put_slice(call);
    }
}

fn read_trailer(reader: &mut Reader, outcome: &mut SubBatchOutcome) {
    let SubBatchOutcome::Applied(replies) = outcome else { return };
    while let (Ok(tag), Ok(value)) = (reader.u32(), reader.u64()) {
        let (high, low) = ((value >> 32) as u32, value as u32);
        match tag {
            LOOKUPS => replies.lookups = Lookups { hits: high, misses: low },
            CALL => {
                let call = reader.0.split_to(reader.0.len().min(low as usize));
                replies.calls.get_or_insert_default().push((high, call));
            }
            at => replies.slow.get_or_insert_default().push((at, value)),
        }
    }
}

fn put_outcome(out: &mut BytesMut, outcome: &SubBatchOutcome) {
    match outcome {
        SubBatchOutcome::Applied(replies) => {
            out.put_u8(0);
            out.put_u32_le(replies.len() as u32);
            replies.ends.iter().for_each(|end| out.extend_from_slice(&end.to_le_bytes()));
            out.put_bytes_value(&replies.bytes);
        }
        SubBatchOutcome::Dirty => out.put_u8(1),
        SubBatchOutcome::Uncertain => out.put_u8(2),
        SubBatchOutcome::Refused(Refusal::NotLeader(leader)) => {
            out.put_u8(3);
            out.put_u32_le(leader.map_or(0, |node| node.0));
        }
        SubBatchOutcome::Refused(Refusal::OutOfMemory) => out.put_u8(4),
        SubBatchOutcome::Refused(Refusal::NoReplica) => out.put_u8(5),
        SubBatchOutcome::Refused(Refusal::Unreachable) => out.put_u8(6),
        SubBatchOutcome::Refused(Refusal::DiskFull) => out.put_u8(7),
        SubBatchOutcome::Refused(Refusal::TooFewReplicas) => out.put_u8(8),
        SubBatchOutcome::Refused(Refusal::Locked) => out.put_u8(9),
        SubBatchOutcome::Refused(Refusal::Misrouted) => out.put_u8(10),
    }
}

/// Decodes an outcome. Malformed bytes count as `Uncertain`: the commands may have run or not.
pub fn decode_outcome(body: Bytes) -> SubBatchOutcome {
    let mut reader = Reader(body);
    let mut outcome = read_outcome(&mut reader).unwrap_or(SubBatchOutcome::Uncertain);
    read_trailer(&mut reader, &mut outcome);
    outcome
}

fn read_outcome(reader: &mut Reader) -> Result<SubBatchOutcome, Malformed> {
    Ok(match reader.u8()? {
        0 => {
            let count = reader.count(4)?;
            let ends = reader.0[..4 * count].as_chunks().0.iter().map(|end| u32::from_le_bytes(*end));
            let ends: smallvec::SmallVec<u32, 4> = ends.collect();
            reader.0.advance(4 * count);
            let bytes = reader.bytes()?;
            if !ends.is_sorted() || ends.last().is_some_and(|end| *end as usize > bytes.len()) {
                return Err(Malformed);
            }
            SubBatchOutcome::Applied(Replies { bytes, ends, ..Replies::default() })
        }
        1 => SubBatchOutcome::Dirty,
        2 => SubBatchOutcome::Uncertain,
        3 => {
            let leader = reader.u32()?;
            SubBatchOutcome::Refused(Refusal::NotLeader((leader != 0).then_some(NodeNo(leader))))
        }
        4 => SubBatchOutcome::Refused(Refusal::OutOfMemory),
        5 => SubBatchOutcome::Refused(Refusal::NoReplica),
        6 => SubBatchOutcome::Refused(Refusal::Unreachable),
        7 => SubBatchOutcome::Refused(Refusal::DiskFull),
        8 => SubBatchOutcome::Refused(Refusal::TooFewReplicas),
        9 => SubBatchOutcome::Refused(Refusal::Locked),
        10 => SubBatchOutcome::Refused(Refusal::Misrouted),
        _ => return Err(Malformed),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn requests_and_outcomes_round_trip() {
        for kind in [
            ForwardKind::Run,
            ForwardKind::Watch { session: 1 },
            ForwardKind::Exec { session: u64::MAX },
            ForwardKind::Wait { session: 2, timeout_ms: None },
            ForwardKind::Wait { session: 3, timeout_ms: Some(0) },
            ForwardKind::Unwait { session: 3 },
            ForwardKind::ReplicaManager { session: 3, replicas: 2, timeout_ms: Some(7) },
            ForwardKind::Fence { first: 4, last: 1 << 60 },
            ForwardKind::Outcome(OutcomeQuery {
                request_id: RequestId { client: ClientId(3), number: 5 }.shared(),
                term: 2,
                first: 4,
                last: 6,
            }),
        ] {
            let request = Forward { term_max: 9, ..Forward::new(PartitionId(7), kind, Bytes::from_static(b"xyz"), 3) };
            let back = decode_request(encode_request(&request)).unwrap();
            assert_eq!(
                (back.partition, back.kind, &back.batch[..], back.count, back.term_max),
                (PartitionId(7), kind, &b"xyz"[..], 3, 9)
            );
        }
        let (run, reply_bytes_max) =
            (Forward::new(PartitionId(7), ForwardKind::Run, "x".into(), 1), NonZeroU32::new(5));
        let limited = encode_request(&Forward { client: ClientId(2), term_max: 9, reply_bytes_max, ..run });
        assert_eq!(limited[..], *b"\x07\0\x18\x02\0\0\0\0\0\0\0\x05\0\0\0\x01\0\0\0\x09\0\0\0\x01\0\0\0x");
        let back = decode_request(limited).unwrap();
        assert_eq!((back.kind, back.client, back.reply_bytes_max), (ForwardKind::Run, ClientId(2), reply_bytes_max));
        let replies = Replies {
            bytes: Bytes::from_static(b"+OK\r\n:1\r\n"),
            ends: smallvec::SmallVec::from([5, 9]),
            ..Replies::default()
        };
        let SubBatchOutcome::Applied(back) = decode_outcome(encode_outcome(&SubBatchOutcome::Applied(replies))) else {
            panic!("another outcome");
        };
        assert_eq!((back.get(0), back.get(1)), (&b"+OK\r\n"[..], &b":1\r\n"[..]));
    }

    #[test]
    fn times_lookups_and_calls_stay_with_their_replies() {
        let replies = Replies {
            slow: Some(Box::new(vec![(1, 5000)])),
            lookups: Lookups { hits: 2, misses: 3 },
            calls: Some(Box::new(vec![(0, Bytes::from_static(b"one")), (1, Bytes::from_static(b"two"))])),
            ..Replies::default()
        };
        let outcome = SubBatchOutcome::Applied(replies);
        assert_eq!(format!("{:?}", decode_outcome(encode_outcome(&outcome))), format!("{outcome:?}"));
    }

    proptest! {
        #[test]
        fn any_bytes_decode_or_fail(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            let bytes = Bytes::from(bytes);
            let _ = decode_request(bytes.clone());
            let _ = decode_outcome(bytes);
        }
    }
}
