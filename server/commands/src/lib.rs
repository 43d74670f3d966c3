//! The commands, one file each and grouped by family, and the table of all of them, from which COMMAND, HELP, routing
//! and metrics are derived.
//!
//! A data handler works on one partition's [`Keyspace`](larder_keyspace::Keyspace) through a [`Context`]. Its result
//! depends on keyspace, arguments and context alone: it reads no clock, draws no random numbers of its own and does no
//! I/O. So the same function runs under the lock of a solo partition, in Raft apply on every replica, and inside a
//! transaction.

pub mod bitmap;
mod blocking_pop;
pub mod bloom;
pub mod cache;
pub mod cluster;
mod collection_scan;
pub mod connection;
#[cfg(test)]
mod docs;
#[cfg(test)]
mod engine_tests;
mod families;
pub mod generic;
pub mod geo;
pub mod hash;
mod help;
pub mod hyperloglog;
pub mod json;
pub mod list;
pub mod memcached;
mod partial_sort;
mod peer_requests;
pub mod pubsub;
pub mod scripting;
pub mod search;
pub mod server;
pub mod set;
pub mod sorted_set;
pub mod stream;
pub mod string;
#[cfg(any(test, feature = "testing"))]
pub mod stub_node;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod tips;
pub mod transactions;
pub mod usage;

// Registered before `main`, so that no test depends on another one having done it.
inventory::submit! {
    larder_engine::spec::table::CommandSet {
        families: families::FAMILIES,
        internal: families::MUTATIONS,
        rest: &[&scripting::FCALL_RO_REST],
    }
}

inventory::submit! { larder_engine::services::exchange::PeerHandler(peer_requests::answer) }
