//! RENAME and RENAMENX: <https://redis.io/docs/latest/commands/rename/>

use larder_engine::exec::events::Event;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, KeyAccess};
use larder_keyspace::changes::{Change, ChangeKind};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static RENAME: CommandSpec = CommandSpec {
    name: "rename",
    id: 78,
    arity: Arity::Exactly(3),
    flags: Flags::WRITE,
    keys: KeySpec::Range { first: 1, last: 2, step: 1 },
    access: &[KeyAccess::TAKE, KeyAccess::OVERWRITE],
    family: Family::Generic,
    since: "1.0.0",
    usage: "key newkey",
    summary: "Rename a key, replacing any key that already has the new name.",
    complexity: "O(1); O(N) for a string of N bytes",
    event: Event::By(events),
    handler: Handler::Write(rename),
    ..CommandSpec::BASE
};

pub static RENAMENX: CommandSpec = CommandSpec {
    name: "renamenx",
    id: 79,
    arity: Arity::Exactly(3),
    flags: Flags::WRITE.union(Flags::FAST),
    keys: KeySpec::Range { first: 1, last: 2, step: 1 },
    access: &[KeyAccess::TAKE, KeyAccess::INSERT],
    family: Family::Generic,
    since: "1.0.0",
    usage: "key newkey",
    summary: "Rename a key, unless the new name is taken.",
    complexity: "O(1); O(N) for a string of N bytes",
    event: Event::By(events),
    handler: Handler::Write(renamenx),
    ..CommandSpec::BASE
};

fn events(_: Args<'_>, change: &Change) -> (u8, &'static [&'static str]) {
    if change.how == ChangeKind::Removed { (0, &["rename_from"]) } else { (1, &["rename_to"]) }
}

fn rename(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (from, to) = (&args[1], &args[2]);
    if !context.exists_for_write(from) {
        return Err(CommandError::NoSuchKey);
    }
    if from != to {
        context.replace(to, |context| context.move_item(from, to));
    }
    reply.ok();
    Ok(())
}

fn renamenx(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (from, to) = (&args[1], &args[2]);
    if !context.exists_for_write(from) {
        return Err(CommandError::NoSuchKey);
    }
    let moved = !context.exists_for_write(to);
    if moved {
        context.move_item(from, to);
    }
    reply.integer(i64::from(moved));
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn value_and_deadline_move() {
        Bench::new().expect(&[
            ("RENAME a b", "-ERR no such key|"),
            ("RENAMENX a a", "-ERR no such key|"),
            ("SET a 1 PX 7", "+OK|"),
            ("SET b 2", "+OK|"),
            ("RENAMENX a b", ":0|"),
            ("RENAME a b", "+OK|"),
            ("EXISTS a", ":0|"),
            ("GET b", "$1|1|"),
            ("PTTL b", ":7|"),
            ("RENAME b b", "+OK|"),
            ("RENAMENX b b", ":0|"),
            ("RENAMENX b a", ":1|"),
            ("PTTL a", ":7|"),
            ("SET c 3", "+OK|"),
            ("RENAME c a", "+OK|"),
            ("PTTL a", ":-1|"),
        ]);
    }
}
