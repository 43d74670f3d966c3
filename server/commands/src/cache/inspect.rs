//! CACHE.INSPECT and CACHE.REPLACE, by which the key browser shows and keeps what is stored beside a value.

use super::CACHE;
use larder_base::feature_level::FeatureLevel;
use larder_engine::exec::events::Event;
use larder_engine::{CommandError, CommandSpec, Context, Handler, KeyAccess};
use larder_keyspace::Deadline;
use larder_keyspace::cache::Annotation;
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

const ROW: CommandSpec =
    CommandSpec { level: FeatureLevel::KEY_BROWSER, keys: KeySpec::at(1), since: "0.4.0", ..CACHE };

pub static INSPECT: CommandSpec = CommandSpec {
    name: "cache.inspect",
    id: 38,
    arity: Arity::Exactly(2),
    flags: Flags::READONLY.union(Flags::FAST),
    access: &[KeyAccess::INSPECT],
    usage: "key",
    summary: "Get a key's number of tags, its memcached flags, and whether its value is compressed.",
    tips: Some(&[crate::tips::VARIES]),
    handler: Handler::Read(inspect),
    ..ROW
};

pub static REPLACE: CommandSpec = CommandSpec {
    name: "cache.replace",
    id: 39,
    arity: Arity::Exactly(4),
    flags: Flags::WRITE.union(Flags::DENYOOM),
    access: &[KeyAccess::CHANGE],
    usage: "key expected value",
    summary: "Replace a string if it has the expected value. Keep its TTL, tags, stale period and memcached flags.",
    complexity: "O(N), N bytes",
    event: Event::Named("set"),
    handler: Handler::Write(replace),
    ..ROW
};

fn inspect(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let Some(is_compressed) = context.peek(&args[1]).map(|item| item.plain().is_none()) else {
        reply.null();
        return Ok(());
    };
    let bytes = context.keyspace.annotation(&args[1]);
    let annotation = Annotation::of(&bytes);
    let fields = [
        ("tags", annotation.tag_count() as i64),
        ("flags", annotation.client().flags.into()),
        ("compressed", is_compressed.into()),
    ];
    reply.map_header(fields.len());
    for (name, value) in fields {
        reply.bulk(name.as_bytes());
        reply.integer(value);
    }
    Ok(())
}

fn replace(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    if context.string_for_write(&args[1], |value| *value == args[2])? == Some(true) {
        context.update_string(&args[1], &args[3], Deadline::Keep);
        reply.ok();
    } else {
        reply.null();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn a_replaced_value_keeps_its_tags_and_deadline() {
        let mut bench = Bench::new();
        bench.call(&super::super::set::SET, "CACHE.SET k old PX 9 STALE 50 TAGS 2 a:1 b:1");
        bench.expect(&[
            ("CACHE.REPLACE k other new", "$-1|"),
            ("CACHE.REPLACE k old longer", "+OK|"),
            ("GET k", "$6|longer|"),
            ("PTTL k", ":9|"),
            ("CACHE.INSPECT k", "*6|$4|tags|:2|$5|flags|:0|$10|compressed|:0|"),
        ]);
        bench.now += 9;
        bench.expect(&[("CACHE.INSPECT k", "$-1|"), ("CACHE.REPLACE k longer x", "$-1|"), ("EXISTS k", ":0|")]);
    }
}
