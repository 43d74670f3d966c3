//! A leader's record of the read leases that it has granted, and so of the followers that a commit needs. Nothing here
//! reads a clock or sends a message.
//!
//! An acknowledgement reaches openraft only once every holder has acknowledged the same entry, or its lease has ended.
//! So no entry is committed earlier, and no write is acknowledged, applied or announced.

use crate::partition::entry::LeaderId;
use larder_base::ids::ReplicaId;
use std::collections::{BTreeMap, BTreeSet};

/// A follower that lacks an entry for this long after another has acknowledged it gets no lease and no renewal.
const LAG_NS_MAX: u64 = 50_000_000;
/// A holder is suspended after one acknowledgement that is this late, or so many slow ones in a row.
const STALL_NS: u64 = 100_000_000;
const SLOW_ACKS_MAX: u32 = 16;
/// How long a follower gets no lease after it has held up writes.
const SUSPENSION_NS: u64 = 10_000_000_000;
/// For this long after a request for a lease or the read index, or after WAIT, a follower is not spare.
const WANTED_NS: u64 = 1_000_000_000;

#[derive(Debug, Default)]
struct Follower {
    wanted_until_ns: u64,
    /// Whether its next entries are held back, so that their acknowledgement is late through no fault of its own.
    is_spare: bool,
    /// The last entry that it has acknowledged to this leader.
    acked: u64,
    /// An entry that it lacks, and since when another follower has it.
    lacks: Option<(u64, u64)>,
    slow_acks: u32,
    answered_ns: u64,
    /// The end of its lease, and the leader's last index when that began.
    until_ns: u64,
    since_index: u64,
    /// Identifies the start of the replica that has asked last. An earlier start may still have messages in flight.
    session: u64,
    /// Whether only that session has held this lease.
    may_release: bool,
    released_session: Option<u64>,
    /// Until when it may hold a lease of an earlier leader.
    inherited_until_ns: u64,
    suspended_until_ns: u64,
}

/// The followers of one leadership. Times are boot times.
#[derive(Debug, Default)]
pub(super) struct LeaseHolders {
    pub leader: Option<LeaderId>,
    followers: BTreeMap<ReplicaId, Follower>,
    /// The highest index that any follower has acknowledged.
    newest: u64,
    /// The voters, none during a change, and when they were looked up.
    pub voters: (BTreeSet<ReplicaId>, u64),
    /// The voters on slow nodes, on whose acknowledgements no commit should depend.
    pub slow: BTreeSet<ReplicaId>,
}

impl LeaseHolders {
    /// The record of a new leader. The `suspects` may hold leases of its predecessors until `until_ns`.
    pub fn new(leader: LeaderId, suspects: impl IntoIterator<Item = ReplicaId>, until_ns: u64) -> Self {
        let inherit = |id| (id, Follower { inherited_until_ns: until_ns, ..Follower::default() });
        Self { leader: Some(leader), followers: suspects.into_iter().map(inherit).collect(), ..Self::default() }
    }

    /// Records a follower's answer, before which it has given up any earlier leader's lease. `acked` is 0 if it has
    /// rejected the entries. It is slow if it comes more than `slow_ns` after another follower's.
    pub fn record_answer(&mut self, from: ReplicaId, acked: u64, slow_ns: u64, now_ns: u64) {
        self.newest = self.newest.max(acked);
        let follower = self.followers.entry(from).or_default();
        follower.inherited_until_ns = 0;
        if acked > follower.acked {
            follower.acked = acked;
            let lag_ns = follower
                .lacks
                .filter(|_| !follower.is_spare)
                .map_or(0, |(_, since_ns)| now_ns.saturating_sub(since_ns));
            follower.lacks.take_if(|(index, _)| *index <= acked);
            follower.slow_acks = if lag_ns > slow_ns { follower.slow_acks.saturating_add(1) } else { 0 };
            if (follower.slow_acks >= SLOW_ACKS_MAX || lag_ns > STALL_NS) && now_ns < follower.until_ns {
                follower.suspended_until_ns = now_ns + SUSPENSION_NS;
            }
            follower.answered_ns = now_ns;
        }
        for follower in self.followers.values_mut().filter(|follower| follower.acked < self.newest) {
            follower.lacks.get_or_insert((self.newest, now_ns));
        }
    }

    /// Decides whether the entries up to `index` are committed without this voter: enough others have them, or must get
    /// them anyway for their read leases.
    pub fn judge_spare(&mut self, id: ReplicaId, index: u64, now_ns: u64) -> bool {
        let voters = &self.voters.0;
        let counts = |other: &ReplicaId| *other != id && voters.contains(other) && !self.slow.contains(other);
        let others = self.followers.iter().filter(|(other, _)| counts(other));
        let enough = others.filter(|(_, other)| other.acked >= index || now_ns < other.until_ns).count();
        let is_spare = enough >= voters.len() / 2 && voters.contains(&id);
        self.followers.get_mut(&id).is_some_and(|one| {
            one.is_spare = is_spare && now_ns >= one.wanted_until_ns;
            one.is_spare
        })
    }

    /// Notes that a follower serves reads.
    pub fn want(&mut self, id: ReplicaId, now_ns: u64) {
        self.followers.get_mut(&id).into_iter().for_each(|one| one.wanted_until_ns = now_ns + WANTED_NS);
    }

    /// Notes that a client waits for all followers.
    pub fn want_all(&mut self, now_ns: u64) {
        self.followers.values_mut().for_each(|one| one.wanted_until_ns = now_ns + WANTED_NS);
    }

    /// A holder that keeps an entry from being committed, and the end of its lease.
    pub fn blocker(&self, index: u64, now_ns: u64) -> Option<(ReplicaId, u64)> {
        let end = |one: &Follower| one.inherited_until_ns.max(if one.acked < index { one.until_ns } else { 0 });
        self.followers.iter().map(|(id, one)| (*id, end(one))).find(|(_, until_ns)| now_ns < *until_ns)
    }

    /// Suspends a follower whose lease had to be waited out. Returns whether that is news.
    pub fn suspend(&mut self, id: ReplicaId, now_ns: u64) -> bool {
        let is_overdue = |one: &&mut Follower| {
            (1..=now_ns).contains(&one.until_ns)
                && one.lacks.is_some_and(|(_, since_ns)| now_ns > since_ns + LAG_NS_MAX)
        };
        let follower = self.followers.get_mut(&id).filter(is_overdue);
        follower.is_some_and(|one| std::mem::replace(&mut one.suspended_until_ns, now_ns + SUSPENSION_NS) <= now_ns)
    }

    /// Grants or renews a lease if the follower keeps up. Returns the entry that it has to apply before it reads.
    pub fn grant(&mut self, to: ReplicaId, session: u64, last_index: u64, now_ns: u64, until_ns: u64) -> Option<u64> {
        let follower = self.followers.get_mut(&to)?;
        let lags = follower.lacks.is_some_and(|(_, since_ns)| now_ns > since_ns + LAG_NS_MAX);
        if lags || follower.acked == 0 || now_ns < follower.suspended_until_ns {
            return None;
        }
        let is_new = follower.until_ns <= now_ns;
        // One that is catching up, or always slow, has to show first that it keeps up, unless the writes have ended.
        let is_slow =
            follower.slow_acks > 0 && (follower.lacks.is_some() || now_ns < follower.answered_ns + 10 * STALL_NS);
        if is_new && is_slow || follower.released_session == Some(session) {
            return None;
        }
        if is_new || follower.session != session {
            (follower.since_index, follower.session, follower.may_release) = (last_index, session, is_new);
        }
        follower.until_ns = follower.until_ns.max(until_ns);
        let since_index = follower.since_index;
        debug_assert!(
            until_ns <= now_ns || follower.acked >= last_index || self.blocker(last_index, now_ns).is_some(),
            "an entry can be committed that the holder of a read lease lacks"
        );
        Some(since_index)
    }

    /// Ends the lease of a replica that has stopped.
    pub fn release(&mut self, from: ReplicaId, session: u64) {
        let Some(follower) = self.followers.get_mut(&from) else { return };
        follower.released_session = Some(session);
        if follower.may_release && follower.session == session {
            follower.until_ns = 0;
        }
    }

    /// The followers that may hold a lease.
    pub fn holders(&self, now_ns: u64) -> Vec<ReplicaId> {
        let holds = |one: &Follower| now_ns < one.until_ns.max(one.inherited_until_ns);
        self.followers.iter().filter(|(_, one)| holds(one)).map(|(id, _)| *id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::tests::replica;

    const MS: u64 = 1_000_000;
    const LEADER: LeaderId = LeaderId { term: 1, node_id: 1 };

    /// Two followers at entry 5, of which the first holds a lease until 400 ms.
    fn one_holder() -> (LeaseHolders, ReplicaId, ReplicaId) {
        let (mut all, holder, other) = (LeaseHolders::new(LEADER, [], 0), replica(2, 1), replica(3, 1));
        [holder, other].into_iter().for_each(|id| all.record_answer(id, 5, MS, 0));
        assert_eq!(all.grant(holder, 1, 5, 0, 400 * MS), Some(5));
        (all, holder, other)
    }

    #[test]
    fn a_silent_holder_stalls_writes_once() {
        let (mut all, holder, other) = one_holder();
        all.record_answer(other, 6, MS, MS);
        assert_eq!((all.blocker(5, MS), all.blocker(6, MS)), (None, Some((holder, 400 * MS))));
        assert_eq!(all.grant(holder, 1, 6, 100 * MS, 500 * MS), None);
        assert_eq!(all.blocker(6, 400 * MS), None);
        assert!(all.suspend(holder, 400 * MS));
        all.record_answer(holder, 6, MS, 500 * MS);
        assert_eq!(all.grant(holder, 1, 6, 600 * MS, 900 * MS), None);
        assert_eq!(all.grant(holder, 1, 6, 2 * SUSPENSION_NS, 3 * SUSPENSION_NS), Some(6));
    }

    #[test]
    fn a_holder_that_delays_every_write_gets_no_renewal() {
        let (mut all, holder, other) = one_holder();
        for step in 1..=u64::from(SLOW_ACKS_MAX) {
            assert_eq!(all.grant(holder, 1, 4 + step, step * 10 * MS, 400 * MS), Some(5));
            all.record_answer(other, 5 + step, MS, step * 10 * MS);
            all.record_answer(holder, 5 + step, MS, (step * 10 + 2) * MS);
        }
        assert_eq!(all.grant(holder, 1, 99, 200 * MS, 500 * MS), None);
    }

    #[test]
    fn a_late_release_does_not_end_the_lease_of_a_restarted_replica() {
        let (mut all, holder, _) = one_holder();
        assert_eq!(all.grant(holder, 2, 9, MS, 400 * MS), Some(9));
        all.grant(holder, 1, 9, MS, 400 * MS);
        all.release(holder, 1);
        assert_eq!(all.holders(MS), [holder]);
        let (mut all, holder, _) = one_holder();
        all.release(holder, 1);
        assert_eq!((all.grant(holder, 1, 9, MS, 400 * MS), all.holders(MS)), (None, vec![]));
    }

    #[test]
    fn a_follower_that_is_catching_up_gets_no_lease() {
        let (mut all, holder, other) = one_holder();
        all.record_answer(holder, 6, MS, MS);
        all.record_answer(holder, 9000, MS, 900 * MS);
        all.record_answer(other, 200, MS, 900 * MS);
        assert_eq!(all.grant(other, 1, 9000, 901 * MS, 1300 * MS), None);
    }

    #[test]
    fn a_new_leader_waits_for_any_answer_of_a_suspect() {
        let mut all = LeaseHolders::new(LEADER, [replica(2, 1)], 500 * MS);
        assert!(all.blocker(1, MS).is_some() && all.blocker(1, 500 * MS).is_none());
        all.record_answer(replica(2, 1), 0, MS, MS);
        assert_eq!(all.blocker(1, MS), None);
    }

    #[test]
    fn a_follower_is_spare_if_the_commit_does_not_need_it() {
        let [leader, first, second, learner] = [1, 2, 3, 4].map(|node| ReplicaId::unpack(node << 32 | node));
        let mut holders = LeaseHolders { voters: ([leader, first, second].into(), 0), ..LeaseHolders::default() };
        let answer = |holders: &mut LeaseHolders, from, index, now_ns| {
            holders.record_answer(from, index, u64::MAX, now_ns);
            holders.judge_spare(from, index, now_ns)
        };
        assert_eq!([learner, first, second].map(|from| answer(&mut holders, from, 1, 1)), [false, false, true]);
        assert_eq!([second, first, learner].map(|from| answer(&mut holders, from, 2, 1)), [false, true, false]);
        holders.want(first, 1);
        holders.grant(first, 1, 2, 1, 100).unwrap();
        assert_eq!([second, first].map(|from| answer(&mut holders, from, 3, 2)), [true, false]);
        holders.want_all(10);
        assert_eq!([9, 10].map(|later_ns| holders.judge_spare(second, 3, WANTED_NS + later_ns)), [false, true]);
        holders.slow.insert(first);
        assert!(!holders.judge_spare(second, 3, 2 * WANTED_NS), "the other follower is slow");
    }
}
