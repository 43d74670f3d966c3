//! The Raft groups of partitions: log, proposer, state machine, leases and snapshots.

mod append_pipeline;
mod avoided;
pub mod codec;
mod entry_builder;
mod group;
mod handover;
mod in_flight;
pub(crate) mod inbox;
mod lease;
mod lease_holders;
mod log;
pub mod machine;
pub mod messages;
pub(crate) mod network;
mod part_size;
mod planted_replies;
mod proposer;
mod queue;
mod read_messages;
mod receiver;
mod resync;
mod ring;
mod runtime;
mod throttle;
pub mod types;
mod watch;

pub use avoided::AvoidedNodes;
pub use group::recency::send_accesses;
pub use group::{
    FollowerReads, Group, GroupHost, MembershipError, ReplicaProgress, ReplicaStatus, Start, Timing, read_address,
    refusal,
};
pub use log::entry_bytes;
pub use network::{GroupCall, GroupRpc, Lane, PeerUnreachable};
pub use runtime::AlignedTickRuntime;
pub use throttle::{REPAIR_RATE_FACTOR, SnapshotThrottle};

#[cfg(test)]
mod determinism_tests;
#[cfg(test)]
mod held_acks_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod waiters_tests;
