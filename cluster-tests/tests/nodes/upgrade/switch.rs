//! Until the upgrade is finished, a small cluster switches its mode as version 0.5 does.

use super::{LIMIT, at_fifth_level};
use crate::load::{KEYS, burn, ranges, until};
use cluster_tests::process::{Client, Value};
use serde_json::Value as Json;
use std::net::SocketAddr;

/// Followers and the write-ahead log get only the second run of a script that was rolled back.
#[test]
fn a_script_merges_the_keys_only_when_it_leaves_its_slot() {
    const LEAVES: &[u8] = b"redis.call('RPUSH', KEYS[1], 'script') return redis.call('INCR', 'elsewhere')";
    for nodes in [1, 3] {
        let Some(mut cluster) = at_fifth_level(nodes, &["--appendonly", "yes"]) else { return };
        let mut client = cluster[nodes - 1].connect().unwrap();
        for number in 0..50 {
            let count = client.words(&format!("EVAL return(redis.call('INCR',KEYS[1])) 1 limit{number}"));
            assert_eq!(count.unwrap().integer(), 1);
        }
        assert!((0..nodes).all(|node| !cluster[node].log().contains("keys are merged")));
        client.queue(&[b"RPUSH", b"list", b"before"]);
        client.queue(&[b"EVAL", LEAVES, b"1", b"list"]);
        client.queue(&[b"RPUSH", b"list", b"behind"]);
        client.queue(&[b"INCR", b"elsewhere"]);
        client.flush().unwrap();
        assert_eq!([(); 4].map(|()| client.read().unwrap().integer()), [1, 1, 3, 2]);
        assert!((0..nodes).any(|node| cluster[node].log().contains("keys are merged")));
        let leader = cluster.foremost_leader();
        cluster[leader].kill();
        cluster[leader].start_again();
        cluster.wait_ready();
        let list = cluster[0].connect().unwrap().words("LRANGE list 0 -1").unwrap();
        assert_eq!(list.elements().iter().map(Value::text).collect::<Vec<_>>(), ["before", "script", "behind"]);
    }
}

#[test]
fn a_long_pipeline_of_scripts_merges_a_small_cluster_unless_that_is_forbidden() {
    for (keys, merges) in [("auto", true), ("spread", false)] {
        let Some(cluster) = at_fifth_level(2, &["--keys", keys]) else { return };
        let mut client = cluster[0].connect().unwrap();
        for number in 0..100 {
            let key = format!("limit{}", number % 20);
            client.queue(&[b"EVAL", b"return redis.call('INCR', KEYS[1])", b"1", key.as_bytes()]);
        }
        client.flush().unwrap();
        (0..100).for_each(|number| assert_eq!(client.read().unwrap().integer(), number / 20 + 1));
        assert_eq!((0..2).any(|node| cluster[node].log().contains("keys are merged")), merges);
    }
}

#[test]
fn a_small_cluster_goes_from_one_log_to_a_split_partition_and_back() {
    let Some(cluster) = at_fifth_level(3, &["--split-after", "1", "--partitions", "2"]) else { return };
    let (client, mut count) = (&mut Client::connect(cluster[1].address(), LIMIT).unwrap(), 0);
    let write = |client: &mut Client| (0..200).for_each(|key| _ = client.call(&format!("SET key:{key} 1")));
    until(client, "one log", |status| status["together"] == true, write);
    let has_split = |status: &Json| matches!(ranges(status)[..], [old, _, new] if old["leader"] != new["leader"]);
    until(client, "a split", has_split, |client| burn(client, &KEYS, &mut count));
    until(client, "a merge", |status| ranges(status).len() == 2, |_| {});
    until(client, "one log again", |status| status["together"] == true, write);
    assert_eq!(KEYS.map(|key| client.call(&format!("INCR {key}")).integer()), [count + 1; 2]);
    assert_eq!(client.call("DBSIZE").integer(), 202);

    let address = SocketAddr::new(cluster[0].address().ip(), cluster[0].ports().cluster);
    let mut aware = Client::connect(address, LIMIT).unwrap();
    until(
        client,
        "a log for each master",
        |status| status["together"] == false,
        |_| {
            (0..2000).for_each(|_| aware.queue(&[b"GET", b"b"]));
            aware.flush().unwrap();
            (0..2000).for_each(|_| _ = aware.read().unwrap());
        },
    );
}
