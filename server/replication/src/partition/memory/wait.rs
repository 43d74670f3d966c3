//! Admits an entry once it fits on the nodes of all its replicas. It waits as long as evictions or compression make
//! room, and is refused only if nothing can be evicted for it.

use super::account::Room;
use super::budget::MemoryBudget;
use super::capacity::could_keep;
use super::demand::Demand;
use super::peers::Peer;
use crate::partition::Partition;
use smallvec::SmallVec;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// An entry that costs more than this contains a large command: small commands never add up to it.
const LONG_COST_BYTES: usize = 256 * 1024;
/// How long an entry waits without progress while this node evicts. Then it is proposed although it does not fit.
pub(super) const OVERDRAW_NS: u64 = 1_000_000_000;
/// How long it waits without progress for the evictions of other leaders. That outlasts a failover.
pub(super) const TIMEOUT_NS: u64 = 2_000_000_000;
/// How long it waits if nothing is left to evict: log compaction may still free memory.
pub(super) const HOPELESS_NS: u64 = 250_000_000;
/// How long an entry waits for the compression of another node, before keys are evicted for that.
pub(super) const PATIENCE_NS: u64 = 2_000_000_000;
/// Progress means that free memory has grown by at least 1/16 of what the entry needs.
const PROGRESS_DIVISOR: usize = 16;

/// The boot times at which searches last found no victim that would free memory on one node.
#[derive(Default)]
pub(crate) struct VictimSearch {
    /// There was none in the partitions that this node leads.
    pub none_led_ns: AtomicU64,
    /// There was none in any replica on this node.
    pub none_ns: AtomicU64,
    /// There were some, but only in partitions that other nodes lead.
    pub only_elsewhere_ns: AtomicU64,
}

/// An entry that waits for memory.
#[derive(Debug)]
pub(crate) struct MemoryWait {
    demand: Demand,
    cost: usize,
    /// The most memory that was free so far, and the boot time of the last progress.
    most_free: isize,
    since_ns: u64,
    begun_ns: u64,
}

/// The decision on an entry that needs memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// It may be proposed. This many bytes are reserved for it, to be given back when it is applied.
    Goes(usize),
    /// It waits, since evictions may free enough.
    Waits,
    /// There is not enough memory, and there will not be.
    Refused,
}

impl MemoryBudget {
    /// The other nodes with a limit that hold items of a partition that is led here.
    fn holders(&self, partition: &Partition) -> SmallVec<Arc<Peer>, 4> {
        let mut followers = self.limited_followers([partition]);
        followers.retain(|peer| peer.holds(partition.id()));
        followers
    }

    /// The room of the fullest node with a replica of a partition that is led here, less the entries in flight, and
    /// that node unless it is this one. `None` if none has a limit.
    pub(crate) fn least_room(&self, partition: &Partition, now_ns: u64) -> Option<(Room, Option<Arc<Peer>>)> {
        let rooms = self.holders(partition).into_iter().filter_map(|peer| {
            let room = peer.room(self, now_ns);
            (!peer.is_left_to_others(room, now_ns)).then_some((room, Some(peer)))
        });
        let (room, peer) = self.room().map(|own| (own, None)).into_iter().chain(rooms).min_by_key(|it| it.0.free)?;
        self.request_eviction_for(room);
        Some((Room { free: room.free.saturating_sub_unsigned(self.in_flight_bytes()), ..room }, peer))
    }

    /// Decides on an entry of `bytes` in `commands` for `partition`. `memory_wait` keeps the state of its wait between
    /// calls.
    pub(crate) fn judge(
        &self,
        partition: &Partition,
        bytes: usize,
        commands: u32,
        memory_wait: &mut Option<MemoryWait>,
        now_ns: u64,
    ) -> Verdict {
        let cost = self.cost(bytes, commands);
        let is_new_and_long = cost > LONG_COST_BYTES && memory_wait.as_ref().is_none_or(|wait| wait.cost != cost);
        let verdict = match self.least_room(partition, now_ns).filter(|(room, _)| !room.fits(cost)) {
            // The kernel counts the log's copy whole.
            _ if !self.fits_containers(partition, cost.max(2 * bytes), now_ns) => Verdict::Refused,
            _ if is_new_and_long && !could_keep(self, &self.holders(partition), cost, now_ns) => Verdict::Refused,
            None => Verdict::Goes(cost),
            Some(_) if self.is_beyond_limit(bytes) => Verdict::Refused,
            Some((room, peer)) => {
                let wait = memory_wait.get_or_insert_with(|| MemoryWait {
                    demand: self.demand(cost, now_ns),
                    cost,
                    most_free: room.free,
                    since_ns: now_ns,
                    begun_ns: now_ns,
                });
                if wait.cost != cost {
                    // Sub-batches have joined the entry or left it since the last call.
                    (wait.demand, wait.cost) = (self.demand(cost, now_ns), cost);
                }
                self.judge_wait(wait, room, peer.as_deref(), bytes, now_ns)
            }
        };
        memory_wait.take_if(|_| verdict != Verdict::Waits);
        if verdict == Verdict::Goes(cost) {
            self.take(cost);
        }
        verdict
    }

    /// Decides on an entry that does not fit into the `room` of `peer`, or of this node.
    fn judge_wait(&self, wait: &mut MemoryWait, room: Room, peer: Option<&Peer>, bytes: usize, now_ns: u64) -> Verdict {
        let (search, is_compressing, is_exhausted) = match peer {
            Some(peer) => (&*peer.search, peer.is_compressing(now_ns), peer.is_exhausted(room, now_ns)),
            None => (&self.search, self.awaits_compression(), self.is_exhausted(|| now_ns)),
        };
        let leads_no_victims = search.none_led_ns.load(Relaxed) > wait.since_ns;
        // A small entry fares as under `noeviction` at a node that has only unevictable items left.
        let is_in_vain = wait.cost <= LONG_COST_BYTES && is_exhausted && leads_no_victims && !self.may_have_new_items();
        if (is_in_vain || !self.may_be_freed()) && !is_compressing {
            return Verdict::Refused;
        }
        if room.free >= wait.most_free.saturating_add_unsigned((wait.cost / PROGRESS_DIVISOR).max(1)) {
            (wait.most_free, wait.since_ns) = (room.free, now_ns);
        }
        if now_ns >= wait.begun_ns + PATIENCE_NS {
            self.impatient_until_ns.store(now_ns + OVERDRAW_NS, Relaxed);
        } else if peer.is_some() && is_compressing {
            wait.since_ns = now_ns;
        }
        let is_evicting = !leads_no_victims
            && (self.evicted_ns.load(Relaxed) >= wait.since_ns || self.eviction_fence.has_evictions());
        // An earlier wait may have shown that other leaders do not help.
        let is_hopeless =
            search.none_ns.load(Relaxed) > wait.since_ns || wait.since_ns < self.futile_until_ns.load(Relaxed);
        let waited_ns = now_ns.saturating_sub(wait.since_ns);
        if is_evicting {
            return if waited_ns < OVERDRAW_NS { Verdict::Waits } else { Verdict::Goes(wait.cost) };
        }
        // A follower's victims may all be in partitions that this node lacks, as in a split. Their leaders do not hear
        // of the demand, and evict only once the entry has taken the follower past its limit.
        if leads_no_victims && room.free >= 0 && peer.is_some_and(|peer| peer.oldest_elsewhere(now_ns).is_some()) {
            return Verdict::Goes(wait.cost);
        }
        if waited_ns < if is_hopeless { HOPELESS_NS } else { TIMEOUT_NS } {
            return Verdict::Waits;
        }
        self.futile_until_ns.store(now_ns + OVERDRAW_NS, Relaxed);
        // The cost includes the log's part, which compaction frees again. So it is enough if the items fit.
        if room.fits(bytes) { Verdict::Goes(wait.cost) } else { Verdict::Refused }
    }

    /// Whether writes still wait for the compression of other nodes, so that no key is evicted for those.
    pub(in crate::partition) fn is_patient(&self, now_ns: u64) -> bool {
        now_ns >= self.impatient_until_ns.load(Relaxed)
    }
}
