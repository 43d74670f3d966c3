//! Lua scripting: <https://redis.io/docs/latest/develop/programmability/eval-intro/>
//!
//! ```text
//! EVAL, FCALL --> Scripts, Functions (texts, known to all nodes) --> Vm of this thread (crate `larder-lua`)
//!                                                    | redis.call
//!                                                  Runner --> handlers of the commands --> keyspace
//!                                                    | what writes
//!                                                  Effects --> the log entry
//! ```
//! Only one replica of a partition runs a script: the leader, or the replica of a solo partition. The other replicas
//! apply the write commands that it called, so Lua need not be deterministic (decision 0028).

pub mod effects;
pub mod eval;
mod fcall;
mod function;
pub mod functions;
mod library_edit;
mod limits;
mod repeats;
mod runner;
mod script;
pub mod scripts;
pub mod sharing;

use super::{CommandSpec, Family};

/// What the commands of this family have in common.
const BASE: CommandSpec = CommandSpec { family: Family::Scripting, since: "2.6.0", ..CommandSpec::BASE };

/// The family's commands.
pub static COMMANDS: &[&CommandSpec] = &[
    &eval::EVAL,
    &eval::EVALSHA,
    &eval::EVALSHA_RO,
    &eval::EVAL_RO,
    &fcall::FCALL,
    &fcall::FCALL_RO,
    &function::FUNCTION,
    &script::SCRIPT,
];
