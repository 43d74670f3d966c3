//! GETDEL: <https://redis.io/docs/latest/commands/getdel/>

use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, KeyAccess};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static GETDEL: CommandSpec = CommandSpec {
    name: "getdel",
    id: 7,
    arity: Arity::Exactly(2),
    flags: Flags::WRITE.union(Flags::FAST),
    keys: KeySpec::at(1),
    access: &[KeyAccess::TAKE],
    family: Family::String,
    since: "6.2.0",
    usage: "key",
    summary: "Get a string and delete its key.",
    returns_value: true,
    handler: Handler::Write(apply),
    ..CommandSpec::BASE
};

fn apply(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let old = context.read_string(&args[1])?;
    reply.bulk_or_null(old);
    // This also removes an item that has expired, which reads do not show any more.
    context.keyspace.remove(&args[1]);
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn the_value_comes_back_once() {
        Bench::new().expect(&[("SET k a", "+OK|"), ("GETDEL k", "$1|a|"), ("GETDEL k", "$-1|"), ("EXISTS k", ":0|")]);
    }
}
