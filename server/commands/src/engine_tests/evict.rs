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
