//! Pipelines a leader's AppendEntries requests to one follower. On a high-latency link, several are in flight
//! (`raft::in_flight`).
//!
//! Requests arrive in order, but the follower's tasks may handle a later one first, and reject it because the preceding
//! entries are missing. openraft must not see that conflict: it would conclude that the follower has lost its log. So
//! the request is sent again, with all that followed it.
//!
//! After a request with entries the pipeline pauses, so that the next request carries more. The commit index always
//! waits for the end of the pause, or goes with the next entries. Entries wait only for a follower that the commit does
//! not need (decision 0051).

use super::in_flight::InFlightWindow;
use super::messages::{AppendRange, AppendResponse};
use super::types::GroupTypes;
use crate::partition::entry::LeaderId;
use crate::partition::entry::LogId;
use bytes::Bytes;
use futures::FutureExt;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, poll_fn};
use openraft::AsyncRuntime;
use openraft::errors::{RPCError, Unreachable};
use openraft::raft::{AppendEntriesRequest, AppendResult};
use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

type Answer<RT> = Result<AppendResponse, RPCError<GroupTypes<RT>>>;
type Outcome<RT> = Result<AppendResult<GroupTypes<RT>>, RPCError<GroupTypes<RT>>>;

/// The transport to one follower.
pub(super) trait Transport<RT: AsyncRuntime>: Sync {
    fn encode(&self, request: AppendEntriesRequest<GroupTypes<RT>>) -> Bytes;
    /// Sends a request behind `unanswered_bytes` of earlier requests.
    fn send(&self, request: Outgoing, unanswered_bytes: usize, timeout: Duration) -> BoxFuture<'_, Answer<RT>>;
    /// Whether the log has entries after `index`. If not, `waker` is woken once it has.
    fn has_entries_after(&self, index: u64, waker: &Waker) -> bool;
    /// Whether the last entries that the follower has acknowledged did not need it for their commit.
    fn is_spare(&self) -> bool;
    fn boot_ns(&self) -> u64;
}

/// The pause after a request with entries, and again after its answer.
const PAUSE_NS: u64 = 5_000_000;
/// Behind a request of so many bytes or entries, entries do not wait: the follower may be catching up.
const FULL_BYTES: usize = 64 * 1024;
const FULL_ENTRIES: u64 = 128;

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

/// A request that is not answered yet, or whose predecessors are not.
struct PendingRequest<'s, RT: AsyncRuntime> {
    request: Outgoing,
    answer: Result<Answer<RT>, BoxFuture<'s, Answer<RT>>>,
    begun_ns: u64,
    /// Whether it was already rejected once for overtaking another request.
    again: bool,
}

struct Pause {
    until_ns: u64,
    /// The index of the last entry that was sent.
    sent_index: u64,
    may_hold_entries: bool,
}

struct Pipeline<'s, RT: AsyncRuntime, W> {
    requests: BoxStream<'static, AppendEntriesRequest<GroupTypes<RT>>>,
    way: &'s W,
    timeout: Duration,
    window: &'s InFlightWindow,
    sent: VecDeque<PendingRequest<'s, RT>>,
    /// The last log id of the latest request that the follower accepted.
    taken: Option<LogId>,
    pause: Option<Pause>,
    /// Expires no later than the pause. It is kept when the pause is extended, so that an entry needs no timer.
    timer: Option<Pin<Box<RT::Sleep>>>,
    ended: bool,
}

/// Sends `requests` until one fails, and returns the answers in the same order.
pub(super) fn send_all<'s, RT: AsyncRuntime, W: Transport<RT>>(
    requests: BoxStream<'static, AppendEntriesRequest<GroupTypes<RT>>>,
    way: &'s W,
    timeout: Duration,
    window: &'s InFlightWindow,
) -> BoxStream<'s, Outcome<RT>> {
    let sent = VecDeque::new();
    let mut pipeline =
        Pipeline { requests, way, timeout, window, sent, taken: None, pause: None, timer: None, ended: false };
    poll_fn(move |context| pipeline.poll_outcome(context)).boxed()
}

impl<RT: AsyncRuntime, W: Transport<RT>> Pipeline<'_, RT, W> {
    fn poll_outcome(&mut self, context: &mut Context<'_>) -> Poll<Option<Outcome<RT>>> {
        loop {
            while !self.ended && self.has_room() && !self.is_paused(context) {
                match self.requests.poll_next_unpin(context) {
                    Poll::Ready(Some(request)) => self.send(request),
                    Poll::Ready(None) => self.ended = true,
                    Poll::Pending => break,
                }
            }
            for sent in &mut self.sent {
                if let Err(pending) = &mut sent.answer
                    && let Poll::Ready(answer) = pending.poll_unpin(context)
                {
                    sent.answer = Ok(answer);
                }
            }
            let Some(answered) = self.sent.pop_front_if(|sent| sent.answer.is_ok()) else {
                return if self.ended && self.sent.is_empty() { Poll::Ready(None) } else { Poll::Pending };
            };
            if let Some(outcome) = self.take(answered) {
                return Poll::Ready(Some(outcome));
            }
        }
    }

    fn has_room(&self) -> bool {
        self.window.has_room() && self.unanswered_bytes() < UNANSWERED_BYTES_MAX
    }

    /// While this holds, openraft is not asked for a request, and so makes none.
    fn is_paused(&mut self, context: &mut Context<'_>) -> bool {
        let Some(pause) = &self.pause else { return false };
        let holds_entries = pause.may_hold_entries && self.way.is_spare();
        if !holds_entries && self.way.has_entries_after(pause.sent_index, context.waker()) {
            return false;
        }
        while self.timer.as_mut().is_none_or(|timer| timer.as_mut().poll(context).is_ready()) {
            let left_ns = pause.until_ns.saturating_sub(self.way.boot_ns());
            if left_ns == 0 {
                (self.pause, self.timer) = (None, None);
                return false;
            }
            self.timer = Some(Box::pin(RT::sleep(Duration::from_nanos(left_ns))));
        }
        true
    }

    fn unanswered_bytes(&self) -> usize {
        self.sent.iter().map(|sent| sent.request.body.len()).sum()
    }

    fn send(&mut self, request: AppendEntriesRequest<GroupTypes<RT>>) {
        let (begun_ns, entries) = (self.way.boot_ns(), request.entries.len() as u64);
        let request = Outgoing::of(request, self.way);
        if let Some(last) = request.range.last.filter(|_| entries > 0) {
            let may_hold_entries = entries < FULL_ENTRIES && request.body.len() < FULL_BYTES;
            self.pause = Some(Pause { until_ns: begun_ns + PAUSE_NS, sent_index: last.index, may_hold_entries });
        }
        let answer = Err(self.way.send(request.clone(), self.unanswered_bytes(), self.timeout));
        self.sent.push_back(PendingRequest { request, answer, begun_ns, again: false });
        self.window.begin();
    }

    /// Handles the response to the oldest request in flight. `None` if that request is sent again, or if the response
    /// only repeats the one before.
    fn take(
        &mut self,
        PendingRequest { request, answer, begun_ns, again }: PendingRequest<'_, RT>,
    ) -> Option<Outcome<RT>> {
        let (answer, range) = (answer.ok()?, request.range);
        if let (Ok(AppendResponse::Conflict), true) = (&answer, self.taken.is_some() && self.taken == range.prev) {
            if again {
                self.window.cancel();
                self.stop();
                let why = "the replica rejects entries that follow those it has accepted";
                return Some(Err(Unreachable::from_string(why).into()));
            }
            self.sent.push_front(PendingRequest { request, answer: Ok(answer), begun_ns, again: true });
            let mut bytes = 0;
            for sent in &mut self.sent {
                sent.answer = Err(self.way.send(sent.request.clone(), bytes, self.timeout));
                bytes += sent.request.body.len();
            }
            return None;
        }
        let now_ns = self.way.boot_ns();
        self.window.end(begun_ns, now_ns);
        if let Some(pause) = self.pause.as_mut().filter(|_| range.prev != range.last && self.sent.is_empty()) {
            pause.until_ns = now_ns + PAUSE_NS;
        }
        let outcome = answer.and_then(|answer| answer.into_result(range));
        match &outcome {
            // The request only had a commit index. openraft would spend an iteration on this, and renew no lease by it.
            Ok(Ok(taken)) if *taken == range.last && *taken == self.taken && taken.is_some() => return None,
            Ok(Ok(taken)) if *taken == range.last => self.taken = range.last,
            // The follower would reject the requests that follow.
            _ => self.stop(),
        }
        Some(outcome)
    }
}

impl<RT: AsyncRuntime, W> Pipeline<'_, RT, W> {
    fn stop(&mut self) {
        self.ended = true;
        self.sent.drain(..).for_each(|_| self.window.cancel());
    }
}

impl<RT: AsyncRuntime, W> Drop for Pipeline<'_, RT, W> {
    fn drop(&mut self) {
        self.stop();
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
    #[derive(Default)]
    struct Follower {
        log: Mutex<u64>,
        /// The messages in flight, by rank.
        under_way: Mutex<BTreeMap<u64, Message>>,
        order: Vec<u64>,
        sent: Mutex<u64>,
        waited_ns: Mutex<u64>,
        leader_index: u64,
        is_spare: bool,
    }

    impl Follower {
        fn new(order: Vec<u64>) -> Self {
            Self { order, leader_index: u64::MAX, ..Self::default() }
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

        fn has_entries_after(&self, index: u64, _: &Waker) -> bool {
            index < self.leader_index
        }

        fn is_spare(&self) -> bool {
            self.is_spare
        }

        fn boot_ns(&self) -> u64 {
            *self.sent.lock() * 10 * MS + *self.waited_ns.lock()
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
            let news = 1 + lengths[1..].iter().filter(|length| **length > 0).count();
            prop_assert!(lost.is_some() || (*follower.log.lock(), taken.len()) == (last, news));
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
    async fn only_a_commit_index_and_the_entries_of_a_spare_follower_wait() {
        for (next, is_spare, waits) in [(6, false, true), (7, false, false), (7, true, true)] {
            let follower = Follower { log: Mutex::new(5), leader_index: next, is_spare, ..Follower::default() };
            let window = InFlightWindow::default();
            let requests = stream::iter([request(5, 6), request(6, next)]).boxed();
            let mut outcomes = send_all(requests, &follower, Duration::ZERO, &window);
            assert!(outcomes.next().now_or_never().is_none());
            follower.receive();
            assert!(matches!(outcomes.next().await, Some(Ok(Ok(_)))));
            assert!(outcomes.next().now_or_never().is_none());
            assert_eq!(*follower.sent.lock(), if waits { 1 } else { 2 }, "{next} {is_spare}");
            *follower.waited_ns.lock() = PAUSE_NS;
            let sent = std::future::poll_fn(|context| {
                assert!(outcomes.poll_next_unpin(context).is_pending());
                if *follower.sent.lock() == 2 { Poll::Ready(()) } else { Poll::Pending }
            });
            sent.await;
        }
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
