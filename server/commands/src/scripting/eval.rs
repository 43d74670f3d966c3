//! EVAL, EVALSHA and their read-only forms: <https://redis.io/docs/latest/commands/eval/>

use super::BASE;
use larder_base::clock;
use larder_engine::client::monitors;
use larder_engine::exec::encoded_batch::Confinement;
use larder_engine::exec::number;
use larder_engine::long_replies;
use larder_engine::node::node_of;
use larder_engine::scripting::propagation;
use larder_engine::scripting::runner::{Ending, Permits, Runner, holds_all};
use larder_engine::scripts::functions::{Library, Loader};
use larder_engine::scripts::vm::with_vm;
use larder_engine::scripts::{Script, Scripts};
use larder_engine::{CommandError, CommandSpec, Context, Handler, KeyAccess, Work};
use larder_lua::shebang::ScriptFlags;
use larder_lua::{Failure, FunctionInfo, Inputs};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};
use std::sync::Arc;

const FLAGS: Flags = Flags::NOSCRIPT.union(Flags::STALE).union(Flags::SKIP_MONITOR).union(Flags::MOVABLEKEYS);
/// Position of the number of keys.
const COUNT: usize = 2;

pub static EVAL: CommandSpec = CommandSpec {
    name: "eval",
    id: 480,
    arity: Arity::AtLeast(3),
    flags: FLAGS,
    keys: KeySpec::Counted { count: COUNT as u16 },
    access: &[KeyAccess::CHANGE],
    usage: "script numkeys [key ...] [arg ...]",
    summary: "Run a Lua script.",
    complexity: "Depends on the script",
    work: Work::Script,
    runs_scripts: true,
    reaches: Some(|_| true),
    handler: Handler::Write(|context, args, reply| eval(context, args, reply, true)),
    ..BASE
};

pub static EVALSHA: CommandSpec = CommandSpec {
    name: "evalsha",
    id: 481,
    usage: "sha1 numkeys [key ...] [arg ...]",
    summary: "Run a cached script by its digest.",
    handler: Handler::Write(|context, args, reply| evalsha(context, args, reply, true)),
    ..EVAL
};

pub static EVAL_RO: CommandSpec = CommandSpec {
    name: "eval_ro",
    id: 482,
    flags: FLAGS.union(Flags::READONLY),
    access: &[KeyAccess::READ],
    since: "7.0.0",
    summary: "Run a read-only Lua script.",
    handler: Handler::Read(|context, args, reply| eval(context, args, reply, false)),
    ..EVAL
};

pub static EVALSHA_RO: CommandSpec = CommandSpec {
    name: "evalsha_ro",
    id: 483,
    flags: FLAGS.union(Flags::READONLY),
    access: &[KeyAccess::READ],
    since: "7.0.0",
    summary: "Run a script that only reads, by its digest.",
    handler: Handler::Read(|context, args, reply| evalsha(context, args, reply, false)),
    ..EVALSHA
};

/// Compiles a script and adds it to the script cache.
///
/// # Errors
/// If its shebang is invalid or it does not compile.
pub(super) fn learn(scripts: &Scripts, text: &[u8], loaded: bool) -> Result<Arc<Script>, CommandError> {
    if let Some(script) = scripts.by_text(text).filter(|script| script.is_loaded() || !loaded) {
        return Ok(script);
    }
    let script = scripts.read(text).map_err(CommandError::Repeating)?;
    with_vm(scripts, |vm| vm.compile(script.number, script.code()))?.map_err(does_not_compile)?;
    let (script, is_new) = scripts.keep(script, loaded);
    if is_new {
        scripts.outbox.push(propagation::add_request(&script));
    }
    Ok(script)
}

/// The digest that a command names, if this node knows no script by it.
pub fn unknown_digest<'a>(scripts: &Scripts, spec: &CommandSpec, args: Args<'a>) -> Option<&'a [u8]> {
    let names_one = std::ptr::eq(spec, &EVALSHA) || std::ptr::eq(spec, &EVALSHA_RO);
    let digest = args.get(1).filter(|_| names_one)?;
    (!scripts.knows(digest)).then_some(digest)
}

fn does_not_compile(why: Vec<u8>) -> CommandError {
    CommandError::repeating(&[b"ERR Error compiling script (new function): ", &why])
}

fn eval(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer, writes: bool) -> Result<(), CommandError> {
    let keys = count_keys(args)?;
    let scripts = context.scripts.ok_or(NO_SCRIPTS)?;
    let script = learn(scripts, &args[1], false)?;
    check_flags(script.flags, writes)?;
    run(context, scripts, Code::Script(&script), (args, keys), writes, reply)
}

fn evalsha(
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
    writes: bool,
) -> Result<(), CommandError> {
    let keys = count_keys(args)?;
    let scripts = context.scripts.ok_or(NO_SCRIPTS)?;
    let script = scripts.by_digest(&args[1]).ok_or(match context.may_restart_offloaded {
        // Another node may have the script.
        true => CommandError::RestartOffloaded,
        false => CommandError::text("NOSCRIPT No matching script. Please use EVAL."),
    })?;
    check_flags(script.flags, writes)?;
    run(context, scripts, Code::Script(&script), (args, keys), writes, reply)
}

/// Only log entries are applied without a script cache, and they never contain scripts.
pub(super) const NO_SCRIPTS: CommandError = CommandError::text("ERR scripts cannot run here");

fn count_keys(args: Args<'_>) -> Result<usize, CommandError> {
    check_count(number::integer(&args[COUNT])?, args)
}

/// Validates the number of keys against the arguments.
///
/// # Errors
/// Redis's error if it is negative or too large.
pub(super) fn check_count(count: i64, args: Args<'_>) -> Result<usize, CommandError> {
    if count < 0 {
        return Err(CommandError::text("ERR Number of keys can't be negative"));
    }
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    if count > args.len() - COUNT - 1 {
        return Err(CommandError::text("ERR Number of keys can't be greater than number of args"));
    }
    Ok(count)
}

/// The script or function to run.
#[derive(Clone, Copy)]
pub(super) enum Code<'a> {
    Script(&'a Script),
    Function(&'a Library, &'a FunctionInfo),
}

impl Code<'_> {
    fn flags(&self) -> ScriptFlags {
        match self {
            Self::Script(script) => script.flags,
            Self::Function(_, function) => function.flags,
        }
    }

    /// Runs it with the interpreter of this thread, which may have to compile it first.
    fn run(
        &self,
        scripts: &Scripts,
        Inputs { keys, arguments }: Inputs<Args<'_>>,
        seed: u64,
        runner: &mut Runner<'_, '_>,
        reply: &mut ReplyBuffer,
    ) -> Result<Result<(), Failure>, CommandError> {
        let failure = |text| Failure { text, place: None };
        let parameters = Inputs { keys: keys.iter(), arguments: arguments.iter() };
        with_vm(scripts, |vm| match self {
            Self::Script(script) => {
                if !vm.has(script.number) {
                    vm.compile(script.number, script.code()).map_err(failure)?;
                }
                vm.run(script.number, parameters, seed, runner, reply)
            }
            Self::Function(library, function) => {
                if !vm.has_library(library.number) {
                    vm.load_library(library.number, library.code(), &mut Loader::default()).map_err(failure)?;
                }
                vm.call(library.number, &function.name, parameters, seed, runner, reply)
            }
        })
    }
}

/// Refuses code that declares that it may write, unless the command `accepts_writers`.
pub(super) fn check_flags(flags: ScriptFlags, accepts_writers: bool) -> Result<(), CommandError> {
    if flags.declared && !flags.no_writes && !accepts_writers {
        return Err(CommandError::text("ERR Can not execute a script with write flag using *_ro command."));
    }
    Ok(())
}

/// Runs a script or a function with the keys and arguments after position [`COUNT`].
pub(super) fn run(
    context: &mut Context<'_>,
    scripts: &Scripts,
    code: Code<'_>,
    (args, keys): (Args<'_>, usize),
    writes: bool,
    reply: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let flags = code.flags();
    if writes && context.is_full && flags.declared && !flags.allow_oom && !flags.no_writes {
        return Err(CommandError::text(
            "OOM allow-oom flag is not set on the script, can not run it when used memory > 'maxmemory'",
        ));
    }
    let slow = if let Code::Script(script) = code { script.is_slow() } else { false };
    if slow && context.may_restart_offloaded {
        return Err(CommandError::RestartOffloaded);
    }
    let keys = args.between(COUNT + 1, COUNT + 1 + keys);
    let arguments = args.from(COUNT + 1 + keys.len());
    // As in Redis Cluster, a script on the cluster port may use all keys of its node unless its shebang says otherwise.
    let is_node_wide = context.interceptor.is_some() && context.confinement == Confinement::ClusterPort;
    let any_slot = holds_all(context) && (!is_node_wide || !flags.declared || flags.allow_cross_slot_keys);
    if (!any_slot || is_node_wide) && flags.no_cluster {
        return Err(match context.confinement {
            Confinement::Tentative => CommandError::RolledBack,
            _ => CommandError::text("ERR Can not run script on cluster, 'no-cluster' flag is set."),
        });
    }
    let growth = !context.is_full || flags.allow_oom;
    let permits = Permits { writes: writes && !flags.no_writes, growth, key: keys.iter().next(), any_slot };
    let (seed, database) = (context.seed, context.keyspace.database());
    let function = match code {
        Code::Script(_) => None,
        Code::Function(_, function) => Some((&*function.name, args)),
    };
    let mut runner = Runner::new(context, scripts, permits, function);
    let result = code.run(scripts, Inputs { keys, arguments }, seed, &mut runner, reply);
    let elsewhere = runner.elsewhere.take();
    let ending = runner.end();
    context.keyspace.select(database);
    // The part of a script that ran before its rollback says nothing about the cost of the whole.
    match (ending, code) {
        (Ending::LeftSlot, _) => return Err(CommandError::RolledBack),
        (Ending::MustRestart, _) => {
            drop(monitors::take_calls());
            return Err(CommandError::RestartOffloaded);
        }
        (Ending::MetLimit(error), _) => return Err(long_replies::undone(error)),
        (Ending::Done { was_slow }, Code::Script(script)) => script.note_run(was_slow),
        (Ending::Done { .. }, Code::Function(..)) => {}
    }
    if let (Some(elsewhere), Some(node)) = (elsewhere, node_of(scripts)) {
        let command = if let Code::Script(_) = code { "eval" } else { "fcall" };
        let used = || (database.0, keys.iter().take(1).chain([&elsewhere[..]]).collect());
        node.stats().several_slots.add(clock::boot_ns(), command, used);
    }
    result?.map_err(|failure| {
        let place = failure.place.map(|(source, line)| format!(", on {source}:{line}.")).unwrap_or_default();
        let name = match code {
            Code::Script(script) => &script.digest[..],
            Code::Function(_, function) => function.name.as_bytes(),
        };
        CommandError::repeating(&[&failure.text, b" script: ", name, place.as_bytes()])
    })
}
