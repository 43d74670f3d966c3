//! Tests RESTORE with payloads that current servers have written.

use super::restore::RESTORE;
use crate::testing::Bench;

/// A command, its expected reply, and DUMPs of a key for which that reply is right: by Valkey 9.1 and Redis 8.2, in
/// hexadecimal. Those servers had their default encoding thresholds, and thresholds of zero for the last few.
#[rustfmt::skip]
const DUMPS: &[(&str, &str, [&str; 2])] = &[
    ("GET k", "$5|hello|", [
        "000568656c6c6f5000ac5816e7fb6647fe",
        "000568656c6c6f0c00a804ebb69f1ebe43",
    ]),
    ("LRANGE k 0 2", "*3|$1|a|$1|1|$4|-300|", [
        "120102c3184058105800000004008161020101ded402e04678e03c000148ff50008be69dfb2c2f3ab4",
        "120102c3184058105800000004008161020101ded402e04678e03c000148ff0c008fba60aa4857c309",
    ]),
    ("SMEMBERS k", "*3|$1|1|$1|2|$5|70000|", [
        "0b14040000000300000001000000020000007011010050004aff0897c54fb7a1",
        "0b1404000000030000000100000002000000701101000c004ea3f5c6a1374e1c",
    ]),
    ("SMEMBERS k", "*3|$1|a|$1|b|$1|1|", [
        "140f0f00000003008161028162020101ff5000884eaba3b44a8319",
        "140f0f00000003008161028162020101ff0c008c1256f2d0327aa4",
    ]),
    ("HGETALL k", "*4|$1|f|$1|v|$1|g|$1|7|", [
        "10121200000004008166028176028167020701ff5000a825ba2bfaf59556",
        "10121200000004008166028176028167020701ff0c00ac79477a9e8d6ceb",
    ]),
    ("ZRANGE k 0 -1 WITHSCORES", "*4|$1|a|$1|1|$1|b|$3|2.5|", [
        "1114140000000400816102010181620283322e3504ff50001b66a7356816be23",
        "1114140000000400816102010181620283322e3504ff0c001f3a5a640c6e479e",
    ]),
    ("HPEXPIRETIME k FIELDS 3 a b c", "*3|:4102444800000|:4102444800007|:-1|", [
        "16030161c00100d8c32cbb0300000162c00207d8c32cbb0300000163c003ffffffffffffffff50003f196830ba605326",
        "1900d8c32cbb0300002c2c00000009008161020101f400d8c32cbb030000098162020201f407d8c32cbb030000098163\
         0203010001ff0c003f1d5cc769d86d82",
    ]),
    ("XPENDING k g", "*4|:2|$3|1-1|$3|2-1|*1|*2|$3|one|$1|2|", [
        "150110000000000000000100000000000000013030000000140003010001010181660200010201000100010101040102\
         01010100010201040102010201000103010401ff03030101010000030101670201020200000000000000010000000000\
         00000143f0368aa2010000010000000000000002000000000000000143f0368aa20100000101036f6e6543f0368aa201\
         000043f0368aa201000002000000000000000100000000000000010000000000000002000000000000000150005943f5\
         cd12398793",
        "150110000000000000000100000000000000013030000000140003010001010181660200010201000100010101040102\
         01010100010201040102010201000103010401ff03030101010000030101670201020200000000000000010000000000\
         000001cff0368aa20100000100000000000000020000000000000001cff0368aa20100000101036f6e65cff0368aa201\
         0000cff0368aa20100000200000000000000010000000000000001000000000000000200000000000000010c00091927\
         5c7a6f8383",
    ]),
    ("HGET k g", "$1|7|", [
        "0402016601760167c007500028a1c96fa9b6c8ae",
        "04020167c007016601760c00257424147dd396e3",
    ]),
    ("ZSCORE k b", "$3|2.5|", [
        "0502016200000000000004400161000000000000f03f50003b447ea887241565",
        "0502016200000000000004400161000000000000f03f0c003f1883f9e35cecd8",
    ]),
    ("SISMEMBER k b", ":1|", [
        "0202016101625000314ee8b475515af9",
        "0202016201610c00beafa943a4d2c12c",
    ]),
    ("HPEXPIRETIME k FIELDS 3 a b c", "*3|:4102444800000|:4102444800007|:-1|", [
        "16030161c00100d8c32cbb0300000162c00207d8c32cbb0300000163c003ffffffffffffffff50003f196830ba605326",
        "1800d8c32cbb03000003000163c003080162c002010161c0010c0036d08e7d0590136b",
    ]),
];

fn bytes(hexadecimal: &str) -> Vec<u8> {
    let digits = hexadecimal.as_bytes().as_chunks::<2>().0;
    digits.iter().map(|pair| u8::from_str_radix(str::from_utf8(pair).unwrap(), 16).unwrap()).collect()
}

fn restored(payload: &[u8]) -> Bench {
    let mut bench = Bench::new();
    assert_eq!(bench.call_args(&RESTORE, &[b"RESTORE", b"k", b"0", payload]), "+OK|");
    bench.keyspace.check_invariants();
    bench
}

#[test]
fn every_type_is_read() {
    for (line, reply, dumps) in DUMPS {
        for dump in dumps {
            restored(&bytes(dump)).expect(&[(line, reply)]);
        }
    }
}

fn sealed(version: u16, body: &[&[u8]]) -> Vec<u8> {
    let mut writer = larder_rdb::Writer::new(body[0][0]);
    writer.raw(&body.concat()[1..]);
    larder_rdb::seal_as(version, writer)
}

/// The types that came with Redis 8.6, 8.8 and 8.10, put together as by `rdbSaveObject`: the state of a stream's
/// idempotent producers follows its groups, and the entries that XNACK released follow a group's consumers.
#[test]
fn streams_of_redis_8_10_are_read() {
    let dump = DUMPS.iter().find(|(line, ..)| line.starts_with("XPENDING")).unwrap().2[1];
    let dump = bytes(dump);
    let (stream, pending) = dump[1..dump.len() - 10].split_at(dump.len() - 10 - 1 - 33);
    // Two ids, which follow their number.
    let (one, other) = (&pending[1..17], &pending[17..]);
    let producers = b"\x40\x64\x40\x64\x01\x01p\x01\x03iid\x01\x01\x05\x06";
    let idempotent = sealed(13, &[&[larder_rdb::TYPE_STREAM_4], stream, pending, producers]);
    restored(&idempotent).expect(&[("XPENDING k g", "*4|:2|$3|1-1|$3|2-1|*1|*2|$3|one|$1|2|"), ("XLEN k", ":3|")]);
    let now = 1_700_000_000_000u64.to_be_bytes();
    let recent = [b"\x40\x64\x40\x64\x01\x01p\x01\x03iid\x81", &now[..], b"\x01\x05\x06"].concat();
    let recent = sealed(13, &[&[larder_rdb::TYPE_STREAM_4], stream, pending, &recent]);
    restored(&recent).expect(&[("XADD k IDMP p iid * f v", "$15|1700000000000-1|")]);
    let released = sealed(14, &[&[larder_rdb::TYPE_STREAM_5], stream, b"\x01", one, b"\x01", other, producers]);
    restored(&released).expect(&[
        ("XPENDING k g", "*4|:2|$3|1-1|$3|2-1|*1|*2|$3|one|$1|1|"),
        ("XPENDING k g (1-1 + 1", "*1|*4|$3|2-1|$0||:-1|:1|"),
        ("XCLAIM k g one 0 2-1 JUSTID", "*1|$3|2-1|"),
    ]);
}

#[test]
fn hashes_whose_names_are_shared_are_read() {
    let listpack = |elements: &[&[u8]]| {
        let entries: Vec<u8> = elements
            .iter()
            .flat_map(|element| [&[0x80 | element.len() as u8], *element, &[element.len() as u8 + 1]].concat())
            .collect();
        larder_rdb::packed::frame(elements.len(), &entries)
    };
    let hash = |type_byte: u8, names_in_listpack: bool, names: &[&[u8]], values: &[&[u8]]| {
        let mut writer = larder_rdb::Writer::new(type_byte);
        if names_in_listpack {
            writer.length(0);
            writer.string(&listpack(names));
        } else {
            writer.length(1);
            writer.length(names.len() as u64);
            names.iter().for_each(|name| writer.string(name));
        }
        if type_byte == larder_rdb::TYPE_HASH_TEMPLATE {
            values.iter().for_each(|value| writer.string(value));
        } else {
            writer.string(&listpack(&[&[&b"17"[..]], values].concat()));
        }
        larder_rdb::seal_as(15, writer)
    };
    for type_byte in [larder_rdb::TYPE_HASH_TEMPLATE_LISTPACK, larder_rdb::TYPE_HASH_TEMPLATE] {
        for in_listpack in [true, false] {
            let payload = hash(type_byte, in_listpack, &[b"age", b"name"], &[b"42", b"Ada"]);
            restored(&payload).expect(&[("HGETALL k", "*4|$3|age|$2|42|$4|name|$3|Ada|")]);
        }
        for (names, values) in [(&[&b"a"[..], b"b"][..], &[&b"1"[..]][..]), (&[b"a", b"a"], &[b"1", b"2"])] {
            let payload = hash(type_byte, true, names, values);
            let reply = Bench::new().call_args(&RESTORE, &[b"RESTORE", b"k", b"0", &payload]);
            assert_eq!(reply, "-ERR Bad data format|");
        }
    }
}

/// Type 22 is a hash with deadlines both in Redis and in Valkey, but with different encodings.
#[test]
fn the_version_says_whose_type_it_is() {
    let of_valkey = bytes(DUMPS.iter().find(|(line, ..)| line.starts_with("HPEXPIRETIME")).unwrap().2[0]);
    let as_redis = sealed(12, &[&of_valkey[..of_valkey.len() - 10]]);
    let reply = Bench::new().call_args(&RESTORE, &[b"RESTORE", b"k", b"0", &as_redis]);
    assert_eq!(reply, "-ERR Bad data format|");
    let path_hash = sealed(81, &[&[23, 0]]);
    let reply = Bench::new().call_args(&RESTORE, &[b"RESTORE", b"k", b"0", &path_hash]);
    assert_eq!(reply, "-ERR Bad data format: there are no values of type 23 here|");
}
