//! Messages to clients: <https://redis.io/docs/latest/commands/?group=pubsub>

mod inspect;
pub(super) mod publish;
mod subscribe;
mod unsubscribe;

use larder_engine::{CommandSpec, Family};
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
