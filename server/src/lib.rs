//! Larder: a clustered in-memory cache that any Redis client can use.
//!
//! This crate is the top of the server: the command line and wiring (`app`), sockets (`net`), the client executor (`conversation`)
//! and routing (`dispatch`). ARCHITECTURE.md has the map of the crates below it.

pub mod app;
pub mod conversation;
pub mod dispatch;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
pub mod net;
