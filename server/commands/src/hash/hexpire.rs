//! HEXPIRE, HPEXPIRE, HEXPIREAT and HPEXPIREAT: <https://redis.io/docs/latest/commands/hexpire/>

use super::field_deadlines::{FIELDS_TWICE, NO_FIELDS, NOT_YET, TimeForm, counted, unknown, words};
use larder_base::clock::UnixMs;
use larder_base::feature_level::FeatureLevel;
use larder_engine::exec::events::Event;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, KeyAccess, OrCreate};
use larder_keyspace::changes;
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};
use std::ops::Range;

/// The fields common to the specs below.
const ROW: CommandSpec = CommandSpec {
    arity: Arity::AtLeast(6),
    flags: Flags::WRITE.union(Flags::FAST),
    keys: KeySpec::at(1),
    access: &[KeyAccess::UPDATE],
    family: Family::Hash,
    since: "7.4.0",
    complexity: "O(N), N fields given",
    ..CommandSpec::BASE
};

pub static HEXPIRE: CommandSpec = CommandSpec {
    name: "hexpire",
    id: 144,
    usage: "key seconds [NX | XX | GT | LT] FIELDS numfields field ...",
    summary: "Set the TTL of hash fields in seconds.",
    event: Event::Silent,
    handler: Handler::Write(|context, args, reply| apply(IN_SECONDS, "hexpire", context, args, reply)),
    ..ROW
};

pub static HPEXPIRE: CommandSpec = CommandSpec {
    name: "hpexpire",
    id: 145,
    usage: "key milliseconds [NX | XX | GT | LT] FIELDS numfields field ...",
    summary: "Set the TTL of hash fields in milliseconds.",
    event: Event::Silent,
    handler: Handler::Write(|context, args, reply| apply(IN_MILLISECONDS, "hpexpire", context, args, reply)),
    ..ROW
};

pub static HEXPIREAT: CommandSpec = CommandSpec {
    name: "hexpireat",
    id: 146,
    usage: "key unix-time-seconds [NX | XX | GT | LT] FIELDS numfields field ...",
    summary: "Set the expiry time of hash fields as a Unix time in seconds.",
    event: Event::Silent,
    handler: Handler::Write(|context, args, reply| apply(AT_SECONDS, "hexpireat", context, args, reply)),
    ..ROW
};

pub static HPEXPIREAT: CommandSpec = CommandSpec {
    name: "hpexpireat",
    id: 147,
    usage: "key unix-time-milliseconds [NX | XX | GT | LT] FIELDS numfields field ...",
    summary: "Set the expiry time of hash fields as a Unix time in milliseconds.",
    event: Event::Silent,
    handler: Handler::Write(|context, args, reply| apply(AT_MILLISECONDS, "hpexpireat", context, args, reply)),
    ..ROW
};

const IN_SECONDS: TimeForm = TimeForm { seconds: true, relative: true };
const IN_MILLISECONDS: TimeForm = TimeForm { seconds: false, relative: true };
const AT_SECONDS: TimeForm = TimeForm { seconds: true, relative: false };
const AT_MILLISECONDS: TimeForm = TimeForm { seconds: false, relative: false };

/// When a field's deadline may change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Condition {
    Always,
    Nx,
    Xx,
    Gt,
    Lt,
}

impl Condition {
    fn parse(word: &[u8]) -> Self {
        match word.to_ascii_uppercase().as_slice() {
            b"NX" => Self::Nx,
            b"XX" => Self::Xx,
            b"GT" => Self::Gt,
            b"LT" => Self::Lt,
            _ => Self::Always,
        }
    }

    /// A field without a deadline counts as one whose deadline is infinitely late.
    fn allows(self, old: Option<UnixMs>, new: UnixMs) -> bool {
        match self {
            Self::Always => true,
            Self::Nx => old.is_none(),
            Self::Xx => old.is_some(),
            Self::Gt => old.is_some_and(|old| new > old),
            Self::Lt => old.is_none_or(|old| new < old),
        }
    }
}

/// The condition, which may stand before or behind the fields, and the positions of the fields.
fn parse(args: Args<'_>, level: FeatureLevel) -> Result<(Condition, Range<usize>), CommandError> {
    let (mut condition, mut is_ambiguous, mut fields, mut at) = (Condition::Always, false, None, 3);
    while let Some(word) = args.get(at) {
        at += 1;
        if !word.eq_ignore_ascii_case(b"FIELDS") {
            let given = Some(Condition::parse(word))
                .filter(|given| *given != Condition::Always)
                .ok_or_else(|| unknown(word))?;
            is_ambiguous |= condition != Condition::Always && condition != given;
            condition = given;
        } else if fields.is_some() {
            return Err(FIELDS_TWICE);
        } else if at + 2 > args.len() {
            return Err(CommandError::text("ERR FIELDS requires at least numfields and one field argument"));
        } else {
            at = fields.insert(counted(args, at, 1, "ERR Parameter `numFields` should be greater than 0")?).end;
        }
    }
    let fields = fields.ok_or(NO_FIELDS)?;
    if is_ambiguous {
        return Err(CommandError::text("ERR Multiple condition flags specified"));
    }
    // Older replicas take one condition, before the fields.
    if level < FeatureLevel::LATER_OPTIONS && (fields.start > 6 || fields.end < args.len()) {
        return Err(NOT_YET);
    }
    Ok((condition, fields))
}

const NO_FIELD: i64 = -2;
const NOT_ALLOWED: i64 = 0;
const SET: i64 = 1;
const DELETED: i64 = 2;

fn apply(
    form: TimeForm,
    name: &'static str,
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    context.peek_hash(&args[1])?;
    let now = context.now;
    let deadline = form.deadline(&args[2], now, name)?;
    let (condition, fields) = parse(args, context.level)?;
    let database = context.keyspace.database();
    let results = context.edit_hash(&args[1], OrCreate::No, |hash| {
        let expire = |field| {
            let Some((_, old)) = hash.read().get_timed(field) else { return NO_FIELD };
            if !condition.allows(old, deadline) {
                return NOT_ALLOWED;
            }
            if deadline <= now {
                hash.remove(field);
                return DELETED;
            }
            hash.set_deadline(field, Some(deadline));
            SET
        };
        let results: Vec<i64> = words(args, &fields).map(expire).collect();
        // Record these events before the change of the hash itself, so that `del` comes last.
        for (event, result) in [("hdel", DELETED), ("hexpire", SET)] {
            let changed = words(args, &fields).zip(&results).filter(|(_, got)| **got == result);
            changes::note_fields(database, &args[1], event, changed.map(|(field, _)| field));
        }
        Ok(results)
    })?;
    reply.array_header(fields.len());
    match results {
        Some(results) => results.into_iter().for_each(|result| reply.integer(result)),
        None => fields.for_each(|_| reply.integer(NO_FIELD)),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn fields_expire_one_by_one() {
        let mut bench = Bench::new();
        bench.expect(&[
            ("HSET h a 1 b 2 c 3", ":3|"),
            ("HPEXPIRE h 10 FIELDS 2 a x", "*2|:1|:-2|"),
            ("HEXPIRE h 1 FIELDS 1 b", "*1|:1|"),
            ("HPTTL h FIELDS 4 a b c x", "*4|:10|:1000|:-1|:-2|"),
            ("HGETALL h", "*6|$1|a|$1|1|$1|b|$1|2|$1|c|$1|3|"),
        ]);
        bench.now += 10;
        bench.expect(&[
            ("HGET h a", "$-1|"),
            ("HLEN h", ":2|"),
            ("HKEYS h", "*2|$1|b|$1|c|"),
            ("HVALS h", "*2|$1|2|$1|3|"),
            ("HEXISTS h a", ":0|"),
            ("HSTRLEN h a", ":0|"),
            ("HMGET h a b", "*2|$-1|$1|2|"),
            ("HSCAN h 0", "*2|$1|0|*4|$1|b|$1|2|$1|c|$1|3|"),
            ("HDEL h a", ":0|"),
            ("HSETNX h a 9", ":1|"),
            ("HTTL h FIELDS 1 a", "*1|:-1|"),
            ("HDEL h a c", ":2|"),
        ]);
        bench.now += 990;
        bench.expect(&[("EXISTS h", ":0|"), ("TYPE h", "+none|"), ("HLEN h", ":0|"), ("DEL h", ":0|")]);
    }

    #[test]
    fn conditions() {
        Bench::new().expect(&[
            ("HSET h a 1", ":1|"),
            ("HEXPIRE h 10 XX FIELDS 1 a", "*1|:0|"),
            ("HEXPIRE h 10 GT FIELDS 1 a", "*1|:0|"),
            ("HEXPIRE h 10 LT FIELDS 1 a", "*1|:1|"),
            ("HEXPIRE h 20 NX FIELDS 1 a", "*1|:0|"),
            ("HEXPIRE h 10 GT FIELDS 1 a", "*1|:0|"),
            ("HEXPIRE h 20 gt FIELDS 1 a", "*1|:1|"),
            ("HEXPIRE h 20 LT FIELDS 1 a", "*1|:0|"),
            ("HEXPIRE h 30 XX FIELDS 1 a", "*1|:1|"),
            ("HEXPIREAT h 1700000001 FIELDS 1 a", "*1|:1|"),
            ("HPTTL h FIELDS 1 a", "*1|:1000|"),
            ("HEXPIREAT h 1 GT FIELDS 1 a", "*1|:0|"),
            ("HPEXPIREAT h 1 FIELDS 2 a a", "*2|:2|:-2|"),
            ("EXISTS h", ":0|"),
            ("HEXPIRE h 0 FIELDS 2 a b", "*2|:-2|:-2|"),
        ]);
    }

    #[test]
    fn invalid_arguments_are_refused() {
        Bench::new().expect(&[
            ("SET s 1", "+OK|"),
            ("HEXPIRE s x FIELDS 1 a", "-WRONGTYPE Operation against a key holding the wrong kind of value|"),
            ("HEXPIRE h x FIELDS 1 a", "-ERR value is not an integer or out of range|"),
            ("HEXPIRE h -1 FIELDS 1 a", "-ERR invalid expire time, must be >= 0|"),
            ("HEXPIRE h 70368744178 FIELDS 1 a", "-ERR invalid expire time in 'hexpire' command|"),
            ("HPEXPIREAT h 70368744177664 FIELDS 1 a", "-ERR invalid expire time in 'hpexpireat' command|"),
            ("HPEXPIREAT h 70368744177663 FIELDS 1 a", "*1|:-2|"),
            ("HEXPIRE h 9223372036854775807 FIELDS 1 a", "-ERR invalid expire time in 'hexpire' command|"),
            ("HEXPIRE h 1 FIELD 1 a", "-ERR unknown argument: FIELD|"),
            ("HEXPIRE h 1 NX XX FIELDS 1 a", "-ERR Multiple condition flags specified|"),
            ("HEXPIRE h 1 FIELDS 0 a", "-ERR Parameter `numFields` should be greater than 0|"),
            ("HEXPIRE h 1 FIELDS x a", "-ERR Parameter `numFields` should be greater than 0|"),
            ("HEXPIRE h 1 FIELDS 2 a", "-ERR wrong number of arguments|"),
            ("HEXPIRE h 1 NX FIELDS 1", "-ERR FIELDS requires at least numfields and one field argument|"),
        ]);
    }

    #[test]
    fn hset_clears_the_deadline_and_hincrby_keeps_it() {
        let mut bench = Bench::new();
        bench.expect(&[
            ("HSET h a 1 b 2 c 3", ":3|"),
            ("HEXPIRE h 10 FIELDS 3 a b c", "*3|:1|:1|:1|"),
            ("HSET h a 5", ":0|"),
            ("HINCRBY h b 5", ":7|"),
            ("HINCRBYFLOAT h c 0.5", "$3|3.5|"),
            ("HTTL h FIELDS 3 a b c", "*3|:-1|:10|:10|"),
            ("COPY h i", ":1|"),
            ("RENAME i j", "+OK|"),
            ("HTTL j FIELDS 3 a b c", "*3|:-1|:10|:10|"),
        ]);
        bench.now += 10_000;
        bench.expect(&[
            ("HINCRBY h b 5", ":5|"),
            ("HTTL h FIELDS 1 b", "*1|:-1|"),
            ("HLEN h", ":2|"),
            ("HLEN j", ":1|"),
        ]);
    }
}
