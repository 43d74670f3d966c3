//! Ids, clocks, limits and other types that all crates of the server share.

pub mod clock;
pub mod decimal;
pub mod ids;
pub mod layout;
pub mod level;
pub mod libraries;
pub mod limits;
pub mod planted;
pub mod shared_map;
pub mod text;
pub mod topology;
pub mod users;
pub mod world;
