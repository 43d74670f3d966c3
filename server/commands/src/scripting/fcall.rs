//! FCALL and FCALL_RO: <https://redis.io/docs/latest/commands/fcall/>

use super::eval::{Code, EVAL, EVAL_RO, run};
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
    handler: Handler::Write(|context, args, reply| fcall(context, args, reply, true)),
    ..EVAL
};

pub static FCALL_RO: CommandSpec = CommandSpec {
    name: "fcall_ro",
    id: 485,
    since: "7.0.0",
    usage: "function numkeys [key ...] [arg ...]",
    summary: "Call a function that only reads.",
    complexity: "Depends on the function",
    handler: Handler::Read(|context, args, reply| fcall(context, args, reply, false)),
    ..EVAL_RO
};

fn fcall(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer, writes: bool) -> Result<(), CommandError> {
    let scripts = context.scripts.ok_or(super::eval::NO_SCRIPTS)?;
    let functions = scripts.functions();
    let (library, function) = functions.find(&args[1]).ok_or(CommandError::text("ERR Function not found"))?;
    let keys = number::integer(&args[2]).map_err(|_| CommandError::text("ERR Bad number of keys provided"))?;
    let keys = super::eval::check_count(keys, args)?;
    run(context, scripts, Code::Function(library, function), (args, keys), writes, reply)
}
