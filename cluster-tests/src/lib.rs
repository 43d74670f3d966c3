//! Tests of whole clusters: simulations, real processes, stock clients, long runs, and a checker of the histories that
//! clients record.

pub mod serializability;
pub mod simulation;
pub mod soak;

pub use cluster_harness::{linearizability, process, values};
