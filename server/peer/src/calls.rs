//! The requests of a connection that wait for their replies. An entry here takes the place of a channel and a timer.

use super::CallError;
use bytes::Bytes;
use larder_base::planted::{Bug, planted};
use rustc_hash::FxHashMap;
use std::collections::hash_map::Entry;
use std::task::{Poll, Waker};

/// The deadline of what has none.
pub(super) const NEVER: u64 = u64::MAX;

struct PendingCall {
    deadline_ns: u64,
    /// A reply that comes after the timeout still replaces it.
    result: Option<Result<Bytes, CallError>>,
    waker: Option<Waker>,
}

/// Methods return the wakers of the calls that they complete, to be woken once the connection is unlocked.
#[derive(Default)]
pub(super) struct Calls {
    pending: FxHashMap<u64, PendingCall>,
    last_id: u64,
}

impl Calls {
    /// Adds a call, and returns its id.
    pub fn open(&mut self, deadline_ns: u64) -> u64 {
        if planted(Bug::RequestIdIsReused) && self.pending.is_empty() {
            self.last_id = 0;
        }
        self.last_id += 1;
        self.pending.insert(self.last_id, PendingCall { deadline_ns, result: None, waker: None });
        self.last_id
    }

    /// Completes a call, unless it has its result or was abandoned.
    pub fn complete(&mut self, mut id: u64, result: Result<Bytes, CallError>) -> Option<Waker> {
        if planted(Bug::RepliesMatchInOrder) {
            id = self.pending.iter().filter(|(_, call)| call.result.is_none()).map(|(id, _)| *id).min()?;
        }
        self.pending.get_mut(&id)?.complete(result)
    }

    /// Takes the result of a call. That removes the call, unless it has only timed out.
    pub fn poll(&mut self, id: u64, waker: &Waker) -> Poll<Result<Bytes, CallError>> {
        let Entry::Occupied(mut entry) = self.pending.entry(id) else { return Poll::Ready(Err(CallError::Lost)) };
        let call = entry.get_mut();
        match &call.result {
            None => {
                if !call.waker.as_ref().is_some_and(|known| known.will_wake(waker)) {
                    call.waker = Some(waker.clone());
                }
                Poll::Pending
            }
            Some(Err(CallError::Timeout)) => Poll::Ready(call.result.take().unwrap_or(Err(CallError::Timeout))),
            Some(_) => Poll::Ready(entry.remove().result.unwrap_or(Err(CallError::Lost))),
        }
    }

    pub fn abandon(&mut self, id: u64) -> Option<Waker> {
        self.pending.remove(&id)?.waker
    }

    /// Times out the calls that are due. Also returns the next deadline.
    pub fn expire(&mut self, now_ns: u64) -> (Vec<Waker>, u64) {
        let (mut wakers, mut next_ns) = (Vec::new(), NEVER);
        if self.pending.capacity() > 1024 + 4 * self.pending.len() {
            self.pending.shrink_to_fit();
        }
        for call in self.pending.values_mut().filter(|call| call.result.is_none()) {
            if call.deadline_ns <= now_ns {
                call.deadline_ns = NEVER;
                wakers.extend(call.complete(Err(CallError::Timeout)));
            }
            next_ns = next_ns.min(call.deadline_ns);
        }
        (wakers, next_ns)
    }

    /// Fails the calls that have no reply.
    pub fn lose_all(&mut self) -> Vec<Waker> {
        self.pending.values_mut().filter_map(|call| call.complete(Err(CallError::Lost))).collect()
    }
}

impl PendingCall {
    fn complete(&mut self, result: Result<Bytes, CallError>) -> Option<Waker> {
        if matches!(self.result, None | Some(Err(CallError::Timeout))) {
            self.result = Some(result);
        }
        self.waker.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    static REPLY: Bytes = Bytes::from_static(b"reply");

    fn poll(calls: &mut Calls, id: u64) -> Poll<Result<Bytes, CallError>> {
        calls.poll(id, Waker::noop())
    }

    #[test]
    fn a_call_times_out_once_and_can_still_be_answered() {
        let mut calls = Calls::default();
        let (early, late) = (calls.open(10), calls.open(20));
        assert!(poll(&mut calls, early).is_pending());
        let (wakers, next_ns) = calls.expire(10);
        assert_eq!((wakers.len(), next_ns), (1, 20));
        assert_eq!(poll(&mut calls, early), Poll::Ready(Err(CallError::Timeout)));
        assert_eq!(calls.expire(30).1, NEVER);
        assert!(poll(&mut calls, early).is_pending());
        for id in [late, early] {
            calls.complete(id, Ok(REPLY.clone()));
            assert_eq!(poll(&mut calls, id), Poll::Ready(Ok(REPLY.clone())));
        }
        assert!(calls.pending.is_empty());
    }

    #[test]
    fn only_the_first_reply_to_a_pending_call_counts() {
        let mut calls = Calls::default();
        let abandoned = calls.open(NEVER);
        calls.abandon(abandoned);
        let (answered, lost) = (calls.open(NEVER), calls.open(NEVER));
        for (id, reply) in [(abandoned, Bytes::new()), (answered, REPLY.clone()), (answered, Bytes::new())] {
            calls.complete(id, Ok(reply));
        }
        calls.lose_all();
        assert_eq!(poll(&mut calls, answered), Poll::Ready(Ok(REPLY.clone())));
        assert_eq!(poll(&mut calls, lost), Poll::Ready(Err(CallError::Lost)));
    }
}
