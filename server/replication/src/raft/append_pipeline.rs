//! Pipelines a leader's AppendEntries requests to one follower. On a high-latency link, several are in flight
//! (`raft::in_flight`).
//!
//! Requests arrive in order, but the follower's tasks may handle a later one first, and reject it because the preceding
//! entries are missing. openraft must not see that conflict: it would conclude that the follower has lost its log. So
//! the request is sent again, with all that followed it.

use super::in_flight::InFlightWindow;
use super::messages::{AppendRange, AppendResponse};
use super::types::GroupTypes;
use crate::partition::entry::LeaderId;
use crate::partition::entry::LogId;
use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, Fuse, FuturesOrdered, poll_fn};
use openraft::AsyncRuntime;
use openraft::errors::{RPCError, Unreachable};
use openraft::raft::{AppendEntriesRequest, AppendResult};
use std::collections::VecDeque;
use std::task::{Context, Poll};
use std::time::Duration;

type Answer<RT> = Result<AppendResponse, RPCError<GroupTypes<RT>>>;
type Outcome<RT> = Result<AppendResult<GroupTypes<RT>>, RPCError<GroupTypes<RT>>>;

/// The transport to one follower.
pub(super) trait Transport<RT: AsyncRuntime>: Sync {
    fn encode(&self, request: AppendEntriesRequest<GroupTypes<RT>>) -> Bytes;
    /// Sends a request behind `unanswered_bytes` of earlier requests.
    fn send(&self, request: Outgoing, unanswered_bytes: usize, timeout: Duration) -> BoxFuture<'_, Answer<RT>>;
    fn boot_ns(&self) -> u64;
}

/// The most bytes in flight. With a round trip of two milliseconds, this carries a gigabyte a second.
const UNANSWERED_BYTES_MAX: usize = 4 * 1024 * 1024;

/// An encoded request, its sender, and its place in the log.
#[derive(Clone)]
pub(super) struct Outgoing {
    pub body: Bytes,
    pub leader: LeaderId,
    pub range: AppendRange,
}

impl Outgoing {
    pub fn of<RT: AsyncRuntime>(request: AppendEntriesRequest<GroupTypes<RT>>, transport: &impl Transport<RT>) -> Self {
        Self { leader: request.vote.leader_id, range: AppendRange::of(&request), body: transport.encode(request) }
    }
}

/// A request that is not answered yet.
struct PendingRequest {
    request: Outgoing,
    begun_ns: u64,
    /// Whether it was already rejected once for overtaking another request.
    again: bool,
}

struct Pipeline<'s, RT: AsyncRuntime, W> {
    requests: Fuse<BoxStream<'static, AppendEntriesRequest<GroupTypes<RT>>>>,
    way: &'s W,
    timeout: Duration,
    window: &'s InFlightWindow,
    sent: VecDeque<PendingRequest>,
    answers: FuturesOrdered<BoxFuture<'s, Answer<RT>>>,
    /// The last log id of the latest request that the follower accepted.
    taken: Option<LogId>,
    ended: bool,
}

/// Sends `requests` until one fails, and returns the answers in the same order.
pub(super) fn send_all<'s, RT: AsyncRuntime, W: Transport<RT>>(
    requests: BoxStream<'static, AppendEntriesRequest<GroupTypes<RT>>>,
    way: &'s W,
    timeout: Duration,
    window: &'s InFlightWindow,
) -> BoxStream<'s, Outcome<RT>> {
    let mut pipeline = Pipeline {
        requests: requests.fuse(),
        way,
        timeout,
        window,
        sent: VecDeque::new(),
        answers: FuturesOrdered::new(),
        taken: None,
        ended: false,
    };
    poll_fn(move |context| pipeline.poll_outcome(context)).boxed()
}

impl<RT: AsyncRuntime, W: Transport<RT>> Pipeline<'_, RT, W> {
    fn poll_outcome(&mut self, context: &mut Context<'_>) -> Poll<Option<Outcome<RT>>> {
        loop {
            while !self.ended && self.has_room() {
                match self.requests.poll_next_unpin(context) {
                    Poll::Ready(Some(request)) => self.send(request),
                    Poll::Ready(None) => self.ended = true,
                    Poll::Pending => break,
                }
            }
            let answer = match self.answers.poll_next_unpin(context) {
                Poll::Ready(Some(answer)) => answer,
                Poll::Ready(None) if self.ended => return Poll::Ready(None),
                Poll::Ready(None) | Poll::Pending => return Poll::Pending,
            };
            if let Some(outcome) = self.take(answer) {
                return Poll::Ready(Some(outcome));
            }
        }
    }

    fn has_room(&self) -> bool {
        self.window.has_room() && self.unanswered_bytes() < UNANSWERED_BYTES_MAX
    }

    fn unanswered_bytes(&self) -> usize {
        self.sent.iter().map(|sent| sent.request.body.len()).sum()
    }

    fn send(&mut self, request: AppendEntriesRequest<GroupTypes<RT>>) {
        let begun_ns = self.way.boot_ns();
        let sent = PendingRequest { request: Outgoing::of(request, self.way), begun_ns, again: false };
        self.answers.push_back(self.way.send(sent.request.clone(), self.unanswered_bytes(), self.timeout));
        self.sent.push_back(sent);
        self.window.begin();
    }

    /// Handles the response to the oldest request in flight. `None` if that request is sent again.
    fn take(&mut self, answer: Answer<RT>) -> Option<Outcome<RT>> {
        let sent = self.sent.front_mut()?;
        let overtook = self.taken.is_some() && self.taken == sent.request.range.prev;
        if let (Ok(AppendResponse::Conflict), true) = (&answer, overtook) {
            if sent.again {
                self.stop();
                let why = "the replica rejects entries that follow those it has accepted";
                return Some(Err(Unreachable::from_string(why).into()));
            }
            sent.again = true;
            let mut bytes = 0;
            let again = self.sent.iter().map(|PendingRequest { request, .. }| {
                bytes += request.body.len();
                self.way.send(request.clone(), bytes - request.body.len(), self.timeout)
            });
            self.answers = again.collect();
            return None;
        }
        let PendingRequest { request: Outgoing { range, .. }, begun_ns, .. } = self.sent.pop_front()?;
        self.window.end(begun_ns, self.way.boot_ns());
        let outcome = answer.and_then(|answer| answer.into_result(range));
        match &outcome {
            Ok(Ok(taken)) if *taken == range.last => self.taken = range.last,
            // The follower would reject the requests that follow.
            _ => self.stop(),
        }
        Some(outcome)
    }

    fn stop(&mut self) {
        self.ended = true;
        self.answers = FuturesOrdered::new();
        self.sent.drain(..).for_each(|_| self.window.cancel());
    }
}

impl<RT: AsyncRuntime, W> Drop for Pipeline<'_, RT, W> {
    fn drop(&mut self) {
        self.sent.drain(..).for_each(|_| self.window.cancel());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::entry::{Entry, LeaderId, Payload};
    use crate::raft::AlignedTickRuntime;
    use crate::raft::types::Vote;
    use futures::{FutureExt, stream};
    use parking_lot::Mutex;
    use proptest::prelude::*;
    use std::collections::BTreeMap;
    use tokio::sync::oneshot;

    const MS: u64 = 1_000_000;

    /// How far the log must be for a message, how far it is then, and where the answer goes.
    type Message = (u64, u64, oneshot::Sender<bool>);

    /// A follower with a log of numbers, to which messages come in the order that `order` says.
    struct Follower {
        log: Mutex<u64>,
        /// The messages in flight, by rank.
        under_way: Mutex<BTreeMap<u64, Message>>,
        order: Vec<u64>,
        sent: Mutex<u64>,
    }

    impl Follower {
        fn new(order: Vec<u64>) -> Self {
            Self { log: Mutex::new(0), under_way: Mutex::default(), order, sent: Mutex::new(0) }
        }

        /// The number of the next message.
        fn count(&self) -> u64 {
            let mut sent = self.sent.lock();
            *sent += 1;
            *sent - 1
        }

        /// The messages that are in flight arrive, the one with the lowest rank first.
        fn receive(&self) {
            let messages = std::mem::take(&mut *self.under_way.lock());
            for (prev, last, answer) in messages.into_values() {
                let mut log = self.log.lock();
                let fits = prev <= *log;
                if fits {
                    *log = last.max(*log);
                }
                let _ = answer.send(fits);
            }
        }
    }

    impl Transport<AlignedTickRuntime> for Follower {
        fn encode(&self, request: AppendEntriesRequest<GroupTypes<AlignedTickRuntime>>) -> Bytes {
            let prev = request.prev_log_id.map_or(0, |id| id.index);
            let last = request.entries.last().map_or(prev, |entry| entry.log_id.index);
            Bytes::copy_from_slice(&[prev as u8, last as u8])
        }

        fn send(
            &self,
            Outgoing { body, .. }: Outgoing,
            _: usize,
            _: Duration,
        ) -> BoxFuture<'_, Answer<AlignedTickRuntime>> {
            let number = self.count();
            let rank = self.order.get(number as usize).copied().unwrap_or(0) * 1000 + number;
            let (responder, answer) = oneshot::channel();
            self.under_way.lock().insert(rank, (body[0].into(), body[1].into(), responder));
            answer
                .map(|fits| match fits {
                    Ok(true) => Ok(AppendResponse::Success),
                    Ok(false) => Ok(AppendResponse::Conflict),
                    Err(gone) => Err(Unreachable::from_string(gone).into()),
                })
                .boxed()
        }

        fn boot_ns(&self) -> u64 {
            *self.sent.lock() * 10 * MS
        }
    }

    fn request(prev: u64, last: u64) -> AppendEntriesRequest<GroupTypes<AlignedTickRuntime>> {
        let leader_id = LeaderId { term: 1, node_id: 1 };
        let id = |index| LogId { leader_id, index };
        let entries = (prev + 1..=last).map(|index| Entry { log_id: id(index), payload: Payload::Blank }).collect();
        let vote = Vote { leader_id, committed: true };
        AppendEntriesRequest { vote, prev_log_id: Some(id(prev)), leader_commit: None, entries }
    }

    /// A link with a round trip of ten milliseconds.
    fn long_way() -> InFlightWindow {
        let window = InFlightWindow::default();
        window.begin();
        window.end(0, 10 * MS);
        window
    }

    proptest! {
        /// However messages are reordered, the follower gets all of them, and openraft sees no conflict.
        #[test]
        fn reordered_requests_cause_no_conflict(
            lengths in prop::collection::vec(0u64..3, 1..12),
            order in prop::collection::vec(0u64..4, 0..16),
        ) {
            let (follower, window) = (Follower::new(order), long_way());
            let mut last = 1;
            *follower.log.lock() = 1;
            let requests: Vec<_> = lengths.iter().map(|length| { last += length; request(last - length, last) }).collect();
            let mut outcomes = send_all(stream::iter(requests).boxed(), &follower, Duration::ZERO, &window);
            let mut taken = Vec::new();
            for _ in 0..1000 {
                match outcomes.next().now_or_never() {
                    Some(Some(outcome)) => taken.push(outcome),
                    Some(None) => break,
                    None => follower.receive(),
                }
            }
            drop(outcomes);
            prop_assert!(window.is_empty());
            let lost = taken.iter().position(Result::is_err);
            prop_assert!(taken.iter().flatten().all(Result::is_ok), "{taken:?}");
            // The pipeline gives up only after repeated reordering.
            prop_assert!(lost.is_some() || (*follower.log.lock(), taken.len()) == (last, lengths.len()));
        }
    }

    #[tokio::test]
    async fn a_follower_that_lacks_the_first_entry_is_in_conflict() {
        let (follower, window) = (Follower::new(Vec::new()), long_way());
        let requests = stream::iter([request(5, 6), request(6, 7)]).boxed();
        let mut outcomes = send_all(requests, &follower, Duration::ZERO, &window);
        assert!(outcomes.next().now_or_never().is_none());
        assert_eq!(*follower.sent.lock(), 2, "both are under way at once");
        follower.receive();
        assert!(matches!(outcomes.next().await, Some(Ok(Err(_)))));
        assert!(outcomes.next().await.is_none());
    }

    #[tokio::test]
    async fn a_fast_link_has_one_request_in_flight() {
        let (follower, window) = (Follower::new(Vec::new()), InFlightWindow::default());
        *follower.log.lock() = 9;
        let requests = stream::iter([request(5, 6), request(6, 7)]).boxed();
        let mut outcomes = send_all(requests, &follower, Duration::ZERO, &window);
        assert!(outcomes.next().now_or_never().is_none());
        assert_eq!(*follower.sent.lock(), 1);
    }
}
