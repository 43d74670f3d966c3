//! Ids, clocks, limits and other types that all crates of the server share.

pub mod activity;
pub mod allocation;
pub mod byte_reader;
pub mod clock;
pub mod cpus;
pub mod decimal;
pub mod env;
pub mod feature_level;
pub mod hex;
pub mod ids;
pub mod layout;
pub mod libraries;
pub mod limits;
pub mod logging;
pub mod map_epoch;
pub mod os;
pub mod panics;
pub mod per_core;
pub mod planted;
pub mod random;
pub mod search_catalog;
pub mod shared_map;
pub mod text;
pub mod topology;
pub mod users;
pub mod varint;
