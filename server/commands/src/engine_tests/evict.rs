//! Tests of [`larder_engine::exec::evict`].

use crate::testing::Bench;
use larder_engine::exec::evict::*;

#[test]
fn existing_keys_are_evicted() {
    let mut bench = Bench::new();
    bench.expect(&[("SET a 1", "+OK|"), ("SET b 1 EX 5", "+OK|"), ("SET c 1", "+OK|")]);
    assert_eq!(bench.call(&EVICT, "EVICT a b x"), ":2|");
    assert_eq!(bench.run("DBSIZE"), ":1|");
}

#[test]
fn a_victim_stays_if_an_earlier_write_has_made_it_unevictable() {
    let mut bench = Bench::new();
    let keys = [("SET text 1", "+OK|"), ("RPUSH jobs 1", ":1|"), ("RPUSH recent 1", ":1|"), ("EXPIRE recent 5", ":1|")];
    bench.expect(&keys);
    assert_eq!(bench.call(&EVICT_VOLATILE, "EVICT text jobs x"), ":0|");
    assert_eq!(bench.call(&EVICT_CACHED, "EVICT text jobs recent x"), ":2|");
    bench.expect(&[("KEYS *", "*1|$4|jobs|"), ("EXPIRE jobs 5", ":1|")]);
    assert_eq!(bench.call(&EVICT_VOLATILE, "EVICT jobs"), ":1|");
}
