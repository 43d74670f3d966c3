//! Tests of [`larder_engine::exec::cost`].

use crate::testing::Bench;
use larder_engine::exec::cost::*;
use larder_engine::spec::table;
use larder_protocol::Args;

/// A list, a set and a sorted set of `elements` elements, and a string of as many bytes.
fn bench(elements: usize) -> Bench {
    let mut bench = Bench::new();
    for chunk in (0..elements).collect::<Vec<_>>().chunks(1000) {
        let members = |prefix: &str| chunk.iter().map(|at| format!("{prefix}{at}")).collect::<Vec<_>>().join(" ");
        bench.run(&format!("rpush list {}", members("")));
        bench.run(&format!("sadd set {}", members("")));
        bench.run(&format!("zadd sorted {}", members("1 ")));
    }
    bench.run("sadd little 1 2 3");
    bench.run(&format!("setrange string {elements} x"));
    bench
}

fn cost_of(bench: &Bench, line: &str) -> Cost {
    let words: Vec<&str> = line.split(' ').collect();
    let mut end = 0;
    let range = |word: &&str| {
        end += word.len() as u32;
        (end - word.len() as u32, end)
    };
    let ranges: Vec<(u32, u32)> = words.iter().map(range).collect();
    let spec = table::all().find(|spec| spec.name == words[0]).expect("a command");
    of(spec, Args::new(words.concat().as_bytes(), &ranges), &bench.keyspace)
}

#[test]
fn the_first_claim_among_many_pending_entries_is_expensive() {
    let mut bench = bench(1);
    (1..=9000).for_each(|id| drop(bench.run(&format!("XADD stream {id} f v"))));
    bench.call(&crate::stream::xgroup::CREATE, "XGROUP CREATE stream g 0");
    bench.run("XREADGROUP GROUP g a STREAMS stream >");
    let claim = "xreadgroup GROUP g b COUNT 1 CLAIM 5 STREAMS stream >";
    for line in [claim, "xnack stream g FAIL IDS 1 1"] {
        assert!(cost_of(&bench, line) > OFFLOAD_COST, "{line}: {}", cost_of(&bench, line));
    }
    bench.run(claim);
    assert!(cost_of(&bench, claim) < OFFLOAD_COST / 10, "{}", cost_of(&bench, claim));
}

#[test]
fn expensive_commands_are_predicted() {
    let bench = bench(50_000);
    for line in [
        "lrange list 0 -1",
        "smembers set",
        "sort list",
        "sunion set little",
        "zrange sorted 0 -1",
        "lcs string string",
        "srandmember set -100000",
        "spop set 50000",
        "zrange sorted 0 -1 rev withscores",
    ] {
        assert!(cost_of(&bench, line) > OFFLOAD_COST, "{line}: {}", cost_of(&bench, line));
    }
    for line in [
        "lrange list 0 9",
        "lrange list -10 -1",
        "lrange list 7 3",
        "sinter set little",
        "zrange sorted 0 10",
        "zrangebyscore sorted 0 9 limit 0 10",
        "sscan set 0",
        "sscan set 0 count 100",
        "get string",
        "srandmember set",
        "spop set",
        "zrange sorted 0 9 byscore limit 0 5",
        "lrange none 0 -1",
        "geosearch",
        "lrange",
    ] {
        assert!(cost_of(&bench, line) < OFFLOAD_COST / 10, "{line}: {}", cost_of(&bench, line));
    }
}

/// Extreme numbers from a client do not make the estimate overflow.
#[test]
fn no_number_is_too_large() {
    let bench = bench(10);
    for line in [
        "lrange list -9223372036854775808 9223372036854775807",
        "lrange list 9223372036854775807 -9223372036854775808",
        "srandmember set -9223372036854775808",
        "zrangebyscore sorted 0 9 limit 9223372036854775807 9223372036854775807",
        "sintercard 9223372036854775807 set",
        "sintercard -1 set",
    ] {
        cost_of(&bench, line);
    }
}
