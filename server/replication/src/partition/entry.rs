//! The content of log entries, and the results of applying them.
//!
//! Partitions keep log ids and memberships, but do not interpret them.

pub use super::membership::Membership;
use super::sub_batch::Replies;
use bytes::Bytes;
use larder_base::clock::{Tick, UnixMs, ms_of};
use larder_base::feature_level::FeatureLevel;
use larder_keyspace::collections::limits::Limits;
use openraft::EntryPayload;
use openraft::impls::leader_id_adv;
use std::fmt;
use std::sync::Arc;

/// A leader: a term and a replica.
pub type LeaderId = leader_id_adv::LeaderId<u64, u64>;
pub type LogId = openraft::LogId<LeaderId>;
/// A membership and the log id of its entry.
pub type StoredMembership = openraft::StoredMembership<LeaderId, Membership>;
pub type Payload = EntryPayload<Arc<Mutations>, Membership>;
pub type Entry = openraft::impls::Entry<LeaderId, Payload>;
/// Log id and membership of a snapshot.
pub type SnapshotMeta = openraft::storage::SnapshotMeta<LeaderId, Membership>;

/// The mutations of one log entry: the sub-batches of many connections, encoded once for the log, the network and the
/// state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mutations {
    /// The leader's clock when it proposed the entry. Every replica uses it for deadlines and access times.
    pub tick: Tick,
    /// Seed for random choices while the entry is applied, so that all replicas choose alike.
    pub seed: u64,
    /// Set for EXEC under WATCH: the last entry applied when the watched keys were checked. Such an entry holds one
    /// sub-batch, and takes effect only if it is applied directly after the one named here.
    pub expects: Option<LogId>,
    /// The leader's settings of the sizes up to which collections are stored compactly; `None` if they are Redis's
    /// defaults.
    pub limits: Option<Box<Limits>>,
    /// The feature level at which all replicas apply the commands, regardless of the level that their nodes know.
    pub level: FeatureLevel,
    /// One encoded batch per sub-batch.
    pub batches: Vec<Bytes>,
}

impl Mutations {
    /// The entry's time in milliseconds, for deadlines.
    pub fn clock(&self) -> UnixMs {
        ms_of(self.tick)
    }

    pub fn bytes(&self) -> usize {
        self.batches.iter().map(Bytes::len).sum()
    }
}

impl fmt::Display for Mutations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} sub-batches, {} bytes", self.batches.len(), self.bytes())
    }
}

/// The replies to an entry's sub-batches, one element per sub-batch, on the replica that proposed it.
#[derive(Debug, Default, Clone)]
pub struct Applied(pub Vec<Result<Replies, Ineffective>>);

/// Why a sub-batch has no replies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ineffective {
    /// [`Mutations::expects`] was not met.
    Unexpected,
    /// The first partition holds the keys now, or is about to.
    KeysElsewhere,
    /// A distributed transaction has locked keys that the sub-batch may touch.
    Locked,
    /// Keys of the sub-batch have migrated to another partition.
    Misrouted,
    /// It was applied, but to a quarantined replica whose state is given up.
    Unknown,
}
