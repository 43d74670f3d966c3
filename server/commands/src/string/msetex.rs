//! MSETEX: <https://redis.io/docs/latest/commands/msetex/>

use super::expiry::Expiry;
use larder_base::feature_level::FeatureLevel;
use larder_engine::exec::events::Event;
use larder_engine::exec::number;
use larder_engine::spec::key_positions::count;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, KeyAccess};
use larder_keyspace::Deadline;
use larder_keyspace::changes::{Change, ChangeKind};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

/// Position of the number of keys.
const COUNT: usize = 1;

pub static MSETEX: CommandSpec = CommandSpec {
    name: "msetex",
    id: 26,
    level: FeatureLevel::LATER_COMMANDS,
    arity: Arity::AtLeast(4),
    flags: Flags::WRITE.union(Flags::DENYOOM).union(Flags::MOVABLEKEYS),
    keys: KeySpec::CountedPairs { count: COUNT as u16 },
    access: &[KeyAccess::OVERWRITE],
    family: Family::String,
    since: "8.4.0",
    usage: "numkeys <key value> ... [NX | XX] [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | KEEPTTL]",
    summary: "Store several strings with one TTL, optionally only if none or all of the keys exist.",
    complexity: "O(N), N keys",
    differs: "As in Redis 8.4 and Valkey 9.1.",
    event: Event::By(events),
    handler: Handler::Write(apply),
    ..CommandSpec::BASE
};

fn events(args: Args<'_>, change: &Change) -> (u8, &'static [&'static str]) {
    if change.how == ChangeKind::Removed {
        return (0, &[]);
    }
    let options = count(MSETEX.keys, args).map(|keys| Options::parse(args.from(COUNT + 1 + 2 * keys)));
    let expires = matches!(options, Some(Ok(Options { expiry: Some(_), .. })));
    (0, if expires { &["expire", "set"] } else { &["set"] })
}

#[derive(Debug, Default)]
struct Options<'a> {
    /// Whether all keys have to exist (XX), or none (NX).
    all_exist: Option<bool>,
    keep_ttl: bool,
    expiry: Option<Expiry<'a>>,
}

impl<'a> Options<'a> {
    fn parse(args: Args<'a>) -> Result<Self, CommandError> {
        let mut options = Self::default();
        let mut words = args.iter();
        while let Some(word) = words.next() {
            if word.eq_ignore_ascii_case(b"NX") && options.all_exist != Some(true) {
                options.all_exist = Some(false);
            } else if word.eq_ignore_ascii_case(b"XX") && options.all_exist != Some(false) {
                options.all_exist = Some(true);
            } else if word.eq_ignore_ascii_case(b"KEEPTTL") && options.expiry.is_none() {
                options.keep_ttl = true;
            } else if options.keep_ttl {
                return Err(CommandError::Syntax);
            } else {
                options.expiry = Some(Expiry::parse(word, words.next(), options.expiry)?);
            }
        }
        Ok(options)
    }
}

fn apply(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    const WRONG_COUNT: CommandError = CommandError::text("ERR invalid numkeys value");
    let keys = number::integer(&args[COUNT]).map_err(|_| WRONG_COUNT)?;
    let keys = usize::try_from(keys).ok().filter(|keys| (1..=i32::MAX as usize).contains(keys)).ok_or(WRONG_COUNT)?;
    let options = COUNT + 1 + 2 * keys;
    if options > args.len() {
        return Err(CommandError::text("ERR wrong number of key-value pairs"));
    }
    let Options { all_exist, keep_ttl, expiry } = Options::parse(args.from(options))?;
    let deadline = match expiry {
        Some(expiry) => Deadline::At(expiry.deadline(context.now, "msetex")?),
        None if keep_ttl => Deadline::Keep,
        None => Deadline::Clear,
    };
    let pairs = (COUNT + 1..options).step_by(2);
    let is_allowed = all_exist.is_none_or(|exist| pairs.clone().all(|at| context.exists_for_write(&args[at]) == exist));
    if is_allowed {
        for (key, value) in pairs.map(|at| (&args[at], &args[at + 1])) {
            if keep_ttl {
                // The new value would inherit a deadline that has passed.
                context.drop_expired(key);
            }
            context.store_string(key, value, deadline);
            if matches!(deadline, Deadline::At(at) if at <= context.now) {
                ["expire", "set", "expired"].into_iter().for_each(|event| context.also(key, event));
            }
        }
    }
    reply.integer(i64::from(is_allowed));
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn keys_are_stored_together_or_not_at_all() {
        Bench::new().expect(&[
            ("MSETEX 2 a 1 b 2 EX 10", ":1|"),
            ("MGET a b", "*2|$1|1|$1|2|"),
            ("TTL b", ":10|"),
            ("MSETEX 2 a 3 c 3 NX", ":0|"),
            ("MSETEX 2 a 3 c 3 XX", ":0|"),
            ("MSETEX 2 a 3 b 3 KEEPTTL xx", ":1|"),
            ("TTL a", ":10|"),
            ("MSETEX 2 c 1 c 2 NX", ":1|"),
            ("GET c", "$1|2|"),
            ("TTL c", ":-1|"),
            ("RPUSH l 1", ":1|"),
            ("MSETEX 1 l s XX", ":1|"),
            ("GET l", "$1|s|"),
            ("MSETEX 1 EX 1 EX 10", ":1|"),
            ("TTL EX", ":10|"),
            ("MSETEX 2 a 1 b 1 PXAT 1", ":1|"),
            ("EXISTS a b", ":0|"),
        ]);
    }

    #[test]
    fn errors_are_those_of_redis() {
        let syntax = "-ERR syntax error|";
        Bench::new().expect(&[
            ("MSETEX 0 a 1", "-ERR invalid numkeys value|"),
            ("MSETEX x a 1", "-ERR invalid numkeys value|"),
            ("MSETEX 2147483648 a 1", "-ERR invalid numkeys value|"),
            ("MSETEX 2 a 1", "-ERR wrong number of key-value pairs|"),
            ("MSETEX 1 a 1 b 2", syntax),
            ("MSETEX 1 a 1 NX XX", syntax),
            ("MSETEX 1 a 1 EX", syntax),
            ("MSETEX 1 a 1 EX 10 PX 10", syntax),
            ("MSETEX 1 a 1 EX 10 KEEPTTL", syntax),
            ("MSETEX 1 a 1 EX 0", "-ERR invalid expire time in 'msetex' command|"),
            ("DBSIZE", ":0|"),
        ]);
    }
}
