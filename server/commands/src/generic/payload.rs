//! Decodes payloads of RESTORE: values of any type, in every encoding of Redis up to 8.10 and of Valkey up to 9.

use super::{module_payload, payload_hashes as hashes, stream_payload};
use larder_engine::Context;
use larder_keyspace::DetachedCollection;
use larder_keyspace::collections::bloom::Bloom;
use larder_keyspace::collections::list::End;
use larder_keyspace::collections::stream::LargeStream;
use larder_rdb::{Malformed, PayloadVersions, Reader, VerifiedPayload, packed, ziplist};
use std::borrow::Cow;
use std::collections::HashSet;

/// A field, its value, and its deadline if it has one.
pub(super) type TimedField<'a> = (Cow<'a, [u8]>, Cow<'a, [u8]>, Option<u64>);

/// A decoded value that is not stored yet.
pub(super) enum Value<'a> {
    String(Cow<'a, [u8]>),
    /// Elements of a list.
    List(packed::Elements<'a>),
    /// Members of a set, all different.
    Set(packed::Elements<'a>),
    /// Fields, all different, and their values, alternating.
    Hash(packed::Elements<'a>),
    /// Fields, all different, their values, and their deadlines.
    TimedHash(Vec<TimedField<'a>>),
    /// Members, all different, and their scores, which are numbers.
    SortedSet(Vec<(Cow<'a, [u8]>, f64)>),
    Stream(Box<LargeStream>),
    Json(larder_json::Parsed),
    Bloom(Bloom),
}

/// Why a payload cannot be decoded.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum DecodeError {
    /// The bytes are not a valid value of the type that they declare.
    Malformed,
    /// Larder does not have this type.
    Type(u8),
    /// Larder does not take this value of a module, for the reason given.
    Module(String),
}

impl From<Malformed> for DecodeError {
    fn from(_: Malformed) -> Self {
        Self::Malformed
    }
}

impl<'a> Value<'a> {
    /// Decodes the value in a payload. What follows it is ignored, as in Redis. The memory that this takes is
    /// proportional to the length of the payload.
    ///
    /// # Errors
    /// If there is no valid value, if a collection is empty or has a member twice, and for types that Larder does not
    /// have.
    pub(super) fn read(payload: VerifiedPayload<'a>, accepted: PayloadVersions) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(payload.body);
        let type_byte = reader.byte()?;
        if !accepted.allows_type(type_byte)
            || payload.is_from_valkey() && type_byte > larder_rdb::TYPE_VALKEY_TIMED_HASH
        {
            return Err(DecodeError::Type(type_byte));
        }
        let value = match type_byte {
            larder_rdb::TYPE_VALKEY_TIMED_HASH if payload.is_from_valkey() => hashes::valkey_timed(&mut reader),
            larder_rdb::module::TYPE => return module_payload::read(&mut reader),
            larder_rdb::TYPE_STRING => reader.string().map(Self::String),
            larder_rdb::TYPE_LIST => plain(&mut reader, 1).map(Self::List),
            larder_rdb::TYPE_LIST_QUICKLIST => quicklist(&mut reader).map(Self::List),
            larder_rdb::TYPE_LIST_QUICKLIST_ZIPLIST => ziplists(&mut reader).map(Self::List),
            larder_rdb::TYPE_LIST_ZIPLIST => unpacked(&mut reader, ziplist::ziplist).map(Self::List),
            larder_rdb::TYPE_SET => plain(&mut reader, 1).and_then(|members| check_unique(members, 1)).map(Self::Set),
            larder_rdb::TYPE_SET_INTSET => {
                unpacked(&mut reader, packed::intset).and_then(|members| check_unique(members, 1)).map(Self::Set)
            }
            larder_rdb::TYPE_SET_LISTPACK => {
                unpacked(&mut reader, packed::listpack).and_then(|members| check_unique(members, 1)).map(Self::Set)
            }
            larder_rdb::TYPE_HASH => plain(&mut reader, 2).and_then(|pairs| check_unique(pairs, 2)).map(Self::Hash),
            larder_rdb::TYPE_HASH_LISTPACK => {
                unpacked(&mut reader, packed::listpack).and_then(|pairs| check_unique(pairs, 2)).map(Self::Hash)
            }
            larder_rdb::TYPE_HASH_ZIPLIST => {
                unpacked(&mut reader, ziplist::ziplist).and_then(|pairs| check_unique(pairs, 2)).map(Self::Hash)
            }
            larder_rdb::TYPE_HASH_ZIPMAP => {
                unpacked(&mut reader, ziplist::zipmap).and_then(|pairs| check_unique(pairs, 2)).map(Self::Hash)
            }
            larder_rdb::TYPE_HASH_METADATA_PRE_GA => hashes::timed(&mut reader, None),
            larder_rdb::TYPE_HASH_METADATA => {
                let soonest = reader.milliseconds()?;
                hashes::timed(&mut reader, Some(soonest))
            }
            larder_rdb::TYPE_HASH_LISTPACK_EX_PRE_GA => hashes::timed_listpack(&mut reader),
            larder_rdb::TYPE_HASH_LISTPACK_EX => {
                reader.milliseconds()?;
                hashes::timed_listpack(&mut reader)
            }
            larder_rdb::TYPE_HASH_TEMPLATE_LISTPACK => hashes::template_listpack(&mut reader),
            larder_rdb::TYPE_HASH_TEMPLATE => hashes::template(&mut reader),
            larder_rdb::TYPE_SORTED_SET | larder_rdb::TYPE_SORTED_SET_TEXT => {
                let count = reader.length()?;
                let mut pairs = Vec::new();
                for _ in 0..count {
                    let member = reader.string()?;
                    let text = type_byte == larder_rdb::TYPE_SORTED_SET_TEXT;
                    pairs.push((member, if text { reader.double_text() } else { reader.double() }?));
                }
                scored(pairs)
            }
            larder_rdb::TYPE_SORTED_SET_LISTPACK => with_scores(unpacked(&mut reader, packed::listpack)?),
            larder_rdb::TYPE_SORTED_SET_ZIPLIST => with_scores(unpacked(&mut reader, ziplist::ziplist)?),
            larder_rdb::TYPE_STREAM
            | larder_rdb::TYPE_STREAM_2
            | larder_rdb::TYPE_STREAM_3
            | larder_rdb::TYPE_STREAM_4
            | larder_rdb::TYPE_STREAM_5 => {
                let record = larder_rdb::stream::Stream::read(&mut reader, type_byte)?;
                stream_payload::build(&record).map(|stream| Self::Stream(Box::new(stream)))
            }
            _ => return Err(DecodeError::Type(type_byte)),
        };
        Ok(value?)
    }

    /// Builds the value for the keyspace. A string needs no building, and is returned in `Err`.
    pub(super) fn build(self, context: &Context<'_>) -> Result<DetachedCollection, Cow<'a, [u8]>> {
        Ok(match self {
            Self::String(bytes) => return Err(bytes),
            Self::List(elements) => context.build_list(|list| {
                elements.iter().for_each(|element| list.push(End::Right, element));
            }),
            Self::Set(members) => context.build_set(|set| {
                for member in &members {
                    set.add(member);
                }
            }),
            Self::Hash(pairs) => context.build_hash(|hash| {
                for pair in pairs.as_chunks::<2>().0 {
                    hash.set(&pair[0], &pair[1]);
                }
            }),
            Self::TimedHash(fields) => context.build_hash(|hash| {
                for (field, value, deadline) in &fields {
                    hash.set(field, value);
                    hash.set_deadline(field, *deadline);
                }
            }),
            Self::Json(value) => context.build_json(|built| built.fill(&value)),
            Self::Bloom(filter) => context.build_bloom(|built| built.fill(filter)),
            Self::Stream(stream) => context.build_stream(|built| built.replace(*stream)),
            Self::SortedSet(pairs) => context.build_sorted_set(|set| {
                // In reverse order, since Redis writes the highest score first.
                for (member, score) in pairs.iter().rev() {
                    set.set(member, *score);
                }
            }),
        })
    }
}

/// Reads a count, and `each` times as many strings.
pub(super) fn plain<'a>(reader: &mut Reader<'a>, each: u64) -> Result<packed::Elements<'a>, Malformed> {
    let count = reader.length()?;
    let mut elements = Vec::new();
    for _ in 0..count.checked_mul(each).ok_or(Malformed)? {
        elements.push(reader.string()?);
    }
    not_empty(elements)
}

/// Reads a string that contains packed elements.
pub(super) fn unpacked<'a>(
    reader: &mut Reader<'a>,
    unpack: fn(&[u8]) -> Result<packed::Elements<'_>, Malformed>,
) -> Result<packed::Elements<'a>, Malformed> {
    not_empty(unpacked_or_none(reader, unpack)?)
}

/// Like [`unpacked`], but there may be no elements.
fn unpacked_or_none<'a>(
    reader: &mut Reader<'a>,
    unpack: fn(&[u8]) -> Result<packed::Elements<'_>, Malformed>,
) -> Result<packed::Elements<'a>, Malformed> {
    let owned = |elements: packed::Elements<'_>| {
        elements.into_iter().map(|element| Cow::Owned(element.into_owned())).collect::<Vec<_>>()
    };
    Ok(match reader.string()? {
        Cow::Borrowed(bytes) => unpack(bytes)?,
        Cow::Owned(bytes) => owned(unpack(&bytes)?),
    })
}

fn quicklist<'a>(reader: &mut Reader<'a>) -> Result<packed::Elements<'a>, Malformed> {
    const PLAIN: u64 = 1;
    const PACKED: u64 = 2;
    let nodes = reader.length()?;
    let mut elements = Vec::new();
    for _ in 0..nodes {
        match reader.length()? {
            PLAIN => elements.push(reader.string()?),
            PACKED => elements.append(&mut unpacked(reader, packed::listpack)?),
            _ => return Err(Malformed),
        }
    }
    not_empty(elements)
}

/// Reads a count, and as many ziplists. Empty ones are skipped, as in Redis.
fn ziplists<'a>(reader: &mut Reader<'a>) -> Result<packed::Elements<'a>, Malformed> {
    let nodes = reader.length()?;
    let mut elements = Vec::new();
    for _ in 0..nodes {
        elements.append(&mut unpacked_or_none(reader, ziplist::ziplist)?);
    }
    not_empty(elements)
}

fn not_empty(elements: packed::Elements<'_>) -> Result<packed::Elements<'_>, Malformed> {
    if elements.is_empty() { Err(Malformed) } else { Ok(elements) }
}

/// Treats the elements as groups of `each`: checks that the last group is complete, and that no two groups have the
/// same first element.
pub(super) fn check_unique(elements: packed::Elements<'_>, each: usize) -> Result<packed::Elements<'_>, Malformed> {
    let mut seen = HashSet::with_capacity(elements.len() / each);
    let fine = elements.len().is_multiple_of(each) && elements.iter().step_by(each).all(|element| seen.insert(element));
    drop(seen);
    if fine { Ok(elements) } else { Err(Malformed) }
}

/// Pairs members with their scores, which are texts here.
fn with_scores(elements: packed::Elements<'_>) -> Result<Value<'_>, Malformed> {
    let mut elements = check_unique(elements, 2)?.into_iter();
    let mut pairs = Vec::new();
    while let (Some(member), Some(score)) = (elements.next(), elements.next()) {
        let score = std::str::from_utf8(&score).ok().and_then(|score| score.parse().ok());
        pairs.push((member, score.ok_or(Malformed)?));
    }
    scored(pairs)
}

fn scored<'a>(pairs: Vec<(Cow<'a, [u8]>, f64)>) -> Result<Value<'a>, Malformed> {
    let mut seen = HashSet::with_capacity(pairs.len());
    let fine = !pairs.is_empty() && pairs.iter().all(|(member, score)| !score.is_nan() && seen.insert(member));
    drop(seen);
    if fine { Ok(Value::SortedSet(pairs)) } else { Err(Malformed) }
}

#[cfg(test)]
mod tests {
    use crate::generic::dump::DUMP;
    use crate::generic::restore::RESTORE;
    use crate::testing::Bench;

    /// Encodings of Redis 7.0 and later.
    #[test]
    fn packed_spellings_of_redis_are_read() {
        let listpack = |elements: &[&[u8]]| {
            let mut bytes = vec![0; 4];
            bytes.extend_from_slice(&(elements.len() as u16).to_le_bytes());
            for element in elements {
                bytes.push(0x80 | element.len() as u8);
                bytes.extend_from_slice(element);
                bytes.push(element.len() as u8 + 1);
            }
            bytes.push(0xFF);
            let total = bytes.len() as u32;
            bytes[..4].copy_from_slice(&total.to_le_bytes());
            bytes
        };
        let payload = |type_byte: u8, before: &[u64], bytes: &[u8]| {
            let mut writer = larder_rdb::Writer::new(type_byte);
            before.iter().for_each(|length| writer.length(*length));
            writer.string(bytes);
            larder_rdb::seal(writer)
        };
        let intset = [2, 0, 0, 0, 2, 0, 0, 0, 1, 0, 2, 0];
        let pairs = listpack(&[b"a", b"1", b"b", b"2.5"]);
        for (payload, command, reply) in [
            (payload(larder_rdb::TYPE_HASH_LISTPACK, &[], &pairs), "HGET k b", "$3|2.5|"),
            (payload(larder_rdb::TYPE_SORTED_SET_LISTPACK, &[], &pairs), "ZSCORE k b", "$3|2.5|"),
            (payload(larder_rdb::TYPE_LIST_QUICKLIST, &[1, 2], &pairs), "LINDEX k -1", "$3|2.5|"),
            (payload(larder_rdb::TYPE_LIST_QUICKLIST, &[1, 1], b"plain"), "LINDEX k 0", "$5|plain|"),
            (payload(larder_rdb::TYPE_SET_INTSET, &[], &intset), "SCARD k", ":2|"),
            (payload(larder_rdb::TYPE_SET_LISTPACK, &[], &listpack(&[b"a", b"b"])), "SISMEMBER k b", ":1|"),
        ] {
            let mut bench = Bench::new();
            assert_eq!(bench.call_args(&RESTORE, &[b"RESTORE", b"k", b"0", &payload]), "+OK|");
            assert_eq!(bench.run(command), reply);
        }
        for (type_byte, elements) in [
            (larder_rdb::TYPE_SET_LISTPACK, listpack(&[b"a", b"a"])),
            (larder_rdb::TYPE_SET_LISTPACK, listpack(&[])),
            (larder_rdb::TYPE_HASH_LISTPACK, listpack(&[b"a"])),
            (larder_rdb::TYPE_HASH_LISTPACK, listpack(&[b"a", b"1", b"a", b"2"])),
            (larder_rdb::TYPE_SORTED_SET_LISTPACK, listpack(&[b"a", b"nan"])),
            (larder_rdb::TYPE_SORTED_SET_LISTPACK, listpack(&[b"a", b"x"])),
        ] {
            let mut bench = Bench::new();
            let payload = payload(type_byte, &[], &elements);
            let reply = bench.call_args(&RESTORE, &[b"RESTORE", b"k", b"0", &payload]);
            assert_eq!(reply, "-ERR Bad data format|");
        }
    }

    /// Types 22 to 25, put together as `rdbSaveObject` of Redis 7.4 and of its release candidates does.
    #[test]
    fn deadlines_of_fields_are_read_in_every_spelling() {
        const AT: u64 = 1_700_000_005_000;
        let timed = |type_byte: u8, soonest: Option<u64>, deadlines: [u64; 3]| {
            let mut writer = larder_rdb::Writer::new(type_byte);
            soonest.iter().for_each(|at| writer.milliseconds(*at));
            writer.length(3);
            for (deadline, field) in deadlines.into_iter().zip([b"a", b"b", b"c"]) {
                writer.length(deadline);
                writer.string(field);
                writer.string(b"v");
            }
            larder_rdb::seal_as(larder_rdb::VERSION_OF_TIMED_HASHES, writer)
        };
        let packed = |type_byte: u8, soonest: Option<u64>| {
            let mut entries = Vec::new();
            for (field, deadline) in [(b'a', AT), (b'b', AT + 7), (b'c', 0)] {
                entries.extend_from_slice(&[0x81, field, 2, 0x81, b'v', 2]);
                if deadline == 0 {
                    entries.extend_from_slice(&[0, 1]);
                } else {
                    entries.push(0xF4);
                    entries.extend_from_slice(&deadline.to_le_bytes());
                    entries.push(9);
                }
            }
            let mut writer = larder_rdb::Writer::new(type_byte);
            soonest.iter().for_each(|at| writer.milliseconds(*at));
            writer.string(&larder_rdb::packed::frame(9, &entries));
            larder_rdb::seal_as(larder_rdb::VERSION_OF_TIMED_HASHES, writer)
        };
        for payload in [
            timed(larder_rdb::TYPE_HASH_METADATA, Some(AT), [1, 8, 0]),
            timed(larder_rdb::TYPE_HASH_METADATA_PRE_GA, None, [AT, AT + 7, 0]),
            packed(larder_rdb::TYPE_HASH_LISTPACK_EX, Some(AT)),
            packed(larder_rdb::TYPE_HASH_LISTPACK_EX_PRE_GA, None),
        ] {
            let mut bench = Bench::new();
            assert_eq!(bench.call_args(&RESTORE, &[b"RESTORE", b"k", b"0", &payload]), "+OK|");
            bench.expect(&[
                ("HPTTL k FIELDS 3 a b c", "*3|:5000|:5007|:-1|"),
                ("HGETALL k", "*6|$1|a|$1|v|$1|b|$1|v|$1|c|$1|v|"),
            ]);
            let dumped = bench.raw(&DUMP, &[b"DUMP", b"k"]);
            let expected = packed(larder_rdb::TYPE_HASH_LISTPACK_EX, Some(AT));
            assert!(
                dumped.windows(expected.len()).any(|window| window == expected),
                "a small one is dumped as 7.4 does"
            );
        }
        for payload in [
            timed(larder_rdb::TYPE_HASH_METADATA, Some(u64::MAX), [2, 0, 0]),
            timed(larder_rdb::TYPE_HASH_METADATA_PRE_GA, None, [1 << 50, 0, 0]),
            packed(larder_rdb::TYPE_HASH_LISTPACK, None),
        ] {
            let reply = Bench::new().call_args(&RESTORE, &[b"RESTORE", b"k", b"0", &payload]);
            assert_eq!(reply, "-ERR Bad data format|");
        }
    }

    /// Payloads as servers of earlier versions write them, byte for byte.
    #[test]
    fn spellings_of_redis_6_and_before_are_read() {
        // Redis 6.2: RPUSH k a 1 -300; HSET k f v g 7; ZADD k 1 a 2.5 b.
        const LIST: &[u8] = b"\x14\x14\0\0\0\x0f\0\0\0\x03\0\0\x01a\x03\xf2\x02\xc0\xd4\xfe\xff";
        const HASH: &[u8] = b"\x16\x16\0\0\0\x13\0\0\0\x04\0\0\x01f\x03\x01v\x03\x01g\x03\xf8\xff";
        const SORTED_SET: &[u8] = b"\x18\x18\0\0\0\x12\0\0\0\x04\0\0\x01a\x03\xf2\x02\x01b\x03\x032.5\xff";
        let zipmap = b"\x0d\x02\x01f\x01\x00v\x01g\x01\x017x\xff";
        let text = b"\x03\x01a\x011\x01b\x032.5\x01c\xfe";
        for (type_byte, body, line, reply) in [
            (larder_rdb::TYPE_LIST_ZIPLIST, LIST, "LRANGE k 0 -1", "*3|$1|a|$1|1|$4|-300|"),
            (larder_rdb::TYPE_LIST_QUICKLIST_ZIPLIST, &[b"\x02", LIST, LIST].concat(), "LLEN k", ":6|"),
            (larder_rdb::TYPE_HASH_ZIPLIST, HASH, "HGETALL k", "*4|$1|f|$1|v|$1|g|$1|7|"),
            (larder_rdb::TYPE_HASH_ZIPMAP, zipmap, "HGETALL k", "*4|$1|f|$1|v|$1|g|$1|7|"),
            (larder_rdb::TYPE_SORTED_SET_ZIPLIST, SORTED_SET, "ZRANGE k 0 -1 WITHSCORES", "*4|$1|a|$1|1|$1|b|$3|2.5|"),
            (larder_rdb::TYPE_SORTED_SET_TEXT, text, "ZRANGE k 1 -1 WITHSCORES", "*4|$1|b|$3|2.5|$1|c|$3|inf|"),
        ] {
            let mut writer = larder_rdb::Writer::new(type_byte);
            writer.raw(body);
            let payload = larder_rdb::seal_as(9, writer);
            let mut bench = Bench::new();
            assert_eq!(bench.call_args(&RESTORE, &[b"RESTORE", b"k", b"0", &payload]), "+OK|", "{type_byte}");
            bench.expect(&[(line, reply)]);
            bench.keyspace.check_invariants();
        }
        // A field that occurs twice, a score that is not a number, fields without values.
        for (type_byte, body) in [
            (larder_rdb::TYPE_HASH_ZIPMAP, &b"\x0c\x02\x01f\x01\x00v\x01f\x01\x007\xff"[..]),
            (larder_rdb::TYPE_SORTED_SET_ZIPLIST, HASH),
            (larder_rdb::TYPE_HASH_ZIPLIST, LIST),
            (larder_rdb::TYPE_LIST_ZIPLIST, b"\x0b\x0b\0\0\0\x0a\0\0\0\0\0\xff"),
            (larder_rdb::TYPE_LIST_QUICKLIST_ZIPLIST, b"\x01\x0b\x0b\0\0\0\x0a\0\0\0\0\0\xff"),
            (larder_rdb::TYPE_SORTED_SET_TEXT, b"\x01\x01a\xfd"),
        ] {
            let mut writer = larder_rdb::Writer::new(type_byte);
            writer.raw(body);
            let reply = Bench::new().call_args(&RESTORE, &[b"RESTORE", b"k", b"0", &larder_rdb::seal_as(9, writer)]);
            assert_eq!(reply, "-ERR Bad data format|", "{type_byte}");
        }
    }

    #[test]
    fn what_is_dumped_is_restored() {
        for (fill, query) in [
            ("RPUSH k a 1 bb", "LRANGE k 0 -1"),
            ("SADD k 3 1 2", "SCARD k"),
            ("SADD k x 1", "SISMEMBER k x"),
            ("HSET k f v g 2", "HGETALL k"),
            ("HSETEX k PX 77 FIELDS 3 f v g 2 h 3", "HPTTL k FIELDS 4 f g h i"),
            ("ZADD k 1.5 a -inf b 7 c", "ZRANGE k 0 -1 WITHSCORES"),
        ] {
            let mut bench = Bench::new();
            bench.run(fill);
            let before = bench.run(query);
            let (kind, encoding) = (bench.run("TYPE k"), bench.keyspace.digest());
            let payload = bench.raw(&DUMP, &[b"DUMP", b"k"]);
            let at = payload.windows(2).position(|pair| pair == b"\r\n").expect("a bulk string") + 2;
            let payload = &payload[at..payload.len() - 2];
            assert_eq!(bench.call_args(&RESTORE, &[b"RESTORE", b"k", b"0", payload, b"REPLACE"]), "+OK|");
            assert_eq!((bench.run(query), bench.run("TYPE k"), bench.keyspace.digest()), (before, kind, encoding));
        }
    }
}
