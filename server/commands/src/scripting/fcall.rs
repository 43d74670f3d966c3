//! FCALL and FCALL_RO: <https://redis.io/docs/latest/commands/fcall/>

use super::eval::{Code, EVAL, EVAL_RO, check_flags, run};
use larder_base::feature_level::FeatureLevel;
use larder_engine::exec::number;
use larder_engine::{CommandError, CommandSpec, Context, Handler};
use larder_protocol::{Args, ReplyBuffer};

pub static FCALL: CommandSpec = CommandSpec {
    name: "fcall",
    id: 484,
    since: "7.0.0",
    usage: "function numkeys [key ...] [arg ...]",
    summary: "Call a function.",
    complexity: "Depends on the function",
    handler: Handler::Write(|context, args, reply| fcall(context, args, reply, Form::Write)),
    ..EVAL
};

pub static FCALL_RO: CommandSpec = CommandSpec {
    name: "fcall_ro",
    id: 485,
    since: "7.0.0",
    usage: "function numkeys [key ...] [arg ...]",
    summary: "Call a function that only reads.",
    complexity: "Depends on the function",
    handler: Handler::Read(|context, args, reply| fcall(context, args, reply, Form::Read)),
    ..EVAL_RO
};

/// FCALL_RO as Upstash's clients expect it: it calls any function, and only a write in the function fails.
pub static FCALL_RO_REST: CommandSpec = CommandSpec {
    id: 511,
    level: FeatureLevel::REST_FUNCTIONS,
    handler: Handler::Read(|context, args, reply| fcall(context, args, reply, Form::Rest)),
    ..FCALL_RO
};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    Write,
    Read,
    Rest,
}

fn fcall(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer, form: Form) -> Result<(), CommandError> {
    let scripts = context.scripts.ok_or(super::eval::NO_SCRIPTS)?;
    let functions = scripts.functions();
    let (library, function) = functions.find(&args[1]).ok_or(CommandError::text("ERR Function not found"))?;
    let keys = number::integer(&args[2]).map_err(|_| CommandError::text("ERR Bad number of keys provided"))?;
    let keys = super::eval::check_count(keys, args)?;
    check_flags(function.flags, form != Form::Read)?;
    run(context, scripts, Code::Function(library, function), (args, keys), form == Form::Write, reply)
}
