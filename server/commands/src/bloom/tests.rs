use super::dump::{LOADCHUNK, SCANDUMP};
use crate::generic::dump::DUMP;
use crate::generic::restore::RESTORE;
use crate::testing::Bench;
use larder_keyspace::collections::limits::Limits;
use larder_protocol::{ProtocolVersion, scan};

#[test]
fn filters_reply_as_in_redis() {
    let mut bench = Bench::new();
    let info = "*10|+Capacity|:100|+Size|:240|+Number of filters|:1|+Number of items inserted|:3|+Expansion rate|:2|";
    bench.expect(&[
        ("BF.ADD f a", ":1|"),
        ("BF.MADD f a b c", "*3|:0|:1|:1|"),
        ("BF.MEXISTS f c d", "*2|:1|:0|"),
        ("BF.INFO f", info),
        ("BF.INFO f items", "*1|:3|"),
        ("BF.INFO f x", "-Invalid information value|"),
        ("BF.CARD f", ":3|"),
        ("BF.DEBUG f", "*2|$6|size:3|$73|bytes:144 bits:1152 hashes:8 hashwidth:64 capacity:100 size:3 ratio:0.005|"),
        ("BF.DEBUG none", "-ERR not found|"),
        ("BF.RESERVE rare 0.00001234567 1 NONSCALING", "+OK|"),
        ("TYPE f", "+MBbloom--|"),
        ("BF.RESERVE f 0.1 1", "-ERR item exists|"),
        ("BF.EXISTS none a", ":0|"),
        ("BF.CARD none", ":0|"),
        ("BF.INFO none", "-ERR not found|"),
        ("BF.INSERT none NOCREATE ITEMS a", "-ERR not found|"),
        ("BF.INSERT none CAPACITY 0 ITEMS a", "-Bad capacity|"),
        ("BF.INSERT none ERROR 0.1 ITEMS", "-ERR wrong number of arguments for 'bf.insert' command|"),
        ("BF.RESERVE none 1 1", "-ERR error rate must be in the range (0.000000, 1.000000)|"),
        ("BF.RESERVE none 0.1 1 NONSCALING EXPANSION 2", "-Nonscaling filters cannot expand|"),
        ("BF.RESERVE none 0.001 1000000000", "-ERR the filter is too large: the limit is 500 MiB|"),
        ("EXISTS none", ":0|"),
        ("BF.INSERT two CAPACITY 2 NONSCALING ITEMS a b c d", "*3|:1|:1|-ERR non scaling filter is full|"),
        ("BF.ADD two c", "-ERR non scaling filter is full|"),
        ("BF.INFO two EXPANSION", "*1|$-1|"),
    ]);
    assert!(bench.run("BF.DEBUG rare").ends_with(" ratio:1.23457e-05|"));
    assert_eq!(bench.events("BF.ADD f d") + &bench.events("BF.ADD f d"), "bloom.add f");
    bench.version = ProtocolVersion::Resp3;
    bench.expect(&[("BF.MADD f a e", "*2|#f|#t|"), ("BF.INFO f FILTERS", "%1|+Number of filters|:1|")]);
}

#[test]
fn a_filter_does_not_grow_beyond_maxmemory() {
    let mut bench = Bench::new();
    bench.keyspace.set_limits(Limits { memory_bytes: 100_000, ..Limits::DEFAULT });
    let full = "-OOM command not allowed when used memory > 'maxmemory'.|";
    bench.expect(&[
        ("BF.RESERVE f 0.01 100000", full),
        ("BF.INSERT f CAPACITY 2 EXPANSION 32768 ITEMS a b c", &format!("*3|:1|:1|{full}")),
    ]);
}

#[test]
fn scaling_keeps_the_error_rate_and_every_item() {
    let ones = |bench: &mut Bench, command: &str, prefix: &str, count: usize| {
        let items: Vec<_> = (0..count).map(|at| format!("{prefix}{at}")).collect();
        bench.run(&format!("{command} f {}", items.join(" "))).matches(":1|").count()
    };
    for (rate, options) in [(0.01, "1000"), (0.001, "5000 EXPANSION 1"), (0.1, "100 EXPANSION 4")] {
        let mut bench = Bench::new();
        bench.run(&format!("BF.RESERVE f {rate} {options}"));
        ones(&mut bench, "BF.MADD", "in", 20_000);
        assert_eq!(ones(&mut bench, "BF.MEXISTS", "in", 20_000), 20_000);
        let wrong = ones(&mut bench, "BF.MEXISTS", "out", 200_000) as f64 / 200_000.0;
        assert!(wrong <= rate && wrong > rate / 4.0, "{wrong} for {rate} {options}");
    }
}

fn bulk(reply: &[u8]) -> &[u8] {
    &reply[scan::header(reply).unwrap().unwrap().length..reply.len() - 2]
}

#[test]
fn a_filter_is_copied_by_chunks_and_by_payload() {
    let mut bench = Bench::new();
    bench.expect(&[("BF.INSERT f CAPACITY 1 ITEMS a b c d", "*4|:1|:1|:1|:1|")]);
    let mut iterator = b"0".to_vec();
    loop {
        let reply = bench.raw(&SCANDUMP, &[b"BF.SCANDUMP", b"f", &iterator]);
        let parts: Vec<_> = scan::elements(&reply).unwrap().map(Result::unwrap).collect();
        iterator = parts[0][1..parts[0].len() - 2].to_vec();
        if iterator == b"0" {
            break;
        }
        let cut = bench.call_args(&LOADCHUNK, &[b"BF.LOADCHUNK", b"chunks", b"1", &bulk(parts[1])[1..]]);
        assert_eq!(cut, "-ERR received bad data|");
        assert_eq!(bench.call_args(&LOADCHUNK, &[b"BF.LOADCHUNK", b"chunks", &iterator, bulk(parts[1])]), "+OK|");
    }
    let payload = bench.raw(&DUMP, &[b"DUMP", b"f"]);
    assert_eq!(bench.call_args(&RESTORE, &[b"RESTORE", b"restored", b"0", bulk(&payload)]), "+OK|");
    for key in ["chunks", "restored"] {
        assert_eq!(bench.raw(&DUMP, &[b"DUMP", key.as_bytes()]), payload);
        bench.expect(&[(&format!("BF.MEXISTS {key} a d e"), "*3|:1|:1|:0|")]);
    }
}
