//! Log compaction, which retains the entries that other replicas still need.
//!
//! A replica that is receiving a snapshot, or lags, would otherwise need another full snapshot. With heavy writes to a
//! large partition, that would never end. Entries are also retained for a voter that does not answer, so that a short
//! absence costs no snapshot. Followers retain what their leader does, since each may be the next one. All that is
//! working memory: beyond its allowance the log is compacted, and the replica gets a snapshot.

use super::{Group, ReplicaProgress};
use larder_base::planted::{Bug, planted};
use openraft::AsyncRuntime;
use openraft::async_runtime::watch::WatchReceiver;
use std::sync::atomic::Ordering::Relaxed;

/// How long the log is retained for a snapshot's receiver after the reader was closed: until the leader knows the
/// receiver's match index.
const READER_GRACE_NS: u64 = 2_000_000_000;
/// How long the log for replicas that are catching up may exceed its allowance. One entry may be larger than that.
const EXCESS_GRACE_NS: u64 = 1_000_000_000;
/// Writers are not throttled below this many bytes a second for a follower that lags, so that one which makes no
/// progress is soon given up.
const LAGGARD_RATE_MIN: usize = 2 * 1024 * 1024;

#[derive(Default)]
pub(super) struct Retention {
    /// The entries up to this index are purged, or will be.
    released: u64,
    /// The index up to which the last pass has asked openraft to purge.
    purge_requested: u64,
    /// The index up to which a purge is overdue while the logs exceed their allowance.
    purge_forced: u64,
    /// The current term, and what was released when it began. A leader retains the rest for the voters whose logs it
    /// does not know.
    term_start: (u64, u64),
    /// The log index of the latest snapshot for another replica, and the boot time at which it was last seen open.
    last_reader: Option<(u64, u64)>,
    /// The boot time since which the log for replicas that are catching up has exceeded its allowance.
    excess_since_ns: Option<u64>,
}

/// The indexes after which other replicas need the log.
struct Needs {
    receiver: Option<u64>,
    followers: Vec<u64>,
    absent: Option<u64>,
    /// Whether the receiver is on a slow node, for which writers are not throttled.
    is_receiver_slow: bool,
}

impl<RT: AsyncRuntime> Group<RT> {
    /// Compacts the log if it has outgrown its budget.
    pub(super) async fn compact_log(&self) {
        let (footprint, bytes_max) =
            (&self.partition.footprint, self.host.budget.log_bytes_max(self.partition.memory_bytes()));
        footprint.set_log_bytes_max(bytes_max);
        if self.log.bytes() <= bytes_max {
            footprint.catch_up_bytes.store(0, Relaxed);
            footprint.absent_bytes.store(0, Relaxed);
            self.retention.lock().excess_since_ns = None;
            return self.host.throttle.limit_for_laggard(self.partition.id(), None);
        }
        let (applied, reader_index) = self.partition.read_or_summary(
            |state| (state.applied, state.reader_index),
            |summary| (summary.applied, summary.reader_index),
        );
        let released = {
            let mut retention = self.retention.lock();
            let needs = self.needs(&mut retention, reader_index);
            let upto = self.retain(&mut retention, &needs, bytes_max).min(applied.map_or(0, |id| id.index));
            if self.resync.is_waiting() {
                let unapplied_bytes = self.log.excess_after(applied.map_or(0, |id| id.index), bytes_max);
                footprint.catch_up_bytes.fetch_max(unapplied_bytes, Relaxed);
            }
            if self.leads() {
                self.needed_after.store(upto, Relaxed);
            }
            // A little at a time, so that the log can reuse the memory that this frees.
            retention.released = retention.released.max(self.log.surplus(bytes_max / 8 * 7, upto));
            retention.released
        };
        let snapshot = self.raft.metrics().borrow_watched().snapshot.map_or(0, |id| id.index);
        if snapshot < released {
            let _ = self.raft.trigger().snapshot().await;
        }
        let (purged, wanted) = (self.purged_index(), snapshot.min(released));
        if purged < wanted {
            let _ = self.raft.trigger().purge_log(wanted).await;
        }
        // openraft puts a purge off while those entries are being sent to a follower, which includes its backoff.
        let is_overdue = purged < std::mem::replace(&mut self.retention.lock().purge_requested, wanted);
        if is_overdue && self.leads() {
            if self.host.budget.are_logs_excessive(&self.partition) {
                self.retention.lock().purge_forced = wanted;
            }
            let _ = self.raft.trigger().reset_backoff([]).await;
        }
    }

    /// Whether the stream to a follower that has this entry must end. openraft purges nothing while one follower
    /// trails the purge, so a follower that is steadily too slow would let the log grow without bound.
    pub(in crate::raft) fn holds_up_purge(&self, acknowledged: u64) -> bool {
        acknowledged < self.retention.lock().purge_forced
    }

    fn needs(&self, retention: &mut Retention, reader_index: Option<u64>) -> Needs {
        let (now_ns, term) = ((self.host.env.boot_ns)(), self.term());
        retention.released = retention.released.max(self.purged_index());
        if retention.term_start.0 != term {
            retention.term_start = (term, retention.released);
        }
        let reader = reader_index.filter(|index| *index != u64::MAX).map(|index| (index, now_ns));
        let others = Vec::from_iter(self.progress().into_iter().filter(|one| one.replica != self.me));
        let is_installing = |(index, at_ns): &(u64, u64)| {
            now_ns - at_ns < READER_GRACE_NS && others.iter().any(|one| one.matched < Some(*index))
        };
        retention.last_reader = reader.or(retention.last_reader.filter(is_installing));
        let is_slow = |one: &ReplicaProgress| self.host.avoided.is_slow(one.replica.node);
        let is_receiver_slow = retention
            .last_reader
            .is_some_and(|(index, _)| others.iter().any(|one| one.matched < Some(index) && is_slow(one)));
        let (mut followers, mut absent) = (Vec::new(), Vec::new());
        for one in others {
            match one.matched {
                // Writers wait for a slow follower no more than for an absent one.
                Some(index) if self.acknowledged(one.replica) && !is_slow(&one) => followers.push(index),
                matched if one.voter => absent.push(matched.unwrap_or(retention.term_start.1)),
                _ => {}
            }
        }
        absent.extend((!self.leads()).then(|| self.needed_after.load(Relaxed)));
        absent.retain(|_| !planted(Bug::AbsentLogIsDropped));
        // A replica that needs released entries gets a snapshot anyway.
        let is_kept = |index: &u64| *index >= retention.released;
        Needs {
            receiver: retention.last_reader.map(|(index, _)| index).filter(is_kept),
            followers: followers.into_iter().filter(is_kept).collect(),
            absent: absent.into_iter().filter(is_kept).min(),
            is_receiver_slow,
        }
    }

    /// Claims working memory for the needs that fit into it, and returns the index after which the log is retained.
    fn retain(&self, retention: &mut Retention, needs: &Needs, bytes_max: usize) -> u64 {
        let (budget, footprint, now_ns) = (&self.host.budget, &self.partition.footprint, (self.host.env.boot_ns)());
        let claim = |index: Option<u64>| index.map_or(0, |index| self.log.excess_after(index, bytes_max));
        let allowance = budget.catch_up_bytes_max(&self.partition);
        let indexes = || needs.receiver.iter().chain(&needs.followers).copied();
        let mut catching_up = indexes().min();
        let mut bytes = claim(catching_up);
        retention.excess_since_ns = (bytes > allowance).then(|| retention.excess_since_ns.unwrap_or(now_ns));
        let is_over = |since_ns: &mut u64| now_ns - *since_ns > EXCESS_GRACE_NS || needs.is_receiver_slow;
        if retention.excess_since_ns.take_if(is_over).is_some() {
            catching_up = indexes().filter(|index| claim(Some(*index)) <= allowance).min();
            bytes = claim(catching_up);
        }
        footprint.catch_up_bytes.store(bytes, Relaxed);
        // The sender of a snapshot throttles writers by itself.
        let slowest = needs.followers.iter().copied().min();
        let lags = budget.limit_bytes() != 0 && bytes > allowance / 2 && claim(slowest) > allowance / 2;
        let rate = (lags || bytes > allowance).then(|| (2 * allowance.saturating_sub(bytes)).max(LAGGARD_RATE_MIN));
        self.host.throttle.limit_for_laggard(self.partition.id(), rate);

        let more = claim(needs.absent).saturating_sub(bytes);
        let absent = needs.absent.filter(|_| more == 0 || more <= budget.absent_bytes_max(&self.partition));
        footprint.absent_bytes.store(absent.map_or(0, |_| more), Relaxed);
        catching_up.into_iter().chain(absent).min().unwrap_or(u64::MAX)
    }

    /// Whether the entries that wait for the end of a resync have used up their allowance.
    pub(super) fn is_log_full(&self) -> bool {
        let bytes = self.partition.footprint.catch_up_bytes.load(Relaxed);
        bytes > 0 && self.resync.is_waiting() && bytes > self.host.budget.catch_up_bytes_max(&self.partition)
    }

    fn purged_index(&self) -> u64 {
        self.log.ends().0.map_or(0, |id| id.index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::Role;
    use crate::partition::testing::partition;
    use crate::raft::Start;
    use crate::raft::tests::{TokioGroup, Wire, apply, change_voters, replica, start, until};
    use std::collections::BTreeSet;
    use std::sync::Arc;

    async fn three_voters(wire: &Arc<Wire>) -> (Arc<TokioGroup>, Vec<Arc<TokioGroup>>) {
        let leader = start(wire, replica(1, 1), partition(Role::Solo), Start::Alone).await;
        until(|| leader.leads().then_some(())).await;
        let others = [2, 3].map(|node| start(wire, replica(node, 1), partition(Role::Absent), Start::Empty));
        let others = futures::future::join_all(others).await;
        change_voters(&leader, &BTreeSet::from([1, 2, 3].map(|node| replica(node, 1)))).await;
        (leader, others)
    }

    #[tokio::test]
    async fn the_log_is_kept_for_a_node_that_restarts_while_that_is_worth_it() {
        let wire = Arc::new(Wire::default());
        let (leader, others) = three_voters(&wire).await;
        let value = "v".repeat(100_000);
        let write = async |count| {
            for number in 0..count {
                apply(&leader, &["set", &format!("key{number}"), &value]).await;
                leader.run_housekeeping().await;
            }
        };
        // Without a limit, the log of 16 MB of items has 2 MB, and 4 more for an absent voter.
        leader.host.budget.set_limit_bytes(0);
        write(160).await;
        let absent = others[1].partition();
        until(|| (absent.last_applied() == leader.partition.last_applied()).then_some(())).await;
        others[1].stop().await;
        let last = absent.last_applied().unwrap();
        until(|| (!leader.acknowledged(replica(3, 1))).then_some(())).await;

        write(30).await;
        assert!(leader.purged_index() <= last.index);

        write(35).await;
        while leader.log.bytes() > 3_000_000 {
            write(1).await;
        }
        assert!(leader.purged_index() > last.index);
        futures::future::join_all([&leader, &others[0]].map(|group| group.stop())).await;
    }

    #[tokio::test]
    async fn a_replica_that_lags_finds_the_log() {
        let wire = Arc::new(Wire::default());
        let (leader, others) = three_voters(&wire).await;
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

    #[tokio::test]
    async fn a_replica_that_stays_behind_does_not_pin_the_log() {
        let wire = Arc::new(Wire::default());
        let (leader, others) = three_voters(&wire).await;
        let (laggard, limit) = (others[1].replica().node, 8 << 20);
        leader.host.budget.set_limit_bytes(limit);
        leader.host.avoided.set(BTreeSet::from([laggard]), BTreeSet::new());
        *wire.narrow.lock() = Some(laggard);
        let value = "v".repeat(100_000);
        let mut positions = BTreeSet::new();
        for number in 0.. {
            apply(&leader, &["set", &format!("key{}", number % 3), &value]).await;
            leader.run_housekeeping().await;
            let matched = leader.progress().iter().find(|it| it.replica.node == laggard).and_then(|it| it.matched);
            if matched.is_some_and(|index| index < leader.purged_index()) {
                break;
            }
            if leader.log.bytes() > 3 * limit {
                positions.extend(leader.progress().iter().filter(|it| it.replica.node == laggard).map(|it| it.matched));
            }
            assert!(positions.len() < 4, "it still gets entries, from a log of {} bytes", leader.log.bytes());
            assert!(number < 20_000, "the replica was not slow");
        }
        *wire.narrow.lock() = None;
        until(|| (others[1].partition().last_applied() == leader.partition.last_applied()).then_some(())).await;
        futures::future::join_all([&leader].into_iter().chain(&others).map(|group| group.stop())).await;
    }

    #[tokio::test]
    async fn a_follower_is_not_given_up_along_with_a_slow_receiver() {
        let wire = Arc::new(Wire::default());
        let (leader, others) = three_voters(&wire).await;
        let (value, bytes_max) = ("v".repeat(100_000), 512 << 10);
        for _ in 0..300 {
            apply(&leader, &["set", "key", &value]).await;
        }
        leader.host.budget.set_limit_bytes(4 << 20);
        let last = leader.partition.last_applied().unwrap().index;
        let followers = vec![last - 6, last - 290];
        let needs = Needs { receiver: Some(last - 299), followers, absent: None, is_receiver_slow: true };
        assert_eq!(leader.retain(&mut Retention::default(), &needs, bytes_max), last - 6);
        futures::future::join_all([&leader].into_iter().chain(&others).map(|group| group.stop())).await;
    }
}
