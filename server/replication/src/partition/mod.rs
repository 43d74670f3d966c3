//! A node's partitions. Each has a keyspace behind one lock, queues of blocked commands, memory accounting, and
//! maintenance (expiry and eviction).
//!
//! A partition applies log entries, but knows nothing of the Raft group that produces them. It hands commands to its
//! [`proposals`].

mod applier;
mod apply;
mod availability;
pub mod check;
pub(crate) mod clock;
mod contention;
pub(crate) mod cutoff;
pub mod entry;
pub(crate) mod event_stream;
mod execute;
pub mod export;
mod fences;
pub mod follower_reads;
pub(crate) mod guarded;
mod lock_check;
pub mod lock_queue;
pub mod maintenance;
mod membership;
pub(crate) mod memory;
pub(crate) mod merge;
pub mod min_replicas;
mod offload;
mod prefetch;
pub mod profile;
pub(crate) mod proposals;
pub(crate) mod quarantine;
mod recent_outcomes;
pub mod reply_guard;
mod role;
mod shared_lock;
pub mod snapshot_reader;
pub(crate) mod speculation;
mod state;
pub(crate) mod sub_batch;
mod table;
#[cfg(test)]
pub(crate) mod testing;
mod tracked_requests;
pub(crate) mod truncated;
pub mod unsaved;
pub(crate) mod waiters;

pub use contention::Contention;
pub use fences::Fence;
pub(crate) use fences::Fences;
pub use guarded::{Partition, PartitionGuard};
pub use lock_queue::{LockCheck, LockTicket};
pub use memory::account::{WorkingKind, WorkingMemory};
pub use memory::budget::MemoryBudget;
pub use memory::container::threshold_bytes as container_threshold_bytes;
pub use memory::quota::{Quota, growing_databases};
pub use merge::MergeOutcome;
pub use offload::{OffloadedWork, StateSummary};
pub use recent_outcomes::RecordedOutcome;
pub use role::Role;
pub use shared_lock::{LockedState, SharedGuard};
pub use snapshot_reader::SnapshotReader;
pub use speculation::SpeculativeEntry;
pub use state::PartitionState;
pub use sub_batch::{ANY_TERM, Lookups, Refusal, Replies, Slow, SubBatch, SubBatchOutcome};
pub use table::PartitionTable;
pub use tracked_requests::{OutcomeTracker, RecoveredOutcome, Sharing};
pub use waiters::pipelines;
pub use waiters::{BlockedCommand, NodeProbe, Ticket, WaitStart};
