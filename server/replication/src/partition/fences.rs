//! Fences: keep sub-batches out of the log once their origin node has abandoned them.
//!
//! After the link between a node and the leader breaks, requests in flight may still arrive, seconds later. The node
//! cannot answer its clients until that is ruled out. So it asks the leader to refuse those sub-batches from now on,
//! and learns the last entry that may contain them (`dispatch::recall`).

use super::guarded::Partition;
use super::share::Share;
use larder_base::ids::NodeNo;
use larder_base::planted::{Bug, planted};
use larder_engine::exec::block::BlockReader;
use larder_engine::internal::receipt::Receipt;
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
    fn shuts_out(&self, receipt: Receipt) -> bool {
        receipt.by >> 40 == u64::from(self.node.0) && (self.first..=self.last).contains(&receipt.number)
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
    fn put(&self, fence: Fence) {
        let mut all = self.all.lock();
        match all.iter_mut().find(|old| (old.node, old.first) == (fence.node, fence.first)) {
            Some(old) => old.last = old.last.max(fence.last),
            None => all.push(fence),
        }
        self.any.store(true, Ordering::Release);
    }

    /// Whether a sub-batch with this request id must not enter the log.
    #[inline]
    pub fn shut_out(&self, receipt: Receipt) -> bool {
        self.any.load(Ordering::Acquire)
            && !planted(Bug::FenceIsForgotten)
            && self.all.lock().iter().any(|fence| fence.shuts_out(receipt))
    }

    /// Whether a sub-batch contains a fenced request id. A client's sub-batch starts with its only one; in a round of
    /// blocked commands, each has its own.
    #[inline]
    pub fn shut_out_any_of(&self, share: &Share) -> bool {
        self.any.load(Ordering::Acquire) && self.shut_out_any_in(&share.block, share.by == 0)
    }

    #[inline(never)]
    fn shut_out_any_in(&self, block: &[u8], has_several: bool) -> bool {
        let mut reader = BlockReader::new(block);
        while let Ok(Some(command)) = reader.next_command() {
            match Receipt::read(command.spec, command.args) {
                Some((receipt, _)) if self.shut_out(receipt) => return true,
                _ if has_several => {}
                _ => return false,
            }
        }
        false
    }
}

impl Partition {
    /// Keeps the fenced sub-batches out of the log, unless the proposer has already taken them. Fenced blocked commands
    /// get no more attempts.
    pub async fn put_fence(&self, fence: Fence) {
        self.fences.put(fence);
        let mut guard = self.locked().await;
        let state = &mut *guard;
        state.waiters.shut_out(|receipt| fence.shuts_out(receipt), &mut state.keyspace);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::ANY_TERM;
    use crate::partition::testing::encode;
    use bytes::BytesMut;
    use larder_engine::internal::receipt::Answer;
    use larder_keyspace::Scope;
    use tokio::sync::oneshot;

    fn receipt(node: u64, number: u64) -> Receipt {
        Receipt { by: node << 40 | 17, number }
    }

    fn share(by: u64, receipts: &[Receipt]) -> Share {
        let mut block = BytesMut::new();
        for receipt in receipts {
            receipt.encode(&mut block, Scope::Own, Answer::Follows);
            block.extend_from_slice(&encode(&["set", "k", "v"]));
        }
        let (count, block) = (receipts.len() as u32, block.freeze());
        let done = oneshot::channel().0;
        Share { block, count, grows: true, scripts: false, watch: None, by, term_max: ANY_TERM, done }
    }

    #[test]
    fn a_fence_is_for_one_run_of_one_node() {
        let fences = Fences::default();
        assert!(!fences.shut_out(receipt(2, 100)));
        fences.put(Fence { node: NodeNo(2), first: 50, last: 100 });
        fences.put(Fence { node: NodeNo(2), first: 50, last: 90 });
        fences.put(Fence { node: NodeNo(3), first: 10, last: 20 });
        let shut_out = |node, number| fences.shut_out(receipt(node, number));
        assert_eq!([49, 50, 100, 101].map(|number| shut_out(2, number)), [false, true, true, false]);
        assert_eq!([15, 50].map(|number| shut_out(3, number)), [true, false]);
        assert!(!fences.shut_out(Receipt::NOBODYS));
    }

    #[test]
    fn a_round_of_commands_that_wait_is_refused_if_one_of_them_is_given_up() {
        let fences = Fences::default();
        let round = share(0, &[Receipt::NOBODYS, receipt(2, 5), receipt(3, 7)]);
        assert!(!fences.shut_out_any_of(&round));
        fences.put(Fence { node: NodeNo(3), first: 1, last: 7 });
        assert!(fences.shut_out_any_of(&round));
        assert!(!fences.shut_out_any_of(&share(0, &[receipt(2, 5), receipt(3, 8)])));
        assert!(fences.shut_out_any_of(&share(3 << 40 | 17, &[receipt(3, 7)])));
    }
}
