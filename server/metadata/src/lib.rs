//! The metadata group: one small, durable Raft group that records the nodes, the settings and the placement of
//! partitions.
//!
//! ```text
//! `MetadataGroup` (group)  propose, subscribe, add and remove nodes; answers other nodes
//!   openraft         `MetadataTypes` (types)
//!     network        requests and answers over a PeerRpc, which the peer links implement
//!     log, machine   the log and vote, the state in memory and its snapshots
//!       disk         directory.redb, one thread
//!         apply      command x state -> response: a pure function with all the rules
//! ```
//!
//! Up to five nodes vote, the others are learners. So every node has the whole state, and is notified of changes
//! through [`MetadataGroup::subscribe`]. The log and the vote are fsynced before they are acknowledged. So a member
//! keeps its Raft id when it restarts, unlike a partition's replica.
//!
//! No command waits for this crate's CPU time, so it is compiled for size. Its operations return boxed futures, because
//! an `async fn` is compiled in the crate that awaits it.

mod absences;
mod apply;
#[cfg(test)]
mod apply_properties;
#[cfg(test)]
mod apply_tests;
#[cfg(test)]
mod catalog_tests;
mod command;
mod credentials;
mod data_dir_error;
mod disk;
#[cfg(test)]
mod disk_faults;
mod disk_thread;
mod flushes;
mod generation;
mod group;
#[cfg(test)]
mod group_tests;
mod history;
#[cfg(test)]
mod keys_tests;
mod layout;
mod lifecycle;
mod log;
mod machine;
mod member;
mod mirror_positions;
mod network;
mod node_leases;
mod port;
mod restarts;
mod settings;
mod shards;
mod state;
#[cfg(test)]
mod storage_tests;
mod types;
mod voters;

pub use apply::{NODES_MAX, PARTITIONS_MAX, REPLICAS_MAX};
pub use command::{Applied, MetadataCommand, MetadataResponse, Refused, Registration};
pub use credentials::{FilesUpdate, NodeFiles};
pub use data_dir_error::DataDirError;
pub use flushes::DelayedFlush;
pub use generation::Generation;
pub use group::{MetadataError, MetadataGroup, MetadataTiming};
pub use history::{Fingerprint, Grant, rules_in_force};
pub use layout::{Affinity, Evidence, LayoutPlan, Rule};
pub use network::{PeerRpc, SERVICE};
pub use node_leases::{LeaseChange, LeaseState, NodeLease, wants_misses};
pub use port::MetadataPort;
pub use settings::{Declaration, Edits};
pub use state::{Cluster, ClusterId, MembershipId, MetadataState, NodeRecord, PartitionRecord, Progress, Settings};
pub use types::{EncodedCommand, Malformed, MetadataTypes};
