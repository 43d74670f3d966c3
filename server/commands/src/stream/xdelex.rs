//! XDELEX and XACKDEL: <https://redis.io/docs/latest/commands/xdelex/>

use super::ids;
use super::trim_options::references;
use larder_base::feature_level::FeatureLevel;
use larder_engine::exec::events::Event;
use larder_engine::exec::number;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, KeyAccess, OrCreate};
use larder_keyspace::collections::stream::{Deletion, References, StreamId};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static XDELEX: CommandSpec = CommandSpec {
    name: "xdelex",
    id: 405,
    level: FeatureLevel::LATER_COMMANDS,
    arity: Arity::AtLeast(5),
    flags: Flags::WRITE.union(Flags::FAST),
    keys: KeySpec::at(1),
    access: &[KeyAccess::SHRINK],
    family: Family::Stream,
    since: "8.2.0",
    usage: "key [KEEPREF | DELREF | ACKED] IDS numids id ...",
    summary: "Delete entries, with a policy for consumer groups' references to them.",
    complexity: "O(N), N ids given",
    differs: "As in Redis 8.2.",
    event: Event::Silent,
    handler: Handler::Write(xdelex),
    ..CommandSpec::BASE
};

pub static XACKDEL: CommandSpec = CommandSpec {
    name: "xackdel",
    id: 406,
    level: FeatureLevel::LATER_COMMANDS,
    arity: Arity::AtLeast(6),
    flags: Flags::WRITE.union(Flags::FAST),
    keys: KeySpec::at(1),
    access: &[KeyAccess::SHRINK_AND_UPDATE],
    family: Family::Stream,
    since: "8.2.0",
    usage: "key group [KEEPREF | DELREF | ACKED] IDS numids id ...",
    summary: "Acknowledge entries and delete them.",
    complexity: "O(N), N ids given",
    differs: "As in Redis 8.2.",
    event: Event::Silent,
    handler: Handler::Write(xackdel),
    ..CommandSpec::BASE
};

/// Replies for one id.
const MISSING: i64 = -1;
const DELETED: i64 = 1;
const REFERENCED: i64 = 2;

/// Parses the ids, as text, and the reference policy.
fn parse(args: Args<'_>) -> Result<(Args<'_>, References), CommandError> {
    let (mut given, mut found) = (None, None);
    let mut at = 0;
    while let Some(word) = args.get(at) {
        if let Some(references) = references(word).filter(|_| given.is_none()) {
            given = Some(references);
        } else if word.eq_ignore_ascii_case(b"IDS") && found.is_none() && at + 1 < args.len() {
            let count = number::integer(&args[at + 1]).ok().and_then(|count| usize::try_from(count).ok());
            let count = count.filter(|count| *count > 0);
            let count = count.ok_or(CommandError::text("ERR Number of IDs must be a positive integer"))?;
            if count > args.len() - at - 2 {
                return Err(CommandError::text("ERR The `numids` parameter must match the number of arguments"));
            }
            found = Some(args.between(at + 2, at + 2 + count));
            at += 1 + count;
        } else {
            return Err(CommandError::Syntax);
        }
        at += 1;
    }
    Ok((found.ok_or(CommandError::Syntax)?, given.unwrap_or_default()))
}

/// Writes what `delete` returns for each id: [`DELETED`] and so on.
fn answer(context: &Context<'_>, key: &[u8], count: usize, results: Option<Vec<(i64, bool)>>, reply: &mut ReplyBuffer) {
    let results = results.unwrap_or_else(|| vec![(MISSING, false); count]);
    if results.iter().any(|(_, deleted)| *deleted) {
        context.also(key, "xdel");
    }
    reply.array_header(results.len());
    results.iter().for_each(|(result, _)| reply.integer(*result));
}

fn parse_ids(texts: Args<'_>) -> Result<Vec<StreamId>, CommandError> {
    texts.iter().map(|id| ids::strict(id, 0)).collect()
}

fn xdelex(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    // Redis looks at the type first.
    context.peek_stream(&args[1])?;
    let (texts, references) = parse(args.from(2))?;
    let results = context.edit_stream(&args[1], OrCreate::No, |stream| {
        let delete = |id| match stream.delete_one(id, references) {
            Deletion::Done => (DELETED, true),
            Deletion::Missing => (MISSING, false),
            Deletion::Referenced => (REFERENCED, false),
        };
        Ok(parse_ids(texts)?.into_iter().map(delete).collect::<Vec<_>>())
    })?;
    answer(context, &args[1], texts.len(), results, reply);
    Ok(())
}

fn xackdel(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (key, group) = (&args[1], &args[2]);
    let has_group = context.peek_stream(key)?.is_some_and(|stream| stream.group(group).is_some());
    let (texts, references) = parse(args.from(3))?;
    let mut results = None;
    if has_group {
        results = context.edit_stream(key, OrCreate::No, |stream| {
            let delete = |id| {
                if stream.edit_group(group, |group, _| group.acknowledge(id)) != Some(true) {
                    return (MISSING, false);
                }
                match stream.delete_one(id, references) {
                    Deletion::Done => (DELETED, true),
                    // It was deleted before it was acknowledged.
                    Deletion::Missing => (DELETED, false),
                    Deletion::Referenced => (REFERENCED, false),
                }
            };
            Ok(parse_ids(texts)?.into_iter().map(delete).collect::<Vec<_>>())
        })?;
    }
    answer(context, key, texts.len(), results, reply);
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::stream::xgroup::CREATE;
    use crate::testing::Bench;

    /// A stream with the entries 1 to 6, of which `g` has read three and `h` one.
    fn bench() -> Bench {
        let mut bench = Bench::new();
        (1..=6).for_each(|n| drop(bench.run(&format!("XADD s {n} f v"))));
        for group in ["g 0", "h 0"] {
            bench.call(&CREATE, &format!("XGROUP CREATE s {group}"));
        }
        bench.run("XREADGROUP GROUP g c COUNT 3 STREAMS s >");
        bench.run("XREADGROUP GROUP h c COUNT 1 STREAMS s >");
        bench
    }

    #[test]
    fn references_decide_what_is_deleted() {
        bench().expect(&[
            ("XDELEX s ACKED IDS 4 1 2 4 9", "*4|:2|:2|:2|:2|"),
            ("XACK s g 1", ":1|"),
            ("XDELEX s ACKED IDS 1 1", "*1|:2|"),
            ("XACK s h 1", ":1|"),
            ("XDELEX s ACKED IDS 2 1 1", "*2|:1|:-1|"),
            ("XDELEX s IDS 1 2", "*1|:1|"),
            ("XPENDING s g", "*4|:2|$3|2-0|$3|3-0|*1|*2|$1|c|$1|2|"),
            ("XDELEX s DELREF IDS 2 2 3", "*2|:-1|:1|"),
            ("XPENDING s g", "*4|:0|$-1|$-1|*-1|"),
            ("XLEN s", ":3|"),
            ("XDELEX none IDS 2 1 x", "*2|:-1|:-1|"),
        ]);
    }

    #[test]
    fn what_is_acknowledged_may_go_at_once() {
        bench().expect(&[
            ("XACKDEL s g IDS 3 2 4 9", "*3|:1|:-1|:-1|"),
            ("XACKDEL s g ACKED IDS 1 1", "*1|:2|"),
            ("XACKDEL s h ACKED IDS 1 1", "*1|:1|"),
            ("XDEL s 3", ":1|"),
            ("XACKDEL s g IDS 1 3", "*1|:1|"),
            ("XACKDEL s other IDS 1 x", "*1|:-1|"),
            ("XLEN s", ":3|"),
        ]);
    }

    #[test]
    fn trimming_minds_references_too() {
        bench().expect(&[
            ("XACK s g 1 3", ":2|"),
            ("XTRIM s MAXLEN 1 ACKED", ":0|"),
            ("XACK s h 1", ":1|"),
            ("XTRIM s ACKED MAXLEN 1", ":1|"),
            ("XTRIM s MINID 4 DELREF", ":2|"),
            ("XPENDING s g", "*4|:0|$-1|$-1|*-1|"),
            ("XADD s DELREF MAXLEN 2 7 f v", "$3|7-0|"),
            ("XLEN s", ":2|"),
            ("XTRIM s ACKED MAXLEN 1 KEEPREF", "-ERR syntax error|"),
            ("XADD s ACKED KEEPREF 9 f v", "-ERR Invalid stream ID specified as stream command argument|"),
        ]);
    }

    #[test]
    fn errors_are_those_of_redis() {
        let count = "-ERR The `numids` parameter must match the number of arguments|";
        Bench::new().expect(&[
            ("XDELEX s IDS 2 1", count),
            ("XDELEX s IDS 0 1", "-ERR Number of IDs must be a positive integer|"),
            ("XDELEX s IDS 1 1 2", "-ERR syntax error|"),
            ("XDELEX s KEEPREF DELREF IDS 1 3", "-ERR syntax error|"),
            ("XDELEX s IDS 1 3 KEEPREF", "*1|:-1|"),
            ("SET t v", "+OK|"),
            ("XDELEX t IDS 5 1", "-WRONGTYPE Operation against a key holding the wrong kind of value|"),
            ("XACKDEL t g IDS 1 1", "-WRONGTYPE Operation against a key holding the wrong kind of value|"),
        ]);
    }
}
