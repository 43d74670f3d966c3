//! The order in which items are evicted, over all partitions with a replica on a node, whether it leads them or not.

use crate::partition::PartitionGuard;
use larder_base::clock::{Tick, UnixMs, tick_of};
use larder_keyspace::{EvictionGroup, EvictionOrder, EvictionPolicy};
use parking_lot::Mutex;

/// An item's place in the order of eviction: the smallest goes first. Only ranks under the same policy are compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rank {
    /// The time of the last access.
    Access(Tick),
    Deadline(UnixMs),
}

impl Rank {
    pub(crate) fn of(policy: EvictionPolicy, last_access: Tick, deadline: Option<UnixMs>) -> Self {
        match policy {
            EvictionPolicy::VolatileTtl => Self::Deadline(deadline.unwrap_or(UnixMs::MAX)),
            _ => Self::Access(last_access),
        }
    }

    /// The rank that is later by `ms`.
    pub(super) fn after_ms(self, ms: u64) -> Self {
        match self {
            Self::Access(tick) => Self::Access(tick.saturating_add(tick_of(ms))),
            Self::Deadline(deadline) => Self::Deadline(deadline.saturating_add(ms)),
        }
    }
}

/// The rank of a partition's next victim in `lot`, whose policy is given; `None` if there is none.
pub(super) fn first_rank(state: &mut PartitionGuard<'_>, lot: EvictionGroup, policy: EvictionPolicy) -> Option<Rank> {
    let mut rank = None;
    state.keyspace.victims_of(lot, &mut |victim| {
        rank = Some(Rank::of(policy, victim.last_access, victim.deadline));
        false
    });
    rank
}

/// The last access of a partition's next victim, in databases without a policy of their own. `None` unless the policy
/// is LRU.
pub(crate) fn oldest_access(state: &mut PartitionGuard<'_>) -> Option<Tick> {
    let policy = state.keyspace.policies().common;
    if policy.order() != Some(EvictionOrder::Recency) {
        return None;
    }
    let mut last = None;
    state.keyspace.victims_of(EvictionGroup::Under(policy), &mut |victim| {
        last = Some(victim.last_access);
        false
    });
    last
}

/// How long an eviction in flight is taken into account when others are chosen, in nanoseconds. A group without a
/// quorum must not stop all evictions.
const IN_FLIGHT_COUNTS_NS: u64 = 200_000_000;

/// An entry of maintenance (evictions, expired items) that was proposed to a partition and is not finished.
#[derive(Debug, Default)]
pub(super) struct InFlight {
    /// Boot time at which it was proposed, and the rank of the item that will be first after it.
    since: Mutex<Option<(u64, Option<Rank>)>>,
}

impl InFlight {
    pub(crate) fn is_any(&self) -> bool {
        self.since.lock().is_some()
    }

    pub(crate) fn begin(&self, now_ns: u64, next: Option<Rank>) {
        *self.since.lock() = Some((now_ns, next));
    }

    pub(crate) fn end(&self) {
        *self.since.lock() = None;
    }

    /// The rank of the item that will be first once the entry is applied; `None` if that takes too long.
    pub(crate) fn next(&self, now_ns: u64) -> Option<Rank> {
        let (since, next) = (*self.since.lock())?;
        next.filter(|_| now_ns.saturating_sub(since) < IN_FLIGHT_COUNTS_NS)
    }
}

/// How long eviction waits for another leader to evict the same item. A rank that is not met for as long is forgotten.
const AWAITED_NS: u64 = 500_000_000;

/// The ranks in other leaders' partitions for which eviction has waited, each with the first and the last boot time.
///
/// A leader may know of a read that this node has missed, and wait for an item here in turn.
#[derive(Debug, Default)]
pub(super) struct AwaitedRanks(Mutex<Vec<(Rank, u64, u64)>>);

impl AwaitedRanks {
    /// Notes that nothing was evicted because of this rank.
    pub fn note(&self, rank: Rank, now_ns: u64) {
        let mut all = self.0.lock();
        all.retain(|(.., last_ns)| now_ns < last_ns + AWAITED_NS);
        match all.iter_mut().find(|(other, ..)| *other == rank) {
            Some((.., last_ns)) => *last_ns = now_ns,
            None => all.push((rank, now_ns, now_ns)),
        }
    }

    /// The rank, unless eviction has waited long enough for it.
    pub fn unless_overdue(&self, rank: Option<Rank>, now_ns: u64) -> Option<Rank> {
        let is_overdue = |(other, first_ns, last_ns): &&mut (Rank, u64, u64)| {
            Some(*other) == rank && *last_ns >= first_ns + AWAITED_NS && now_ns < last_ns + AWAITED_NS
        };
        let mut all = self.0.lock();
        let Some((.., last_ns)) = all.iter_mut().find(is_overdue) else { return rank };
        *last_ns = now_ns;
        None
    }
}

/// The eviction candidates of all partitions of a node.
#[derive(Debug, Default)]
pub(super) struct EvictionCandidates {
    /// Items that this node may evict: rank, index of the partition, and bytes that are freed.
    first: Vec<(Rank, usize, usize)>,
    /// The lowest rank in these partitions that was not examined.
    rest: Option<Rank>,
    /// The first rank in partitions that this node may not evict from, or not now.
    elsewhere: Option<Rank>,
}

/// The evictions assigned to one partition.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct EvictionBatch {
    /// Index of the partition.
    pub(crate) index: usize,
    /// Number of items.
    pub(crate) keys: usize,
    /// Rank of the last one.
    pub(crate) until: Rank,
}

impl EvictionCandidates {
    /// Adds an item that this node may evict and that frees `bytes`. Those of a partition are added in order.
    pub(crate) fn candidate(&mut self, index: usize, rank: Rank, bytes: usize) {
        self.first.push((rank, index, bytes));
    }

    /// Adds the rank of the first item after a partition's candidates.
    pub(crate) fn rest(&mut self, rank: Rank) {
        self.rest = Some(self.rest.map_or(rank, |rest| rest.min(rank)));
    }

    pub(crate) fn elsewhere(&mut self, rank: Option<Rank>) {
        self.elsewhere = [self.elsewhere, rank].into_iter().flatten().min();
    }

    pub(crate) fn first_elsewhere(&self) -> Option<Rank> {
        self.elsewhere
    }

    /// The rank behind which no item can be chosen, as far as is known.
    pub(crate) fn end(&self, slack_ms: u64) -> Option<Rank> {
        [self.elsewhere.map(|rank| rank.after_ms(slack_ms)), self.rest].into_iter().flatten().min()
    }

    /// Chooses what to evict to free `bytes`, in order over all partitions. Returns `None` if items elsewhere go first,
    /// and an empty list if there are no candidates.
    ///
    /// The order between items here and elsewhere is known only to within `slack_ms`. Of the items in that range no
    /// more than `portion` bytes are evicted, since all nodes free memory at the same time for the one that needs it.
    pub(crate) fn turns(mut self, bytes: usize, portion: usize, slack_ms: u64) -> Option<Vec<EvictionBatch>> {
        let end = self.end(slack_ms);
        self.first.sort_unstable();
        let (mut turns, mut freed): (Vec<EvictionBatch>, usize) = (Vec::new(), 0);
        for (rank, index, frees) in &self.first {
            let wanted = if self.elsewhere.is_some_and(|first| first <= *rank) { portion } else { bytes };
            if freed >= wanted || end.is_some_and(|end| end < *rank) {
                break;
            }
            freed += frees;
            match turns.iter_mut().find(|turn| turn.index == *index) {
                Some(turn) => (turn.keys, turn.until) = (turn.keys + 1, *rank),
                None => turns.push(EvictionBatch { index: *index, keys: 1, until: *rank }),
            }
        }
        (!turns.is_empty() || self.first.is_empty()).then_some(turns)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_item_that_its_leader_does_not_evict_holds_up_others_only_briefly() {
        let (awaited, [stuck, other]) = (AwaitedRanks::default(), [1, 2].map(Rank::Access));
        for now_ns in (0..=AWAITED_NS).step_by(AWAITED_NS as usize / 5) {
            assert_eq!(awaited.unless_overdue(Some(stuck), now_ns), Some(stuck));
            awaited.note(stuck, now_ns);
        }
        let ask = |rank, times: u64| awaited.unless_overdue(Some(rank), times * AWAITED_NS / 2);
        assert_eq!(
            [ask(stuck, 3), ask(other, 3), ask(stuck, 4), ask(stuck, 9)],
            [None, Some(other), None, Some(stuck)]
        );
    }

    fn survey() -> EvictionCandidates {
        let mut survey = EvictionCandidates::default();
        for (index, ms) in [(0, 500), (0, 520), (1, 400), (1, 510), (2, 450)] {
            survey.candidate(index, Rank::Access(tick_of(ms)), 10);
        }
        survey
    }

    fn turn(index: usize, keys: usize, until_ms: u64) -> EvictionBatch {
        EvictionBatch { index, keys, until: Rank::Access(tick_of(until_ms)) }
    }

    #[test]
    fn items_go_in_their_order_over_all_partitions() {
        assert_eq!(survey().turns(10, 10, 0), Some(vec![turn(1, 1, 400)]));
        assert_eq!(survey().turns(35, 35, 0), Some(vec![turn(1, 2, 510), turn(2, 1, 450), turn(0, 1, 500)]));
        assert_eq!(survey().turns(1000, 1000, 0), Some(vec![turn(1, 2, 510), turn(2, 1, 450), turn(0, 2, 520)]));
        // One of the partitions has items from here on that were not looked at.
        let mut partly = survey();
        partly.rest(Rank::Access(tick_of(505)));
        assert_eq!(partly.turns(1000, 1000, 0), Some(vec![turn(1, 1, 400), turn(2, 1, 450), turn(0, 1, 500)]));
        assert_eq!(EvictionCandidates::default().turns(10, 10, 0), Some(Vec::new()));
    }

    #[test]
    fn remote_victims_go_first_except_within_the_slack() {
        let mut surveyed = survey();
        surveyed.elsewhere(None);
        surveyed.elsewhere(Some(Rank::Access(tick_of(360))));
        surveyed.elsewhere(Some(Rank::Access(tick_of(600))));
        assert_eq!(surveyed.turns(1000, 1000, 100), Some(vec![turn(1, 1, 400), turn(2, 1, 450)]));
        let mut surveyed = survey();
        surveyed.elsewhere(Some(Rank::Access(tick_of(290))));
        assert_eq!(surveyed.turns(1000, 1000, 100), None);
        // Items that are certainly first are all evicted; of those that may come after the ones elsewhere, only this
        // node's part.
        for (elsewhere_ms, count) in [(400, 1), (460, 2), (600, 5)] {
            let mut surveyed = survey();
            surveyed.elsewhere(Some(Rank::Access(tick_of(elsewhere_ms))));
            let turns = surveyed.turns(1000, 10, 200).unwrap();
            assert_eq!(turns.iter().map(|turn| turn.keys).sum::<usize>(), count, "{elsewhere_ms}");
        }
    }

    #[test]
    fn a_stalled_eviction_is_ignored() {
        let flight = InFlight::default();
        assert!(!flight.is_any() && flight.next(0).is_none());
        flight.begin(1_000, Some(Rank::Deadline(7)));
        assert_eq!(flight.next(2_000), Some(Rank::Deadline(7)));
        assert_eq!(flight.next(1_000 + IN_FLIGHT_COUNTS_NS), None);
        assert!(flight.is_any());
        flight.end();
        assert!(!flight.is_any());
    }
}
