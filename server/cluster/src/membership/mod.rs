//! How a node founds, joins, rejoins and leaves a cluster, and how it finds its peers.

pub(crate) mod applicant;
pub(crate) mod bootstrap;
pub(crate) mod claims;
pub(crate) mod compatibility;
pub(crate) mod discovery;
pub mod identity;
pub(crate) mod join;
pub(crate) mod late_network;
pub(crate) mod link_keys;
pub(crate) mod removal;
pub(crate) mod seeds;
pub(crate) mod startup_status;
