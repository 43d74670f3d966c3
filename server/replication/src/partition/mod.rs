//! A node's partitions. Each has a keyspace behind one lock, queues of blocked commands, memory accounting, and
//! maintenance (expiry and eviction).
//!
//! A partition applies log entries, but knows nothing of the Raft group that produces them. It hands commands to its
//! [`proposals`].

mod ahead;
mod apply;
mod applying;
pub(crate) mod arrange;
mod contention;
pub(crate) mod discarded;
pub mod entry;
mod fences;
pub(crate) mod guarded;
mod held;
mod kept_events;
mod long;
pub(crate) mod memory;
pub(crate) mod proposals;
mod receipts;
mod saving;
pub(crate) mod scripted;
pub(crate) mod share;
pub(crate) mod solo_log;
mod state;
#[cfg(test)]
pub(crate) mod testing;
pub mod upkeep;
pub mod view;
pub(crate) mod waiters;

pub use arrange::Arranged;
pub use contention::Contention;
pub use fences::Fence;
pub(crate) use fences::Fences;
pub use guarded::{Partition, PartitionGuard, Role};
pub use long::{LongWork, Seen};
pub use memory::allotment::{Quota, growing_databases};
pub use memory::room::Room;
pub use receipts::{Fate, Trace};
pub use saving::{Purpose, Unsaved};
pub use scripted::EarlyEntry;
pub use share::{ANY_TERM, Lookups, Refusal, Replies, Share, ShareOutcome, Slow};
pub use state::PartitionState;
pub use view::View;
pub use waiters::{AskNode, Begun, Ticket, Wanted};
