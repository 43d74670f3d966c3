//! Cluster management: membership, replica placement, routing to leaders and persistence.
//!
//! ```text
//! load          splits and merges by load
//! node          the node of a process: startup, shutdown, checkpointer, operators' actions, requests of peers
//! member        its background tasks, which the simulation runs, too        membership   identity, join, removal
//! reconciler    turns the placement into changes of Raft groups             planning     previews of rebalancing
//! replicas      this node's replicas, their checkpoints and their recovery
//! routing       leaders and forwarding
//! disks         what the checkpoints of all nodes hold
//! rpc           services and addresses of peers
//! ```
//! A module imports none above it. `placement`, `affinity`, `stats` and `error` are at the bottom.
//!
//! The operations that the program calls return boxed futures. An `async fn` is compiled in the crate that awaits it,
//! which would compile most of openraft a second time.

pub mod affinity;
pub mod disks;
pub mod error;
pub mod load;
pub mod member;
pub mod membership;
pub mod node;
pub mod placement;
pub mod planning;
pub mod reconciler;
#[cfg(test)]
mod released;
pub mod replicas;
pub mod routing;
pub mod rpc;
pub mod stats;
#[cfg(test)]
mod tests;
pub mod upgrade;

pub use membership::startup_status::Waiting;
