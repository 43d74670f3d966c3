//! The commands, one file each and grouped by family, and the table of all of them, from which COMMAND, HELP, routing
//! and metrics are derived.
//!
//! A data handler works on one partition's [`Keyspace`](crate::keyspace::Keyspace) through a [`Context`]. Its result
//! depends on keyspace, arguments and context alone: it reads no clock, draws no random numbers of its own and does no
//! I/O. So the same function runs under the lock of a solo partition, in Raft apply on every replica, and inside a
//! transaction.

pub mod access;
mod agreement;
pub mod bitmap;
pub mod block;
pub mod blocking;
mod blocking_pop;
pub mod budget;
pub mod busy;
pub mod categories;
mod change_count;
mod client;
pub mod client_memory;
mod clients;
pub mod cluster;
mod collection_scan;
pub mod connection;
mod context;
mod dice;
#[cfg(test)]
mod docs;
pub mod effort;
mod error;
pub mod event_stream;
pub mod events;
mod extended;
pub mod figures;
pub mod generic;
pub mod geo;
pub mod glob;
pub mod hash;
mod help;
pub mod hyperloglog;
mod key_access;
pub mod key_costs;
pub mod key_positions;
pub mod key_runs;
pub mod key_samples;
pub mod list;
pub mod lookup;
pub mod maintenance;
pub mod number;
pub mod observers;
mod partial_sort;
pub mod pause;
pub mod port;
#[cfg(test)]
pub(crate) mod port_stub;
pub mod pubsub;
pub mod read_only_scripts;
pub mod reading;
mod reply_mode;
pub mod run;
pub mod scripting;
pub mod secrets;
pub mod server;
pub mod session;
pub mod set;
pub mod sorted_set;
pub mod spec;
pub mod stream;
pub mod string;
pub mod table;
#[cfg(any(test, fuzzing))]
pub(crate) mod testing;
pub mod tips;
pub mod tracking;
pub mod transactions;
pub mod usage;

pub use context::{Context, OrCreate};
pub use effort::Work;
pub use error::CommandError;
pub use key_access::KeyAccess;
pub use spec::{CommandSpec, Control, Deprecated, Family, Fanout, Handler};
