//! Transactions: <https://redis.io/docs/latest/develop/interact/transactions/>
//!
//! This file has only their rows. They are part of a connection's control flow, so `executor::transaction` executes
//! them.

use larder_engine::{CommandSpec, Control, Family, Handler, KeyAccess};
use larder_protocol::{Arity, Flags, KeySpec};

/// The family's commands.
pub static COMMANDS: &[&CommandSpec] = &[&MULTI, &EXEC, &DISCARD, &WATCH, &UNWATCH];

const CONTROL: Flags = Flags::NOSCRIPT.union(Flags::LOADING).union(Flags::STALE);

pub static MULTI: CommandSpec = CommandSpec {
    name: "multi",
    arity: Arity::Exactly(1),
    flags: CONTROL.union(Flags::FAST).union(Flags::ALLOW_BUSY),
    family: Family::Transactions,
    since: "1.2.0",
    summary: "Start a transaction: commands are queued until EXEC.",
    runs_in_multi: true,
    handler: Handler::Control(Control::Multi),
    ..CommandSpec::BASE
};

pub static EXEC: CommandSpec = CommandSpec {
    name: "exec",
    arity: Arity::Exactly(1),
    flags: CONTROL.union(Flags::SKIP_SLOWLOG),
    family: Family::Transactions,
    since: "1.2.0",
    summary: "Run the queued commands as one transaction.",
    complexity: "That of its commands",
    runs_in_multi: true,
    handler: Handler::Control(Control::Exec),
    ..CommandSpec::BASE
};

pub static DISCARD: CommandSpec = CommandSpec {
    name: "discard",
    arity: Arity::Exactly(1),
    flags: CONTROL.union(Flags::FAST).union(Flags::ALLOW_BUSY),
    family: Family::Transactions,
    since: "2.0.0",
    summary: "Drop the queued commands and end the transaction.",
    complexity: "O(N), N commands queued",
    runs_in_multi: true,
    handler: Handler::Control(Control::Discard),
    ..CommandSpec::BASE
};

pub static WATCH: CommandSpec = CommandSpec {
    name: "watch",
    id: 1001,
    arity: Arity::AtLeast(2),
    flags: CONTROL.union(Flags::FAST).union(Flags::ALLOW_BUSY),
    keys: KeySpec::from(1, 1),
    access: &[KeyAccess::INSPECT],
    family: Family::Transactions,
    since: "2.2.0",
    usage: "key ...",
    summary: "Make the next EXEC fail if one of these keys changes before it.",
    complexity: "O(N), N keys",
    runs_in_multi: true,
    handler: Handler::Control(Control::Watch),
    ..CommandSpec::BASE
};

pub static UNWATCH: CommandSpec = CommandSpec {
    name: "unwatch",
    arity: Arity::Exactly(1),
    flags: CONTROL.union(Flags::FAST).union(Flags::ALLOW_BUSY),
    family: Family::Transactions,
    since: "2.2.0",
    summary: "Stop watching keys.",
    handler: Handler::Control(Control::Unwatch),
    ..CommandSpec::BASE
};
