//! What a node does with the state of its connections: the protocols between nodes, and the delivery of messages.

pub mod access;
pub mod bus_receiver;
pub mod client_line;
pub mod cluster_pause;
pub mod command_logs;
pub mod delivery;
pub mod exchange;
pub mod follower;
pub mod gaps;
pub mod invalidation;
pub mod key_events;
pub mod observers;
pub mod reservation;
pub mod transactional;
pub mod watchdog;
pub mod witnesses;
