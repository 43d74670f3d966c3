//! FLUSHALL and FLUSHDB: <https://redis.io/docs/latest/commands/flushall/>

use larder_engine::flush_counter::note_flush;
use larder_engine::spec::Databases;
use larder_engine::{CommandError, CommandSpec, Context, Family, Fanout, Handler};
use larder_keyspace::reclaim;
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};

/// Whether this is the row of FLUSHALL.
pub fn is_flushall(spec: &CommandSpec) -> bool {
    spec.id == FLUSHALL.id
}

/// Whether this is the row of FLUSHALL or FLUSHDB.
pub fn is_flush(spec: &CommandSpec) -> bool {
    is_flushall(spec) || spec.id == FLUSHDB.id
}

pub static FLUSHALL: CommandSpec = CommandSpec {
    name: "flushall",
    id: 85,
    arity: Arity::AtLeast(1),
    flags: Flags::WRITE,
    family: Family::Server,
    since: "1.0.0",
    usage: "[ASYNC | SYNC]",
    summary: "Delete all keys and search indexes of all databases.",
    differs: "Memory is freed in the background, even with SYNC. On the cluster port it is not atomic across partitions. With save points, all nodes then write a checkpoint; in a script, after the reply. Search indexes are dropped after the keys, in the whole cluster from either port; a script keeps them.",
    categories: &["@dangerous"],
    databases: Databases::All,
    handler: Handler::WriteAll(flush_all, Fanout::AllOk),
    ..CommandSpec::BASE
};

pub static FLUSHDB: CommandSpec = CommandSpec {
    name: "flushdb",
    id: 86,
    arity: Arity::AtLeast(1),
    flags: Flags::WRITE,
    family: Family::Server,
    since: "1.0.0",
    usage: "[ASYNC | SYNC]",
    summary: "Delete all keys and search indexes of the selected database.",
    differs: "As FLUSHALL, but no checkpoint follows.",
    categories: &["@dangerous"],
    handler: Handler::WriteAll(flush_selected, Fanout::AllOk),
    ..CommandSpec::BASE
};

/// Checks the mode, which makes no difference: the keys are gone at once, and their memory is always freed in the
/// background, without holding a lock.
fn check_mode(args: Args<'_>) -> Result<(), CommandError> {
    let known = |mode: &[u8]| mode.eq_ignore_ascii_case(b"ASYNC") || mode.eq_ignore_ascii_case(b"SYNC");
    if args.len() > 2 || args.get(1).is_some_and(|mode| !known(mode)) { Err(CommandError::Syntax) } else { Ok(()) }
}

fn flush_all(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    check_mode(args)?;
    let keys = context.keyspace.total_len();
    context.changes = Some(keys as u64);
    reclaim::values_later(context.keyspace.clear_all(), keys);
    note_flush();
    reply.ok();
    Ok(())
}

fn flush_selected(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    check_mode(args)?;
    let keys = context.keyspace.len();
    context.changes = Some(keys as u64);
    reclaim::values_later(context.keyspace.clear(), keys);
    reply.ok();
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;
    use larder_base::ids::DatabaseNo;

    #[test]
    fn nothing_is_left() {
        Bench::new().expect(&[
            ("MSET a 1 b 2", "+OK|"),
            ("FLUSHALL FOO", "-ERR syntax error|"),
            ("FLUSHALL SYNC ASYNC", "-ERR syntax error|"),
            ("DBSIZE", ":2|"),
            ("FLUSHALL async", "+OK|"),
            ("DBSIZE", ":0|"),
            ("SET a 1", "+OK|"),
            ("FLUSHDB", "+OK|"),
            ("GET a", "$-1|"),
        ]);
    }

    #[test]
    fn one_database_or_all() {
        let mut bench = Bench::new();
        let mut run = |database, line: &str| {
            bench.database = DatabaseNo(database);
            let reply = bench.run(line);
            bench.keyspace.check_invariants();
            reply
        };
        for database in 0..4 {
            assert_eq!(run(database, "MSET a 1 b 2"), "+OK|");
        }
        assert_eq!(
            (run(2, "FLUSHDB"), run(2, "DBSIZE"), run(3, "DBSIZE")),
            ("+OK|".into(), ":0|".into(), ":2|".into())
        );
        assert_eq!(
            (run(0, "FLUSHDB"), run(0, "DBSIZE"), run(1, "DBSIZE")),
            ("+OK|".into(), ":0|".into(), ":2|".into())
        );
        assert_eq!(
            (run(0, "FLUSHALL"), run(1, "DBSIZE"), run(3, "DBSIZE")),
            ("+OK|".into(), ":0|".into(), ":0|".into())
        );
    }
}
