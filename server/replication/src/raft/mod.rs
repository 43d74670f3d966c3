//! The Raft groups of partitions: log, proposer, state machine, leases and snapshots.

mod append_pipeline;
mod append_stream;
pub mod codec;
mod draft;
mod early;
mod flights;
mod group;
mod handover;
mod lease;
mod log;
pub mod machine;
mod network;
mod pace;
mod pieces;
mod proposer;
mod receiver;
mod recorder;
mod refill;
mod replay;
mod ring;
mod runtime;
mod stored;
pub mod types;
mod watch;
mod write_gate;

pub use group::{
    CopyProgress, Group, GroupHost, MembershipError, Return, Standing, Start, Timing, read_address, refusal,
};
pub use network::{GroupRpc, Lane, PeerUnreachable};
pub use pace::{MISSING_SHARE, Pace};
pub use recorder::{Origin, Progress, Recorder, progress};
pub use replay::{Replay, Replayed, early_entry, log_id};
pub use runtime::BeatRuntime;
pub use stored::RaftState;
pub use write_gate::FullDisks;

#[cfg(test)]
mod alike_tests;
#[cfg(test)]
mod solo_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod waiters_tests;
