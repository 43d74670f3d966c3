//! The cluster bus: requests and messages between nodes that concern clients rather than data.

pub mod audience;
pub mod exchange;
pub mod feed;
pub mod hearing;
pub mod news;
pub mod other_nodes;
