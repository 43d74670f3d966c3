//! Cluster management: membership, metadata, replica placement, routing to leaders and recovery.

mod assignment;
pub mod control;
pub mod copies;
pub mod directory;
pub mod figures;
mod first_replica;
pub mod forwarding;
mod founding;
mod gate;
mod gathering;
pub mod identity;
pub mod inspection;
pub(crate) mod joining;
pub mod keeping;
mod leaving;
mod link_keys;
mod marker;
pub mod member;
pub mod member_addresses;
mod messages;
pub mod moves;
pub mod node;
mod operations;
mod order_handling;
pub mod orders;
mod picture;
pub mod placement;
pub mod planning;
mod propagation;
mod reach;
mod readiness;
pub mod reconciler;
mod recovery;
#[cfg(test)]
pub mod released;
mod renewal;
mod resuming;
mod returning;
pub mod routes;
pub mod scaling;
pub mod service;
mod silence;
pub mod skew;
mod starting;
#[cfg(test)]
mod tests;
mod users;
mod waiting;

pub use waiting::Waiting;
