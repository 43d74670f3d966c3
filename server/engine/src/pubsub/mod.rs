//! Pub/sub: <https://redis.io/docs/latest/commands/?group=pubsub>
//!
//! ```text
//! PUBLISH --> local Subscriptions --> each subscriber's Inbox --> its connection, when the socket is writable
//!         --> the send queue of each peer with subscribers --> the peer's bus receiver --> its local Subscriptions
//! PUBLISH in a transaction or script --> `transactional`: held by the partition until the commit --> as above
//! ```
//! A message reaches the subscribers of every node, whichever node each is connected to. A node holds it once, however
//! many subscribers it has. Nothing is kept for clients that are not connected.

pub mod delivery;
pub mod inbox;
pub mod key_events;
pub mod reservation;
pub mod subscriptions;
pub mod transactional;
