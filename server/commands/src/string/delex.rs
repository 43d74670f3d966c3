//! DELEX: <https://redis.io/docs/latest/commands/delex/>, and DELIFEQ: <https://valkey.io/commands/delifeq/>

use super::comparison::Comparison;
use larder_base::feature_level::FeatureLevel;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, KeyAccess};
use larder_keyspace::ValueRef;
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};
use std::borrow::Cow;

pub static DELEX: CommandSpec = CommandSpec {
    name: "delex",
    id: 24,
    level: FeatureLevel::LATER_COMMANDS,
    arity: Arity::AtLeast(2),
    flags: Flags::WRITE.union(Flags::FAST),
    keys: KeySpec::at(1),
    access: &[KeyAccess::DELETE_IF],
    family: Family::String,
    since: "8.4.0",
    usage: "key [IFEQ value | IFNE value | IFDEQ digest | IFDNE digest]",
    summary: "Delete a key, optionally only if its value or digest equals or differs from a given one.",
    complexity: "O(1), with a digest O(N), N bytes",
    differs: "As in Redis 8.4.",
    handler: Handler::Write(delex),
    ..CommandSpec::BASE
};

pub static DELIFEQ: CommandSpec = CommandSpec {
    name: "delifeq",
    id: 25,
    level: FeatureLevel::LATER_COMMANDS,
    arity: Arity::Exactly(3),
    flags: Flags::WRITE.union(Flags::FAST),
    keys: KeySpec::at(1),
    access: &[KeyAccess::REMOVE],
    family: Family::String,
    since: "9.0.0",
    usage: "key value",
    summary: "Delete a key if its value equals the given string.",
    differs: "As in Valkey 9.0.",
    handler: Handler::Write(delifeq),
    ..CommandSpec::BASE
};

fn delex(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let key = &args[1];
    let decide = |value: ValueRef<'_>| match (args.get(2), args.get(3), args.len()) {
        (None, ..) => Ok(true),
        (Some(word), Some(argument), 4) => {
            let ValueRef::String(value) = value else {
                return Err(CommandError::text("ERR Key should be of string type if conditions are specified"));
            };
            let comparison = Comparison::parse(word, argument)
                .ok_or(CommandError::text("ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE"))?;
            comparison.holds(Some(value))
        }
        _ => Err(CommandError::Arity(Cow::Borrowed("delex"))),
    };
    if !matches!(args.len(), 2 | 4) {
        return Err(CommandError::Arity(Cow::Borrowed("delex")));
    }
    let removed = context.item_for_write(key, |item| decide(item.value)).transpose()? == Some(true);
    remove(context, key, removed, reply);
    Ok(())
}

fn delifeq(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let is_equal = context.string_for_write(&args[1], |value| value == &args[2])? == Some(true);
    remove(context, &args[1], is_equal, reply);
    Ok(())
}

fn remove(context: &mut Context<'_>, key: &[u8], allowed: bool, reply: &mut ReplyBuffer) {
    reply.integer(i64::from(allowed && context.keyspace.remove(key)));
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn a_key_is_deleted_if_its_value_is_as_expected() {
        let mut bench = Bench::new();
        bench.expect(&[
            ("SET k v", "+OK|"),
            ("DELEX k IFEQ w", ":0|"),
            ("DELEX k IFNE v", ":0|"),
            ("DELEX k IFDNE b3b71a6a6cc8f4f1", ":1|"),
            ("SET k hello", "+OK|"),
            ("DELEX k IFDNE 9555E8555C62DCFD", ":0|"),
            ("DELEX k ifdeq 9555e8555c62dcfd", ":1|"),
            ("DELEX k IFNE v", ":0|"),
            ("DELIFEQ k v", ":0|"),
            ("SET k v", "+OK|"),
            ("DELIFEQ k w", ":0|"),
            ("DELIFEQ k v", ":1|"),
            ("RPUSH l a", ":1|"),
            ("DELIFEQ l a", "-WRONGTYPE Operation against a key holding the wrong kind of value|"),
            ("DELEX l IFEQ a", "-ERR Key should be of string type if conditions are specified|"),
            ("DELEX l", ":1|"),
            ("SET k v PX 5", "+OK|"),
        ]);
        bench.now += 5;
        bench.expect(&[("DELEX k", ":0|"), ("DBSIZE", ":0|")]);
    }

    #[test]
    fn what_is_no_condition_is_refused() {
        Bench::new().expect(&[
            ("DELEX k what 1", ":0|"),
            ("SET k v", "+OK|"),
            ("DELEX k what 1", "-ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE|"),
            ("DELEX k IFDEQ 12", "-ERR must be exactly 16 hexadecimal characters|"),
            ("DELEX k IFEQ", "-ERR wrong number of arguments for 'delex' command|"),
            ("DELEX k IFEQ v IFEQ v", "-ERR wrong number of arguments for 'delex' command|"),
            ("EXISTS k", ":1|"),
        ]);
    }
}
