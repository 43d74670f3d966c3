//! Pub/sub: <https://redis.io/docs/latest/commands/?group=pubsub>
//!
//! ```text
//! PUBLISH --> local Subscriptions --> each subscriber's Inbox --> its connection, when the socket is writable
//!         --> the send queue of each peer with subscribers --> the peer's bus receiver --> its local Subscriptions
//! PUBLISH in a transaction or script --> `transactional`: held by the partition until the commit --> as above
//! ```
//! A message reaches the subscribers of every node, whichever node each is connected to. A node holds it once, however
//! many subscribers it has. Nothing is kept for clients that are not connected.

mod audience;
pub mod exchange;
pub mod feed;
pub mod hearing;
pub mod inbox;
mod inspect;
pub mod key_events;
pub mod news;
pub mod other_nodes;
pub(super) mod publish;
pub mod reservation;
mod subscribe;
pub mod subscriptions;
pub mod transactional;
mod unsubscribe;

use super::{CommandSpec, Family};
use larder_protocol::Flags;

/// What the commands of this family have in common.
const BASE: CommandSpec = CommandSpec {
    family: Family::PubSub,
    flags: Flags::PUBSUB.union(Flags::LOADING).union(Flags::STALE),
    since: "2.0.0",
    ..CommandSpec::BASE
};

/// The family's commands.
pub static COMMANDS: &[&CommandSpec] = &[
    &subscribe::PSUBSCRIBE,
    &publish::PUBLISH,
    &inspect::PUBSUB,
    &unsubscribe::PUNSUBSCRIBE,
    &publish::SPUBLISH,
    &subscribe::SSUBSCRIBE,
    &subscribe::SUBSCRIBE,
    &unsubscribe::SUNSUBSCRIBE,
    &unsubscribe::UNSUBSCRIBE,
];
