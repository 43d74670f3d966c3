//! Coalesces a leader's empty AppendEntries requests to one follower.
//!
//! A request without entries only carries the commit index. It waits briefly for one with entries, which carries that,
//! too: under load this saves half of all messages. Clients do not see the delay, since none waits for a follower to
//! apply.

use super::types::GroupTypes;
use futures::stream::{BoxStream, unfold};
use futures::{Stream, StreamExt};
use openraft::raft::AppendEntriesRequest;
use openraft::{AsyncRuntime, OptionalSend};
use std::time::Duration;

/// How long a request without entries waits.
const EMPTY_REQUEST_DELAY: Duration = Duration::from_millis(5);

/// `requests` without those that have no entries and are followed by another one within [`EMPTY_REQUEST_DELAY`].
pub(super) fn merge_empty<RT, S>(requests: S) -> BoxStream<'static, AppendEntriesRequest<GroupTypes<RT>>>
where
    RT: AsyncRuntime,
    S: Stream<Item = AppendEntriesRequest<GroupTypes<RT>>> + OptionalSend + Unpin + 'static,
{
    unfold(requests.fuse(), |mut requests| async move {
        let mut request = requests.next().await?;
        while request.entries.is_empty() {
            match RT::timeout(EMPTY_REQUEST_DELAY, requests.next()).await {
                // The later one begins where this one does, and commits no less.
                Ok(Some(later)) => request = later,
                Ok(None) | Err(_) => break,
            }
        }
        Some((request, requests))
    })
    .boxed()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::entry::{Entry, LeaderId, LogId, Payload};
    use crate::raft::AlignedTickRuntime;
    use crate::raft::types::Vote;
    use futures::channel::mpsc;

    type Request = AppendEntriesRequest<GroupTypes<AlignedTickRuntime>>;

    fn request(committed: u64, entries: &[u64]) -> Request {
        let leader_id = LeaderId { term: 1, node_id: 1 };
        let id = |index| LogId { leader_id, index };
        let entries = entries.iter().map(|index| Entry { log_id: id(*index), payload: Payload::Blank }).collect();
        let vote = Vote { leader_id, committed: true };
        AppendEntriesRequest { vote, prev_log_id: Some(id(1)), leader_commit: Some(id(committed)), entries }
    }

    #[tokio::test]
    async fn a_request_without_entries_goes_with_the_next_or_after_a_moment() {
        let (sender, input) = mpsc::unbounded();
        let send = |request| sender.unbounded_send(request).unwrap();
        for request in [request(1, &[]), request(2, &[]), request(3, &[2, 3]), request(4, &[4]), request(5, &[])] {
            send(request);
        }
        let mut sent = merge_empty::<AlignedTickRuntime, _>(input)
            .map(|request: Request| (request.leader_commit.map_or(0, |id| id.index), request.entries.len()));
        assert_eq!(sent.next().await, Some((3, 2)));
        assert_eq!(sent.next().await, Some((4, 1)));
        let before = tokio::time::Instant::now();
        assert_eq!(sent.next().await, Some((5, 0)));
        assert!(before.elapsed() >= EMPTY_REQUEST_DELAY);
        send(request(6, &[]));
        drop(sender);
        assert_eq!(sent.next().await, Some((6, 0)));
        assert_eq!(sent.next().await, None);
    }
}
