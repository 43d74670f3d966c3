//! MSET and MSETNX: <https://redis.io/docs/latest/commands/mset/>

use larder_engine::exec::events::Event;
use larder_engine::{CommandError, CommandSpec, Context, Family, Fanout, Handler, KeyAccess};
use larder_keyspace::Deadline;
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};
use std::borrow::Cow;

pub static MSET: CommandSpec = CommandSpec {
    name: "mset",
    id: 10,
    arity: Arity::AtLeast(3),
    flags: Flags::WRITE.union(Flags::DENYOOM),
    keys: KeySpec::from(1, 2),
    access: &[KeyAccess::OVERWRITE],
    family: Family::String,
    since: "1.0.1",
    usage: "<key value> ...",
    summary: "Store several strings.",
    complexity: "O(N), N keys",
    event: Event::Named("set"),
    handler: Handler::WriteFanout(mset, Fanout::StoredPairs),
    ..CommandSpec::BASE
};

pub static MSETNX: CommandSpec = CommandSpec {
    name: "msetnx",
    id: 11,
    arity: Arity::AtLeast(3),
    flags: Flags::WRITE.union(Flags::DENYOOM),
    keys: KeySpec::from(1, 2),
    access: &[KeyAccess::INSERT],
    family: Family::String,
    since: "1.0.1",
    usage: "<key value> ...",
    summary: "Store several strings if none of the keys exists.",
    complexity: "O(N), N keys",
    event: Event::Named("set"),
    handler: Handler::Write(msetnx),
    ..CommandSpec::BASE
};

fn mset(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    check_pairs(args, "mset")?;
    store(context, args);
    reply.ok();
    Ok(())
}

fn msetnx(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    check_pairs(args, "msetnx")?;
    let stored = !args.iter().skip(1).step_by(2).any(|key| context.exists_for_write(key));
    if stored {
        store(context, args);
    }
    reply.integer(i64::from(stored));
    Ok(())
}

/// Fails unless every key has a value.
fn check_pairs(args: Args<'_>, command: &'static str) -> Result<(), CommandError> {
    if args.len().is_multiple_of(2) { Err(CommandError::Arity(Cow::Borrowed(command))) } else { Ok(()) }
}

fn store(context: &mut Context<'_>, args: Args<'_>) {
    context.each_key(args, 2, |context, at| context.store_string(&args[at], &args[at + 1], Deadline::Clear));
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn pairs_are_stored_together() {
        Bench::new().expect(&[
            ("MSET a 1 b 2 a 3", "+OK|"),
            ("MGET a b", "*2|$1|3|$1|2|"),
            ("MSETNX c 1 a 2", ":0|"),
            ("EXISTS c", ":0|"),
            ("MSETNX c 1 d 2 c 3", ":1|"),
            ("GET c", "$1|3|"),
            ("MSET a 1 b", "-ERR wrong number of arguments for 'mset' command|"),
            ("MSETNX a 1 b", "-ERR wrong number of arguments for 'msetnx' command|"),
        ]);
    }
}
