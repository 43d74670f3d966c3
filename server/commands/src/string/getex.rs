//! GETEX: <https://redis.io/docs/latest/commands/getex/>

use super::expiry::Expiry;
use super::get::GET;
use larder_engine::exec::events::Event;
use larder_engine::spec::reading::Reading;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler};
use larder_keyspace::changes::ChangeKind;
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static GETEX: CommandSpec = CommandSpec {
    name: "getex",
    id: 8,
    arity: Arity::AtLeast(2),
    flags: Flags::WRITE.union(Flags::FAST),
    keys: KeySpec::at(1),
    family: Family::String,
    since: "6.2.0",
    usage: "key [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | PERSIST]",
    summary: "Get a string and set or remove its TTL.",
    reads: Some(&Reading { by: &GET, options: 2, writes: &[] }),
    event: Event::By(|args, change| match change.how {
        // The new deadline has passed already.
        ChangeKind::Removed => (0, &["del"]),
        _ if args[2].eq_ignore_ascii_case(b"PERSIST") => (0, &["persist"]),
        _ => (0, &["expire"]),
    }),
    returns_value: true,
    handler: Handler::Write(apply),
    ..CommandSpec::BASE
};

/// The expiry option, and whether PERSIST is given.
fn parse(args: Args<'_>) -> Result<(Option<Expiry<'_>>, bool), CommandError> {
    let (mut expiry, mut persist) = (None, false);
    let mut words = args.iter();
    while let Some(word) = words.next() {
        if word.eq_ignore_ascii_case(b"PERSIST") && expiry.is_none() {
            persist = true;
        } else if persist {
            return Err(CommandError::Syntax);
        } else {
            expiry = Some(Expiry::parse(word, words.next(), expiry)?);
        }
    }
    Ok((expiry, persist))
}

fn apply(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let key = &args[1];
    let (expiry, persist) = parse(args.from(2))?;
    let now = context.now;
    let Some(value) = context.read_string(key)? else {
        // Redis checks the expire time only if the key exists.
        reply.null();
        return Ok(());
    };
    let deadline = expiry.map(|expiry| expiry.deadline(now, "getex")).transpose()?;
    reply.bulk(value);
    match deadline {
        Some(at) => context.store_deadline(key, at),
        None if persist => {
            context.clear_deadline(key);
        }
        None => {}
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn reads_and_sets_the_deadline() {
        Bench::new().expect(&[
            ("GETEX k EX 0", "$-1|"),
            ("SET k v", "+OK|"),
            ("GETEX k EX 10", "$1|v|"),
            ("PTTL k", ":10000|"),
            ("GETEX k", "$1|v|"),
            ("PTTL k", ":10000|"),
            ("GETEX k PXAT 1700000000007", "$1|v|"),
            ("PTTL k", ":7|"),
            ("GETEX k persist", "$1|v|"),
            ("PTTL k", ":-1|"),
            ("GETEX k EX 0", "-ERR invalid expire time in 'getex' command|"),
            ("GETEX k EX a", "-ERR value is not an integer or out of range|"),
            ("GETEX k EX 1 PERSIST", "-ERR syntax error|"),
            ("GETEX k PERSIST EX 1", "-ERR syntax error|"),
            ("GETEX k KEEPTTL", "-ERR syntax error|"),
            ("GETEX k NX", "-ERR syntax error|"),
            ("GETEX k EXAT 1", "$1|v|"),
            ("EXISTS k", ":0|"),
        ]);
    }
}
