//! SRANDMEMBER: <https://redis.io/docs/latest/commands/srandmember/>

use crate::tips;
use larder_engine::exec::rng;
use larder_engine::exec::rng::{RandomSample, SeededRng};
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, Work};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static SRANDMEMBER: CommandSpec = CommandSpec {
    name: "srandmember",
    id: 200,
    arity: Arity::AtLeast(2),
    flags: Flags::READONLY,
    keys: KeySpec::at(1),
    family: Family::Set,
    since: "1.0.0",
    usage: "key [count]",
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
    let mut text = Default::default();
    if args.len() == 2 {
        match context.read_set(&args[1])? {
            Some(set) => reply.bulk(set.at(rng.below(set.len())).bytes(&mut text)),
            None => reply.null(),
        }
        return Ok(());
    }
    if args.len() > 3 {
        return Err(CommandError::Syntax);
    }
    let count = rng::count(&args[2])?;
    let Some(set) = context.read_set(&args[1])?.filter(|_| count != 0) else {
        reply.array_header(0);
        return Ok(());
    };
    let sample = RandomSample::new(rng, count, set.len())?;
    reply.array_header(sample.length());
    let members = (|| set.members(), |place| set.at(place), set.is_indexed());
    sample.write(reply, members, |reply, member| reply.bulk(member.bytes(&mut text)));
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn counts_say_how_many() {
        Bench::new().expect(&[
            ("SRANDMEMBER s", "$-1|"),
            ("SRANDMEMBER s 2", "*0|"),
            ("SADD s a", ":1|"),
            ("SRANDMEMBER s", "$1|a|"),
            ("SRANDMEMBER s 0", "*0|"),
            ("SRANDMEMBER s 9", "*1|$1|a|"),
            ("SRANDMEMBER s -2", "*2|$1|a|$1|a|"),
            ("SRANDMEMBER s 1 2", "-ERR syntax error|"),
            ("SCARD s", ":1|"),
        ]);
    }
}
