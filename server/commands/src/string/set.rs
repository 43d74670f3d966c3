//! SET: <https://redis.io/docs/latest/commands/set/>

use super::comparison::Comparison;
use super::expiry::Expiry;
use larder_base::feature_level::FeatureLevel;
use larder_engine::exec::events::Event;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, KeyAccess};
use larder_keyspace::Deadline;
use larder_keyspace::changes::{Change, ChangeKind};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static SET: CommandSpec = CommandSpec {
    name: "set",
    id: 2,
    arity: Arity::AtLeast(3),
    flags: Flags::WRITE.union(Flags::DENYOOM),
    keys: KeySpec::at(1),
    access: &[KeyAccess::VARIABLE],
    family: Family::String,
    since: "1.0.0",
    usage: "key value [NX | XX | IFEQ value | IFNE value | IFDEQ digest | IFDNE digest] [GET] [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | KEEPTTL]",
    summary: "Store a string, replacing any existing value.",
    differs: "An expiry time in the past (EXAT, PXAT) deletes the key at once. IFEQ, IFNE, IFDEQ and IFDNE as in Redis 8.4.",
    event: Event::By(events),
    handler: Handler::Write(apply),
    ..CommandSpec::BASE
};

fn events(args: Args<'_>, change: &Change) -> (u8, &'static [&'static str]) {
    if change.how == ChangeKind::Removed {
        // If the deadline has already passed, `apply` records the events itself.
        return (0, &[]);
    }
    let expires = Options::parse(args.from(3)).is_ok_and(|options| options.expiry.is_some());
    (0, if expires { &["set", "expire"] } else { &["set"] })
}

/// When the value is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Condition<'a> {
    /// NX.
    Absent,
    /// XX.
    Present,
    /// IFEQ, IFNE, IFDEQ or IFDNE.
    Compared(Comparison<'a>),
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Options<'a> {
    condition: Option<Condition<'a>>,
    get: bool,
    keep_ttl: bool,
    expiry: Option<Expiry<'a>>,
}

impl<'a> Options<'a> {
    fn parse(args: Args<'a>) -> Result<Self, CommandError> {
        let mut options = Self::default();
        let mut words = args.iter();
        while let Some(word) = words.next() {
            if word.eq_ignore_ascii_case(b"NX") && options.condition != Some(Condition::Present) {
                options.condition = Some(Condition::Absent);
            } else if word.eq_ignore_ascii_case(b"XX") && options.condition != Some(Condition::Absent) {
                options.condition = Some(Condition::Present);
            } else if word.eq_ignore_ascii_case(b"GET") {
                options.get = true;
            } else if word.eq_ignore_ascii_case(b"KEEPTTL") && options.expiry.is_none() {
                options.keep_ttl = true;
            } else {
                let argument = words.next();
                let comparison = argument.and_then(|argument| Comparison::parse(word, argument));
                if comparison.is_some() && options.condition.is_none() {
                    options.condition = comparison.map(Condition::Compared);
                } else if options.keep_ttl {
                    return Err(CommandError::Syntax);
                } else {
                    options.expiry = Some(Expiry::parse(word, argument, options.expiry)?);
                }
            }
        }
        Ok(options)
    }
}

fn apply(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (key, value) = (&args[1], &args[2]);
    if args.len() == 3 {
        context.store_string(key, value, Deadline::Clear);
        reply.ok();
        return Ok(());
    }
    let options = Options::parse(args.from(3))?;
    if matches!(options.condition, Some(Condition::Compared(_))) && context.level < FeatureLevel::LATER_COMMANDS {
        return Err(CommandError::Syntax);
    }
    let deadline = match options.expiry {
        Some(expiry) => Deadline::At(expiry.deadline(context.now, "set")?),
        None if options.keep_ttl => Deadline::Keep,
        None => Deadline::Clear,
    };
    if options.get {
        let old = context.read_string(key)?;
        reply.bulk_or_null(old);
    }
    // Without a condition there is no lookup. But KEEPTTL must remove an expired item first, or the new value would
    // inherit its past deadline.
    let allowed = match options.condition {
        Some(Condition::Compared(comparison)) => {
            let holds = context.string_for_write(key, |value| comparison.holds(Some(value)))?;
            holds.unwrap_or_else(|| comparison.holds(None))?
        }
        Some(condition) => (condition == Condition::Present) == context.exists_for_write(key),
        None => {
            if options.keep_ttl {
                context.drop_expired(key);
            }
            true
        }
    };
    if allowed {
        context.store_string(key, value, deadline);
        if matches!(deadline, Deadline::At(at) if at <= context.now) {
            // Redis stores the value and expires it soon after, so it sends all three events.
            ["set", "expire", "expired"].into_iter().for_each(|event| context.also(key, event));
        }
    }
    match (options.get, allowed) {
        (true, _) => {}
        (false, true) => reply.ok(),
        (false, false) => reply.null(),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    const SYNTAX: &str = "-ERR syntax error|";
    const EXPIRE: &str = "-ERR invalid expire time in 'set' command|";

    #[test]
    fn conditions_and_get() {
        Bench::new().expect(&[
            ("SET k a XX", "$-1|"),
            ("SET k a NX", "+OK|"),
            ("SET k b nx", "$-1|"),
            ("SET k b NX GET", "$1|a|"),
            ("SET k c xx get", "$1|a|"),
            ("GET k", "$1|c|"),
            ("SET n c NX GET", "$-1|"),
            ("GET n", "$1|c|"),
        ]);
    }

    #[test]
    fn deadlines() {
        let mut bench = Bench::new();
        bench.expect(&[
            ("SET k v EX 10", "+OK|"),
            ("PTTL k", ":10000|"),
            ("SET k v KEEPTTL", "+OK|"),
            ("PTTL k", ":10000|"),
            ("SET k v PX 5", "+OK|"),
            ("PEXPIRETIME k", ":1700000000005|"),
            ("SET k v EXAT 1700000001", "+OK|"),
            ("PTTL k", ":1000|"),
            ("SET k v", "+OK|"),
            ("PTTL k", ":-1|"),
            ("SET k v PXAT 1", "+OK|"),
            ("DBSIZE", ":0|"),
            ("SET k v PX 5", "+OK|"),
        ]);
        bench.now += 5;
        bench.expect(&[("SET k w KEEPTTL XX", "$-1|"), ("SET k w KEEPTTL", "+OK|"), ("PTTL k", ":-1|")]);
    }

    #[test]
    fn conflicts_are_syntax_errors() {
        for options in
            ["NX XX", "EX 1 PX 1", "EX 1 KEEPTTL", "KEEPTTL PX 1", "EXAT 1 PXAT 1", "EX", "FOO", "EX 1 FOO", "PERSIST"]
        {
            assert_eq!(Bench::new().run(&format!("SET k v {options}")), SYNTAX, "{options}");
        }
        assert_eq!(Bench::new().run("SET k v EX 1 EX 2 NX NX"), "+OK|");
    }

    #[test]
    fn impossible_deadlines_are_refused() {
        for option in
            ["EX 0", "PX -1", "EXAT 0", "EX 9223372036854775", "PX 9223372036854775807", "EXAT 9223372036854776"]
        {
            assert_eq!(Bench::new().run(&format!("SET k v {option}")), EXPIRE, "{option}");
        }
        for option in ["EX a", "PX 1.5", "EX 9223372036854775808"] {
            let reply = Bench::new().run(&format!("SET k v {option}"));
            assert_eq!(reply, "-ERR value is not an integer or out of range|", "{option}");
        }
    }
}
