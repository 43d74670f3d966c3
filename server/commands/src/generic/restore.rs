//! RESTORE: <https://redis.io/docs/latest/commands/restore/>

use super::module_payload;
use super::payload::{DecodeError, Value};
use crate::memcached::item::new_version;
use larder_base::clock;
use larder_base::feature_level::FeatureLevel;
use larder_engine::exec::cost::{Cost, Estimator, Work};
use larder_engine::exec::events::Event;
use larder_engine::exec::number;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, KeyAccess};
use larder_keyspace::cache::Annotation;
use larder_keyspace::{Deadline, Keyspace};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};
use larder_rdb::PayloadVersions;

pub static RESTORE: CommandSpec = CommandSpec {
    name: "restore",
    id: 111,
    flags: FLAGS,
    access: &[KeyAccess::OVERWRITE],
    since: "2.6.0",
    usage: "key ttl serialized-value [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]",
    summary: "Store a value that DUMP has written, here or on another server.",
    complexity: "O(N), N bytes; O(N log N) for sorted sets",
    differs: "Reads payloads of Redis up to 8.10 and Valkey up to 9.1; an unknown type is an error that names it. The option `FLAGS number` gives a string memcached flags, and `NO-EVICT` blesses the key.",
    categories: &["@dangerous"],
    ..BASE
};

pub static RESTORE_ASKING: CommandSpec = CommandSpec {
    name: "restore-asking",
    id: 112,
    flags: FLAGS.union(Flags::ASKING),
    access: &[KeyAccess::OVERWRITE],
    since: "3.0.0",
    usage: "key ttl serialized-value [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]",
    summary: "RESTORE as Redis Cluster's nodes send it to each other while a slot moves.",
    complexity: "O(N), N bytes; O(N log N) for sorted sets",
    differs: "As RESTORE.",
    categories: &["@dangerous"],
    ..BASE
};

const FLAGS: Flags = Flags::WRITE.union(Flags::DENYOOM);

/// The fields common to both specs.
const BASE: CommandSpec = CommandSpec {
    arity: Arity::AtLeast(4),
    keys: KeySpec::at(1),
    family: Family::Generic,
    event: Event::Named("restore"),
    work: Work::Own(Estimator(|_, args, _| args.get(3).map_or(0, conversion_cost))),
    handler: Handler::Write(apply),
    ..CommandSpec::BASE
};

/// The values of modules are the slowest to read: two bytes of a JSON document may be a float that is printed.
fn conversion_cost(payload: &[u8]) -> Cost {
    if payload.first() == Some(&larder_rdb::module::TYPE) { payload.len() as Cost * 100 } else { 0 }
}

const BUSY_KEY: CommandError = CommandError::text("BUSYKEY Target key name already exists.");
const BAD_TTL: CommandError = CommandError::text("ERR Invalid TTL value, must be >= 0");
const BAD_IDLE_TIME: CommandError = CommandError::text("ERR Invalid IDLETIME value, must be >= 0");
const BAD_FREQUENCY: CommandError = CommandError::text("ERR Invalid FREQ value, must be >= 0 and <= 255");
const BAD_FOOTER: CommandError = CommandError::text("ERR DUMP payload version or checksum are wrong");
const BAD_DATA: CommandError = CommandError::text("ERR Bad data format");

#[derive(Debug, Default)]
struct Options {
    replace: bool,
    absolute: bool,
    blesses: bool,
    idle_s: Option<u64>,
    frequency: Option<u8>,
    flags: Option<u32>,
}

fn parse(args: Args<'_>, level: FeatureLevel) -> Result<Options, CommandError> {
    let mut options = Options::default();
    let mut words = args.iter();
    while let Some(word) = words.next() {
        if word.eq_ignore_ascii_case(b"REPLACE") {
            options.replace = true;
        } else if word.eq_ignore_ascii_case(b"ABSTTL") {
            options.absolute = true;
        } else if word.eq_ignore_ascii_case(super::bless::NO_EVICT) && level >= FeatureLevel::PROTECTED_KEYS {
            options.blesses = true;
        } else if word.eq_ignore_ascii_case(b"IDLETIME")
            && options.frequency.is_none()
            && let Some(seconds) = words.next()
        {
            options.idle_s = Some(u64::try_from(number::integer(seconds)?).map_err(|_| BAD_IDLE_TIME)?);
        } else if word.eq_ignore_ascii_case(b"FREQ")
            && options.idle_s.is_none()
            && let Some(frequency) = words.next()
        {
            options.frequency = Some(u8::try_from(number::integer(frequency)?).map_err(|_| BAD_FREQUENCY)?);
        } else if word.eq_ignore_ascii_case(b"FLAGS")
            && level >= FeatureLevel::MEMCACHED
            && let Some(flags) = words.next()
        {
            options.flags = Some(u32::try_from(number::integer(flags)?).map_err(|_| CommandError::OutOfRange)?);
        } else {
            return Err(CommandError::Syntax);
        }
    }
    Ok(options)
}

fn apply(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    // Below this feature level, RESTORE accepts only the payloads that Larder 0.1 accepts, because all replicas must
    // apply an entry identically.
    let accepted = match context.level >= FeatureLevel::LATER_PAYLOADS {
        true => PayloadVersions::AnyVersion,
        false => PayloadVersions::UpToRedis74,
    };
    let key = &args[1];
    let options = parse(args.from(4), context.level)?;
    if context.exists_for_write(key) && !options.replace {
        return Err(BUSY_KEY);
    }
    let ttl = u64::try_from(number::integer(&args[2])?).map_err(|_| BAD_TTL)?;
    let payload = larder_rdb::open(&args[3], accepted).ok_or(BAD_FOOTER)?;
    module_payload::check_level(payload.body, context.level).map_err(refusal)?;
    let value = Value::read(payload, accepted).map_err(refusal)?;
    let deadline = match ttl {
        0 => Deadline::Clear,
        _ if options.absolute => Deadline::At(ttl),
        _ => Deadline::At(context.now.saturating_add(ttl)),
    };
    match value.build(context) {
        Ok(built) => {
            context.store_built(key, built);
            if let Deadline::At(at) = deadline {
                context.store_deadline(key, at);
            }
        }
        Err(string) => {
            let annotation = options.flags.map(|flags| Annotation::default().with_client(new_version(context, flags)));
            context.store_annotated(
                key,
                &string,
                annotation.as_ref().map(Annotation::of).unwrap_or_default(),
                deadline,
            );
        }
    }
    if options.blesses {
        context.keyspace.set_blessed(key, true);
    }
    if let Some(idle_s) = options.idle_s {
        context.keyspace.set_last_access(key, clock::tick_of(context.now.saturating_sub(idle_s.saturating_mul(1000))));
    }
    if let Some(frequency) = options.frequency {
        context.keyspace.set_frequency(key, frequency);
    }
    reply.ok();
    Ok(())
}

/// Stores a payload without a TTL, for tools that decode values outside a node. No field of a hash expires.
///
/// # Errors
/// As RESTORE.
pub fn load(keyspace: &mut Keyspace, key: &[u8], payload: &[u8]) -> Result<(), CommandError> {
    let payload = larder_rdb::open(payload, PayloadVersions::AnyVersion).ok_or(BAD_FOOTER)?;
    let mut context = Context::new(keyspace, 0);
    match Value::read(payload, PayloadVersions::AnyVersion).map_err(refusal)?.build(&context) {
        Ok(built) => context.store_built(key, built),
        Err(string) => context.keyspace.set_string(key, &string, Deadline::Clear, None),
    }
    Ok(())
}

fn refusal(why: DecodeError) -> CommandError {
    let type_byte = match why {
        DecodeError::Malformed => return BAD_DATA,
        DecodeError::Module(reason) => return CommandError::Other(format!("{BAD_DATA}: {reason}").into()),
        DecodeError::Type(type_byte) => type_byte,
    };
    let name = match type_byte {
        6 | 7 => " (a module's)",
        28 => " (an array)",
        _ => "",
    };
    CommandError::Other(format!("{BAD_DATA}: there are no values of type {type_byte}{name} here").into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::generic::object::IDLETIME;
    use crate::testing::Bench;

    const PAYLOAD: &[u8] = b"\0\xc0\n\n\0n\x9fWE\x0e\xaec\xbb";

    fn restore(bench: &mut Bench, payload: &[u8], ttl: &str, options: &str) -> String {
        let mut words: Vec<&[u8]> = vec![b"RESTORE", b"k", ttl.as_bytes(), payload];
        words.extend(options.split(' ').filter(|word| !word.is_empty()).map(str::as_bytes));
        bench.call_args(&RESTORE, &words)
    }

    #[test]
    fn options_are_redis_s() {
        let mut bench = Bench::new();
        assert_eq!(restore(&mut bench, PAYLOAD, "0", ""), "+OK|");
        assert_eq!(bench.run("GET k"), "$2|10|");
        let absolute = (bench.now + 9).to_string();
        for (ttl, options, reply) in [
            ("0", "", "-BUSYKEY Target key name already exists.|"),
            ("-1", "REPLACE", "-ERR Invalid TTL value, must be >= 0|"),
            ("x", "REPLACE", "-ERR value is not an integer or out of range|"),
            ("0", "FOO", "-ERR syntax error|"),
            ("0", "IDLETIME", "-ERR syntax error|"),
            ("0", "IDLETIME -1", "-ERR Invalid IDLETIME value, must be >= 0|"),
            ("0", "FREQ 256", "-ERR Invalid FREQ value, must be >= 0 and <= 255|"),
            ("0", "FREQ 1 IDLETIME 1", "-ERR syntax error|"),
            ("0", "IDLETIME 1 FREQ 1", "-ERR syntax error|"),
            ("7", "REPLACE FREQ 255", "+OK|"),
        ] {
            assert_eq!(restore(&mut bench, PAYLOAD, ttl, options), reply, "{ttl} {options}");
        }
        assert_eq!(bench.run("PTTL k"), ":7|");
        assert_eq!(restore(&mut bench, PAYLOAD, &absolute, "replace absttl idletime 100"), "+OK|");
        assert_eq!(bench.run("PTTL k"), ":9|");
        assert_eq!(bench.call(&IDLETIME, "OBJECT IDLETIME k"), ":100|");
        assert_eq!(restore(&mut bench, PAYLOAD, "1", "REPLACE ABSTTL"), "+OK|");
        assert_eq!(bench.run("EXISTS k"), ":0|");
    }

    fn of_module(name: &str, version: u64, fields: &[u8]) -> Vec<u8> {
        larder_rdb::seal(larder_rdb::Writer::module(name, version, |writer| writer.raw(fields)))
    }

    #[test]
    fn documents_are_restored_once_all_replicas_read_their_version() {
        for (version, fields) in
            [(0, &b"\x02\x08\x02\x07"[..]), (2, b"\x05\x017\x02\0"), (3, b"\x05\x017"), (4, b"\x05\x01\x07")]
        {
            let (mut bench, payload) = (Bench::new(), of_module("ReJSON-RL", version, fields));
            assert_eq!(restore(&mut bench, &payload, "0", ""), "+OK|");
            assert_eq!(bench.run("JSON.GET k"), "$1|7|");
            let reply = restore(&mut Bench::at_level(FeatureLevel::THIRD), &payload, "0", "");
            assert!(reply.contains(if matches!(version, 2 | 3) { "+OK" } else { "upgrade --finish" }), "{reply}");
        }
    }

    #[test]
    fn values_of_modules_are_refused_with_the_reason() {
        for (payload, reason) in [
            (of_module("ReJSON-RL", 5, b""), "version 5 of its type, ReJSON-RL, is unknown here"),
            (of_module("MBbloom--", 9, b""), "version 9 of its type, MBbloom--, is unknown here"),
            (of_module("TSDB-TYPE", 4, b""), "its type, TSDB-TYPE, is unknown here"),
            (of_module("ReJSON-RL", 0, &b"\x02\x40\x40\x02\x01".repeat(200)), "at most 128 levels"),
        ] {
            let reply = restore(&mut Bench::new(), &payload, "0", "");
            assert!(reply.starts_with("-ERR Bad data format: ") && reply.contains(reason), "{reply}");
        }
    }

    #[test]
    fn payloads_are_checked() {
        let mut bench = Bench::new();
        let newer = |version: u8| {
            let mut payload = PAYLOAD.to_vec();
            payload[3] = version;
            payload
        };
        let wrong = "-ERR DUMP payload version or checksum are wrong|";
        for payload in [&b""[..], b"123456789", &PAYLOAD[..12], &newer(13), &newer(11)] {
            assert_eq!(restore(&mut bench, payload, "0", ""), wrong);
        }
        for (type_byte, named) in [(99, "99"), (6, "6 (a module's)"), (28, "28 (an array)")] {
            let error = format!("-ERR Bad data format: there are no values of type {named} here|");
            assert_eq!(restore(&mut bench, &larder_rdb::seal(larder_rdb::Writer::new(type_byte)), "0", ""), error);
        }
        let mut empty = larder_rdb::Writer::new(0);
        empty.length(5);
        assert_eq!(restore(&mut bench, &larder_rdb::seal(empty), "0", ""), "-ERR Bad data format|");
        assert_eq!(bench.run("EXISTS k"), ":0|");
    }
}
