//! Tests of [`larder_engine::exec::budget`].

use crate::list::pop::LPOP;
use crate::string::get::GET;
use crate::string::mget::MGET;
use crate::testing::Bench;
use larder_base::feature_level::FeatureLevel;
use larder_base::limits::REPLY_BYTES_MAX;
use larder_config::Settings;
use larder_engine::exec::budget::*;
use larder_engine::{CommandError, Context};
use larder_keyspace::collections::limits::Limits;

#[test]
fn the_limit_follows_maxmemory_and_can_be_raised() {
    for (maxmemory, clients, mib) in
        [("0", "5%", 1024), ("64mb", "5%", 40), ("64mb", "200mb", 200), ("64mb", "0", 1024), ("64gb", "5%", 1024)]
    {
        let settings = Settings::default();
        let values = [("maxmemory".into(), maxmemory.into()), ("maxmemory-clients".into(), clients.into())];
        settings.set(&values).unwrap();
        assert_eq!(request_bytes_max(settings.live()), mib << 20, "{maxmemory} {clients}");
    }
}

#[test]
fn one_value_and_writes_may_pass_the_limit() {
    let mut budget = ReplyBudget::new(100);
    budget.spend(30);
    assert_eq!((budget.bytes_for(&MGET, false, true), budget.bytes_for(&GET, false, true)), (70, REPLY_BYTES_MAX - 30));
    budget.spend(500);
    assert_eq!((budget.bytes_for(&GET, false, true), budget.bytes_for(&LPOP, true, true)), (70, REPLY_BYTES_MAX - 530));
    budget.begin(true);
    assert_eq!(budget.bytes_for(&GET, false, true), 70);
    budget.begin(false);
    assert_eq!(
        (budget.bytes_for(&MGET, false, true), budget.bytes_for(&GET, false, true)),
        (100, REPLY_BYTES_MAX - 530)
    );
}

#[test]
fn no_value_grows_beyond_maxmemory() {
    let oom = format!("-{}|", CommandError::OutOfMemory);
    let mut bench = Bench::new();
    bench.keyspace.set_limits(Limits { memory_bytes: 10, ..Limits::DEFAULT });
    bench.expect(&[
        ("SETBIT k 80 1", &oom),
        ("SETRANGE k 10 x", &oom),
        ("BITFIELD k SET u8 73 1", &oom),
        ("EXISTS k", ":0|"),
        ("GETBIT k 800", ":0|"),
        ("SETRANGE k 9 x", ":10|"),
        ("APPEND k x", &oom),
        ("RPUSH l a b", ":2|"),
        ("SORT l ALPHA GET # GET # GET # GET # STORE k", &oom),
        ("STRLEN k", ":10|"),
    ]);
}

#[test]
fn entries_of_an_earlier_level_know_no_memory_limit() {
    let mut bench = Bench::new();
    bench.keyspace.set_limits(Limits { memory_bytes: 10, ..Limits::DEFAULT });
    let context = Context { level: FeatureLevel::SECOND, ..bench.context() };
    assert_eq!((context.admit_growth(None, 11), context.result_bytes_max()), (Ok(()), usize::MAX));
}
