//! Chooses eviction victims, and evicts them.

use super::rank::{EvictionBatch, EvictionCandidates, Rank, first_rank};
use super::{Maintenance, SLICE_ITEMS};
use crate::partition::memory::account::{Room, reserve_of};
use crate::partition::memory::peers::Peer;
use crate::partition::memory::quota::DatabaseQuota;
use crate::partition::memory::wait::VictimSearch;
use crate::partition::{PartitionState, Role};
use larder_base::ids::{DatabaseNo, PartitionId};
use larder_base::planted::{Bug, planted};
use larder_engine::exec::evict::{self, EVICT};
use larder_engine::internal::transaction::program::any_step;
use larder_keyspace::transactions::LockMode;
use larder_keyspace::{EvictionGroup, EvictionOrder, EvictionPolicy, Victim};
use smallvec::SmallVec;
use std::sync::atomic::{AtomicU64, Ordering};

/// Most items that one entry evicts. A partition has one such entry in flight, so it evicts this many per round trip,
/// and writes wait for one such entry at most.
const ENTRY_EVICTIONS_MAX: usize = 256;

/// Evictions free at least this many bytes, so that not all partitions are searched for every single item.
const EVICTED_MIN_BYTES: usize = 2048;

/// How exactly the order of items is known between partitions if another node evicts from one of them, or an eviction
/// is in flight. (Reads at another node become known by hints, which leave every 100 ms.)
const ORDER_SLACK_MS: u64 = 100;

/// The limit that eviction has to restore.
#[derive(Clone, Copy)]
pub(crate) enum Shortage<'a> {
    /// The limit of this node.
    Node,
    /// That of a node with a follower. Only the partitions that it holds lose keys for it.
    Peer(&'a Peer),
    /// A database's quota, and the bytes that a command needs in it.
    Database(&'a DatabaseQuota, usize),
}

impl Shortage<'_> {
    fn concerns(self, index: usize) -> bool {
        !matches!(self, Self::Peer(peer) if !peer.holds(PartitionId(index as u16)))
    }
}

/// The result of evictions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EvictionProgress {
    /// Enough memory is free.
    Done,
    /// Evictions are in flight, or left to other nodes.
    Pending,
    /// Memory is short, and nothing is left to evict.
    Nothing,
}

/// The most that one step evicts.
#[derive(Clone, Copy)]
struct StepLimit {
    keys_max: usize,
    bytes_max: usize,
}

/// How long [`EvictableCounts`] are used.
const COUNTS_VALID_NS: u64 = 100_000_000;

/// About how many items of an eviction group each partition can evict.
pub(super) struct EvictableCounts {
    lot: EvictionGroup,
    until_ns: u64,
    /// Empty if nothing is protected.
    counts: Vec<usize>,
}

impl Maintenance {
    /// Evicts from the partitions that this node may evict from, until its reserve is free again and the largest
    /// waiting entry fits.
    pub(crate) fn evict(&self) -> EvictionProgress {
        self.compress_for(|| self.budget.shortfall_bytes());
        let progress = self.evict_for(Shortage::Node);
        if progress == EvictionProgress::Nothing && self.budget.cancel_reservation() {
            return self.evict();
        }
        self.budget.lacks_victims.store(progress == EvictionProgress::Nothing, Ordering::Relaxed);
        progress
    }

    /// Evicts for this node and for those of its followers, the fullest first. Returns true if there is more to do.
    pub(super) fn evict_for_all(&self) -> bool {
        let (mut followers, now_ns) = (self.budget.all_limited_followers(), (self.env.boot_ns)());
        followers.retain(|peer| !(peer.is_compressing(now_ns) && self.budget.is_patient(now_ns)));
        let nodes = followers.iter().map(|peer| Shortage::Peer(peer)).chain([Shortage::Node]);
        let mut short: Vec<_> = nodes.map(|it| (self.shortfall_bytes(it, now_ns), it)).filter(|it| it.0 > 0).collect();
        short.sort_by_key(|(bytes, _)| std::cmp::Reverse(*bytes));
        let mut pending = Vec::<Shortage<'_>>::new();
        for (_, node) in short {
            // What is being evicted for a fuller node with the same replicas is enough.
            let held = || (0..self.partitions.len()).filter(|index| !self.partitions[*index].is_absent());
            let is_alike = |other: &Shortage<'_>| held().all(|index| other.concerns(index) == node.concerns(index));
            if pending.iter().any(is_alike) && self.budget.eviction_fence.has_evictions() {
                continue;
            }
            let progress = if let Shortage::Node = node { self.evict() } else { self.evict_for(node) };
            pending.extend((progress == EvictionProgress::Pending).then_some(node));
        }
        !pending.is_empty()
    }

    fn evict_for(&self, short: Shortage<'_>) -> EvictionProgress {
        self.budget.has_new_items.store(false, Ordering::Relaxed);
        let mut results =
            self.policies_in_turn().into_iter().map(|it| self.evict_from_lot(EvictionGroup::Under(it), it, short));
        results.find(|progress| *progress != EvictionProgress::Nothing).unwrap_or_else(|| {
            self.note_search(short, |search| &search.none_ns);
            EvictionProgress::Nothing
        })
    }

    /// Records the time of a result of the search for a node's victims.
    fn note_search(&self, short: Shortage<'_>, result: impl Fn(&VictimSearch) -> &AtomicU64) {
        let search = match short {
            Shortage::Node => &self.budget.search,
            Shortage::Peer(peer) => &peer.search,
            Shortage::Database(..) => return,
        };
        result(search).store((self.env.boot_ns)(), Ordering::Relaxed);
    }

    /// The policies that evict, in the order in which they are tried. Databases with a `volatile` policy go last: the
    /// others are caches.
    pub(super) fn policies_in_turn(&self) -> SmallVec<EvictionPolicy, 4> {
        let mut policies: SmallVec<EvictionPolicy, 4> = SmallVec::new();
        let own = self.budget.database_quotas.all();
        for policy in std::iter::once(self.policy()).chain(own.iter().map(|one| one.quota.policy)) {
            if policy != EvictionPolicy::NoEviction && !policies.contains(&policy) {
                policies.push(policy);
            }
        }
        policies.sort_by_key(|policy| policy.is_volatile());
        policies
    }

    pub(super) fn evict_from_lot(
        &self,
        lot: EvictionGroup,
        policy: EvictionPolicy,
        short: Shortage<'_>,
    ) -> EvictionProgress {
        if let Shortage::Database(..) = short {
            self.compress_for(|| self.shortfall_bytes(short, 0));
        }
        match policy.order() {
            None => EvictionProgress::Nothing,
            Some(_) if self.is_eviction_paused() => EvictionProgress::Pending,
            Some(EvictionOrder::Recency | EvictionOrder::Deadline) => self.evict_in_order(lot, policy, short),
            Some(_) => self.evict_samples(lot, policy, short),
        }
    }

    fn room(&self, short: Shortage<'_>, now_ns: u64) -> Room {
        match short {
            Shortage::Node => self.budget.room().unwrap_or(Room { free: isize::MAX, ..Room::default() }),
            Shortage::Peer(peer) => peer.room(&self.budget, now_ns),
            Shortage::Database(own, demand) => {
                let reserve = reserve_of(own.quota.limit_bytes, self.budget.is_alone());
                Room { free: own.free_bytes(), reserve, demand, surplus: 0 }
            }
        }
    }

    pub(in crate::partition) fn shortfall_bytes(&self, short: Shortage<'_>, now_ns: u64) -> usize {
        self.room(short, now_ns).shortfall()
    }

    /// See [`Room::next_eviction`].
    fn next_eviction(&self, short: Shortage<'_>, under_way: usize, now_ns: u64) -> (usize, bool) {
        let overdue = if let Shortage::Database(..) = short { 0 } else { self.budget.overdue_bytes(now_ns) };
        self.room(short, now_ns).next_eviction(under_way, overdue)
    }

    /// The result if this node has nothing more to evict: `Pending` if other leaders can still evict from its replicas.
    fn progress_elsewhere(&self, lot: EvictionGroup, policy: EvictionPolicy, short: Shortage<'_>) -> EvictionProgress {
        let mut is_held_up = false;
        let has_victims = self.partitions.iter().filter(|it| short.concerns(it.id().index())).any(|partition| {
            let Some(mut state) = partition.enter() else {
                // The offloaded work will end, and may free memory.
                is_held_up = true;
                return false;
            };
            // Writes wait for a transaction only if that frees memory: it may itself be waiting behind them.
            is_held_up |= state.keyspace.transactions().is_exclusive()
                && (is_being_flushed(&state) || state.keyspace.has_victims_once_unlocked(lot));
            !evicts_here(state.role) && first_rank(&mut state, lot, policy).is_some()
        });
        if has_victims {
            self.note_search(short, |search| &search.only_elsewhere_ns);
        }
        self.note_search(short, |search| &search.none_led_ns);
        if has_victims || is_held_up { EvictionProgress::Pending } else { EvictionProgress::Nothing }
    }

    /// For the policies that compare samples (random, LFU): evicts from partitions chosen at random, weighted by size.
    /// Items are spread over partitions by their hash, so the worst item in a sample of one partition is as good a
    /// choice as that of all. If a partition is chosen that another node leads, eviction is left to its leader, unless
    /// it is urgent.
    fn evict_samples(&self, lot: EvictionGroup, policy: EvictionPolicy, short: Shortage<'_>) -> EvictionProgress {
        let mut pending = (0..self.partitions.len()).any(|index| self.is_busy(index));
        // Bytes that entries in flight and other nodes are going to free.
        let mut expected = 0;
        let mut weights = self.weights(lot, short);
        loop {
            let (missing, urgent) = self.next_eviction(short, expected, (self.env.boot_ns)());
            let total: usize = weights.iter().sum();
            match (missing, total) {
                (0, _) => return if pending { EvictionProgress::Pending } else { EvictionProgress::Done },
                (_, 0) => {
                    return if pending {
                        EvictionProgress::Pending
                    } else {
                        self.progress_elsewhere(lot, policy, short)
                    };
                }
                _ => {}
            }
            let mut chosen = random_below(total, self.rng_seed.fetch_add(1, Ordering::Relaxed));
            let index = weights.iter().position(|weight| {
                let here = chosen < *weight;
                chosen = chosen.saturating_sub(*weight);
                here
            });
            let index = index.expect("it is below the sum");
            if self.is_busy(index) {
                weights[index] = 0;
                continue;
            }
            let elsewhere = {
                let Some(state) = self.partitions[index].enter() else {
                    pending = true;
                    weights[index] = 0;
                    continue;
                };
                (!evicts_here(state.role)).then_some(average_bytes(&state, lot).max(1) * SLICE_ITEMS)
            };
            match elsewhere {
                Some(slice) if !urgent => {
                    pending = true;
                    expected += slice.min(missing);
                }
                Some(_) => weights[index] = 0,
                None => {
                    let Evicted { keys, in_flight } = self.evict_from(
                        index,
                        lot,
                        policy,
                        StepLimit { keys_max: usize::MAX, bytes_max: missing },
                        None,
                    );
                    pending |= in_flight > 0;
                    expected += in_flight;
                    if keys == 0 {
                        weights[index] = 0;
                    }
                }
            }
        }
    }

    /// The weight of each partition under a sampling policy: its size or, if keys are protected, its number of
    /// evictable items. Otherwise a long queue would cost its partition all of its other keys.
    fn weights(&self, lot: EvictionGroup, short: Shortage<'_>) -> Vec<usize> {
        let now_ns = (self.env.boot_ns)();
        let weigh = |counts: &[usize]| {
            let weight = |index| match counts {
                [] => self.held_bytes(index, short),
                _ => counts.get(index).map_or(1, |count| count + 1).min(self.held_bytes(index, short)),
            };
            (0..self.partitions.len()).map(weight).collect()
        };
        if let Some(known) = self.evictable_counts.lock().iter().find(|it| it.lot == lot && now_ns < it.until_ns) {
            return weigh(&known.counts);
        }
        let (mut counts, mut has_protection) = (Vec::new(), false);
        for mut state in self.partitions.iter().map(|partition| partition.enter()) {
            has_protection |= state.as_ref().is_some_and(|state| state.keyspace.has_protection());
            counts.push(state.as_mut().map_or(0, |state| state.keyspace.estimate_evictable(lot)));
        }
        counts.retain(|_| has_protection);
        let (weights, mut all) = (weigh(&counts), self.evictable_counts.lock());
        all.retain(|it| now_ns < it.until_ns);
        all.push(EvictableCounts { lot, until_ns: now_ns + COUNTS_VALID_NS, counts });
        weights
    }

    /// Evicts the first items in order across all replicas on the node that is short. Items in partitions that other
    /// nodes lead are left to their leaders, which get that node's memory reports, too. If eviction is urgent, those
    /// items are skipped.
    fn evict_in_order(&self, lot: EvictionGroup, policy: EvictionPolicy, short: Shortage<'_>) -> EvictionProgress {
        // A proposed eviction frees memory only when it is applied.
        let (mut proposed, mut pending, awaited) = (0, false, &self.awaited_ranks);
        loop {
            let now_ns = (self.env.boot_ns)();
            let (missing, urgent) = self.next_eviction(short, proposed, now_ns);
            if missing == 0 {
                return if pending { EvictionProgress::Pending } else { EvictionProgress::Done };
            }
            let wanted = missing.max(EVICTED_MIN_BYTES);
            // Examine twice each partition's average part of the bytes wanted. A partition with more victims is
            // examined again in the next round.
            let part = (2 * wanted / self.partitions.len().max(1)).max(1);
            let mut survey = EvictionCandidates::default();
            if let Shortage::Peer(peer) = short
                && !urgent
                && policy == self.policy()
            {
                survey.elsewhere(awaited.unless_overdue(peer.oldest_elsewhere(now_ns).map(Rank::Access), now_ns));
            }
            // The other leaders' items come first, since they limit how many of this node's are worth a look.
            let concerned = self.partitions.iter().enumerate().filter(|(index, _)| short.concerns(*index));
            let (led, others): (SmallVec<_, 16>, SmallVec<_, 16>) =
                concerned.partition(|(_, partition)| partition.is_alone() || evicts_here(partition.role()));
            for (index, partition) in others.into_iter().chain(led) {
                if self.is_busy(index) {
                    pending = true;
                    survey.elsewhere(self.in_flight[index].next(now_ns));
                    continue;
                }
                let Some(mut state) = partition.enter() else {
                    pending = true;
                    continue;
                };
                if evicts_here(state.role) {
                    add_candidates(&mut survey, index, &mut state, lot, policy, part);
                } else if !urgent {
                    survey.elsewhere(awaited.unless_overdue(first_rank(&mut state, lot, policy), now_ns));
                }
            }
            let portion = self.portion_of(wanted, short).max(EVICTED_MIN_BYTES);
            let first_elsewhere = survey.first_elsewhere();
            let Some(turns) = survey.turns(wanted, portion, ORDER_SLACK_MS) else {
                first_elsewhere.into_iter().for_each(|rank| awaited.note(rank, now_ns));
                return EvictionProgress::Pending;
            };
            if turns.is_empty() {
                return if pending { EvictionProgress::Pending } else { self.progress_elsewhere(lot, policy, short) };
            }
            for EvictionBatch { index, keys, until } in turns {
                let Evicted { in_flight, .. } = self.evict_from(
                    index,
                    lot,
                    policy,
                    StepLimit { keys_max: keys, bytes_max: usize::MAX },
                    Some(until),
                );
                pending |= in_flight > 0;
                proposed += in_flight;
            }
        }
    }

    /// This node's part of `bytes` that all leaders of its replicas are asked to free, in proportion to the data that
    /// it leads. If no more than the reserve is missing, each leader may free all of it: that is little, and done
    /// sooner.
    fn portion_of(&self, bytes: usize, short: Shortage<'_>) -> usize {
        if bytes <= self.room(short, 0).reserve {
            return bytes;
        }
        let (mut led, mut all) = (0, 1);
        for (index, partition) in self.partitions.iter().enumerate() {
            let held = self.held_bytes(index, short);
            all += held;
            led += if evicts_here(partition.role()) { held } else { 0 };
        }
        (bytes as u128 * led as u128 / all as u128) as usize
    }

    /// A partition's usage of the exceeded limit.
    fn held_bytes(&self, index: usize, short: Shortage<'_>) -> usize {
        match short {
            _ if !short.concerns(index) => 0,
            Shortage::Node | Shortage::Peer(_) => self.partitions[index].memory_bytes(),
            Shortage::Database(own, _) => own.used_in(index),
        }
    }

    /// Evicts from one partition: at most `keys_max` items or about `bytes_max` bytes, and none that comes after
    /// `until` in order.
    fn evict_from(
        &self,
        index: usize,
        lot: EvictionGroup,
        policy: EvictionPolicy,
        StepLimit { keys_max, bytes_max }: StepLimit,
        until: Option<Rank>,
    ) -> Evicted {
        let partition = &self.partitions[index];
        let Some(mut state) = partition.enter() else { return Evicted::default() };
        if !evicts_here(state.role) {
            return Evicted::default();
        }
        let mut keys: Vec<(DatabaseNo, Vec<u8>)> = Vec::new();
        let (mut count, mut bytes, mut next) = (0, 0, None);
        // A follower gets here only with a planted fault.
        let at_once = matches!(state.role, Role::Solo | Role::Follower(_));
        let collects_keys = !at_once || state.logs_alone();
        let keys_max = keys_max.min(slice_items(state.role));

        let mut take = |victim: Victim<'_>| {
            let rank = Rank::of(policy, victim.last_access, victim.deadline);
            if count >= keys_max || bytes >= bytes_max || until.is_some_and(|until| until < rank) {
                next = Some(rank);
                return false;
            }
            (count, bytes) = (count + 1, bytes + victim.bytes);
            self.stats.key_use.evicted(victim.key);
            if let Some(kind) = victim.kind {
                self.queue_evictions.note(victim.key, kind, self.env.boot_ns);
            }
            if collects_keys {
                keys.push((victim.database, victim.key.to_vec()));
            }
            true
        };
        if at_once {
            let removed = state.run_maintenance(&EVICT, |keyspace| keyspace.remove_victims(lot, &mut take));
            state.note_maintenance(&EVICT, self.env.unix_ms(), keys);
            self.stats.evicted_keys.add(removed as u64);
            return Evicted { keys: removed, in_flight: 0 };
        }
        state.keyspace.victims_of(lot, &mut take);
        if keys.is_empty() {
            return Evicted::default();
        }
        let (command, fence_token) = (evict::command_for(policy, state.level), self.budget.eviction_fence.token());
        drop(state);
        let evicted = Evicted { keys: keys.len(), in_flight: bytes };
        self.budget.evicted_ns.store((self.env.boot_ns)(), Ordering::Relaxed);
        self.propose(index, command, keys, next, Some(fence_token));
        evicted
    }
}

/// Whether a transaction has prepared a flush of the partition.
fn is_being_flushed(state: &PartitionState) -> bool {
    let transactions = state.keyspace.transactions();
    let lock = transactions.holder(LockMode::Exclusive).and_then(|id| transactions.lock_of(id));
    lock.is_some_and(|lock| any_step(&lock.program, |step, _| matches!(step.spec.name, "flushall" | "flushdb")))
}

/// Whether this node evicts from a replica with that role.
fn evicts_here(role: Role) -> bool {
    matches!(role, Role::Solo | Role::Leader) || planted(Bug::FollowerEvicts) && matches!(role, Role::Follower(_))
}

/// Most items of a partition that are evicted in one step.
fn slice_items(role: Role) -> usize {
    if role == Role::Leader { ENTRY_EVICTIONS_MAX } else { SLICE_ITEMS }
}

/// Bytes of an item, on average.
fn average_bytes(state: &PartitionState, lot: EvictionGroup) -> usize {
    let keyspace = &state.keyspace;
    match lot {
        EvictionGroup::Under(_) => keyspace.memory_bytes() / keyspace.total_len().max(1),
        EvictionGroup::One(database) => keyspace.bytes_of(database) / keyspace.len_of(database).max(1),
    }
}

/// Adds the items that a partition evicts first to the survey: enough to free `wanted` bytes, but no more than are
/// evicted in one step. It stops after the first item that ranks behind [`EvictionCandidates::end`].
fn add_candidates(
    survey: &mut EvictionCandidates,
    index: usize,
    state: &mut PartitionState,
    lot: EvictionGroup,
    policy: EvictionPolicy,
    wanted: usize,
) {
    let (items_max, end) = (slice_items(state.role), survey.end(ORDER_SLACK_MS));
    let (mut items, mut bytes) = (0, 0);
    state.keyspace.victims_of(lot, &mut |victim| {
        let rank = Rank::of(policy, victim.last_access, victim.deadline);
        if items >= items_max || bytes >= wanted {
            survey.rest(rank);
            return false;
        }
        let frees = victim.bytes;
        survey.candidate(index, rank, frees);
        (items, bytes) = (items + 1, bytes + frees);
        end.is_none_or(|end| rank <= end)
    });
}

/// The result of evicting from one partition.
#[derive(Debug, Clone, Copy, Default)]
struct Evicted {
    /// Number of items that are removed, or will be.
    keys: usize,
    /// Approximate bytes of those that are still to be removed by an entry.
    in_flight: usize,
}

/// A pseudo-random number below `end`, derived from `seed`.
fn random_below(end: usize, seed: u64) -> usize {
    // Fibonacci hashing, twice: consecutive seeds lie far apart.
    let spread = seed.wrapping_mul(0x9E37_79B9_7F4A_7C15);
    let spread = (spread ^ spread >> 32).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    ((u128::from(spread) * end as u128) >> 64) as usize
}
