//! Larder: a clustered in-memory cache that any Redis client can use.
//!
//! This crate is the top of the server: the command line and wiring (`app`), sockets (`net`), the client executor
//! (`executor`) and routing (`dispatch`). ARCHITECTURE.md has the map of the crates below it.

pub mod app;
pub mod dispatch;
pub mod executor;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
pub mod net;
mod resp;
