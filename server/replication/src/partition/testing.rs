//! Test helpers for partitions and their groups.

use super::{Partition, Role};
use larder_base::ids::PartitionId;
use larder_keyspace::HashSeed;
use std::sync::Arc;

pub(crate) use larder_commands::testing::{encode, encode_in};

pub(crate) fn partition(role: Role) -> Arc<Partition> {
    Arc::new(Partition::new(PartitionId(0), HashSeed([1; 16]), role))
}
