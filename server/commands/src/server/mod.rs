//! Server administration and stats: <https://redis.io/docs/latest/commands/?group=server>

use larder_engine::{CommandSpec, Family};

pub mod acl;
pub mod command;
pub mod commandlog;
pub mod config;
pub mod hotkeys;
pub mod info;
pub mod latency;
pub mod memory;
pub mod module;
pub mod monitor;
pub mod replicaof;
pub mod role;
pub mod save;
pub mod sentinel;
pub mod shutdown;
pub mod slow_commands;
pub mod slowlog;
pub mod sync;
pub mod time;

/// What rows of this family have in common.
const SERVER: CommandSpec = CommandSpec { family: Family::Server, ..CommandSpec::CONNECTION };

/// The family's commands.
pub static COMMANDS: &[&CommandSpec] = &[
    &acl::ACL,
    &command::COMMAND,
    &commandlog::COMMANDLOG,
    &config::CONFIG,
    &hotkeys::HOTKEYS,
    &info::INFO,
    &latency::LATENCY,
    &memory::MEMORY,
    &module::MODULE,
    &monitor::MONITOR,
    &sync::REPLCONF,
    &replicaof::REPLICAOF,
    &replicaof::SLAVEOF,
    &role::ROLE,
    &save::SAVE,
    &save::BGSAVE,
    &save::BGREWRITEAOF,
    &save::LASTSAVE,
    &sentinel::SENTINEL,
    &shutdown::SHUTDOWN,
    &slowlog::SLOWLOG,
    &sync::SYNC,
    &time::TIME,
];
