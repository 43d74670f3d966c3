//! Scripts in Lua: <https://redis.io/docs/latest/develop/programmability/eval-intro/>

pub mod eval;
mod fcall;
mod function;
mod library_edit;
mod script;

pub(crate) use fcall::FCALL_RO_REST;

use larder_engine::{CommandSpec, Family};

/// What the commands of this family have in common.
const BASE: CommandSpec = CommandSpec { family: Family::Scripting, since: "2.6.0", ..CommandSpec::BASE };

/// The family's commands. Ids 480 to 511 are reserved for them.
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
