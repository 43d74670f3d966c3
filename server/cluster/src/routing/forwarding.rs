//! Forwarding of sub-batches, and the wire format of requests and outcomes. A sub-batch is the commands of one
//! connection's batch for one partition; it is forwarded to the partition's leader.

use super::hang_detector;
use super::routes::{
    Combined, Forward, ForwardKind, Forwarder, LEADER_CHECK_PERIOD, LeaderChange, OutcomeQuery, SnapshotStep,
};
use crate::rpc::service;
use bytes::{BufMut, Bytes, BytesMut};
use larder_base::ids::{ClientId, NodeNo, PartitionId};
use larder_engine::exec::encoded_batch;
use larder_engine::internal::request_id::{Answer, RequestId};
use larder_keyspace::transactions::TransactionId;
use larder_peer::{CallError, Peers};
use larder_replication::partition::{Lookups, Refusal, Replies, SubBatchOutcome};
use larder_replication::raft::AlignedTickRuntime;
use larder_replication::raft::codec::{Malformed, Reader, WriteMessage};
use openraft::AsyncRuntime;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// Upper bound of the size of an encoded request without its commands.
const REQUEST_BYTES: usize = 80;
/// Maximum size of the replies to combined reads.
const COMBINED_BYTES_MAX: usize = 16 * 1024 * 1024;
pub fn encode_request(request: &Forward) -> Bytes {
    let mut out = BytesMut::with_capacity(request.batch.len() + REQUEST_BYTES);
    put_request(&mut out, request);
    out.freeze()
}

pub fn encode_requests<'a>(requests: impl ExactSizeIterator<Item = &'a Forward> + Clone) -> Bytes {
    let batches: usize = requests.clone().map(|request| request.batch.len()).sum();
    let mut out = BytesMut::with_capacity(batches + requests.len() * REQUEST_BYTES + 4);
    out.put_u32_le(requests.len() as u32);
    requests.for_each(|request| put_request(&mut out, request));
    out.freeze()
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
        || service == service::COMBINED && body.get(6) == Some(&7)
}

pub fn decode_request(body: Bytes) -> Result<Forward, Malformed> {
    let mut reader = Reader(body);
    let request = read_request(&mut reader)?;
    reader.end()?;
    Ok(request)
}

pub fn decode_requests(body: Bytes) -> Result<Vec<Forward>, Malformed> {
    /// Size of the shortest request.
    const SHORTEST: usize = 2 + 1 + 8 + 4 + 4 + 4;
    let mut reader = Reader(body);
    let count = reader.count(SHORTEST)?;
    let requests = (0..count).map(|_| read_request(&mut reader)).collect::<Result<_, _>>()?;
    reader.end()?;
    Ok(requests)
}

fn read_request(reader: &mut Reader) -> Result<Forward, Malformed> {
    let partition = PartitionId(reader.u16()?);
    let kind = reader.u8()?;
    let session = reader.u64()?;
    let client = if matches!(kind, 0 | 3 | 7 | 8) { ClientId(session) } else { ClientId::NONE };
    let kind = match kind {
        0 | 7 => ForwardKind::Run,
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
    Ok(Forward { partition, kind, batch, count, client, term_max, request_id: None })
}

/// A timeout in milliseconds; `None` if there is no limit.
fn timeout(reader: &mut Reader) -> Result<Option<u64>, Malformed> {
    Ok(Some(reader.u64()?).filter(|ms| *ms != u64::MAX))
}

pub fn encode_outcome(outcome: &SubBatchOutcome) -> Bytes {
    let mut out = BytesMut::with_capacity(64);
    put_outcome(&mut out, outcome);
    put_trailer(&mut out, outcome);
    out.freeze()
}

/// The outcomes of a message are followed by trailer records of a tag (u32) and a value (u64). Any tag other than these
/// three is the position of a slow command, and its value the duration in microseconds.
///
/// The value is the hits, then the misses.
const LOOKUPS: u32 = u32::MAX;
/// The value is the position of a script, then the length of one of its calls, which follows.
const CALL: u32 = u32::MAX - 1;
/// The records that follow are about the outcome at this position, rather than the first one.
const OUTCOME: u32 = u32::MAX - 2;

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

fn read_trailer(reader: &mut Reader, outcomes: &mut [SubBatchOutcome]) {
    let mut number = 0;
    while let (Ok(tag), Ok(value)) = (reader.u32(), reader.u64()) {
        let (high, low) = ((value >> 32) as u32, value as u32);
        let call = reader.0.split_to(if tag == CALL { reader.0.len().min(low as usize) } else { 0 });
        match (tag, outcomes.get_mut(number)) {
            (OUTCOME, _) => number = low as usize,
            (LOOKUPS, Some(SubBatchOutcome::Applied(replies))) => replies.lookups = Lookups { hits: high, misses: low },
            (CALL, Some(SubBatchOutcome::Applied(replies))) => replies.calls.get_or_insert_default().push((high, call)),
            (at, Some(SubBatchOutcome::Applied(replies))) => replies.slow.get_or_insert_default().push((at, value)),
            _ => {}
        }
    }
}

/// Leaves out the replies that would make a combined response too long, unless they are its first. Reads are then
/// retried one by one. Writes cannot be, so their limit is that of a single reply.
pub fn limit_outcomes(outcomes: &mut [SubBatchOutcome], writes: bool) {
    let mut bytes = 0;
    for outcome in outcomes {
        let SubBatchOutcome::Applied(replies) = outcome else { continue };
        match bytes + replies.bytes.len() {
            all if bytes == 0
                || all <= if writes { larder_base::limits::REPLY_BYTES_MAX } else { COMBINED_BYTES_MAX } =>
            {
                bytes = all
            }
            _ if writes => *outcome = SubBatchOutcome::Uncertain,
            _ => *outcome = SubBatchOutcome::Refused(Refusal::Unreachable),
        }
    }
}

/// Encodes the outcomes of several requests, in their order.
pub fn encode_outcomes(outcomes: &[SubBatchOutcome]) -> Bytes {
    let mut out = BytesMut::with_capacity(96 * outcomes.len() + reply_bytes(outcomes));
    out.put_u32_le(outcomes.len() as u32);
    for outcome in outcomes {
        put_outcome(&mut out, outcome);
    }
    for (number, outcome) in outcomes.iter().enumerate() {
        let start = out.len();
        put_record(&mut out, OUTCOME, number as u64);
        let empty = out.len();
        put_trailer(&mut out, outcome);
        if out.len() == empty {
            out.truncate(start);
        }
    }
    out.freeze()
}

pub fn reply_bytes(outcomes: &[SubBatchOutcome]) -> usize {
    outcomes.iter().map(|one| if let SubBatchOutcome::Applied(replies) = one { replies.bytes.len() } else { 0 }).sum()
}

fn put_outcome(out: &mut BytesMut, outcome: &SubBatchOutcome) {
    match outcome {
        SubBatchOutcome::Applied(replies) => {
            out.put_u8(0);
            out.put_u32_le(replies.len() as u32);
            replies.ends.iter().for_each(|end| out.put_u32_le(*end));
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
    read_trailer(&mut reader, std::slice::from_mut(&mut outcome));
    outcome
}

pub fn decode_outcomes(body: Bytes) -> Result<Vec<SubBatchOutcome>, Malformed> {
    let mut reader = Reader(body);
    let count = reader.count(1)?;
    let mut outcomes = (0..count).map(|_| read_outcome(&mut reader)).collect::<Result<Vec<_>, _>>()?;
    read_trailer(&mut reader, &mut outcomes);
    Ok(outcomes)
}

fn read_outcome(reader: &mut Reader) -> Result<SubBatchOutcome, Malformed> {
    Ok(match reader.u8()? {
        0 => {
            let count = reader.count(4)?;
            let ends = (0..count).map(|_| reader.u32()).collect::<Result<smallvec::SmallVec<[u32; 4]>, _>>()?;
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

/// The links that forwarded requests travel on.
pub trait ForwardLinks: Clone + Send + Sync + 'static {
    type Runtime: AsyncRuntime;

    /// Sends a request to a node and waits for the reply.
    fn call(
        &self,
        to: NodeNo,
        service: u8,
        body: Bytes,
        timeout: Duration,
    ) -> impl Future<Output = Result<Bytes, CallError>> + Send;

    /// Starts a task.
    fn spawn(task: impl Future<Output = ()> + Send + 'static);
}

impl ForwardLinks for Arc<Peers> {
    type Runtime = AlignedTickRuntime;

    fn call(
        &self,
        to: NodeNo,
        service: u8,
        body: Bytes,
        timeout: Duration,
    ) -> impl Future<Output = Result<Bytes, CallError>> + Send {
        Peers::call(self, to, service, body, timeout)
    }

    fn spawn(task: impl Future<Output = ()> + Send + 'static) {
        tokio::spawn(task);
    }
}

/// Resolves once another node leads or, if it `probes`, the node hangs. Nearly every request is answered sooner than
/// either is checked, and pays only for one timer.
async fn until_lost<L: ForwardLinks>(links: &L, to: NodeNo, changes: &[LeaderChange], probes: bool) {
    let Some(LeaderChange { silent, .. }) = changes.first() else { return };
    L::Runtime::sleep(LEADER_CHECK_PERIOD).await;
    Box::pin(async {
        tokio::select! {
            biased;
            () = LeaderChange::until_any_superseded::<L::Runtime>(changes) => {}
            () = hang_detector::until_hung(links, to, silent, LEADER_CHECK_PERIOD), if probes => {}
        }
    })
    .await;
}

impl<L: ForwardLinks> Forwarder for L {
    fn forward(
        &self,
        to: NodeNo,
        request: Forward,
        timeout: Duration,
        leader_change: LeaderChange,
        done: oneshot::Sender<SubBatchOutcome>,
    ) {
        let links = self.clone();
        let service = match request.kind {
            ForwardKind::Wait { .. } | ForwardKind::ReplicaManager { .. } | ForwardKind::Unwait { .. } => service::WAIT,
            _ => service::FORWARD,
        };
        // Blocking commands may wait for hours in large numbers, and the leader probes their nodes itself.
        let probes = !matches!(request.kind, ForwardKind::Wait { .. } | ForwardKind::ReplicaManager { .. });
        L::spawn(async move {
            let answer = tokio::select! {
                biased;
                answer = links.call(to, service, encode_request(&request), timeout) => answer,
                () = until_lost(&links, to, std::slice::from_ref(&leader_change), probes) => Err(CallError::Lost),
            };
            let _ = done.send(match answer {
                Ok(body) => decode_outcome(body),
                Err(CallError::NotSent) => SubBatchOutcome::Refused(Refusal::Unreachable),
                Err(CallError::Lost | CallError::Timeout) => SubBatchOutcome::Uncertain,
            });
        });
    }

    fn forward_combined(&self, to: NodeNo, combined: Combined, timeout: Duration) {
        let links = self.clone();
        L::spawn(async move {
            let Combined { requests, leader_changes, done } = combined;
            let answer = tokio::select! {
                biased;
                answer = links.call(to, service::COMBINED, encode_requests(requests.iter()), timeout) => answer,
                () = until_lost(&links, to, &leader_changes, true) => Err(CallError::Lost),
            };
            Combined::deliver(
                done,
                match answer {
                    Ok(body) => Ok(body),
                    Err(CallError::NotSent) => Err(Refusal::Unreachable),
                    Err(CallError::Lost | CallError::Timeout) => Ok(Bytes::new()),
                },
            );
        });
    }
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
            let request = Forward {
                partition: PartitionId(7),
                kind,
                batch: Bytes::from_static(b"xyz"),
                count: 3,
                client: ClientId::NONE,
                term_max: 9,
                request_id: None,
            };
            let back = decode_request(encode_request(&request)).unwrap();
            assert_eq!(
                (back.partition, back.kind, &back.batch[..], back.count, back.term_max),
                (PartitionId(7), kind, &b"xyz"[..], 3, 9)
            );
        }
        let request = |partition| Forward {
            partition: PartitionId(partition),
            kind: ForwardKind::Run,
            batch: Bytes::from_static(b"xyz"),
            count: 3,
            client: ClientId(5),
            term_max: 9,
            request_id: None,
        };
        let all: Vec<Forward> = (0..3).map(request).collect();
        let back = decode_requests(encode_requests(all.iter())).unwrap();
        assert_eq!(back.iter().map(|request| request.partition.0).collect::<Vec<_>>(), [0, 1, 2]);
        assert!(back.iter().all(|request| &request.batch[..] == b"xyz" && request.term_max == 9));
        let replies = Replies {
            bytes: Bytes::from_static(b"+OK\r\n:1\r\n"),
            ends: smallvec::smallvec![5, 9],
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
        let outcomes =
            [SubBatchOutcome::Dirty, SubBatchOutcome::Applied(Replies::default()), SubBatchOutcome::Applied(replies)];
        assert_eq!(format!("{:?}", decode_outcomes(encode_outcomes(&outcomes)).unwrap()), format!("{outcomes:?}"));
        assert_eq!(format!("{:?}", decode_outcome(encode_outcome(&outcomes[2]))), format!("{:?}", outcomes[2]));
    }

    #[test]
    fn long_replies_are_not_batched() {
        let applied = |length: usize| {
            let replies = Replies {
                bytes: vec![b'x'; length].into(),
                ends: smallvec::smallvec![length as u32],
                ..Replies::default()
            };
            SubBatchOutcome::Applied(replies)
        };
        let outcomes = [
            applied(COMBINED_BYTES_MAX),
            applied(5),
            SubBatchOutcome::Refused(Refusal::NoReplica),
            SubBatchOutcome::Uncertain,
        ];
        let mut outcomes = outcomes;
        limit_outcomes(&mut outcomes, true);
        assert!(outcomes.iter().all(|outcome| !matches!(outcome, SubBatchOutcome::Refused(Refusal::Unreachable))));
        limit_outcomes(&mut outcomes, false);
        let back = decode_outcomes(encode_outcomes(&outcomes)).unwrap();
        assert!(matches!(
            &back[..],
            [
                SubBatchOutcome::Applied(_),
                SubBatchOutcome::Refused(Refusal::Unreachable),
                SubBatchOutcome::Refused(Refusal::NoReplica),
                SubBatchOutcome::Uncertain
            ]
        ));
        let short = decode_outcomes(encode_outcomes(&[applied(5), applied(6)])).unwrap();
        assert!(short.iter().all(|outcome| matches!(outcome, SubBatchOutcome::Applied(_))));
    }

    proptest! {
        #[test]
        fn any_bytes_decode_or_fail(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            let bytes = Bytes::from(bytes);
            let _ = decode_request(bytes.clone());
            let _ = decode_requests(bytes.clone());
            let _ = decode_outcomes(bytes.clone());
            let _ = decode_outcome(bytes);
        }
    }
}
