//! Which keys a partition holds, and how merges and splits move them. Keys move as whole regions, so the time does not
//! depend on the number of items.
//!
//! ```text
//! first partition:  Own ---------------- gather ---> All ---- part ----> Own
//! each other one:   Own --close--> Closed --gather--> Nothing --part--> Returned --open--> Own
//! ```
//! The partition map epoch ([`PartitionMapEpoch`]) counts merges and splits. A step from an earlier epoch has no
//! effect.

use crate::consolidation::{NOT_BEGUN, cursor_of};
use crate::key_map::Ownership;
use crate::storage::sizes::RegionSizes;
use crate::store::Region;
use crate::transactions::Transactions;
use crate::{HashSeed, Keyspace, reclaim};
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::PartitionId;
use larder_base::map_epoch::PartitionMapEpoch;
use larder_base::planted::{Bug, planted};

/// Which keys a partition holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(u8)]
pub enum Extent {
    /// The keys of its own slots.
    #[default]
    Own = 0,
    /// The keys of all partitions.
    All = 1,
    /// No keys: they are merged into the first partition.
    Nothing = 2,
    /// Its own keys, frozen: the first partition is about to take them over.
    Closed = 3,
    /// Its own keys, returned by the first partition. The partition is about to be reopened.
    Returned = 4,
}

impl Extent {
    /// The extent with this number, if there is one.
    pub fn from_number(number: u8) -> Option<Self> {
        [Self::Own, Self::All, Self::Nothing, Self::Closed, Self::Returned]
            .into_iter()
            .find(|extent| *extent as u8 == number)
    }

    /// Whether the partition cannot serve commands, because its keys are in the first partition or in transit.
    #[inline]
    pub fn is_elsewhere(self) -> bool {
        matches!(self, Self::Nothing | Self::Closed | Self::Returned)
    }

    /// Whether the keys are in transit: a merge or split has started and must be completed.
    pub fn is_in_transit(self) -> bool {
        matches!(self, Self::Closed | Self::Returned)
    }
}

/// The parameters for creating an empty keyspace that can load the items of another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyspaceShape {
    pub extent: Extent,
    /// The partition map epoch that the partition applied last.
    pub map_epoch: PartitionMapEpoch,
    /// The number of regions: one for each partition whose keys the keyspace can hold.
    pub regions: u16,
}

impl KeyspaceShape {
    /// The shape of a partition whose keys have never been merged.
    pub const FIRST: Self = Self { extent: Extent::Own, map_epoch: PartitionMapEpoch(0), regions: 1 };

    /// The shape of an empty partition, in a cluster of `partitions` partitions, once the epoch `map_epoch` is fully
    /// applied.
    pub fn of(map_epoch: PartitionMapEpoch, is_first: bool, partitions: u16) -> Self {
        match (map_epoch.is_single_partition(), is_first) {
            (false, _) => Self { map_epoch, ..Self::FIRST },
            (true, true) => Self { extent: Extent::All, map_epoch, regions: partitions },
            (true, false) => Self { extent: Extent::Nothing, map_epoch, regions: 1 },
        }
    }
}

/// Which keys a command needs to find in a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(u8)]
pub enum Scope {
    /// The keys of the partition's own slots. It may hold others, too.
    #[default]
    Own = 0,
    /// Possibly keys of other partitions. Only a partition that [holds all](Keyspace::holds_all) qualifies.
    All = 1,
    /// Exactly the partition's own keys, because the command is sent to every partition.
    OwnOnly = 2,
    /// No keys: the command addresses the partition itself.
    Nothing = 3,
}

impl Keyspace {
    /// An empty keyspace for a partition's own keys.
    pub fn new(seed: HashSeed) -> Self {
        Self {
            own: Region::new(seed),
            others: Vec::new(),
            consolidated: NOT_BEGUN,
            extent: Extent::Own,
            map_epoch: PartitionMapEpoch::default(),
            is_born_alone: false,
            latest: 0,
            sizes: RegionSizes::default(),
            transactions: Transactions::default(),
            unread_state: Vec::new(),
            access_log: Default::default(),
            tap: Default::default(),
            panic_mark: 0,
            digest_scan: None,
        }
    }

    /// An empty keyspace of this shape.
    pub fn of_shape(seed: HashSeed, KeyspaceShape { extent, map_epoch, regions }: KeyspaceShape) -> Self {
        let others = if extent == Extent::All { 1..regions } else { 0..0 };
        Self { extent, map_epoch, others: others.map(|_| Region::new(seed)).collect(), ..Self::new(seed) }
    }

    pub fn shape(&self) -> KeyspaceShape {
        KeyspaceShape { extent: self.extent, map_epoch: self.map_epoch, regions: self.regions() }
    }

    #[inline]
    pub fn extent(&self) -> Extent {
        self.extent
    }

    /// The partition map epoch that the partition applied last.
    pub fn map_epoch(&self) -> PartitionMapEpoch {
        self.map_epoch
    }

    /// Whether a consolidation has begun. Scans then take the regions for one.
    #[inline]
    pub fn is_consolidating(&self) -> bool {
        self.consolidated != NOT_BEGUN
    }

    /// Must be called when the regions or the key map have been replaced.
    pub(crate) fn locate_items_by(&mut self, ownership: Option<&Ownership>) {
        let map = ownership.filter(|_| !self.others.is_empty());
        self.consolidated = map.map_or(NOT_BEGUN, |own| cursor_of(&own.map));
    }

    /// Records that the cluster was founded with this partition alone.
    pub fn set_born_alone(&mut self) {
        self.is_born_alone = true;
    }

    /// Whether all keys of the cluster are here.
    #[inline]
    pub fn holds_all(&self) -> bool {
        match self.extent {
            Extent::Own => self.transactions.ownership().map_or(self.is_born_alone, Ownership::owns_all),
            extent => extent == Extent::All,
        }
    }

    /// [`Keyspace::holds_all`] as all replicas judge it for an entry of this level.
    #[inline]
    pub fn holds_all_at(&self, level: FeatureLevel) -> bool {
        self.extent == Extent::All || level >= FeatureLevel::ONE_PARTITION && self.holds_all()
    }

    /// Whether this keyspace is responsible for all keys in `scope`, whether or not they exist.
    #[inline]
    pub fn serves(&self, scope: Scope) -> bool {
        match self.extent {
            Extent::Own => scope != Scope::All || self.holds_all(),
            Extent::All => scope != Scope::OwnOnly,
            Extent::Nothing | Extent::Closed | Extent::Returned => scope == Scope::Nothing,
        }
    }

    /// Freezes the items until [`Keyspace::merge`] takes them.
    pub fn close(&mut self, map_epoch: PartitionMapEpoch) {
        if map_epoch > self.map_epoch {
            self.map_epoch = map_epoch;
            if self.extent == Extent::Own {
                self.extent = Extent::Closed;
            }
        }
    }

    /// Detaches and returns the items of a closed partition, which the first partition has received from another
    /// source. Watched keys count as changed.
    pub fn detach_closed(&mut self) -> Self {
        self.abandon_watches();
        let shape = KeyspaceShape { extent: Extent::Nothing, map_epoch: self.map_epoch, regions: 1 };
        let mut empty = Self::of_shape(self.seed(), shape);
        empty.select(self.database());
        empty.inherit_settings(self);
        empty.transactions = std::mem::take(&mut self.transactions);
        std::mem::replace(self, empty)
    }

    /// Reopens the items that [`Keyspace::split`] has returned to this partition. Returns false if they have not been
    /// returned.
    pub fn open(&mut self, map_epoch: PartitionMapEpoch) -> bool {
        if map_epoch > self.map_epoch {
            if !matches!(self.extent, Extent::Own | Extent::Returned) {
                return false;
            }
            (self.extent, self.map_epoch) = (Extent::Own, map_epoch);
        }
        true
    }

    /// Merges the keyspaces of all other partitions, given in order, into this one, and leaves them empty. Watched and
    /// awaited keys move with the items.
    pub fn merge(&mut self, others: &mut [&mut Self], map_epoch: PartitionMapEpoch) {
        let seed = self.seed();
        self.others = others
            .iter_mut()
            .map(|other| {
                other.select(self.database());
                // A snapshot in progress restarts from the keyspace that is left, which is empty.
                reclaim::later(other.close_snapshot());
                let mut empty = Self::of_shape(seed, KeyspaceShape { extent: Extent::Nothing, map_epoch, regions: 1 });
                empty.inherit_settings(other);
                empty.transactions = std::mem::take(&mut other.transactions);
                std::mem::replace(*other, empty).own
            })
            .collect();
        (self.extent, self.map_epoch, self.sizes) = (Extent::All, map_epoch, RegionSizes::default());
        self.locate_items_by(self.transactions.ownership.clone().as_ref());
        let latest = self.others.iter().enumerate().max_by_key(|(_, region)| region.tick);
        self.latest = latest.filter(|(_, region)| region.tick > self.own.tick).map_or(0, |(at, _)| at + 1);
    }

    /// Splits a merged keyspace: returns the keys of all other partitions to their keyspaces, given in order. The
    /// region for a `None` is dropped. The keyspaces get `extent` and `others_epoch`, and the key map of a
    /// consolidation. Watched keys count as changed.
    pub fn split(
        &mut self,
        others: Vec<Option<&mut Self>>,
        map_epoch: PartitionMapEpoch,
        extent: Extent,
        others_epoch: PartitionMapEpoch,
    ) {
        self.abandon_watches();
        reclaim::later(self.close_snapshot());
        let is_consolidating = std::mem::replace(&mut self.consolidated, NOT_BEGUN) != NOT_BEGUN;
        let inherited = self.transactions.ownership.clone().filter(|_| is_consolidating);
        for ((region, other), number) in std::mem::take(&mut self.others).into_iter().zip(others).zip(1..) {
            let Some(other) = other else {
                reclaim::later(region);
                continue;
            };
            let database = other.database();

            let mut own = Self { own: region, extent, map_epoch: others_epoch, ..Self::new(other.seed()) };
            own.inherit_settings(other);
            own.transactions = std::mem::take(&mut other.transactions);
            if let Some(Ownership { map, .. }) = inherited.clone().filter(|_| !planted(Bug::SiblingsKeepTheirMaps)) {
                own.transactions.ownership = Some(Ownership { partition: PartitionId(number), map });
            }
            own.select(database);
            reclaim::later(std::mem::replace(other, own));
        }
        (self.extent, self.map_epoch, self.latest) = (Extent::Own, map_epoch, 0);
    }
}
