//! Converts between openraft's messages and what the peer protocol carries, for all Raft groups.

use super::types::Vote;
use crate::partition::entry::{LeaderId, LogId};
use openraft::RaftTypeConfig;
use openraft::entry::RaftEntry;
use openraft::errors::{RPCError, Unreachable};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, VoteRequest};

/// A configuration with the log ids and votes that the peer protocol encodes.
pub trait WireTypes: RaftTypeConfig<LeaderId = LeaderId, Vote = Vote> {}

impl<C: RaftTypeConfig<LeaderId = LeaderId, Vote = Vote>> WireTypes for C {}

/// The entry that an AppendEntries request follows, and the one that its success acknowledges.
#[derive(Debug, Clone, Copy)]
pub struct AppendRange {
    pub prev: Option<LogId>,
    pub last: Option<LogId>,
}

impl AppendRange {
    pub fn of<C: WireTypes>(request: &AppendEntriesRequest<C>) -> Self {
        let prev = request.prev_log_id;
        Self { prev, last: request.entries.last().map(RaftEntry::log_id).or(prev) }
    }
}

/// A follower's response to AppendEntries. It omits the log ids that the request has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AppendResponse {
    Success,
    /// The entries up to this one were accepted.
    PartialSuccess(Option<LogId>),
    Conflict,
    HigherVote(Vote),
}

impl AppendResponse {
    pub fn of<C: WireTypes>(result: AppendResult<C>, range: AppendRange) -> Self {
        match result {
            Ok(accepted) if accepted == range.last => Self::Success,
            Ok(accepted) => Self::PartialSuccess(accepted),
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }

    /// # Errors
    /// If it is a conflict with the start of the log, which no follower can have.
    pub fn into_result<C: WireTypes>(self, range: AppendRange) -> Result<AppendResult<C>, RPCError<C>> {
        Ok(match (self, range.prev) {
            (Self::Success, _) => Ok(range.last),
            (Self::PartialSuccess(accepted), _) => Ok(accepted),
            (Self::Conflict, Some(log_id)) => Err(AppendError::Conflict { log_id, hint: None }),
            (Self::Conflict, None) => return Err(Unreachable::from_string("a conflict before the first entry").into()),
            (Self::HigherVote(vote), _) => Err(AppendError::HigherVote(vote)),
        })
    }
}

/// A vote request as it is decoded. The peer protocol says only whether a leader has transferred its leadership to the
/// candidate, so the request overrides no lease before [`authorize_transfer`].
pub fn vote_request<C: WireTypes>(vote: Vote, last_log_id: Option<LogId>, is_transfer: bool) -> VoteRequest<C> {
    VoteRequest { vote, last_log_id, leadership_transfer_from: is_transfer.then_some(vote) }
}

/// Lets a transfer override the lease of the leader that a voter with the vote `own` follows, if it comes from that
/// leader's term. A late transfer from an earlier term must not end a later leader's lease.
pub fn authorize_transfer<C: WireTypes>(mut request: VoteRequest<C>, own: Vote) -> VoteRequest<C> {
    let is_next_term = own.leader_id.term.checked_add(1) == Some(request.vote.leader_id.term);
    request.leadership_transfer_from = request.leadership_transfer_from.filter(|_| is_next_term).and(Some(own));
    request
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::GroupTypes;

    fn vote(term: u64, committed: bool) -> Vote {
        Vote { leader_id: LeaderId { term, node_id: 1 }, committed }
    }

    #[test]
    fn only_a_transfer_from_the_voters_term_overrides_its_lease() {
        let own = vote(5, true);
        for (term, is_transfer, authority) in [(6, true, Some(own)), (6, false, None), (5, true, None), (7, true, None)]
        {
            let request = vote_request::<GroupTypes>(vote(term, false), None, is_transfer);
            assert_eq!(authorize_transfer(request, own).leadership_transfer_from, authority, "{term} {is_transfer}");
        }
    }

    #[test]
    fn responses_round_trip_with_the_range_of_their_request() {
        let id = |index| Some(LogId { leader_id: LeaderId { term: 1, node_id: 1 }, index });
        let range = AppendRange { prev: id(3), last: id(6) };
        use AppendResponse::{Conflict, HigherVote, PartialSuccess, Success};
        for response in [Success, PartialSuccess(id(4)), Conflict, HigherVote(vote(9, false))] {
            assert_eq!(AppendResponse::of(response.into_result::<GroupTypes>(range).unwrap(), range), response);
        }
        assert!(Conflict.into_result::<GroupTypes>(AppendRange { prev: None, last: id(1) }).is_err());
    }
}
