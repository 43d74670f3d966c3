//! SETTLE: resolves arguments of a command that refer to the moment at which it arrived (XREAD's `$`).
//!
//! A node whose client is to wait at another node has them resolved before the wait begins, so that they mean the same
//! to every leader that handles the wait.

use super::number;
use crate::spec::{blocking, table};
use crate::{CommandError, CommandSpec, Context, Family, Handler};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

/// SETTLE id arg [arg ...]
pub static SETTLE: CommandSpec = CommandSpec {
    name: "settle",
    id: 0xFF03,
    arity: Arity::AtLeast(2),
    flags: Flags::READONLY,
    keys: KeySpec::None,
    family: Family::Generic,
    since: "internal",
    complexity: "O(N), N keys",
    summary: "Resolve the time-dependent arguments of a blocking command.",
    handler: Handler::Read(read),
    ..CommandSpec::BASE
};

const NONE: CommandError = CommandError::text("ERR no command whose arguments are settled");

/// The blocking command that a SETTLE is about.
pub(crate) fn command(args: Args<'_>) -> Option<&'static CommandSpec> {
    table::by_id(number::integer(&args[1]).ok()?.try_into().ok()?).filter(|spec| blocking::of(spec).is_some())
}

/// Replies with positions among the command's arguments and the values to put there, alternating.
fn read(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let settle = command(args).and_then(blocking::of).and_then(|blocking| blocking.settle).ok_or(NONE)?;
    // The id takes the place of the name, so positions stay right.
    let meant = (settle.now)(context, args.from(1));
    reply.array_header(2 * meant.len());
    for (at, text) in meant {
        reply.bulk(at.to_string().as_bytes());
        reply.bulk(&text);
    }
    Ok(())
}
