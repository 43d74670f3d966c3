//! Whole clusters in one deterministic process: nodes start, join, move replicas, fail and stop while clients use them.
//!
//! ```text
//! run (one seed) -> Cluster: machines --start--> Node: replicas, groups, routes, maintenance, dispatcher
//!                      |  \--- faults                 |            \--- connections of clients (client)
//!                      |---- metadata group (a model) |---- Network: delay, loss, duplication, cuts
//!                      \---- Judge: invariants (one per file), the trace
//! ```
//! Everything runs on [`runtime`]: one thread, virtual time, a clock for every machine, and every order drawn from the
//! seed. The same seed gives the same run, event for event.

mod absences;
mod bank;
mod caches;
mod client;
mod clocks;
mod cluster;
mod cluster_clients;
mod commands;
mod coverage;
mod disk;
mod extras;
mod faults;
mod forwarding;
mod full_cache;
mod groups;
mod invariants;
mod judge;
mod lasting;
mod leases;
mod line;
mod link;
mod lists;
mod metadata;
mod migrations;
mod mirror;
mod network;
mod node;
mod operator;
mod outages;
mod panics;
pub mod planted;
mod port;
mod power;
mod protected;
mod pubsub;
mod queues;
mod resizing;
mod restarts;
mod run;
mod runner;
mod runtime;
mod saved_keys;
mod search;
mod shape;
mod slowness;
pub mod soak;
mod statistics;
mod streams;
mod swarm;
mod timed;
mod transactions;
mod upgrade;
mod zones;

pub use coverage::Coverage;
pub use faults::{DISK_FAULTS, Fault, RESTART_FAULTS};
pub use judge::Violation;
pub use run::{Run, simulate};
pub use runner::{Report, Search};
pub use statistics::Counters;
pub use swarm::{Factors, Feature, Focus};
