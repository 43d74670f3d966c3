//! XTRIM and XDEL: <https://redis.io/docs/latest/commands/xtrim/>

use super::ids;
use super::trim_options::{Of, Options};
use crate::tips;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, KeyAccess, OrCreate, Work};
use larder_keyspace::collections::stream::StreamId;
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static XTRIM: CommandSpec = CommandSpec {
    name: "xtrim",
    id: 385,
    arity: Arity::AtLeast(4),
    flags: Flags::WRITE,
    keys: KeySpec::at(1),
    access: &[KeyAccess::SHRINK],
    family: Family::Stream,
    since: "5.0.0",
    usage: "key <MAXLEN | MINID> [= | ~] threshold [LIMIT count] [KEEPREF | DELREF | ACKED]",
    summary: "Remove the oldest entries of a stream.",
    differs: "KEEPREF, DELREF and ACKED as in Redis 8.2.",
    complexity: "O(N), N entries removed",
    tips: Some(&[tips::VARIES]),
    work: Work::Part,
    handler: Handler::Write(trim),
    ..CommandSpec::BASE
};

pub static XDEL: CommandSpec = CommandSpec {
    name: "xdel",
    id: 386,
    arity: Arity::AtLeast(3),
    flags: Flags::WRITE.union(Flags::FAST),
    keys: KeySpec::at(1),
    access: &[KeyAccess::SHRINK],
    family: Family::Stream,
    since: "5.0.0",
    usage: "key id ...",
    summary: "Delete entries by their ids.",
    complexity: "O(N), N ids given",
    handler: Handler::Write(delete),
    ..CommandSpec::BASE
};

fn trim(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let Options { trim, references, .. } = Options::parse(args, Of::Trim, context)?;
    let trimmed = context
        .edit_stream(&args[1], OrCreate::No, |stream| Ok(trim.map_or(0, |trim| stream.trim_with(&trim, references))))?;
    reply.integer(trimmed.unwrap_or(0) as i64);
    Ok(())
}

fn delete(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let deleted = context.edit_stream(&args[1], OrCreate::No, |stream| {
        let ids: Vec<StreamId> = args.from(2).iter().map(|id| ids::strict(id, 0)).collect::<Result<_, _>>()?;
        Ok(stream.delete(&ids))
    })?;
    reply.integer(deleted.unwrap_or(0) as i64);
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn entries_go_from_the_front() {
        let mut bench = Bench::new();
        (1..=250).for_each(|n| drop(bench.run(&format!("XADD s {n} f v"))));
        bench.expect(&[
            ("XTRIM s MAXLEN ~ 149", ":100|"),
            ("XTRIM s MAXLEN ~ 149", ":0|"),
            ("XTRIM s MAXLEN ~ 10 LIMIT 99", ":0|"),
            ("XTRIM s MINID = 120", ":19|"),
            ("XTRIM s MAXLEN 100", ":31|"),
            ("XRANGE s - + COUNT 1", "*1|*2|$5|151-0|*2|$1|f|$1|v|"),
            ("XDEL s 151 152 1 152", ":2|"),
            ("XDEL s x", "-ERR Invalid stream ID specified as stream command argument|"),
            ("XDEL none x", ":0|"),
            ("XTRIM none MAXLEN 1", ":0|"),
            ("XTRIM s MAXLEN 0", ":98|"),
            ("EXISTS s", ":1|"),
            ("XADD s 250 f v", "-ERR The ID specified in XADD is equal or smaller than the target stream top item|"),
        ]);
        assert_eq!(
            bench.run("XTRIM s LIMIT 1 LIMIT 2"),
            "-ERR syntax error, LIMIT cannot be used without specifying a trimming strategy|"
        );
        assert_eq!(bench.run("XTRIM s LIMIT 0"), "-ERR syntax error, XTRIM must be called with a trimming strategy|");
        assert_eq!(
            bench.run("XTRIM s MAXLEN 1 LIMIT 5"),
            "-ERR syntax error, LIMIT cannot be used without the special ~ option|"
        );
        assert_eq!(
            bench.run("XTRIM s MAXLEN 1 MINID 5"),
            "-ERR syntax error, MAXLEN and MINID options at the same time are not compatible|"
        );
        assert_eq!(bench.run("XTRIM s MAXLEN -1"), "-ERR The MAXLEN argument must be >= 0.|");
        assert_eq!(bench.run("XTRIM s MAXLEN ~ 1 LIMIT -1"), "-ERR The LIMIT argument must be >= 0.|");
    }
}
