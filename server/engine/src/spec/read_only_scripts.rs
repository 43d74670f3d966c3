//! Determines before a script runs whether it is read-only.

use super::table;
use crate::CommandSpec;
use crate::scripts::Scripts;
use larder_lua::shebang::{self, ScriptFlags};
use larder_protocol::Args;

/// The command that runs the same script and forbids it to write.
pub fn form(spec: &CommandSpec) -> Option<&'static CommandSpec> {
    table::all().find(|form| form.runs_scripts && form.name.strip_suffix("_ro") == Some(spec.name))
}

/// The flags of the script that EVAL, EVALSHA or FCALL would run. `None` for other commands and for unknown scripts.
pub fn flags(scripts: &Scripts, spec: &CommandSpec, args: Args<'_>) -> Option<ScriptFlags> {
    let name = args.get(1)?;
    match spec.name {
        "eval" => shebang::split(name).ok().map(|(flags, _)| flags),
        "evalsha" => scripts.by_digest(name).map(|script| script.flags),
        "fcall" => scripts.functions().find(name).map(|(_, function)| function.flags),
        _ => None,
    }
}

/// Whether a command runs a script with the flag `no-writes`.
pub fn is_declared(scripts: &Scripts, spec: &CommandSpec, args: Args<'_>) -> bool {
    flags(scripts, spec, args).is_some_and(|flags| flags.no_writes)
}

/// Whether a reply is the error of a script that has tried to write where it may only read.
pub fn has_tried_to_write(reply: &[u8]) -> bool {
    reply.starts_with(b"-ERR Write commands are not allowed from read-only scripts")
}
