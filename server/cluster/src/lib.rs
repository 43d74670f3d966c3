//! Cluster management: membership, replica placement, routing to leaders and persistence.
//!
//! The operations that the program calls return boxed futures. An `async fn` is compiled in the crate that awaits it,
//! which would compile most of openraft a second time.

pub mod admin;
pub mod affinity;
pub mod health;
pub mod load;
pub mod member;
pub mod membership;
pub mod node;
pub mod persistence;
pub mod placement;
pub mod reconciler;
#[cfg(test)]
mod released;
pub mod replicas;
pub mod routing;
pub mod rpc;
#[cfg(test)]
mod tests;

pub use membership::startup_status::Waiting;
