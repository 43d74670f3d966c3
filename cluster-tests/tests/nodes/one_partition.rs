//! A cluster is born as one partition, which splits and merges by migration.

use cluster_tests::process::{Client, Cluster, Load, Value, View, wait_until};
use larder_protocol::slot_of;
use serde_json::Value as Json;
use std::collections::BTreeSet;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(120);
const KEYS: usize = 3000;

fn keys() -> impl Iterator<Item = String> {
    (0..KEYS).map(|number| format!("item:{number}"))
}

fn fill(client: &mut Client) {
    client.call(&keys().fold("MSET".to_owned(), |command, key| command + &format!(" {key} v")));
}

fn texts(reply: &Value) -> Vec<String> {
    reply.elements().iter().map(Value::text).collect()
}

/// The cluster port that a node shows as the master of each slot.
fn masters(cluster: &Cluster, node: usize) -> Vec<u16> {
    let ranges = cluster.slots(node).unwrap();
    ranges.iter().flat_map(|range| (range.start..=range.end).map(|_| range.ports[0])).collect()
}

/// Waits until the first `nodes` show the same masters, and are these.
fn until_masters(cluster: &Cluster, nodes: usize) -> Vec<u16> {
    let ports = BTreeSet::from_iter((0..nodes).map(|node| cluster[node].ports().cluster));
    let look = || {
        let all = masters(cluster, 0);
        let (shown, agree) = (BTreeSet::from_iter(all.clone()), (1..nodes).all(|node| masters(cluster, node) == all));
        if agree && shown == ports { Ok(all) } else { Err(format!("{shown:?}")) }
    };
    wait_until("every node is a master", LIMIT, look).0
}

fn scan(client: &mut Client) -> Vec<String> {
    let (mut cursor, mut found) = ("0".to_owned(), Vec::new());
    loop {
        let reply = client.call(&format!("SCAN {cursor} MATCH item:* COUNT 500"));
        found.extend(texts(&reply.elements()[1]));
        cursor = reply.elements()[0].text();
        if cursor == "0" {
            return found;
        }
    }
}

/// Asks the first `nodes` masters, one after the other.
fn assert_listed(cluster: &Cluster, nodes: usize) {
    let ports = || (0..nodes).map(|node| cluster[node].connect_to_cluster_port().unwrap());
    let mut listed = Vec::from_iter(ports().flat_map(|mut port| texts(&port.call("KEYS item:*"))));
    listed.sort_unstable();
    assert!(listed.iter().eq(&BTreeSet::from_iter(keys())), "KEYS finds {} keys", listed.len());
    assert_eq!(BTreeSet::from_iter(ports().flat_map(|mut port| scan(&mut port))).len(), KEYS);
}

/// Waits until nothing moves, and so many partitions have slots.
fn until_ranges(cluster: &Cluster, wanted: usize, mut meanwhile: impl FnMut()) -> Json {
    let look = || {
        meanwhile();
        let status = cluster[0].status();
        let ranges = status["partitions"].as_array().unwrap().iter().filter(|it| it["first_slot"] != 16384).count();
        let is_calm = status["migration_percent"].is_null() && status["moves"][0].is_null();
        if is_calm && ranges == wanted && status["together"] == (wanted == 1) { Ok(status) } else { Err(status) }
    };
    wait_until("the layout", LIMIT, look).0
}

fn transactions(cluster: &Cluster) -> u64 {
    cluster[0].status()["transactions"]["committed"].as_u64().unwrap()
}

#[test]
fn commands_without_keys_cover_the_slots_of_each_master() {
    let cluster = Cluster::start(3, &[]);
    let (masters, client) = (until_masters(&cluster, 3), &mut cluster[0].connect().unwrap());
    fill(client);
    client.call("RENAME item:0 other");
    client.call("EVAL redis.call('RENAME','other','item:0') 0");
    assert_eq!((until_ranges(&cluster, 1, || {})["partitions"][1].is_null(), transactions(&cluster)), (true, 0));
    assert_listed(&cluster, 3);

    let port = &mut cluster[1].connect_to_cluster_port().unwrap();
    let is_own = |key: &String| masters[usize::from(slot_of(key.as_bytes()))] == cluster[1].ports().cluster;
    let (own, others): (BTreeSet<String>, BTreeSet<String>) = keys().partition(is_own);
    assert_eq!(BTreeSet::from_iter(texts(&port.call("KEYS *"))), own);
    assert!((0..50).all(|_| own.contains(&port.say("RANDOMKEY"))));
    let counts = (0..3).map(|node| cluster[node].connect_to_cluster_port().unwrap().call("DBSIZE").integer());
    assert_eq!(counts.sum::<i64>(), KEYS as i64);

    // For some seconds, a flush also covers the slots that the master had while the cluster formed.
    wait_until("a flush leaves the keys of the others", LIMIT, || {
        fill(client);
        assert_eq!(port.say("FLUSHDB"), "OK");
        let left = BTreeSet::from_iter(texts(&client.call("KEYS *")));
        assert!(left.is_subset(&others));
        if left == others { Ok(()) } else { Err(left.len()) }
    });
    assert_eq!((port.say("FLUSHALL NOW"), port.call("RANDOMKEY")), ("ERR syntax error".into(), Value::Bulk(None)));
    let kept = own.first().unwrap();
    [&format!("SET {kept} v"), "SELECT 1", &format!("SET {kept} v")].into_iter().for_each(|it| drop(client.call(it)));
    assert_eq!(&port.say("RANDOMKEY"), kept);
    assert_eq!((port.say("FLUSHDB"), client.call("DBSIZE").integer()), ("OK".into(), 1));
    assert_eq!((port.say("FLUSHALL"), client.call("DBSIZE").integer()), ("OK".into(), 0));
}

#[test]
fn a_split_and_a_merge_move_no_slot_and_hide_no_key() {
    let cluster = Cluster::start(3, &["--affinity-learning", "no"]);
    let (before, client) = (until_masters(&cluster, 3), &mut cluster[0].connect().unwrap());
    fill(client);
    let (popper, load) =
        (&mut Client::connect(cluster[1].address(), LIMIT).unwrap(), Load::start(cluster.addresses(), 3));
    for (choice, ranges) in [("SPREAD", 12), ("AUTO", 1), ("SPREAD", 12), ("TOGETHER", 1)] {
        popper.queue(&[b"BLPOP", b"one", b"two", b"0"]);
        popper.flush().unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| assert_eq!(cluster[2].say(&format!("LARDER KEYS {choice}")), "OK"));
            until_ranges(&cluster, ranges, || {
                assert_listed(&cluster, 3);
                client.call("EVAL redis.call('INCR','here')redis.call('DECR','there') 0");
                assert!(masters(&cluster, 0) == before, "a slot has moved");
            });
        });
        client.call("RPUSH two job");
        assert_eq!(texts(&popper.read().unwrap()), ["two", "job"]);
    }
    assert_eq!(client.say("GET there"), format!("-{}", client.say("GET here")));
    let report = load.stop();
    assert_eq!(report.problems_besides(&[]).len(), 0, "{:?}", report.problems_besides(&[]));
    report.verify(cluster[0].address());
}

#[test]
fn a_queue_stays_in_its_partition_when_a_fourth_node_comes_and_goes() {
    const JOB: &str = "EVAL redis.call('LPUSH',KEYS[1],1)return(redis.call('INCR',KEYS[2])) 2 queue:wait queue:id";
    let mut cluster = Cluster::start(3, &[]);
    let (before, client, mut jobs) = (until_masters(&cluster, 3), &mut cluster[0].connect().unwrap(), 0);
    fill(client);
    let mut work = || {
        for _ in 0..50 {
            jobs += 1;
            assert_eq!(client.call(JOB).integer(), jobs);
        }
    };
    work();
    cluster.add();
    let status = until_ranges(&cluster, 12, &mut work);
    assert_eq!(status["partitions"][0]["groups"], 1, "{status}");
    let after = until_masters(&cluster, 4);
    assert!(before.iter().zip(&after).all(|(old, new)| old == new || *new == cluster[3].ports().cluster));
    cluster.wait_balanced();
    assert_listed(&cluster, 4);

    assert_eq!(cluster[0].say(&format!("LARDER DRAIN {}", cluster[3].address())), "OK");
    assert!(transactions(&cluster) <= 1, "only the job that meets the start of the split needs a transaction");
    until_ranges(&cluster, 1, || {
        work();
        // Jobs need transactions from the last step until their node learns of it. DBSIZE reads the latest key map.
        let (count, _) = (transactions(&cluster), cluster[0].say("DBSIZE"));
        assert!(count <= 1 || cluster[0].status()["together"] == true, "{count} transactions during the merge");
    });
    until_masters(&cluster, 3);
    assert_listed(&cluster, 3);
    let before = transactions(&cluster);
    work();
    assert_eq!(transactions(&cluster), before);
    wait_until("the events show both migrations", LIMIT, || {
        let events = cluster[0].say("LARDER EVENTS");
        let has_both = ["are migrating to a layout of 12", "have migrated to one"].iter().all(|it| events.contains(it));
        has_both.then_some(()).ok_or(events)
    });
}

#[test]
fn an_invalidation_leaves_out_the_partitions_that_a_merge_has_emptied() {
    let cluster = Cluster::start(3, &[]);
    let client = &mut cluster[0].connect().unwrap();
    let place = |choice: &str, ranges| {
        assert_eq!(cluster[0].say(&format!("LARDER KEYS {choice}")), "OK");
        until_ranges(&cluster, ranges, || {});
    };
    let entries = || cluster[0].metric::<u64>(r#"larder_partition_applied_index{partition="5"}"#);
    place("SPREAD", 12);
    for (tag, key) in ["old", "kept"].iter().cycle().zip(keys().take(200)) {
        assert_eq!(client.say(&format!("CACHE.SET {key} v TAGS 1 {tag}")), "OK");
    }
    place("AUTO", 1);
    let before = entries();
    (0..50).for_each(|_| assert_eq!(client.say("CACHE.INVALIDATE TAGS 1 old"), "OK"));
    assert!(entries() - before < 50);
    place("SPREAD", 12);
    assert!(keys().take(200).map(|key| client.say(&format!("GET {key}"))).eq(["nil", "v"].repeat(100)));
}

#[test]
fn a_full_cluster_that_cannot_evict_splits_in_whole_steps() {
    let flags = ["--maxmemory=32mb", "--maxmemory-policy=noeviction", "--compression=no"];
    let mut cluster = Cluster::start(3, &flags);
    let (client, value) = (&mut cluster[0].connect().unwrap(), "v".repeat(4000));
    let is_stored = |number: &i64| client.words(&format!("SET item:{number} {value}")).unwrap().text() == "OK";
    let stored = (0..).take_while(is_stored).count();
    let entries = |cluster: &Cluster| cluster[0].metric::<usize>(r#"larder_partition_applied_index{partition="0"}"#);
    let before = entries(&cluster);
    cluster.add();
    until_ranges(&cluster, 12, || {});
    // A step after a refusal moves four of these keys.
    assert!(entries(&cluster) - before < stored / 8, "{} entries for {stored} keys", entries(&cluster) - before);
    assert_eq!(cluster[3].ask("DBSIZE").integer(), stored as i64);
}

#[test]
fn nothing_splits_while_events_are_stored() {
    let mut cluster = Cluster::start(1, &["--notify-keyspace-events", "A", "--notify-keyspace-stream", "events"]);
    (0..3).for_each(|_| _ = cluster.add());
    cluster.wait_ready();
    until_masters(&cluster, 4);
    assert_eq!([cluster[3].say("SET a 1"), cluster[3].say("XLEN events")], ["OK", "1"]);
    cluster[0].wait_for(View::Status, "notify-keyspace-stream keeps");
    cluster[0].connect().unwrap().command(&[b"CONFIG", b"SET", b"notify-keyspace-stream", b""]).unwrap();
    until_ranges(&cluster, 12, || {});
    assert!(cluster[1].say("CONFIG SET notify-keyspace-stream events").contains("larder keys together"));
    assert_eq!(cluster[2].say("GET a"), "1");
}

#[test]
fn a_cluster_splits_before_it_tolerates_losses() {
    let mut cluster = Cluster::start(1, &["--replicas", "1"]);
    fill(&mut cluster[0].connect().unwrap());
    assert_eq!(cluster[0].say("CONFIG SET on-partition-loss miss"), "OK");
    until_ranges(&cluster, 12, || {});
    assert!(cluster[0].say("LARDER KEYS TOGETHER").contains("keys do not migrate"));
    (0..2).for_each(|_| _ = cluster.add());
    cluster.wait_ready();
    cluster.wait_balanced();
    cluster[0].wait_view(View::Status, "losses are tolerated", |status| !status.contains("on-partition-loss"));
    cluster[2].kill();
    let (left, _) = wait_until("the lost keys are misses", LIMIT, || match cluster[0].ask("DBSIZE") {
        Value::Integer(left) => Ok(left as usize),
        other => Err(other.text()),
    });
    assert!((KEYS / 2..KEYS).contains(&left), "{left}");
    fill(&mut cluster[1].connect().unwrap());
    assert_eq!(cluster[0].ask("DBSIZE").integer(), KEYS as i64);

    // No partition has a key map any more.
    (0..2).for_each(|node| cluster[node].kill());
    (0..3).for_each(|node| cluster[node].start_again());
    cluster.wait_ready();
    wait_until("all keys are served", LIMIT, || Some(cluster[1].say("FLUSHDB")).filter(|it| it == "OK").ok_or("no"));
    fill(&mut cluster[1].connect().unwrap());
    until_ranges(&cluster, 12, || {});
    assert_eq!(cluster[0].ask("KEYS *").elements().len(), KEYS);
    assert!((0..3).all(|node| cluster[node].metric::<u64>("larder_migrated_keys_total") == 0));
    assert_eq!((0..3).map(|node| cluster[node].log().matches("keys have migrated").count()).sum::<usize>(), 1);
}
