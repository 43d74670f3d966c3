//! Log compaction, which retains the entries that other replicas still need.
//!
//! A replica that is receiving a snapshot, or lags, would otherwise need another full snapshot. With heavy writes to a
//! large partition, that would never end. Entries are also retained for an unresponsive voter, since its node may
//! restart from its checkpoint.

use super::Group;
use larder_base::ids::{NodeNo, ReplicaId};
use openraft::AsyncRuntime;
use openraft::async_runtime::watch::WatchReceiver;
use std::sync::atomic::Ordering;

/// How long the log is retained for a snapshot's receiver after the reader was closed: until the leader knows the
/// receiver's match index.
const READER_GRACE_NS: u64 = 2_000_000_000;

/// The log index of the latest snapshot reader, and the boot time at which it was last seen open.
pub(super) type LastReader = Option<(u64, u64)>;

/// An unresponsive voter, and the last log index when that was noticed.
pub(super) type Absentee = Option<(ReplicaId, u64)>;

impl<RT: AsyncRuntime> Group<RT> {
    /// Compacts the log if it has outgrown its budget.
    pub(super) async fn compact_log(&self) {
        let bytes = self.log.bytes();
        let bytes_max = self.host.budget.log_bytes_max(self.partition.memory_bytes());
        if bytes <= bytes_max || self.is_kept_for_absentee(bytes - bytes_max) {
            return;
        }
        let (applied, reader_index) = {
            let partition = &self.partition;
            let (applied, reader_index) = partition.read_or_summary(
                |state| (state.applied, state.reader_index),
                |summary| (summary.applied, summary.reader_index),
            );
            (applied.map_or(0, |id| id.index), reader_index)
        };
        // A little at a time, so that the log can reuse the memory that this frees.
        let surplus = self.log.surplus(bytes_max / 8 * 7);
        // openraft puts a purge off while those entries are being sent to a follower.
        let (mut upto, mut is_backlog) = (applied, self.indexes().0 < self.purge_requested.load(Ordering::Relaxed));
        // Entries that other replicas still need are retained, with a separate budget.
        if bytes < self.host.budget.log_bytes_for_replicas_max(self.partition.memory_bytes()) {
            let (sent, matched) = (self.needed_by_receiver(reader_index), self.needed_by_followers());
            upto = sent.into_iter().chain(matched).fold(applied, u64::min);
            is_backlog |= sent.is_none() && upto < surplus.min(applied);
        }
        if is_backlog {
            self.partition.peer_memory.note_backlog(bytes_max, (self.host.env.boot_ns)());
        }
        let snapshot = self.raft.metrics().borrow_watched().snapshot.map_or(0, |id| id.index);
        if snapshot < upto {
            let _ = self.raft.trigger().snapshot().await;
        }
        let index = snapshot.min(upto).min(surplus);
        self.purge_requested.fetch_max(index, Ordering::Relaxed);
        let _ = self.raft.trigger().purge_log(index).await;
    }

    /// Whether the log is retained for an unresponsive voter, although it is `surplus` bytes over budget. Once it is
    /// compacted past that voter, retaining it is useless.
    fn is_kept_for_absentee(&self, surplus: usize) -> bool {
        if !self.host.checkpoints_at_stop.load(Ordering::Relaxed) && self.host.wal.get().is_none() {
            return false;
        }
        let mut members = self.progress().into_iter();
        let silent = members.find(|one| one.voter && one.replica != self.me && !self.acknowledged(one.replica));
        let (purged, last) = self.indexes();
        let mut absentee = self.absentee.lock();
        *absentee =
            silent.map(|one| absentee.filter(|(known, _)| *known == one.replica).unwrap_or((one.replica, last)));
        absentee.is_some_and(|(_, then)| purged <= then)
            && surplus < self.host.budget.log_bytes_for_absent_max(self.partition.memory_bytes())
    }

    /// Whether the log is likely to lack entries that the voter on this node has missed.
    pub(super) fn is_compacted_past(&self, node: NodeNo) -> bool {
        let absentee = *self.absentee.lock();
        absentee.is_some_and(|(replica, then)| {
            replica.node == node && self.indexes().0 > then && self.voters().0.contains(&replica)
        })
    }

    /// The indexes of the last purged entry and of the last entry.
    fn indexes(&self) -> (u64, u64) {
        let (purged, last) = self.log.ends();
        (purged.map_or(0, |id| id.index), last.map_or(0, |id| id.index))
    }

    /// The index after which the receiver of the snapshot given by `reader_index` needs the log.
    fn needed_by_receiver(&self, reader_index: Option<u64>) -> Option<u64> {
        let (now_ns, mut last) = ((self.host.env.boot_ns)(), self.last_reader.lock());
        *last = reader_index.map(|index| (index, now_ns)).or(*last).filter(|(_, at)| now_ns - at < READER_GRACE_NS);
        last.map(|(index, _)| index)
    }

    /// The index after which the followers that respond need the log.
    fn needed_by_followers(&self) -> Option<u64> {
        let ((purged, _), last) = (self.log.ends(), self.raft.data_metrics().borrow_watched().last_log);
        let (purged, last) = (purged.map_or(0, |id| id.index), last.map_or(0, |id| id.index));
        let followers = self.progress().into_iter().filter(|one| self.acknowledged(one.replica));
        // A follower that needs purged entries gets a snapshot anyway.
        followers.map(|one| last.saturating_sub(one.behind)).filter(|index| *index >= purged).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::Role;
    use crate::partition::entry::{LeaderId, LogId};
    use crate::partition::testing::partition;
    use crate::raft::tests::{Wire, apply, change_voters, replica, start, until};
    use crate::raft::{RejoinQuery, Start};
    use larder_base::map_epoch::PartitionMapEpoch;
    use larder_keyspace::KeyspaceShape;
    use std::collections::BTreeSet;
    use std::sync::Arc;

    #[tokio::test]
    async fn the_log_is_kept_for_a_node_that_restarts_while_that_is_worth_it() {
        let wire = Arc::new(Wire::default());
        let leader = start(&wire, replica(1, 1), partition(Role::Solo), Start::Alone).await;
        leader.host.checkpoints_at_stop.store(true, Ordering::Relaxed);
        until(|| leader.leads().then_some(())).await;
        let others = [2, 3].map(|node| start(&wire, replica(node, 1), partition(Role::Absent), Start::Empty));
        let others = futures::future::join_all(others).await;
        change_voters(&leader, &BTreeSet::from([1, 2, 3].map(|node| replica(node, 1)))).await;
        let value = "v".repeat(100_000);
        let write = async |count| {
            for number in 0..count {
                apply(&leader, &["set", &format!("key{number}"), &value]).await;
                leader.run_housekeeping().await;
            }
        };
        // The log of 16 MB of items has 2 MB, and 4 more for an absent voter.
        write(160).await;
        let absent = others[1].partition();
        until(|| (absent.last_applied() == leader.partition.last_applied()).then_some(())).await;
        others[1].stop().await;
        let last = absent.last_applied().unwrap();
        until(|| (!leader.acknowledged(replica(3, 1))).then_some(())).await;
        let question = RejoinQuery {
            partition: absent.id(),
            generation: 1,
            from: replica(3, 2),
            others: &[replica(1, 1), replica(2, 1)],
        };
        let ask = async |saved| question.is_possible(&leader.host, saved).await;

        write(30).await;
        assert_eq!((ask(None).await, ask(Some((last, KeyspaceShape::FIRST))).await), (Some(true), Some(true)));
        let replaced = LogId { leader_id: LeaderId { term: last.leader_id.term, node_id: 0 }, ..last };
        let (unknown, merged) = (
            LogId { index: u64::MAX, ..last },
            KeyspaceShape { map_epoch: PartitionMapEpoch(1), ..KeyspaceShape::FIRST },
        );
        for saved in [(replaced, KeyspaceShape::FIRST), (unknown, KeyspaceShape::FIRST), (last, merged)] {
            assert_eq!(ask(Some(saved)).await, Some(false), "{saved:?}");
        }

        write(30).await;
        while leader.log.bytes() > 3_000_000 {
            write(1).await;
        }
        assert_eq!((ask(None).await, ask(Some((last, KeyspaceShape::FIRST))).await), (Some(false), Some(false)));
        futures::future::join_all([&leader, &others[0]].map(|group| group.stop())).await;
    }

    #[tokio::test]
    async fn a_replica_that_lags_finds_the_log() {
        let wire = Arc::new(Wire::default());
        let leader = start(&wire, replica(1, 1), partition(Role::Solo), Start::Alone).await;
        until(|| leader.leads().then_some(())).await;
        let others = [2, 3].map(|node| start(&wire, replica(node, 1), partition(Role::Absent), Start::Empty));
        let others = futures::future::join_all(others).await;
        change_voters(&leader, &BTreeSet::from([1, 2, 3].map(|node| replica(node, 1)))).await;
        let laggard = others[1].replica();
        *wire.narrow.lock() = Some(laggard.node);
        let value = "v".repeat(100_000);
        let matched = || {
            let last = leader.raft.data_metrics().borrow_watched().last_log.map_or(0, |id| id.index);
            let behind = leader.progress().iter().find(|one| one.replica == laggard).map_or(0, |one| one.behind);
            last.saturating_sub(behind)
        };
        let (mut most_behind, mut most_bytes) = (0, 0);
        // Many times what the log of so small a partition may have.
        for number in 0..100 {
            let needed = matched();
            apply(&leader, &["set", &format!("key{}", number % 3), &value]).await;
            leader.run_housekeeping().await;
            let purged = leader.log.ends().0.map_or(0, |id| id.index);
            assert!(purged <= matched().max(needed), "entry {purged} is gone, and the replica has {needed}");
            most_behind = most_behind.max(leader.progress().iter().map(|one| one.behind).max().unwrap_or(0));
            most_bytes = most_bytes.max(leader.log.bytes());
        }
        assert!(most_behind > 10 && most_bytes > 1_000_000, "the replica was not slow: {most_behind}, {most_bytes}");
        // No replica needs it any more.
        *wire.narrow.lock() = None;
        until(|| leader.progress().iter().all(|one| one.behind == 0).then_some(())).await;
        while leader.log.bytes() > 512 * 1024 {
            apply(&leader, &["set", "key", "v"]).await;
            leader.run_housekeeping().await;
        }
        leader.stop().await;
        futures::future::join_all(others.iter().map(|other| other.stop())).await;
    }
}
