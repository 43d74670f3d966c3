//! ZSCAN: <https://redis.io/docs/latest/commands/zscan/>

use crate::collection_scan::{NamesOnly, ScanOptions, parse_cursor, reply_nothing, reply_step};
use crate::tips;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, Work};
use larder_protocol::double::DoubleText;
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static ZSCAN: CommandSpec = CommandSpec {
    name: "zscan",
    id: 344,
    arity: Arity::AtLeast(3),
    flags: Flags::READONLY,
    keys: KeySpec::at(1),
    family: Family::SortedSet,
    since: "2.8.0",
    usage: "key cursor [MATCH pattern] [COUNT count] [NOSCORES]",
    summary: "Iterate over the members of a sorted set with a cursor.",
    complexity: "O(COUNT) per call",
    differs: "The cursor is as in HSCAN. NOSCORES is from Valkey.",
    tips: Some(&[tips::VARIES]),
    work: Work::Step,
    handler: Handler::Read(read),
    ..CommandSpec::BASE
};

fn read(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let from = parse_cursor(&args[2])?;
    let Some(set) = context.read_sorted_set(&args[1])? else {
        reply_nothing(reply);
        return Ok(());
    };
    let options = ScanOptions::parse(args.from(3), Some(NamesOnly::NoScores))?;
    reply_step(reply, from, |from, reply| {
        let (mut shown, mut text) = (0, Default::default());
        let next = set.scan(from, options.count, &mut |member, score| {
            let member = member.bytes(&mut text);
            if options.filter.allows(member) {
                reply.bulk(member);
                shown += 1;
                if !options.names_only {
                    // Scores are bulk strings here, even in RESP3.
                    reply.bulk(DoubleText::new(score).as_bytes());
                    shown += 1;
                }
            }
        });
        (next, shown)
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn a_small_set_is_one_step() {
        Bench::new().expect(&[
            ("ZADD z 1.5 a 2 b", ":2|"),
            ("ZSCAN z 0", "*2|$1|0|*4|$1|a|$3|1.5|$1|b|$1|2|"),
            ("ZSCAN z 0 MATCH b", "*2|$1|0|*2|$1|b|$1|2|"),
            ("ZSCAN z 0 noscores", "*2|$1|0|*2|$1|a|$1|b|"),
            ("ZSCAN z 0 NOVALUES", "-ERR NOVALUES option can only be used in HSCAN|"),
            ("SCAN 0 NOSCORES", "-ERR NOSCORES option can only be used in ZSCAN|"),
            ("ZSCAN x 0", "*2|$1|0|*0|"),
        ]);
    }
}
