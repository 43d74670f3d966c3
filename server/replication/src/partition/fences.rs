//! Fences: keep sub-batches out of the log once their origin node has abandoned them.
//!
//! After the link between a node and the leader breaks, requests in flight may still arrive, seconds later. The node
//! cannot answer its clients until that is ruled out. So it asks the leader to refuse those sub-batches from now on,
//! and learns the last entry that may contain them (`dispatch::outcomes`).

use super::sub_batch::SubBatch;
use larder_base::ids::{ClientId, NodeNo};
use larder_base::planted::{Bug, planted};
use larder_engine::exec::encoded_batch::BatchReader;
use larder_engine::internal::request_id::RequestId;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

/// A range of request ids that a node has abandoned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fence {
    pub node: NodeNo,
    /// The first number that the node has used since it was started. Its clock may have been set back before, so a
    /// later process may use the numbers of an earlier one.
    pub first: u64,
    /// The last abandoned number.
    pub last: u64,
}

impl Fence {
    pub(super) fn covers(&self, request_id: RequestId) -> bool {
        request_id.client.node() == self.node && (self.first..=self.last).contains(&request_id.sequence())
    }
}

/// The fences of a leader. They need not outlive its leadership: no sub-batch enters the log in a later term than it
/// was sent in.
#[derive(Default)]
pub(crate) struct Fences {
    any: AtomicBool,
    all: Mutex<Vec<Fence>>,
}

impl Fences {
    /// Returns whether the fence covers any request id that was not fenced before.
    pub(super) fn put(&self, fence: Fence) -> bool {
        let mut all = self.all.lock();
        match all.iter_mut().find(|old| (old.node, old.first) == (fence.node, fence.first)) {
            Some(old) if old.last >= fence.last => return false,
            Some(old) => old.last = fence.last,
            None => all.push(fence),
        }
        self.any.store(true, Ordering::Release);
        true
    }

    /// Whether a sub-batch with this request id must not enter the log.
    #[inline]
    pub fn shut_out(&self, request_id: RequestId) -> bool {
        self.any.load(Ordering::Acquire)
            && !planted(Bug::FenceIsForgotten)
            && self.all.lock().iter().any(|fence| fence.covers(request_id))
    }

    /// Whether a sub-batch contains a fenced request id. A client's sub-batch starts with its only one; in a round of
    /// blocked commands, each has its own.
    #[inline]
    pub fn fences_any_of(&self, sub_batch: &SubBatch) -> bool {
        self.any.load(Ordering::Acquire) && self.fences_any_in(&sub_batch.encoded, sub_batch.client == ClientId::NONE)
    }

    #[inline(never)]
    fn fences_any_in(&self, batch: &[u8], has_several: bool) -> bool {
        let mut reader = BatchReader::new(batch);
        while let Ok(Some(command)) = reader.next_command() {
            match RequestId::read(command.spec, command.args) {
                Some((request_id, _)) if self.shut_out(request_id) => return true,
                _ if has_several => {}
                _ => return false,
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::ANY_TERM;
    use crate::partition::testing::encode;
    use bytes::BytesMut;
    use larder_engine::internal::request_id::Answer;
    use larder_keyspace::Scope;
    use tokio::sync::oneshot;

    fn request_id(node: u32, number: u64) -> RequestId {
        RequestId { client: ClientId::new(NodeNo(node), 17), number }
    }

    fn sub_batch(client: ClientId, tracked_requests: &[RequestId]) -> SubBatch {
        let mut encoded = BytesMut::new();
        for request_id in tracked_requests {
            request_id.encode(&mut encoded, Scope::Own, Answer::Follows);
            encoded.extend_from_slice(&encode(&["set", "k", "v"]));
        }
        let (count, encoded) = (tracked_requests.len() as u32, encoded.freeze());
        let done = oneshot::channel().0;
        SubBatch {
            encoded,
            count,
            grows: true,
            scripts: false,
            watch: None,
            client,
            reply_bytes_max: None,
            term_max: ANY_TERM,
            done,
        }
    }

    #[test]
    fn a_fence_is_for_one_run_of_one_node() {
        let fences = Fences::default();
        assert!(!fences.shut_out(request_id(2, 100)));
        fences.put(Fence { node: NodeNo(2), first: 50, last: 100 });
        fences.put(Fence { node: NodeNo(2), first: 50, last: 90 });
        fences.put(Fence { node: NodeNo(3), first: 10, last: 20 });
        let shut_out = |node, number| fences.shut_out(request_id(node, number));
        assert_eq!([49, 50, 100, 101].map(|number| shut_out(2, number)), [false, true, true, false]);
        assert_eq!([15, 50].map(|number| shut_out(3, number)), [true, false]);
        assert!(!fences.shut_out(RequestId::UNTRACKED));
        assert_eq!([100, 101].map(|number| fences.shut_out(request_id(2, number).shared())), [true, false]);
    }

    #[test]
    fn a_round_of_commands_that_wait_is_refused_if_one_of_them_is_given_up() {
        let fences = Fences::default();
        let round = sub_batch(ClientId::NONE, &[RequestId::UNTRACKED, request_id(2, 5), request_id(3, 7)]);
        assert!(!fences.fences_any_of(&round));
        fences.put(Fence { node: NodeNo(3), first: 1, last: 7 });
        assert!(fences.fences_any_of(&round));
        assert!(!fences.fences_any_of(&sub_batch(ClientId::NONE, &[request_id(2, 5), request_id(3, 8)])));
        assert!(fences.fences_any_of(&sub_batch(ClientId::new(NodeNo(3), 17), &[request_id(3, 7)])));
    }
}
