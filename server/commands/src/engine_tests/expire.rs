//! Tests of [`larder_engine::internal::expire`].

use crate::testing::Bench;
use larder_engine::internal::expire::*;
use larder_engine::internal::migration::{EXPORT, IMPORT};
use larder_keyspace::Keyspace;

#[test]
fn only_expired_items_are_removed() {
    let mut bench = Bench::new();
    bench.expect(&[("SET a 1 PX 10", "+OK|"), ("SET b 1 PX 20", "+OK|"), ("SET c 1", "+OK|")]);
    bench.now += 10;
    assert_eq!(bench.call(&REMOVE_EXPIRED, "REAP a b c x"), "*2|:1|:0|");
    assert_eq!(bench.keyspace.len(), 2);
}

#[test]
fn fields_go_in_slices_and_whole_hashes_at_once() {
    const FIELDS: usize = 2 * Keyspace::EXPIRED_FIELDS_MAX + 88;
    let mut bench = Bench::new();
    for number in 0..FIELDS {
        bench.run(&format!("HSETEX h PX 10 FIELDS 1 f{number} v"));
    }
    bench.expect(&[("COPY h all", ":1|"), ("HSET h stays v", ":1|")]);
    bench.now += 10;
    bench.expect(&[("HLEN h", ":1|"), ("EXISTS all", ":0|")]);
    assert_eq!(bench.keyspace.expired_keys(bench.now, 10).len(), 2);
    assert_eq!(bench.call(&REMOVE_EXPIRED, "REAP h all"), "*2|:1|:256|");
    assert_eq!(bench.keyspace.expired_keys(bench.now, 10), [(larder_base::ids::DatabaseNo::FIRST, b"h".to_vec())]);
    let before = bench.keyspace.memory_bytes();
    assert_eq!(bench.call(&REMOVE_EXPIRED, "REAP h"), "*2|:0|:256|");
    assert!(bench.keyspace.memory_bytes() < before);
    assert_eq!(bench.call(&REMOVE_EXPIRED, "REAP h"), "*2|:0|:88|");
    assert_eq!(bench.keyspace.next_deadline(), None);
    bench.expect(&[("HGETALL h", "*2|$5|stays|$1|v|")]);
    bench.keyspace.check_invariants();
}

#[test]
fn what_has_expired_does_not_return_in_a_partition_with_an_earlier_clock() {
    let (mut source, mut target) = (Bench::new(), Bench::new());
    source.expect(&[("SET due v EX 10", "+OK|"), ("SET later v EX 1000", "+OK|"), ("HSET hash a 1 b 2", ":2|")]);
    source.expect(&[("HEXPIRE hash 10 FIELDS 1 a", "*1|:1|")]);
    source.now += 60_000;
    for key in [&b"due"[..], b"later", b"hash"] {
        let reply = source.raw(&EXPORT, &[b"EXPORT", key]);
        let start = reply.iter().position(|byte| *byte == b'\n').unwrap() + 1;
        target.raw(&IMPORT, &[b"IMPORT", key, &reply[start..reply.len() - 2]]);
    }
    target.expect(&[("EXISTS due", ":0|"), ("TTL later", ":1000|"), ("HKEYS hash", "*1|$1|b|")]);
}
