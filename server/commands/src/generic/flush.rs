//! FLUSHALL and FLUSHDB: <https://redis.io/docs/latest/commands/flushall/>

use larder_base::feature_level::FeatureLevel;
use larder_base::slot_set::SlotSet;
use larder_engine::exec::cost::{Cost, Estimator, Work};
use larder_engine::exec::events::Event;
use larder_engine::flush_counter::note_flush;
use larder_engine::internal::migration::{each_database, each_key};
use larder_engine::spec::Databases;
use larder_engine::{CommandError, CommandSpec, Context, Family, Fanout, Handler};
use larder_keyspace::changes::{self, ChangeKind};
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

/// FLUSHSLOTS slots flushall|flushdb [mode]: a flush at the cluster port, in a partition that also has slots of other
/// masters. Its first argument is a [`SlotSet`].
pub static FLUSH_SLOTS: CommandSpec = CommandSpec {
    name: "flushslots",
    id: 0xFF39,
    level: FeatureLevel::ONE_PARTITION,
    arity: Arity::AtLeast(3),
    flags: Flags::WRITE,
    family: Family::Server,
    since: "internal",
    summary: "Delete the keys of some slots.",
    event: Event::Silent,
    work: Work::Own(Estimator(|_, _, keyspace| keyspace.total_len() as Cost * ITEM_COST)),
    handler: Handler::WriteAll(flush_slots, Fanout::AllOk),
    ..CommandSpec::BASE
};

/// The cost of visiting and removing an item.
const ITEM_COST: Cost = 200;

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

fn flush_slots(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    check_mode(args.from(2))?;
    let slots = SlotSet::from_bytes(&args[1]).ok_or(CommandError::Syntax)?;
    let only = (&args[2] != FLUSHALL.name.as_bytes()).then_some(context.keyspace.database());
    let is_flushed = |database, key: &[u8]| only.is_none_or(|only| only == database) && slots.has_key(key);
    let mut removed = 0;
    context.keyspace.void_leases_where(is_flushed);
    // As after any flush, client-side caches are invalidated as a whole.
    changes::unrecorded(|| {
        each_database(&mut context.keyspace, |keyspace, _| {
            let database = keyspace.database();
            if only.is_none_or(|only| only == database) {
                each_key(keyspace, |keyspace, key| removed += u64::from(slots.has_key(key) && keyspace.remove(key)));
            }
        });
    });
    changes::note(context.keyspace.database(), b"", ChangeKind::Cleared);
    context.changes = Some(removed);
    if only.is_none() {
        note_flush();
    }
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
