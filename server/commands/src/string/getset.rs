//! GETSET: <https://redis.io/docs/latest/commands/getset/>

use larder_engine::exec::events::Event;
use larder_engine::{CommandError, CommandSpec, Context, Deprecated, Family, Handler};
use larder_keyspace::Deadline;
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static GETSET: CommandSpec = CommandSpec {
    name: "getset",
    id: 6,
    arity: Arity::Exactly(3),
    flags: Flags::WRITE.union(Flags::DENYOOM).union(Flags::FAST),
    keys: KeySpec::at(1),
    family: Family::String,
    since: "1.0.0",
    usage: "key value",
    summary: "Store a string and return the previous value.",
    deprecated: Some(Deprecated { since: "6.2.0", replaced_by: "`SET` with `GET`" }),
    event: Event::Named("set"),
    returns_value: true,
    handler: Handler::Write(apply),
    ..CommandSpec::BASE
};

fn apply(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let old = context.read_string(&args[1])?;
    reply.bulk_or_null(old);
    context.store_string(&args[1], &args[2], Deadline::Clear);
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn the_old_value_comes_back_and_the_deadline_goes() {
        Bench::new().expect(&[
            ("GETSET k a", "$-1|"),
            ("EXPIRE k 10", ":1|"),
            ("GETSET k b", "$1|a|"),
            ("TTL k", ":-1|"),
            ("GET k", "$1|b|"),
        ]);
    }
}
