//! The partition map: whether a cluster's keys are distributed over the partitions, or merged into the first one.

use crate::ids::NodeNo;
use serde::{Deserialize, Serialize};

/// The partition map epoch: the number of merges and splits so far. It is odd in single-partition mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct PartitionMapEpoch(pub u32);

impl PartitionMapEpoch {
    /// Whether one partition holds all keys.
    #[inline]
    pub fn is_single_partition(self) -> bool {
        self.0 % 2 == 1
    }

    /// The next epoch in which keys are merged (`merged`) or split; this one if they already are.
    #[must_use]
    pub fn towards(self, merged: bool) -> Self {
        Self(self.0 + u32::from(self.is_single_partition() != merged))
    }

    /// The partition map epoch before this one.
    #[must_use]
    pub fn before(self) -> Self {
        Self(self.0.saturating_sub(1))
    }

    /// Whether the cluster has never left sharded mode.
    pub fn is_first(&self) -> bool {
        self.0 == 0
    }
}

/// The metadata group's record of the partition map.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct KeyPlan {
    /// The epoch that the partitions have, or are moving to.
    #[serde(rename = "layout")]
    pub map_epoch: PartitionMapEpoch,
    /// Whether a merge or split is in progress.
    pub under_way: bool,
    /// Whether keys stay split until an operator says otherwise, even if commands need them merged.
    pub stay_spread: bool,
    /// Whether all partitions are being co-located, for single-partition mode.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "gathering")]
    pub colocating: bool,
    /// Whether an operator wants single-partition mode, even on more nodes than replicas.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stay_merged: bool,
    /// Whether the load is more than one partition can serve, so that no command merges the keys.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_busy: bool,
}

impl KeyPlan {
    /// Whether all partitions have to be on the same nodes.
    pub fn is_bound(&self) -> bool {
        self.map_epoch.is_single_partition() || self.under_way || self.colocating
    }

    /// The last partition map epoch that all partitions certainly had.
    pub fn settled(&self) -> PartitionMapEpoch {
        if self.under_way { self.map_epoch.before() } else { self.map_epoch }
    }

    /// Whether this is the record of a cluster that never merged or pinned its keys.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// A change of [`KeyPlan`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyOrder {
    /// Starts a merge (`merged`) or a split.
    #[serde(rename = "Arrange")]
    MergeOrSplit {
        #[serde(rename = "together")]
        merged: bool,
        /// The partition map epoch that the first partition is known to have.
        from: PartitionMapEpoch,
    },
    /// All partitions have this partition map epoch.
    #[serde(rename = "Arranged")]
    EpochReached(PartitionMapEpoch),
    /// Whether keys stay split from now on.
    StaySpread(bool),
    /// Whether single-partition mode stays from now on.
    StayMerged(bool),
    /// Sets [`KeyPlan::is_busy`].
    Busy(bool),
    /// Co-locates all partitions on these nodes until their keys are merged. An empty list cancels that.
    #[serde(rename = "Gather")]
    Colocate(Vec<NodeNo>),
}
