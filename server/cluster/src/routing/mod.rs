//! Finds the leader of a partition and forwards commands to it.

pub(crate) mod client_topology;
pub mod forwarder;
pub mod forwarding;
pub(crate) mod hang_detector;
pub mod routes;
