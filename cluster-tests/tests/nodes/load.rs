//! Partitions split and merge by their load, and status names what no split can help.

use cluster_tests::process::{Client, Cluster, Value, wait_until};
use serde_json::Value as Json;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(120);
/// Both are in the first of two partitions.
pub const KEYS: [&str; 2] = ["b", "c"];

/// Calls `work` until the status fulfills a condition.
pub fn until(client: &mut Client, what: &str, holds: impl Fn(&Json) -> bool, mut work: impl FnMut(&mut Client)) {
    wait_until(what, LIMIT, || {
        work(client);
        let status: Json = serde_json::from_str(&client.call("LARDER STATUS JSON").text()).unwrap();
        if holds(&status) { Ok(()) } else { Err(status) }
    });
}

pub fn ranges(status: &Json) -> Vec<&Json> {
    status["partitions"].as_array().unwrap().iter().filter(|it| it["first_slot"] != 16384).collect()
}

/// Increments each key in turn by a script that takes 50 ms, on any machine.
pub fn burn(client: &mut Client, keys: &[&str], count: &mut i64) {
    const SCRIPT: &[u8] = b"local function now() local t = redis.call('TIME') return t[1] * 1e6 + t[2] end \
        local stop = now() + 5e4 while now() < stop do for i = 1, 1e4 do end end return redis.call('INCR', KEYS[1])";
    for _ in 0..10 {
        *count += 1;
        for key in keys {
            assert_eq!(client.command(&[b"EVAL", SCRIPT, b"1", key.as_bytes()]).unwrap(), Value::Integer(*count));
        }
    }
}

#[test]
fn a_small_cluster_splits_under_load_and_merges_afterwards() {
    let cluster = Cluster::start(3, &["--split-after", "1", "--partitions", "2"]);
    let (client, mut count) = (&mut Client::connect(cluster[1].address(), LIMIT).unwrap(), 0);
    let is_merged = |status: &Json| status["together"] == true && ranges(status).len() == 1;
    until(client, "one partition", is_merged, |_| {});
    let has_split = |status: &Json| matches!(ranges(status)[..], [old, _, new] if old["leader"] != new["leader"]);
    until(client, "a split", has_split, |client| burn(client, &KEYS, &mut count));
    until(client, "a merge", is_merged, |_| {});
    assert_eq!(KEYS.map(|key| client.call(&format!("INCR {key}")).integer()), [count + 1; 2]);
}

#[test]
fn a_hot_key_is_named_to_those_who_may_read_it_and_causes_no_split() {
    let cluster = Cluster::start(1, &["--split-after", "1"]);
    let (client, mut count) = (&mut Client::connect(cluster[0].address(), LIMIT).unwrap(), 0);
    client.call("ACL SETUSER other on nopass +@all ~other:*");
    let mut work = |client: &mut Client| burn(client, &["hot\n"], &mut count);
    until(
        client,
        "the name",
        |status| status["hot_spots"][0]["cause"].as_str().is_some_and(|cause| cause.starts_with("the key \"hot\\")),
        &mut work,
    );
    let other = &mut Client::connect(cluster[0].address(), LIMIT).unwrap();
    other.call("AUTH other any");
    wait_until("the warning", LIMIT, || {
        work(client);
        let status = other.call("LARDER STATUS").text();
        status.contains("is saturated by one key. No split can help").then_some(()).ok_or(status)
    });
    until(client, "its end", |status| status["hot_spots"].is_null() && status["partitions"][12].is_null(), |_| {});
}
