//! The cluster tests of `cargo test --workspace`. The other files in `tests/` are the long suites.

mod builds;
mod failover;
mod harness;
mod metrics;
mod seeds;
