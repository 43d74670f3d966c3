//! How a node founds, joins, rejoins and leaves a cluster, and how it finds its peers.

pub mod addresses;
pub(crate) mod bootstrap;
pub(crate) mod compatibility;
pub(crate) mod discovery;
pub mod identity;
pub(crate) mod join;
mod late_network;
pub(crate) mod link_keys;
pub mod own_address;
pub(crate) mod readiness;
pub(crate) mod seeds;
pub(crate) mod shutdown;
pub(crate) mod startup;
pub(crate) mod startup_status;
