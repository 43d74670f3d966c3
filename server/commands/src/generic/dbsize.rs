//! DBSIZE: <https://redis.io/docs/latest/commands/dbsize/>

use larder_engine::{CommandError, CommandSpec, Context, Family, Fanout, Handler};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};

pub static DBSIZE: CommandSpec = CommandSpec {
    name: "dbsize",
    id: 84,
    arity: Arity::Exactly(1),
    flags: Flags::READONLY.union(Flags::FAST),
    family: Family::Server,
    since: "1.0.0",
    summary: "Count the keys of the database.",
    handler: Handler::ReadAll(read, Fanout::Sum),
    ..CommandSpec::BASE
};

/// Expired items that have not been removed yet are counted, as in Redis.
fn read(context: &mut Context<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    reply.integer(context.keyspace.len() as i64);
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn keys_are_counted() {
        Bench::new().expect(&[("DBSIZE", ":0|"), ("MSET a 1 b 2", "+OK|"), ("DBSIZE", ":2|")]);
    }
}
