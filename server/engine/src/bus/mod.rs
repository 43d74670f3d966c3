//! The cluster bus: requests and messages between nodes that concern clients rather than data.

pub mod channels;
pub mod gap_state;
pub mod inbound;
pub mod message;
pub mod peers;
pub mod remote_subscriptions;
pub mod request;
pub mod send_queue;
