//! Larder: a clustered in-memory cache that any Redis client can use.
//!
//! Modules, highest first; each uses only those below it (ARCHITECTURE.md draws the map):
//! `app`, `net`, `conversation`, `dispatch`, `cluster`, `saves`, `raft`, `partition`, `journal`, `commands`, `keyspace`, `links`, and the leaves
//! `config`, `world`, `topology`, `libraries`, `users`, `ids`, `layout`, `level`, `limits`, `clock`, `decimal`, `rdb`, `telemetry`,
//! `text`, `planted`.

pub mod app;
pub mod clock;
pub mod cluster;
pub mod commands;
pub mod config;
pub mod conversation;
pub mod decimal;
pub mod dispatch;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
pub mod ids;
pub mod journal;
pub mod keyspace;
pub mod layout;
pub mod level;
pub mod libraries;
pub mod limits;
pub mod links;
pub mod net;
pub mod partition;
pub mod planted;
pub mod raft;
pub mod rdb;
#[cfg(test)]
mod released;
pub mod saves;
pub mod shared_map;
pub mod telemetry;
pub mod text;
pub mod topology;
pub mod users;
pub mod world;
