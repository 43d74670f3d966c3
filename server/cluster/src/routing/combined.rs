//! Compatibility with version 0.3, which forwards several sub-batches in one request, and expects one reply.

use super::forwarding::{OUTCOME, put_outcome, put_record, put_trailer, read_request};
use super::routes::Forward;
use bytes::{BufMut, Bytes, BytesMut};
use larder_replication::partition::{Refusal, SubBatchOutcome};
use larder_replication::raft::codec::{Malformed, Reader};

/// Maximum size of the replies to combined reads.
const COMBINED_BYTES_MAX: usize = 16 * 1024 * 1024;

pub fn decode_requests(body: Bytes) -> Result<Vec<Forward>, Malformed> {
    /// Size of the shortest request.
    const SHORTEST: usize = 2 + 1 + 8 + 4 + 4 + 4;
    let mut reader = Reader(body);
    let count = reader.count(SHORTEST)?;
    let requests = (0..count).map(|_| read_request(&mut reader)).collect::<Result<_, _>>()?;
    reader.end()?;
    Ok(requests)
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
    let mut out = BytesMut::with_capacity(96 * outcomes.len());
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

#[cfg(test)]
pub(crate) fn decode_outcomes(body: Bytes) -> Result<Vec<SubBatchOutcome>, Malformed> {
    use super::forwarding::{read_outcome, read_trailer};
    let mut reader = Reader(body);
    let count = reader.count(1)?;
    let mut outcomes = (0..count).map(|_| read_outcome(&mut reader)).collect::<Result<Vec<_>, _>>()?;
    read_trailer(&mut reader, &mut outcomes);
    Ok(outcomes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use larder_replication::partition::Replies;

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
}
