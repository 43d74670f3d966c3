//! INCREX: <https://redis.io/docs/latest/commands/increx/>

use super::expiry::Expiry;
use larder_base::clock::UnixMs;
use larder_base::feature_level::FeatureLevel;
use larder_engine::exec::events::Event;
use larder_engine::exec::extended::Extended;
use larder_engine::exec::number;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler};
use larder_keyspace::Deadline;
use larder_keyspace::changes::ChangeKind;
use larder_protocol::{Args, Arity, Flags, KeySpec, ProtocolVersion, ReplyBuffer};

pub static INCREX: CommandSpec = CommandSpec {
    name: "increx",
    id: 27,
    level: FeatureLevel::LATER_COMMANDS,
    arity: Arity::AtLeast(2),
    flags: Flags::WRITE.union(Flags::DENYOOM).union(Flags::FAST),
    keys: KeySpec::at(1),
    family: Family::String,
    since: "8.8.0",
    usage: "key [BYFLOAT increment | BYINT increment] [SATURATE] [LBOUND lowest] [UBOUND highest] [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | PERSIST] [ENX]",
    summary: "Increment a number within bounds, and set or remove its TTL.",
    differs: "As in Redis 8.8.",
    event: Event::By(|args, change| match change.how {
        // The new deadline has passed already.
        ChangeKind::Removed => (0, &["del"]),
        _ if args.iter().any(|word| word.eq_ignore_ascii_case(b"BYFLOAT")) => (0, &["incrbyfloat"]),
        _ => (0, &["incrby"]),
    }),
    handler: Handler::Write(apply),
    ..CommandSpec::BASE
};

const REVERSED: CommandError = CommandError::text("ERR LBOUND can't be greater than UBOUND");

/// The options, not parsed yet.
#[derive(Default)]
struct Options<'a> {
    /// The increment, and whether it is a float.
    by: Option<(&'a [u8], bool)>,
    saturate: bool,
    lowest: Option<&'a [u8]>,
    highest: Option<&'a [u8]>,
    expiry: Option<Expiry<'a>>,
    persist: bool,
    /// ENX: whether an existing deadline is kept.
    only_new_deadline: bool,
}

impl<'a> Options<'a> {
    fn parse(args: Args<'a>) -> Result<Self, CommandError> {
        let mut options = Self::default();
        let mut words = args.iter();
        while let Some(word) = words.next() {
            let is = |name: &str| word.eq_ignore_ascii_case(name.as_bytes());
            if is("BYINT") || is("BYFLOAT") {
                set(&mut options.by, words.next().map(|increment| (increment, is("BYFLOAT"))))?;
            } else if is("LBOUND") {
                set(&mut options.lowest, words.next())?;
            } else if is("UBOUND") {
                set(&mut options.highest, words.next())?;
            } else if is("SATURATE") && !options.saturate {
                options.saturate = true;
            } else if is("ENX") && !options.only_new_deadline {
                options.only_new_deadline = true;
            } else if is("PERSIST") && !options.persist {
                options.persist = true;
            } else {
                let expiry = Expiry::parse(word, words.next(), None)?;
                set(&mut options.expiry, Some(expiry))?;
            }
        }
        if options.persist && (options.expiry.is_some() || options.only_new_deadline) {
            return Err(CommandError::Syntax);
        }
        Ok(options)
    }

    /// The key's new deadline, if it is allowed to get one.
    fn deadline(&self, now: UnixMs) -> Result<Option<UnixMs>, CommandError> {
        if self.only_new_deadline && self.expiry.is_none() {
            return Err(CommandError::text("ERR ENX flag requires an expiration"));
        }
        self.expiry.map(|expiry| expiry.deadline(now, "increx")).transpose()
    }
}

/// Sets an option that may be given only once.
fn set<T>(option: &mut Option<T>, value: Option<T>) -> Result<(), CommandError> {
    match (&option, value) {
        (None, Some(value)) => *option = Some(value),
        _ => return Err(CommandError::Syntax),
    }
    Ok(())
}

/// The arithmetic of a number type. A sum that overflows the type is out of bounds.
trait Number: Copy {
    const ZERO: Self;
    /// The minimum and maximum of the type.
    const ENDS: (Self, Self);
    const BAD_INCREMENT: CommandError;
    const BAD_LOWEST: CommandError;
    const BAD_HIGHEST: CommandError;

    fn parse(text: &[u8]) -> Option<Self>;
    /// Validates the increment.
    fn increment(self) -> Result<Self, CommandError>;
    /// The number that a key holds.
    fn stored(text: &[u8]) -> Result<Self, CommandError>;
    /// The sum, or as `Err` the limit of the type that it exceeds.
    fn plus(self, other: Self) -> Result<Self, Self>;
    fn is_above(self, other: Self) -> bool;
    /// The difference `self - other`.
    fn minus(self, other: Self) -> Result<Self, CommandError>;
    fn text(self) -> Vec<u8>;
    fn reply(self, reply: &mut ReplyBuffer);
}

impl Number for i64 {
    const ZERO: Self = 0;
    const ENDS: (Self, Self) = (Self::MIN, Self::MAX);
    const BAD_INCREMENT: CommandError = CommandError::text("ERR Increment is not an integer or out of range");
    const BAD_LOWEST: CommandError = CommandError::text("ERR LBOUND is not an integer or out of range");
    const BAD_HIGHEST: CommandError = CommandError::text("ERR UBOUND is not an integer or out of range");

    fn parse(text: &[u8]) -> Option<Self> {
        number::parse_i64(text)
    }

    fn increment(self) -> Result<Self, CommandError> {
        Ok(self)
    }

    fn stored(text: &[u8]) -> Result<Self, CommandError> {
        number::parse_i64(text).ok_or(CommandError::NotInteger)
    }

    fn plus(self, other: Self) -> Result<Self, Self> {
        self.checked_add(other).ok_or(if other < 0 { Self::MIN } else { Self::MAX })
    }

    fn is_above(self, other: Self) -> bool {
        self > other
    }

    fn minus(self, other: Self) -> Result<Self, CommandError> {
        self.checked_sub(other).ok_or(CommandError::text("ERR applied increment would overflow"))
    }

    fn text(self) -> Vec<u8> {
        self.to_string().into_bytes()
    }

    fn reply(self, reply: &mut ReplyBuffer) {
        reply.integer(self);
    }
}

impl Number for Extended {
    const ZERO: Self = Self::ZERO;
    const ENDS: (Self, Self) = (Self::MIN, Self::MAX);
    const BAD_INCREMENT: CommandError = CommandError::text("ERR Increment is not a valid float");
    const BAD_LOWEST: CommandError = CommandError::text("ERR LBOUND is not a valid float");
    const BAD_HIGHEST: CommandError = CommandError::text("ERR UBOUND is not a valid float");

    fn parse(text: &[u8]) -> Option<Self> {
        Self::parse(text)
    }

    fn increment(self) -> Result<Self, CommandError> {
        let infinite = CommandError::text("ERR BYFLOAT increment cannot be Infinity");
        if self.is_finite() { Ok(self) } else { Err(infinite) }
    }

    fn stored(text: &[u8]) -> Result<Self, CommandError> {
        let infinite = CommandError::text("ERR value cannot be Infinity");
        let value = Self::parse(text).ok_or(CommandError::NotFloat)?;
        if value.is_finite() { Ok(value) } else { Err(infinite) }
    }

    fn plus(self, other: Self) -> Result<Self, Self> {
        self.checked_add(other).ok_or(if Self::ZERO.is_above(other) { Self::MIN } else { Self::MAX })
    }

    fn is_above(self, other: Self) -> bool {
        Self::is_above(self, other)
    }

    fn minus(self, other: Self) -> Result<Self, CommandError> {
        self.checked_add(other.negated()).ok_or(CommandError::text("ERR applied increment would be Infinity"))
    }

    fn text(self) -> Vec<u8> {
        self.to_text()
    }

    fn reply(self, reply: &mut ReplyBuffer) {
        match reply.version() {
            ProtocolVersion::Resp2 => reply.bulk(&self.to_text()),
            ProtocolVersion::Resp3 => reply.raw(&[b",", &self.to_text()[..], b"\r\n"].concat()),
        }
    }
}

fn apply(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let options = Options::parse(args.from(2))?;
    match options.by {
        Some((increment, true)) => add::<Extended>(context, &args[1], Some(increment), &options, reply),
        by => add::<i64>(context, &args[1], by.map(|(increment, _)| increment), &options, reply),
    }
}

fn add<N: Number>(
    context: &mut Context<'_>,
    key: &[u8],
    increment: Option<&[u8]>,
    options: &Options<'_>,
    reply: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let increment = N::parse(increment.unwrap_or(b"1")).ok_or(N::BAD_INCREMENT)?.increment()?;
    let bound = |text: Option<&[u8]>, error| text.map(|text| N::parse(text).ok_or(error)).transpose();
    let lowest = bound(options.lowest, N::BAD_LOWEST)?.unwrap_or(N::ENDS.0);
    let highest = bound(options.highest, N::BAD_HIGHEST)?.unwrap_or(N::ENDS.1);
    if lowest.is_above(highest) {
        return Err(REVERSED);
    }
    let deadline = options.deadline(context.now)?;
    let old = context.string_for_write(key, N::stored)?.unwrap_or(Ok(N::ZERO))?;
    let (sum, fits) = old.plus(increment).map_or_else(|end| (end, false), |sum| (sum, true));
    let new = if lowest.is_above(sum) {
        lowest
    } else if sum.is_above(highest) {
        highest
    } else {
        sum
    };
    let is_within = fits && !lowest.is_above(sum) && !sum.is_above(highest);
    reply.array_header(2);
    if !is_within && !options.saturate {
        old.reply(reply);
        N::ZERO.reply(reply);
        return Ok(());
    }
    let applied = new.minus(old)?;
    let expires = context.item_for_write(key, |item| item.deadline.is_some()).unwrap_or(false);
    let deadline = deadline.filter(|_| !(options.only_new_deadline && expires));
    context.update_string(
        key,
        &new.text(),
        match deadline {
            Some(at) => Deadline::At(at),
            None if options.persist => Deadline::Clear,
            None => Deadline::Keep,
        },
    );
    if deadline.is_some_and(|at| at > context.now) {
        context.also(key, "expire");
    } else if options.persist && expires {
        context.also(key, "persist");
    }
    new.reply(reply);
    applied.reply(reply);
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;
    use larder_protocol::ProtocolVersion;

    #[test]
    fn numbers_stay_within_their_bounds() {
        Bench::new().expect(&[
            ("INCREX n", "*2|:1|:1|"),
            ("INCREX n BYINT 5 EX 100", "*2|:6|:5|"),
            ("INCREX n UBOUND 7 BYINT 100", "*2|:6|:0|"),
            ("TTL n", ":100|"),
            ("INCREX n UBOUND 7 BYINT 100 SATURATE", "*2|:7|:1|"),
            ("INCREX n LBOUND 0 BYINT -100 SATURATE PERSIST", "*2|:0|:-7|"),
            ("TTL n", ":-1|"),
            ("INCREX new LBOUND 5", "*2|:0|:0|"),
            ("EXISTS new", ":0|"),
            ("INCREX new LBOUND 5 saturate", "*2|:5|:5|"),
            ("SET m 9223372036854775807", "+OK|"),
            ("INCREX m", "*2|:9223372036854775807|:0|"),
            ("INCREX m SATURATE", "*2|:9223372036854775807|:0|"),
            ("INCREX m BYINT -10 UBOUND -9223372036854775800 SATURATE", "-ERR applied increment would overflow|"),
            ("GET m", "$19|9223372036854775807|"),
        ]);
    }

    #[test]
    fn floats_are_printed_in_full() {
        let mut bench = Bench::new();
        bench.expect(&[
            ("SET n 10.5", "+OK|"),
            ("INCREX n BYFLOAT 0.1", "*2|$4|10.6|$3|0.1|"),
            ("INCREX n BYFLOAT 1 UBOUND 11", "*2|$4|10.6|$1|0|"),
            ("INCREX n BYFLOAT 1 UBOUND 10.55 SATURATE", "*2|$5|10.55|$5|-0.05|"),
            ("INCREX n BYFLOAT 1 UBOUND inf", "*2|$5|11.55|$1|1|"),
            ("INCREX n", "-ERR value is not an integer or out of range|"),
            ("SET big 1e4932", "+OK|"),
            ("INCREX big BYFLOAT 1 UBOUND -1.1e4932 SATURATE", "-ERR applied increment would be Infinity|"),
            ("SET big inf", "+OK|"),
            ("INCREX big BYFLOAT 1", "-ERR value cannot be Infinity|"),
            ("INCREX big BYFLOAT -inf", "-ERR BYFLOAT increment cannot be Infinity|"),
        ]);
        bench.version = ProtocolVersion::Resp3;
        bench.expect(&[("INCREX x BYFLOAT 1.5", "*2|,1.5|,1.5|")]);
    }

    #[test]
    fn deadlines_are_set_with_the_number() {
        Bench::new().expect(&[
            ("INCREX n EX 100 ENX", "*2|:1|:1|"),
            ("INCREX n EX 50 ENX", "*2|:2|:1|"),
            ("TTL n", ":100|"),
            ("INCREX n PX 7", "*2|:3|:1|"),
            ("PTTL n", ":7|"),
            ("INCREX n EXAT 1", "*2|:4|:1|"),
            ("EXISTS n", ":0|"),
        ]);
    }

    #[test]
    fn errors_are_those_of_redis() {
        let syntax = "-ERR syntax error|";
        Bench::new().expect(&[
            ("RPUSH l 1", ":1|"),
            ("INCREX l", "-WRONGTYPE Operation against a key holding the wrong kind of value|"),
            ("INCREX l FOO", syntax),
            ("INCREX n EX 1 EX 2", syntax),
            ("INCREX n PERSIST ENX", syntax),
            ("INCREX n PERSIST EX 1", syntax),
            ("INCREX n BYINT 1 BYFLOAT 1", syntax),
            ("INCREX n BYINT", syntax),
            ("INCREX l EX 0 BYINT x", "-ERR Increment is not an integer or out of range|"),
            ("INCREX l UBOUND y LBOUND z", "-ERR LBOUND is not an integer or out of range|"),
            ("INCREX l UBOUND y BYFLOAT 1", "-ERR UBOUND is not a valid float|"),
            ("INCREX l EX 0 UBOUND 1 LBOUND 3", "-ERR LBOUND can't be greater than UBOUND|"),
            ("INCREX l EX 0", "-ERR invalid expire time in 'increx' command|"),
            ("INCREX l ENX", "-ERR ENX flag requires an expiration|"),
        ]);
    }
}
