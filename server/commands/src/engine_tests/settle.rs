//! Tests of [`larder_engine::exec::settle`].

use crate::stream::xread::XREAD;
use crate::testing::Bench;
use larder_engine::exec::settle::*;

#[test]
fn ids_are_those_of_the_instant() {
    let mut bench = Bench::new();
    bench.expect(&[("XADD a 5-1 f v", "$3|5-1|"), ("SET s v", "+OK|")]);
    let line = |rest: &str| format!("SETTLE {} {rest}", XREAD.id);
    let settled = bench.call(&SETTLE, &line("BLOCK 0 STREAMS a b s a $ $ $ 3"));
    assert_eq!(settled, "*4|$1|8|$3|5-1|$1|9|$3|0-0|");
    assert_eq!(bench.call(&SETTLE, &line("STREAMS a 7")), "*0|");
    assert_eq!(bench.call(&SETTLE, &line("STREAMS")), "*0|");
    for wrong in ["SETTLE 1 a", "SETTLE 99999 a", "SETTLE -1 a"] {
        assert_eq!(bench.call(&SETTLE, wrong), "-ERR no command whose arguments are settled|", "{wrong}");
    }
}
