//! ZRANDMEMBER: <https://redis.io/docs/latest/commands/zrandmember/>

use crate::tips;
use larder_engine::exec::rng;
use larder_engine::exec::rng::{RandomSample, SeededRng};
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, Work};
use larder_protocol::{Args, Arity, Flags, KeySpec, ProtocolVersion, ReplyBuffer};

pub static ZRANDMEMBER: CommandSpec = CommandSpec {
    name: "zrandmember",
    id: 343,
    arity: Arity::AtLeast(2),
    flags: Flags::READONLY,
    keys: KeySpec::at(1),
    family: Family::SortedSet,
    since: "6.2.0",
    usage: "key [count [WITHSCORES]]",
    summary: "Get random members; with a negative count they may repeat.",
    complexity: "O(N), N members in the reply",
    differs: "A negative count may ask for 16,777,216 repetitions at most.",
    tips: Some(&[tips::VARIES]),
    work: Work::Number(2),
    handler: Handler::Read(read),
    ..CommandSpec::BASE
};

fn read(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let mut rng = SeededRng::new(context);
    if args.len() == 2 {
        match context.read_sorted_set(&args[1])? {
            Some(set) => reply.bulk(set.at(rng.below(set.len())).0.bytes(&mut Default::default())),
            None => reply.null(),
        }
        return Ok(());
    }
    let count = rng::count(&args[2])?;
    let with_scores = match args.get(3) {
        Some(word) if args.len() == 4 && word.eq_ignore_ascii_case(b"WITHSCORES") => true,
        Some(_) => return Err(CommandError::Syntax),
        None => false,
    };
    if with_scores && !(-i64::MAX / 2..=i64::MAX / 2).contains(&count) {
        return Err(CommandError::OutOfRange);
    }
    let Some(set) = context.read_sorted_set(&args[1])?.filter(|_| count != 0) else {
        reply.array_header(0);
        return Ok(());
    };
    let sample = RandomSample::new(rng, count, set.len())?;
    let nested = with_scores && reply.version() == ProtocolVersion::Resp3;
    reply.array_header(sample.length() * if with_scores && !nested { 2 } else { 1 });
    let all = || {
        let mut members = Vec::with_capacity(set.len());
        set.visit(0, set.len(), false, &mut |member, score| members.push((member, score)));
        members
    };
    let mut text = Default::default();
    sample.write(reply, (all, |place| set.at(place), set.is_indexed()), |reply, (member, score)| {
        if nested {
            reply.array_header(2);
        }
        reply.bulk(member.bytes(&mut text));
        if with_scores {
            reply.double(score);
        }
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;
    use larder_protocol::ProtocolVersion;

    #[test]
    fn counts_say_how_many() {
        let mut bench = Bench::new();
        bench.expect(&[
            ("ZRANDMEMBER z", "$-1|"),
            ("ZRANDMEMBER z 1", "*0|"),
            ("ZADD z 1 a", ":1|"),
            ("ZRANDMEMBER z", "$1|a|"),
            ("ZRANDMEMBER z 4 WITHSCORES", "*2|$1|a|$1|1|"),
            ("ZRANDMEMBER z -2", "*2|$1|a|$1|a|"),
            ("ZRANDMEMBER z 1 FOO", "-ERR syntax error|"),
        ]);
        bench.version = ProtocolVersion::Resp3;
        bench.expect(&[("ZRANDMEMBER z 4 WITHSCORES", "*1|*2|$1|a|,1|")]);
    }
}
