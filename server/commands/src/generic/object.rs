//! OBJECT: <https://redis.io/docs/latest/commands/object/>

use crate::{help, tips};
use larder_base::clock;
use larder_base::feature_level::FeatureLevel;
use larder_config::setting;
use larder_engine::exec::number;
use larder_engine::node::{
    node_of,
    protection::{BLESSED, SPARED},
};
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, KeyAccess};
use larder_keyspace::{EvictionOrder, EvictionPolicy, ValueRef};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static OBJECT: CommandSpec = CommandSpec {
    name: "object",
    arity: Arity::AtLeast(2),
    family: Family::Generic,
    since: "2.2.3",
    summary: "Inspect how a value is stored.",
    handler: Handler::Container(&[&ENCODING, &FREQ, &HELP, &IDLETIME, &PROTECTION, &REFCOUNT]),
    ..CommandSpec::BASE
};

/// The fields common to the specs below.
const ROW: CommandSpec = CommandSpec {
    arity: Arity::Exactly(3),
    flags: Flags::READONLY,
    keys: KeySpec::at(2),
    access: &[KeyAccess::INSPECT],
    family: Family::Generic,
    since: "2.2.3",
    usage: "key",
    tips: Some(&[tips::VARIES]),
    ..CommandSpec::BASE
};

pub static ENCODING: CommandSpec = CommandSpec {
    name: "encoding",
    id: 87,
    summary: "Get Redis's name for the internal encoding of a value.",
    differs: "Depends on the value alone: strings changed by APPEND, SETRANGE or INCRBYFLOAT are reported like those stored by SET.",
    handler: Handler::Read(encoding),
    ..ROW
};

pub static FREQ: CommandSpec = CommandSpec {
    name: "freq",
    id: 88,
    since: "4.0.0",
    summary: "Get the access frequency of a key, on the scale of the LFU policies (0 to 255).",
    differs: "Uses are counted by the leader; after a failover only writes are known.",
    reports_accesses: true,
    handler: Handler::Read(freq),
    ..ROW
};

pub static IDLETIME: CommandSpec = CommandSpec {
    name: "idletime",
    id: 89,
    summary: "Get the idle time of a key, in seconds.",
    differs: "Recency is kept by the leader and approximate after a failover.",
    reports_accesses: true,
    handler: Handler::Read(idletime),
    ..ROW
};

pub static PROTECTION: CommandSpec = CommandSpec {
    name: "protection",
    id: 104,
    level: FeatureLevel::PROTECTED_KEYS,
    since: "0.4.0",
    summary: "Get the reasons why a key is never evicted.",
    complexity: "O(N), N patterns",
    differs: "Only in Larder. Lists the rules of `maxmemory-protect` that match, and `blessed`.",
    handler: Handler::Read(protection),
    ..ROW
};

pub static REFCOUNT: CommandSpec = CommandSpec {
    name: "refcount",
    id: 90,
    summary: "Get the number of references to a value.",
    differs: "Always 1: values are not shared.",
    handler: Handler::Read(refcount),
    ..ROW
};

pub static HELP: CommandSpec = CommandSpec { categories: &["@keyspace"], ..help::row(Family::Generic, "6.2.0") };

/// Longest string that Redis keeps in one allocation with its header.
const EMBEDDED_BYTES_MAX: usize = 44;

const NO_FREQUENCY: CommandError =
    CommandError::text("ERR An LFU maxmemory policy is not selected, access frequency not tracked");

const NO_IDLE_TIME: CommandError = CommandError::text("ERR An LFU maxmemory policy is selected, idle time not tracked");

/// Redis's name for the encoding of a value; a string is judged as if SET had just stored it.
fn encoding_of(value: ValueRef<'_>) -> &'static str {
    match value {
        ValueRef::String(bytes) if number::parse_i64(bytes).is_some() => "int",
        ValueRef::String(bytes) if bytes.len() <= EMBEDDED_BYTES_MAX => "embstr",
        ValueRef::String(_) => "raw",
        ValueRef::Hash(hash) => hash.encoding(),
        ValueRef::List(list) => list.encoding(),
        ValueRef::Set(set) => set.encoding(),
        ValueRef::SortedSet(set) => set.encoding(),
        ValueRef::Stream(_) => "stream",
        ValueRef::Json(_) | ValueRef::Bloom(_) => "raw",
    }
}

fn encoding(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    reply.bulk_or_null(context.peek(&args[2]).map(|item| encoding_of(item.read(&mut Vec::new()).value).as_bytes()));
    Ok(())
}

fn freq(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    if context.peek(&args[2]).is_none() {
        reply.null();
        return Ok(());
    }
    let counter = context.keyspace.frequency(&args[2], clock::tick_of(context.now)).ok_or(NO_FREQUENCY)?;
    reply.integer(i64::from(counter));
    Ok(())
}

fn idletime(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let now = clock::tick_of(context.now);
    let Some(last_access) = context.peek(&args[2]).map(|item| item.last_access) else {
        reply.null();
        return Ok(());
    };
    if context.keyspace.policy().order() == Some(EvictionOrder::Frequency) {
        return Err(NO_IDLE_TIME);
    }
    // A leader whose clock is behind that of its predecessor may see an access in the future.
    let idle_ms = clock::ms_of(now.saturating_sub(last_access));
    reply.integer((idle_ms / 1000) as i64);
    Ok(())
}

fn protection(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let key = &args[2];
    if context.peek(key).is_none() {
        reply.null();
        return Ok(());
    }
    let node = context.scripts.and_then(node_of);
    let setting = node.map(|node| node.settings().get(setting!("maxmemory-protect"))).unwrap_or_default();
    let rules = larder_config::protection::parse(&setting).into_iter().flatten();
    let matching = rules.filter(|(_, pattern)| pattern.matches(key)).map(|(name, _)| name);
    let keyspace = &context.keyspace;
    let is_spared = keyspace.policies().of(keyspace.database()) == EvictionPolicy::CacheLru && keyspace.is_spared(key);
    let others = [keyspace.is_blessed(key).then_some(BLESSED), is_spared.then_some(SPARED)];
    let reasons = std::collections::BTreeSet::from_iter(matching.chain(others.into_iter().flatten()));
    reply.array_header(reasons.len());
    reasons.iter().for_each(|reason| reply.bulk(reason.as_bytes()));
    Ok(())
}

/// Values are never shared between keys.
fn refcount(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    match context.peek(&args[2]) {
        Some(_) => reply.integer(1),
        None => reply.null(),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Bench;

    #[test]
    fn encodings_follow_the_value() {
        let mut bench = Bench::new();
        let long = "x".repeat(45);
        for (value, encoding) in [
            ("123", "$3|int|"),
            ("-9223372036854775808", "$3|int|"),
            ("0123", "$6|embstr|"),
            ("1.5", "$6|embstr|"),
            (&long[1..], "$6|embstr|"),
            (&long[..], "$3|raw|"),
        ] {
            bench.run(&format!("SET k {value}"));
            assert_eq!(bench.call(&ENCODING, "OBJECT ENCODING k"), encoding, "{value}");
        }
        assert_eq!(bench.call(&ENCODING, "OBJECT ENCODING x"), "$-1|");
        bench.expect(&[("HSETEX h EX 5 FIELDS 1 a 1", ":1|"), ("HPERSIST h FIELDS 1 a", "*1|:1|")]);
        assert_eq!(bench.call(&ENCODING, "OBJECT ENCODING h"), "$10|listpackex|");
        assert_eq!(bench.call(&REFCOUNT, "OBJECT REFCOUNT k"), ":1|");
        assert_eq!(bench.call(&FREQ, "OBJECT FREQ x"), "$-1|");
        assert!(bench.call(&FREQ, "OBJECT FREQ k").starts_with("-ERR An LFU maxmemory policy is not selected"));
    }

    #[test]
    fn looking_does_not_touch() {
        let mut bench = Bench::new();
        bench.run("SET k v");
        bench.now += 2_500;
        assert_eq!(bench.call(&IDLETIME, "OBJECT IDLETIME k"), ":2|");
        assert_eq!(bench.call(&IDLETIME, "OBJECT IDLETIME k"), ":2|");
        bench.now -= 10_000;
        assert_eq!(bench.call(&IDLETIME, "OBJECT IDLETIME k"), ":0|");
    }
}
