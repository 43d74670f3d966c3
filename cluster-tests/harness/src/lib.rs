//! Runs nodes as processes, and checks the histories that their clients record.
//!
//! This crate does not depend on the server. So the benchmarks, which use it, never enable the server's test features.

pub mod linearizability;
pub mod process;
pub mod values;
