//! DEL and UNLINK: <https://redis.io/docs/latest/commands/del/>

use larder_engine::{CommandError, CommandSpec, Context, Family, Fanout, Handler, KeyAccess};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static DEL: CommandSpec = CommandSpec {
    name: "del",
    id: 64,
    arity: Arity::AtLeast(2),
    flags: Flags::WRITE,
    keys: KeySpec::from(1, 1),
    access: &[KeyAccess::REMOVE],
    family: Family::Generic,
    since: "1.0.0",
    usage: "key ...",
    summary: "Delete keys of any type.",
    complexity: "O(N), N keys",
    handler: Handler::WriteFanout(apply, Fanout::Sum),
    ..CommandSpec::BASE
};

pub static UNLINK: CommandSpec = CommandSpec {
    name: "unlink",
    id: 65,
    arity: Arity::AtLeast(2),
    flags: Flags::WRITE.union(Flags::FAST),
    keys: KeySpec::from(1, 1),
    access: &[KeyAccess::REMOVE],
    family: Family::Generic,
    since: "4.0.0",
    usage: "key ...",
    summary: "Delete keys and free their memory in the background, as DEL does here, too.",
    complexity: "O(N), N keys",
    handler: Handler::WriteFanout(apply, Fanout::Sum),
    ..CommandSpec::BASE
};

fn apply(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let mut removed = 0;
    context.each_key(args, 1, |context, at| {
        // An item that has expired is removed, too, but does not count as deleted.
        removed += i64::from(context.remove(&args[at]));
    });
    reply.integer(removed);
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn what_was_there_is_counted() {
        let mut bench = Bench::new();
        bench.expect(&[
            ("MSET a 1 b 2 c 3", "+OK|"),
            ("DEL a a x", ":1|"),
            ("UNLINK b", ":1|"),
            ("PEXPIRE c 5", ":1|"),
        ]);
        bench.now += 5;
        bench.expect(&[("DEL c", ":0|"), ("DBSIZE", ":0|")]);
    }
}
