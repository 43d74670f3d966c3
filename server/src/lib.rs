//! Larder: a clustered in-memory cache that any Redis client can use.
//!
//! This crate is the program: its command line, and the wiring of a node. ARCHITECTURE.md has
//! the map of the crates below it.

pub mod app;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
