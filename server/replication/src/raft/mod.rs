//! The Raft groups of partitions: log, proposer, state machine, leases and snapshots.

mod append_pipeline;
mod append_stream;
pub mod codec;
mod entry_builder;
mod group;
mod handover;
mod in_flight;
mod lease;
mod log;
pub mod machine;
mod network;
mod part_size;
mod planted_replies;
mod proposer;
mod receiver;
mod recorder;
mod replay;
mod resync;
mod ring;
mod runtime;
mod stored;
mod throttle;
pub mod types;
mod watch;
mod write_gate;

pub use group::{
    Group, GroupHost, MembershipError, RejoinQuery, ReplicaProgress, ReplicaStatus, Start, Timing, read_address,
    refusal,
};
pub use network::{GroupRpc, Lane, PeerUnreachable};
pub use recorder::{Origin, Progress, Recorder, progress};
pub use replay::{Replay, ReplayedReplica, log_id, speculative_entry};
pub use runtime::AlignedTickRuntime;
pub use stored::RaftState;
pub use throttle::{REPAIR_RATE_FACTOR, SnapshotThrottle};
pub use write_gate::FullDisks;

#[cfg(test)]
mod determinism_tests;
#[cfg(test)]
mod solo_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod waiters_tests;
