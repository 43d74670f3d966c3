//! MOVE: <https://redis.io/docs/latest/commands/move/>

use larder_engine::exec::events::Event;
use larder_engine::spec::Databases;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler};
use larder_keyspace::changes::{Change, ChangeKind};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static MOVE: CommandSpec = CommandSpec {
    name: "move",
    id: 124,
    arity: Arity::Exactly(3),
    flags: Flags::WRITE.union(Flags::FAST),
    keys: KeySpec::at(1),
    family: Family::Generic,
    since: "1.0.0",
    usage: "key db",
    summary: "Move a key to another database, unless the key exists there.",
    complexity: "O(1); O(N) for a string of N bytes",
    databases: Databases::At(&[2]),
    event: Event::By(events),
    handler: Handler::Write(apply),
    ..CommandSpec::BASE
};

fn events(_: Args<'_>, change: &Change) -> (u8, &'static [&'static str]) {
    if change.how == ChangeKind::Removed { (0, &["move_from"]) } else { (1, &["move_to"]) }
}

fn apply(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let key = &args[1];
    let database = context.database(&args[2])?;
    if database == context.keyspace.database() {
        return Err(CommandError::SameObject);
    }
    let moved = context.exists_for_write(key) && !context.in_database(database, |there| there.exists_for_write(key));
    if moved {
        context.move_item_to(key, database);
    }
    reply.integer(i64::from(moved));
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;
    use larder_base::ids::DatabaseNo;

    #[test]
    fn a_key_goes_where_there_is_none() {
        let mut bench = Bench::new();
        bench.expect(&[
            ("SET a 1 PX 7", "+OK|"),
            ("RPUSH l 1 2", ":2|"),
            ("MOVE a 16", "-ERR DB index is out of range|"),
            ("MOVE a 0", "-ERR source and destination objects are the same|"),
            ("MOVE a x", "-ERR value is not an integer or out of range|"),
            ("MOVE x 1", ":0|"),
            ("MOVE a 1", ":1|"),
            ("MOVE l 1", ":1|"),
            ("DBSIZE", ":0|"),
            ("SET a 2", "+OK|"),
            ("MOVE a 1", ":0|"),
        ]);
        bench.database = DatabaseNo(1);
        bench.expect(&[("PTTL a", ":7|"), ("LRANGE l 0 -1", "*2|$1|1|$1|2|"), ("MOVE a 0", ":0|")]);
        bench.now += 7;
        bench.database = DatabaseNo(0);
        bench.expect(&[("MOVE a 1", ":1|"), ("GET a", "$-1|")]);
        bench.database = DatabaseNo(1);
        bench.expect(&[("GET a", "$1|2|"), ("TTL a", ":-1|")]);
        bench.keyspace.check_invariants();
    }
}
