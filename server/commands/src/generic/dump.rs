//! DUMP: <https://redis.io/docs/latest/commands/dump/>

use super::{module_payload, stream_payload};
use crate::tips;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, Work};
use larder_keyspace::collections::hash::HashRef;
use larder_keyspace::collections::listpack::Text;
use larder_keyspace::collections::stream::{StreamRef, elements_of};
use larder_keyspace::{HashSeed, ValueRef};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};
use larder_rdb::Writer;
use siphasher::sip128::SipHasher13;

pub static DUMP: CommandSpec = CommandSpec {
    name: "dump",
    id: 110,
    arity: Arity::Exactly(2),
    flags: Flags::READONLY,
    keys: KeySpec::at(1),
    family: Family::Generic,
    since: "2.6.0",
    usage: "key",
    summary: "Serialize a value in the format that RESTORE reads.",
    complexity: "O(N), N bytes",
    differs: "Writes version 10 of the format, which Redis 7.0 and later read, and version 12 for hashes whose fields have a TTL. The times at which a stream's consumers were last active are left out.",
    tips: Some(&[tips::VARIES]),
    work: Work::Elements(50),
    returns_value: true,
    handler: Handler::Read(read),
    ..CommandSpec::BASE
};

/// Encodes a value for RESTORE. Collections are written element by element, whatever their form in memory, since every
/// version of Redis reads that encoding. Streams are written as by Redis 7.0, which later versions read, too.
pub fn payload(value: ValueRef<'_>) -> Vec<u8> {
    let mut text = Text::default();
    larder_rdb::seal(match value {
        ValueRef::String(bytes) => {
            let mut writer = Writer::new(larder_rdb::TYPE_STRING);
            writer.string(bytes);
            writer
        }
        ValueRef::List(list) => {
            let mut writer = begin(larder_rdb::TYPE_LIST, list.len());
            list.from(0).for_each(|element| writer.string(element.bytes(&mut text)));
            writer
        }
        ValueRef::Set(set) => {
            let mut writer = begin(larder_rdb::TYPE_SET, set.len());
            set.members().for_each(|member| writer.string(member.bytes(&mut text)));
            writer
        }
        ValueRef::Hash(hash) if hash.timed_pairs().any(|(_, _, deadline)| deadline.is_some()) => {
            return larder_rdb::seal_as(larder_rdb::VERSION_OF_TIMED_HASHES, timed_hash(hash));
        }
        ValueRef::Hash(hash) => {
            let mut writer = begin(larder_rdb::TYPE_HASH, hash.len());
            hash.pairs().for_each(|(field, value)| {
                writer.string(field.bytes(&mut text));
                writer.string(value.bytes(&mut text));
            });
            writer
        }
        ValueRef::Json(root) => module_payload::write_json(root),
        ValueRef::Bloom(filter) => module_payload::write_bloom(filter),
        ValueRef::Stream(stream) => {
            let mut writer = Writer::new(larder_rdb::TYPE_STREAM_2);
            stream_payload::record(stream).write(&mut writer, elements_of);
            writer
        }
        ValueRef::SortedSet(set) => {
            let mut writer = begin(larder_rdb::TYPE_SORTED_SET, set.len());
            // Highest score first, as in Redis, whose loader inserts each member at the front.
            set.visit(set.len() - 1, set.len(), true, &mut |member, score| {
                writer.string(member.bytes(&mut text));
                writer.double(score);
            });
            writer
        }
    })
}

/// The payload of a stream without its entries: the counters and the consumer groups.
pub fn outline(stream: StreamRef<'_>) -> Vec<u8> {
    let mut writer = Writer::new(larder_rdb::TYPE_STREAM_2);
    stream_payload::outline(stream).write(&mut writer, elements_of);
    larder_rdb::seal(writer)
}

/// A keyed hash of a payload. Collisions cannot be constructed without the cluster's seed.
pub fn fingerprint(seed: HashSeed, payload: &[u8]) -> [u8; 16] {
    SipHasher13::new_with_key(&seed.0).hash(payload).as_bytes()
}

/// A hash with deadlines of fields, as Redis 7.4 writes it.
fn timed_hash(hash: HashRef<'_>) -> Writer {
    let soonest = hash.timed_pairs().filter_map(|(_, _, deadline)| deadline).min().unwrap_or(0);
    if let Some((count, entries)) = hash.listpackex() {
        let mut writer = Writer::new(larder_rdb::TYPE_HASH_LISTPACK_EX);
        writer.milliseconds(soonest);
        writer.string(&larder_rdb::packed::frame(count, entries));
        return writer;
    }
    let mut writer = Writer::new(larder_rdb::TYPE_HASH_METADATA);
    writer.milliseconds(soonest);
    writer.length(hash.len() as u64);
    let mut text = Text::default();
    for (field, value, deadline) in hash.timed_pairs() {
        writer.length(deadline.map_or(0, |deadline| deadline - soonest + 1));
        writer.string(field.bytes(&mut text));
        writer.string(value.bytes(&mut text));
    }
    writer
}

fn begin(type_byte: u8, count: usize) -> Writer {
    let mut writer = Writer::new(type_byte);
    writer.length(count as u64);
    writer
}

fn read(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let payload = context.read(&args[1]).map(|item| payload(item.value));
    reply.bulk_or_null(payload.as_deref());
    Ok(())
}
