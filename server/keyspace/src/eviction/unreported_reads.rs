//! The reads that a leader has yet to report to its followers, which see only writes and their own reads.
//!
//! Reports go in rounds, and each carries the item's access time as of then. A busy leader holds young items back for
//! some seconds, so that one report stands for all their reads meanwhile. It releases them before eviction nears the
//! times that the followers know, since nodes evict in one order by those (decision 0015).

use super::access_log::SECOND;
use super::deferred_reads::BUSY_HITS_PER_SECOND;
use larder_base::clock::Tick;
use rustc_hash::FxHashSet;

/// The most reads that wait for the next round. Further ones are never reported.
const WAITING_MAX: usize = 1 << 15;
/// The most items that are held back: what fits into a table of 16,384 buckets.
const HELD_MAX: usize = 14_336;
const HOLD_TIME_MAX: Tick = 10 * SECOND;
/// A keyspace holds back no more than it can report in time at this rate, which is half of a partition's limit.
const REPORTS_PER_SECOND: u64 = 5000;
/// The released items that join a short round. More would delay the reports of old items.
const RELEASED_PER_ROUND: usize = 1024;

/// Items are named by the hashes of their keys.
#[derive(Default)]
pub(super) struct UnreportedReads {
    /// A read is noted if the item's previous use was before this tick. Otherwise that use was a recent write, or a
    /// read whose report is still to come.
    since: Tick,
    /// The items of the next round, in the order of their first reads.
    waiting: Vec<u64>,
    /// The rest of this round, the next item last.
    round: Vec<u64>,
    hold: Option<Hold>,
    released: Vec<u64>,
    /// The hits since `window_start`.
    hits: u64,
    window_start: Tick,
    is_busy: bool,
}

struct Hold {
    begun: Tick,
    /// An item is held back if its previous use was at or after this tick.
    young_since: Tick,
    items: FxHashSet<u64>,
    items_max: usize,
}

impl UnreportedReads {
    /// For followers that know all uses up to `newest`.
    pub fn after(newest: Tick) -> Self {
        Self { since: newest + 1, ..Self::default() }
    }

    #[inline]
    pub fn bytes(&self) -> usize {
        let held = self.hold.as_ref().map_or(0, |hold| hold.items.capacity());
        (self.waiting.capacity() + self.round.capacity() + self.released.capacity()) * size_of::<u64>() + held * 10
    }

    /// Notes a read of an item whose previous use was at `before`.
    #[inline]
    pub fn note(&mut self, hash: u64, before: Tick) {
        self.hits += 1;
        if before < self.since {
            self.add(hash, before);
        }
    }

    fn add(&mut self, hash: u64, before: Tick) {
        match self.hold.as_mut().filter(|hold| before >= hold.young_since) {
            Some(hold) if hold.items.len() < hold.items_max => _ = hold.items.insert(hash),
            _ if self.waiting.len() >= WAITING_MAX => {}
            Some(hold) if hold.items.contains(&hash) => {}
            _ => self.waiting.push(hash),
        }
    }

    /// See [`Keyspace::pace_read_reports`](crate::Keyspace::pace_read_reports). The keyspace has `sharers` of these.
    pub fn pace(&mut self, now: Tick, cold_before: Tick, sharers: usize) {
        let elapsed = now.abs_diff(self.window_start);
        if elapsed >= SECOND {
            let hits_per_second = std::mem::take(&mut self.hits).saturating_mul(SECOND) / elapsed;
            (self.window_start, self.is_busy) = (now, hits_per_second >= BUSY_HITS_PER_SECOND);
        }
        // How long an unused item takes to come near eviction. A quarter of that is left to report what is released.
        let residency = now.saturating_sub(cold_before);
        let may_hold = self.is_busy && residency >= HOLD_TIME_MAX;
        let is_due = |hold: &mut Hold| {
            !may_hold || now.abs_diff(hold.begun) >= HOLD_TIME_MAX || hold.young_since <= cold_before + residency / 4
        };
        let has_backlog = !self.released.is_empty();
        if let Some(hold) = self.hold.take_if(is_due) {
            self.released.extend(hold.items);
        }
        if may_hold && self.hold.is_none() && !has_backlog {
            let reportable = (residency / 4).min(HOLD_TIME_MAX) * REPORTS_PER_SECOND / SECOND;
            let (young_since, items_max) = (cold_before.midpoint(now), HELD_MAX.min(reportable as usize / sharers));
            self.hold = Some(Hold { begun: now, young_since, items: FxHashSet::default(), items_max });
        }
    }

    /// Begins the next round, once the last one has ended. `newest` is the latest use of any item.
    pub fn begin_round(&mut self, newest: Tick) {
        self.since = newest + 1;
        std::mem::swap(&mut self.waiting, &mut self.round);
        let count = RELEASED_PER_ROUND.max(self.round.len());
        self.round.extend(self.released.drain(self.released.len().saturating_sub(count)..));
        self.released.shrink_to(2 * self.released.len());
        self.round.reverse();
    }

    /// Whether a further round would change nothing.
    pub fn is_settled(&self, newest: Tick) -> bool {
        let lists = [&self.waiting, &self.round, &self.released];
        self.since == newest + 1 && self.hold.is_none() && lists.iter().all(|list| list.is_empty())
    }

    /// The items that this round has yet to report, the next one last.
    pub fn round(&self) -> &[u64] {
        &self.round
    }

    /// Removes the next `count` items from the round.
    pub fn advance_round(&mut self, count: usize) {
        self.round.truncate(self.round.len() - count);
        if self.round.is_empty() {
            self.round.shrink_to(self.waiting.capacity());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Deadline, EvictionPolicy, HashSeed, Keyspace};
    use larder_base::ids::DatabaseNo;
    use larder_base::random::mix;

    const KEYS: u64 = 2000;

    /// Reads skewed keys at a leader for a minute, and returns the share of the reads that were reported. The follower
    /// must never take an item for cold that is not, and have all access times three seconds after the last read.
    fn reported_share(reads_per_second: u64, residency: Tick) -> f64 {
        let [mut leader, mut follower] = [(); 2].map(|()| Keyspace::new(HashSeed([3; 16])));
        let (mut now, mut reads, mut reported) = (100_000 * SECOND, 0, 0);
        let keys = || (0..KEYS).map(u64::to_le_bytes);
        for keyspace in [&mut leader, &mut follower] {
            keyspace.set_policy(EvictionPolicy::AllKeysLru);
            keys().for_each(|key| keyspace.set_string(&key, b"v", Deadline::Clear, Some(now)));
        }
        leader.assume_followers_current();
        for step in 0..=630 {
            now += SECOND / 10;
            for _ in (0..reads_per_second / 10).filter(|_| step < 600) {
                reads += 1;
                leader.get(&(mix(reads) % (1 + mix(!reads) % KEYS)).to_le_bytes(), 0, Some(now));
            }
            let cold_before = now.saturating_sub(residency);
            leader.pace_read_reports(now, cold_before);
            leader.unreported_reads(|database, key, tick| {
                follower.touch(database, &[(key, tick)]);
                reported += 1;
                true
            });
            for key in keys() {
                let [real, known] = [&mut leader, &mut follower].map(|it| it.get(&key, 0, None).unwrap().last_access);
                assert!(known == real || known > cold_before && step < 630, "step {step}");
            }
        }
        f64::from(reported) / reads as f64
    }

    #[test]
    fn a_busy_database_does_not_starve_another() {
        let (mut leader, mut reported) = (Keyspace::new(HashSeed([3; 16])), [0; 2]);
        leader.set_policy(EvictionPolicy::AllKeysLru);
        for step in 0..100 {
            for database in [0, 1] {
                leader.select(DatabaseNo(database));
                for key in 0..20 {
                    if leader.get(&[key], 0, Some(step * SECOND)).is_none() {
                        leader.set_string(&[key], b"v", Deadline::Clear, Some(1));
                    }
                }
            }
            let mut room = 0..10;
            leader.unreported_reads(|database, _, _| {
                room.next().inspect(|_| reported[usize::from(database.0)] += 1).is_some()
            });
        }
        assert!(reported.iter().all(|count| *count > 400), "{reported:?}");
    }

    #[test]
    fn a_busy_leader_reports_young_items_seldom_but_before_they_look_cold() {
        for (residency, share_max) in [(Tick::MAX, 0.1), (12 * SECOND, 0.2)] {
            let share = reported_share(4000, residency);
            assert!(share < share_max, "{residency} {share}");
        }
        // Eviction is near every item, or there are few reads.
        assert!(reported_share(4000, SECOND) > 0.75 && reported_share(500, Tick::MAX) > 0.75);
    }
}
