//! The rules of the memory budget: what counts against a node's limit, how much to evict, and how much working memory
//! each kind may have (decision 0060). Nothing here takes a lock or reads a clock.

use larder_base::planted::{Bug, planted};

/// On the smallest nodes the share of working memory would displace all data, so it displaces 1/4 of the limit at most.
const DISPLACED_MAX_DIVISOR: usize = 4;
/// Each kind of working memory may have 1/16 of the share, whatever the others hold.
const ALLOWANCE_MIN_DIVISOR: usize = 16;

/// The memory of one node, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Account {
    pub limit: usize,
    /// The share of working memory.
    pub share: usize,
    /// What eviction frees: items, their tables and their index entries.
    pub data: usize,
    /// What a quiet node needs beside its data: logs up to their compaction thresholds, and dictionaries. Also the
    /// part of a migrating item that exceeds the share.
    pub fixed: usize,
    /// Working memory that the node cannot shed: open connections with their state, and fragmentation.
    pub lasting: usize,
    /// Requests, replies and messages of clients.
    pub buffers: usize,
    /// All other working memory.
    pub optional: usize,
    /// Whether no partition is replicated.
    pub is_alone: bool,
    pub evicts: bool,
}

impl Account {
    pub fn used(&self) -> usize {
        self.data + self.fixed + self.lasting + self.buffers + self.optional
    }

    /// The bytes that count against the limit. As in Redis, the buffers of a single node are among them. In a cluster
    /// they are not, since the keys would go on all nodes.
    #[inline]
    pub fn charged(&self) -> usize {
        if planted(Bug::WorkingMemoryEvicts) {
            return self.used();
        }
        let displacing = self.lasting + if self.is_alone { self.buffers } else { 0 };
        let displaced = match self.is_alone && !self.evicts {
            true => displacing,
            false => displacing.min(self.share).min(self.limit / DISPLACED_MAX_DIVISOR),
        };
        self.data + self.fixed + displaced
    }

    #[inline]
    pub fn reserve(&self) -> usize {
        reserve_of(self.limit, self.is_alone)
    }

    /// The working memory that the node may have: its share, and what the data leaves unused.
    pub fn pool(&self) -> usize {
        self.share + self.limit.saturating_sub(self.charged() + self.reserve())
    }
}

/// The part of a limit that eviction keeps free, so that writes need not wait for it. It is smaller on a node that
/// `is_alone`.
#[inline]
pub(in crate::partition) fn reserve_of(limit: usize, is_alone: bool) -> usize {
    if is_alone { (limit / 256).min(1024 * 1024) } else { (limit / 32).min(8 * 1024 * 1024) }
}

/// The room for more data on a node with a limit, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Room {
    /// Negative if the node is above its limit.
    pub free: isize,
    pub reserve: usize,
    /// What the largest waiting entry needs.
    pub demand: usize,
    /// What has to go for a lowered limit, for fragmentation or for a reservation. Writes do not wait for that.
    pub surplus: usize,
}

impl Room {
    /// How much to evict. Small entries are covered by the reserve. For a large one, half of it stays free besides.
    #[inline]
    pub fn shortfall(&self) -> usize {
        let wanted = if self.demand == 0 { self.reserve } else { self.reserve.max(self.demand + self.reserve / 2) };
        (wanted + self.surplus).saturating_sub_signed(self.free)
    }

    /// How much to evict beyond the bytes that are `under_way`, and whether that is urgent: then any leader evicts,
    /// regardless of the order. An urgent eviction leaves out the surplus, which no write waits for.
    pub fn next_eviction(&self, under_way: usize, overdue_demand: usize) -> (usize, bool) {
        let critical = Self { reserve: self.reserve / 2, demand: overdue_demand, surplus: 0, ..*self };
        let is_urgent = critical.shortfall() > under_way;
        let wanted = Self { surplus: if is_urgent { 0 } else { self.surplus }, ..*self };
        (wanted.shortfall().saturating_sub(under_way), is_urgent)
    }

    pub fn fits(&self, bytes: usize) -> bool {
        usize::try_from(self.free).is_ok_and(|free| bytes <= free)
    }
}

/// The kinds of working memory that a node can shed, in the order in which it does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WorkingKind {
    /// Idle Lua interpreters.
    Interpreters,
    /// Optional indexes of TEXT fields, scans and cursors.
    Searches,
    /// Requests, replies and messages of clients.
    Clients,
    /// The pre-images of checkpoints, backups and snapshots.
    PreImages,
    /// Log entries for replicas that do not answer.
    AbsentLogs,
    /// Log entries for replicas that are catching up.
    CatchUpLogs,
}

impl WorkingKind {
    pub const ALL: [(Self, &str); 6] = [
        (Self::Interpreters, "interpreters"),
        (Self::Searches, "searches"),
        (Self::Clients, "clients"),
        (Self::PreImages, "pre_images"),
        (Self::AbsentLogs, "absent_logs"),
        (Self::CatchUpLogs, "catch_up_logs"),
    ];
}

/// The working memory of a node, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub struct WorkingMemory {
    pub(super) held: [usize; WorkingKind::ALL.len()],
    /// The items of snapshots that are arriving.
    pub incoming: usize,
    /// 0 without a limit.
    pub share: usize,
    /// See [`Account::pool`].
    pub(super) pool: usize,
}

impl WorkingMemory {
    pub fn held(&self, kind: WorkingKind) -> usize {
        self.held[kind as usize]
    }

    /// The most that a kind may hold: what is left by the kinds that are shed later. `None` without a limit.
    pub fn allowance(&self, kind: WorkingKind) -> Option<usize> {
        // A snapshot cannot be shed, and may be too large for the pool. It must not starve everything else.
        let pool = self.pool.saturating_sub(self.incoming).max(self.share / 4);
        let left = pool.saturating_sub(self.held[kind as usize + 1..].iter().sum());
        let cap = match kind {
            WorkingKind::Interpreters => self.share / 2,
            // An absence may last, and checkpoints must go on meanwhile.
            WorkingKind::AbsentLogs => self.share / 4 * 3,
            WorkingKind::Searches | WorkingKind::Clients | WorkingKind::PreImages | WorkingKind::CatchUpLogs => {
                usize::MAX
            }
        };
        (self.share > 0).then(|| left.min(cap).max(self.share / ALLOWANCE_MIN_DIVISOR))
    }

    /// What the data leaves unused.
    pub fn free(&self) -> usize {
        self.pool - self.share
    }

    /// Whether a snapshot of `bytes` fits beside the items that it replaces.
    pub(crate) fn fits_snapshot(&self, bytes: usize) -> bool {
        self.share == 0 || bytes <= self.pool - self.share / 4
    }
}

#[cfg(test)]
mod tests {
    use super::WorkingKind::*;
    use super::*;
    use larder_base::random::SplitMix;

    #[test]
    fn eviction_restores_the_reserve_or_fits_the_largest_entry() {
        for (free, demand, surplus, bytes, is_urgent) in [
            (100, 0, 0, 0, false),
            (70, 0, 0, 30, false),
            (70, 40, 0, 30, false),
            (10, 0, 0, 90, true),
            (-500, 0, 0, 600, true),
            (100, 1000, 0, 950, false),
            (100, 0, 5000, 5000, false),
            (10, 0, 5000, 90, true),
        ] {
            let room = Room { free, reserve: 100, demand, surplus };
            assert_eq!(room.next_eviction(0, 0), (bytes, is_urgent), "{room:?}");
            assert_eq!(room.fits(70), free >= 70);
        }
        let room = Room { free: 10, reserve: 100, demand: 1000, surplus: 5000 };
        assert_eq!(room.next_eviction(40, 0), (6000, false), "half of the reserve is about to be free");
        assert_eq!(room.next_eviction(40, 1000), (1000, true), "the entry is overdue");
    }

    #[test]
    fn no_working_memory_evicts_beyond_the_share() {
        let mut random = SplitMix::new(0);
        for _ in 0..10_000 {
            let [limit, data, fixed, lasting, buffers, optional] = [(); 6].map(|()| {
                let bits = random.below(34);
                random.below(1 << bits)
            });
            let (share, is_alone) = ((limit / 8).max(8 << 20), random.below(2) == 0);
            let quiet = Account { limit, share, data, fixed, is_alone, evicts: true, ..Account::default() };
            let busy = Account { lasting, buffers, optional, ..quiet };
            assert_eq!(quiet.charged(), data + fixed, "nothing is set aside");
            assert!(busy.charged() - quiet.charged() <= share.min(limit / 4), "{busy:?}");
            assert!(is_alone || Account { lasting: 0, ..busy }.charged() == quiet.charged(), "{busy:?}");
        }
    }

    #[test]
    fn later_kinds_take_the_share_from_earlier_ones() {
        for (held, pool, incoming, allowances) in [
            ([0; 6], 160, 0, [80, 160, 160, 160, 120, 160]),
            ([999, 15, 0, 20, 100, 0], 160, 0, [25, 40, 40, 60, 120, 160]),
            ([0, 0, 0, 0, 100, 100], 160, 0, [10, 10, 10, 10, 60, 160]),
            ([0, 0, 0, 0, 100, 0], 1000, 0, [80, 900, 900, 900, 120, 1000]),
            ([0; 6], 1000, 5000, [40; 6]),
        ] {
            let working = WorkingMemory { held, incoming, share: 160, pool };
            assert_eq!(WorkingKind::ALL.map(|(kind, _)| working.allowance(kind)), allowances.map(Some), "{working:?}");
        }
        assert_eq!(WorkingMemory::default().allowance(Clients), None);
    }
}
