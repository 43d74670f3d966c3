//! SETNX: <https://redis.io/docs/latest/commands/setnx/>

use larder_engine::exec::events::Event;
use larder_engine::{CommandError, CommandSpec, Context, Deprecated, Family, Handler, KeyAccess};
use larder_keyspace::Deadline;
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static SETNX: CommandSpec = CommandSpec {
    name: "setnx",
    id: 3,
    arity: Arity::Exactly(3),
    flags: Flags::WRITE.union(Flags::DENYOOM).union(Flags::FAST),
    keys: KeySpec::at(1),
    access: &[KeyAccess::INSERT],
    family: Family::String,
    since: "1.0.0",
    usage: "key value",
    summary: "Store a string if the key does not exist.",
    deprecated: Some(Deprecated { since: "2.6.12", replaced_by: "`SET` with `NX`" }),
    event: Event::Named("set"),
    handler: Handler::Write(apply),
    ..CommandSpec::BASE
};

fn apply(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let stored = !context.exists_for_write(&args[1]);
    if stored {
        context.keyspace.set_string(&args[1], &args[2], Deadline::Clear, context.touch);
    }
    reply.integer(i64::from(stored));
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn only_the_first_one_is_stored() {
        let mut bench = Bench::new();
        bench.expect(&[("SETNX k a", ":1|"), ("SETNX k b", ":0|"), ("GET k", "$1|a|"), ("PEXPIRE k 5", ":1|")]);
        bench.now += 5;
        bench.expect(&[("SETNX k c", ":1|"), ("TTL k", ":-1|")]);
    }
}
