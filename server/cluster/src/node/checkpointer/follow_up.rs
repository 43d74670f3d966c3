//! Follow-up checkpoints: soon after one node has saved on its own, all nodes save at a barrier.
//!
//! After a crash of all nodes, each partition continues from its most advanced state. A checkpoint that only one node
//! has written, as at its shutdown, puts the partitions of that node ahead of the others. The distributed transactions
//! in between would survive in part.

use super::Checkpointer;
use super::coordination::Coordination;
use larder_base::clock;
use larder_base::ids::{NodeNo, PartitionId};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The pause before the first attempt. It doubles with each further one, since an attempt holds up distributed
/// transactions, and may make all nodes write.
const PAUSE_NS_MIN: u64 = 2_000_000_000;
const PAUSE_NS_MAX: u64 = 60_000_000_000;

/// When this node coordinates the next follow-up checkpoint.
#[derive(Debug, Default)]
pub(super) struct FollowUp {
    /// The boot time of the next attempt, if one is needed.
    due_ns: Option<u64>,
    /// Attempts since this node's last coordinated checkpoint.
    attempts: u32,
    /// The nodes that were connected at the last check.
    nodes: Vec<NodeNo>,
}

impl FollowUp {
    pub fn request(&mut self, now_ns: u64) {
        let pause_ns = PAUSE_NS_MIN.saturating_mul(2u64.saturating_pow(self.attempts)).min(PAUSE_NS_MAX);
        self.due_ns.get_or_insert(now_ns + pause_ns);
    }

    /// Notes that this node begins to write a cut, which is later than all that was requested.
    pub fn note_cut(&mut self) {
        self.due_ns = None;
    }

    /// Notes that this node's checkpoint has been written, or that its cut is lost.
    pub fn note_end(&mut self, is_coordinated: bool, now_ns: u64) {
        if is_coordinated { self.attempts = 0 } else { self.request(now_ns) }
    }

    /// A node that is gone may have saved on its own, and may stay away.
    fn note_connected(&mut self, nodes: &[NodeNo], now_ns: u64) {
        if std::mem::replace(&mut self.nodes, nodes.to_vec()).iter().any(|no| !nodes.contains(no)) {
            self.request(now_ns);
        }
    }

    fn is_due(&self, now_ns: u64) -> bool {
        self.due_ns.is_some_and(|due_ns| due_ns <= now_ns)
    }

    /// Whether to make an attempt now.
    fn take_attempt(&mut self, now_ns: u64) -> bool {
        let is_due = self.due_ns.take_if(|due_ns| *due_ns <= now_ns).is_some();
        self.attempts += u32::from(is_due);
        is_due
    }
}

impl Checkpointer {
    /// Coordinates a follow-up checkpoint, if one is due. Unlike a save point, it never has this node save on its own.
    pub(super) async fn follow_up(self: &Arc<Self>) {
        if !self.may_tear() || self.save_points().is_empty() || self.cluster.stopping.load(Ordering::Acquire) {
            return;
        }
        let nodes = self.nodes();
        let is_due = {
            let (mut state, now_ns) = (self.state.lock(), clock::boot_ns());
            state.follow_up.note_connected(&nodes, now_ns);
            state.follow_up.is_due(now_ns) && state.stats.since_ms.is_none()
        };
        // The barrier would wait for a partition without a leader, and hold up the transactions of the others.
        let has_leader = |id| self.cluster.routes().leader(PartitionId(id)).is_some_and(|no| nodes.contains(&no));
        let mut partitions = 0..self.cluster.state().partitions.len() as u16;
        if !is_due || !partitions.all(has_leader) || self.cluster.serves().is_err() {
            return;
        }
        self.let_earlier_nodes_go_first().await;
        if !self.state.lock().follow_up.take_attempt(clock::boot_ns()) {
            return;
        }
        match self.coordinate(false).await {
            // Each node reports its own failure.
            Coordination::Prepared(barrier) => drop(self.write_cuts(barrier, false, false).await),
            Coordination::Needless => self.state.lock().follow_up.attempts = 0,
            Coordination::Saving | Coordination::Failed => self.state.lock().follow_up.request(clock::boot_ns()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND_NS: u64 = 1_000_000_000;

    #[test]
    fn pauses_double_until_a_checkpoint_is_coordinated() {
        let mut follow_up = FollowUp::default();
        let mut pause_after = |is_coordinated| {
            follow_up.note_end(is_coordinated, 0);
            (0..=100).find(|seconds| follow_up.take_attempt(seconds * SECOND_NS))
        };
        assert_eq!([(); 7].map(|()| pause_after(false)), [2, 4, 8, 16, 32, 60, 60].map(Some));
        assert_eq!([pause_after(true), pause_after(false)], [None, Some(2)]);
    }

    #[test]
    fn each_node_that_goes_needs_one_cut() {
        let mut follow_up = FollowUp::default();
        for (nodes, is_due) in [(&[1, 2][..], false), (&[1], true), (&[1], false), (&[2, 1], false), (&[1, 3], true)] {
            follow_up.note_connected(&Vec::from_iter(nodes.iter().copied().map(NodeNo)), 0);
            assert_eq!(follow_up.is_due(PAUSE_NS_MAX), is_due, "{nodes:?}");
            follow_up.note_cut();
        }
    }
}
