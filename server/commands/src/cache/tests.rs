use super::steps::refreshes_early;
use super::{feed, invalidate};
use crate::testing::Bench;
use larder_base::random::mix;
use larder_keyspace::HashSeed;
use larder_keyspace::cache::Invalidation;
use larder_protocol::Args;

const MISS: &str = "*3|$4|miss|$-1|$-1|";
const HIT: &str = "*3|$3|hit|$1|v|$-1|";
const STALE: &str = "*3|$5|stale|$1|v|$-1|";

fn with_args<R>(line: &str, work: impl FnOnce(Args<'_>) -> R) -> R {
    let offset = |word: &str| (word.as_ptr().addr() - line.as_ptr().addr()) as u32;
    let ranges: Vec<_> = line.split(' ').map(|word| (offset(word), offset(word) + word.len() as u32)).collect();
    work(Args::new(line.as_bytes(), &ranges))
}

fn parse(words: &str) -> Result<Invalidation, String> {
    with_args(&format!("CACHE.INVALIDATE {words}"), |args| invalidate::parse(args, HashSeed::default()))
        .map_err(|it| it.to_string())
}

fn invalidate(bench: &mut Bench, words: &str) {
    bench.keyspace.invalidate(&parse(words).unwrap(), None, bench.now);
}

fn lease(bench: &mut Bench) -> String {
    let reply = bench.run("CACHE.GET k LEASE 100");
    reply.split('|').rfind(|word| word.len() > 16).unwrap_or_else(|| panic!("{reply}")).to_owned()
}

#[test]
fn one_client_gets_the_lease_and_the_next_after_it_has_ended() {
    let mut bench = Bench::new();
    let first = lease(&mut bench);
    bench.expect(&[("CACHE.GET k LEASE 100 WAIT 5", MISS), ("CACHE.RELEASE k other", ":0|")]);
    bench.expect(&[(&format!("CACHE.RELEASE k {first}"), ":1|"), (&format!("CACHE.SET k v TOKEN {first}"), "$-1|")]);
    let slow = lease(&mut bench);
    bench.now += 100;
    let last = lease(&mut bench);
    bench.expect(&[(&format!("CACHE.RELEASE k {slow}"), ":0|"), (&format!("CACHE.SET k v TOKEN {last} EX 9"), "+OK|")]);
    bench.expect(&[(&format!("CACHE.SET k old TOKEN {slow}"), "$-1|"), ("CACHE.GET k LEASE 9", HIT), ("TTL k", ":9|")]);
}

#[test]
fn writes_void_a_token_and_reads_do_not() {
    for (command, is_void) in
        [("SET k x", true), ("DEL k", true), ("RPUSH k x", true), ("GET k", false), ("HDEL k x", false)]
    {
        let mut bench = Bench::new();
        let token = lease(&mut bench);
        bench.run(command);
        assert_eq!(
            bench.run(&format!("CACHE.SET k v TOKEN {token}")),
            if is_void { "$-1|" } else { "+OK|" },
            "{command}"
        );
    }
}

#[test]
fn a_stale_value_is_for_cache_get_alone() {
    let mut bench = Bench::new();
    bench.expect(&[("CACHE.SET k v PX 100 STALE 50", "+OK|"), ("PTTL k", ":100|"), ("GET k", "$1|v|")]);
    bench.now += 100;
    for _ in 0..2 {
        bench.expect(&[("GET k", "$-1|"), ("EXISTS k", ":0|"), ("KEYS *", "*0|"), ("CACHE.GET k", STALE)]);
        bench.keyspace.remove_expired(b"k", bench.now);
    }
    lease(&mut bench);
    bench.expect(&[("CACHE.GET k LEASE 100", STALE)]);
    bench.now += 50;
    bench.expect(&[("CACHE.GET k", MISS), ("CACHE.SET k v TAGS 1 t", "+OK|")]);
    invalidate(&mut bench, "STALE TAGS 1 t");
    bench.expect(&[("CACHE.GET k", STALE), ("DEL k", ":0|"), ("CACHE.GET k", MISS)]);
}

#[test]
fn tags_stay_with_a_value_until_it_is_replaced() {
    let kept = [
        "INCR k",
        "APPEND k 1",
        "INCRBYFLOAT k 1",
        "EXPIRE k 9",
        "SETRANGE k 0 2",
        "RENAME k n",
        "COPY k n",
        "MOVE k 1",
    ];
    for command in kept.into_iter().chain(["SET k 2", "SET k 2 KEEPTTL", "GETSET k 2", "MSET k 2", "CACHE.SET k 2"]) {
        let mut bench = Bench::new();
        bench.expect(&[("CACHE.SET k 1 TAGS 2 t u", "+OK|")]);
        assert!(!bench.run(command).starts_with('-'), "{command}");
        bench.database.0 = command.starts_with("MOVE").into();
        assert_ne!(bench.run("EXISTS k n"), ":0|", "{command}");
        invalidate(&mut bench, "TAGS 1 u");
        assert_eq!(bench.run("EXISTS k n"), if kept.contains(&command) { ":0|" } else { ":1|" }, "{command}");
    }
}

#[test]
fn a_prefix_covers_all_types_but_no_later_write() {
    let mut bench = Bench::new();
    bench.expect(&[("HSET a:h f 1", ":1|"), ("RPUSH a:l 1 2", ":2|"), ("SET a:s 5 EX 9", "+OK|"), ("SET b v", "+OK|")]);
    invalidate(&mut bench, "PREFIX a:");
    bench.expect(&[("KEYS *", "*1|$1|b|"), ("RPUSH a:l 1", ":1|"), ("INCR a:s", ":1|"), ("TTL a:s", ":-1|")]);
    bench
        .expect(&[("RENAME a:h x", "-ERR no such key|"), ("CACHE.MGET 3 b a:l a:h", &format!("*3|{HIT}{MISS}{MISS}"))]);
    assert!(bench.run("CACHE.GET a:l LEASE 5").starts_with("-WRONGTYPE"));
}

#[test]
fn wrong_arguments_are_named_and_change_nothing() {
    let (mut bench, many) = (Bench::new(), format!("CACHE.SET k v TAGS 251{}", " t".repeat(251)));
    bench.expect(&[
        ("CACHE.GET k LEASE 0", "-ERR LEASE must be from 1 to 3600000 ms|"),
        ("CACHE.GET k WAIT", "-ERR syntax error|"),
        ("CACHE.MGET 3 a b", "-ERR the number of keys does not match the arguments|"),
        ("CACHE.SET k v TAGS 2 t", "-ERR the number of tags does not match the arguments|"),
        ("CACHE.SET k v EX 0", "-ERR invalid expire time in 'cache.set' command|"),
        ("CACHE.SET k v EX 1 PX 1", "-ERR syntax error|"),
        (&many, "-ERR too many tags: the limit is 250|"),
        (&format!("CACHE.SET k v TAGS 1 {}", "t".repeat(1025)), "-ERR a tag is too long: the limit is 1024 bytes|"),
        ("DBSIZE", ":0|"),
    ]);
    for words in ["STALE", "TAGS", "TAGS 1 a b", "TAGS -1", "KEYS 2 a", "PREFIX", "PREFIX ", "TAGGED x", "STALE STALE"]
    {
        assert!(parse(words).is_err(), "{words}");
    }
    for (words, is_valid) in [("f OFF", true), ("f at 1 maxlag 1", true), ("f AT 1 MAXLAG 0", false), ("ü OFF", false)]
    {
        assert_eq!(with_args(&format!("CACHE.FEED {words}"), |args| feed::parse(args).is_ok()), is_valid, "{words}");
    }
}

#[test]
fn early_refreshes_get_rarer_with_the_time_left() {
    let count = |ttl_ms, compute_ms| (0..10_000).filter(|it| refreshes_early(ttl_ms, compute_ms, mix(*it))).count();
    assert!((3500..3900).contains(&count(100, 100)) && (40..100).contains(&count(500, 100)));
    assert_eq!([count(5000, 100), count(1, 0)], [0, 0]);
}
