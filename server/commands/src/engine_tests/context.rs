//! Tests of [`larder_engine::exec::context`].

use crate::testing::Bench;
use larder_keyspace::Deadline;

#[test]
fn an_expired_item_is_absent_for_writes() {
    let mut bench = Bench::new();
    bench.keyspace.set_string(b"k", b"v", Deadline::At(bench.now), None);
    let mut context = bench.context();
    assert_eq!(context.string_for_write(b"k", <[u8]>::len), Ok(None));
    assert!(bench.keyspace.is_empty());
}

#[test]
fn only_readers_are_counted() {
    let mut bench = Bench::new();
    bench.keyspace.set_string(b"k", b"v", Deadline::Clear, None);
    let mut context = bench.context();
    assert!(context.exists_for_write(b"k"));
    assert_eq!(context.read_string(b"k"), Ok(Some(&b"v"[..])));
    assert!(context.peek(b"x").is_none());
    assert_eq!((context.hits, context.misses), (1, 1));
}
