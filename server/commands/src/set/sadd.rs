//! SADD and SREM: <https://redis.io/docs/latest/commands/sadd/>

use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, KeyAccess, OrCreate};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static SADD: CommandSpec = CommandSpec {
    name: "sadd",
    id: 192,
    arity: Arity::AtLeast(3),
    flags: Flags::WRITE.union(Flags::DENYOOM).union(Flags::FAST),
    keys: KeySpec::at(1),
    access: &[KeyAccess::ADD],
    family: Family::Set,
    since: "1.0.0",
    usage: "key member ...",
    summary: "Add members to a set.",
    complexity: "O(N), N members given",
    handler: Handler::Write(sadd),
    ..CommandSpec::BASE
};

pub static SREM: CommandSpec = CommandSpec {
    name: "srem",
    id: 193,
    arity: Arity::AtLeast(3),
    flags: Flags::WRITE.union(Flags::FAST),
    keys: KeySpec::at(1),
    access: &[KeyAccess::SHRINK],
    family: Family::Set,
    since: "1.0.0",
    usage: "key member ...",
    summary: "Delete members of a set.",
    complexity: "O(N), N members given",
    handler: Handler::Write(srem),
    ..CommandSpec::BASE
};

fn sadd(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let added = context.edit_set(&args[1], OrCreate::Yes, |set| {
        set.expect(&args[2], args.len() - 2);
        Ok(args.iter().skip(2).filter(|member| set.add(member)).count())
    })?;
    reply.integer(added.unwrap_or(0) as i64);
    Ok(())
}

fn srem(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let removed = context
        .edit_set(&args[1], OrCreate::No, |set| Ok(args.iter().skip(2).filter(|member| set.remove(member)).count()))?;
    reply.integer(removed.unwrap_or(0) as i64);
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::generic::object::ENCODING;
    use crate::testing::Bench;

    #[test]
    fn members_are_counted_once() {
        Bench::new().expect(&[
            ("SADD s a b a", ":2|"),
            ("SADD s b c", ":1|"),
            ("SREM s a x a", ":1|"),
            ("SREM s b c", ":2|"),
            ("EXISTS s", ":0|"),
            ("SREM s a", ":0|"),
        ]);
    }

    #[test]
    fn encodings_follow_redis() {
        let mut bench = Bench::new();
        let mut encoding = |lines: &[String]| {
            bench.run("DEL s");
            lines.iter().for_each(|line| drop(bench.run(line)));
            bench.call(&ENCODING, "OBJECT ENCODING s")
        };
        let numbers = |count: usize| (0..count).map(|n| format!(" {n}")).collect::<String>();
        let words = |count: usize| (0..count).map(|n| format!(" m{n}")).collect::<String>();
        let line = |members: String| format!("SADD s{members}");
        assert_eq!(encoding(&[line(numbers(512))]), "$6|intset|");
        assert_eq!(encoding(&[line(numbers(512)), line(" 512".into())]), "$9|hashtable|");
        assert_eq!(encoding(&[line(numbers(513))]), "$9|hashtable|");
        assert_eq!(encoding(&[line(words(128))]), "$8|listpack|");
        assert_eq!(encoding(&[line(words(129))]), "$9|hashtable|");
        assert_eq!(encoding(&[line(numbers(127)), line(" x".into())]), "$8|listpack|");
        assert_eq!(encoding(&[line(numbers(128)), line(" x".into())]), "$9|hashtable|");
        assert_eq!(encoding(&[line(format!(" {}", "x".repeat(65)))]), "$9|hashtable|");
    }
}
