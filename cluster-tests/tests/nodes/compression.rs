//! Full nodes compress their values, restart and resync with all of them, and forecast their hits.

use cluster_tests::process::{Cluster, NO_COMPRESSION, NO_MERGES_BY_LOAD, Node, Value, wait_until};
use cluster_tests::values::Shape;
use rustix::process::Signal;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
const MAXMEMORY: u64 = 32 << 20;
/// Their plain values take 1.6 times the limit.
const KEYS: u64 = 63_000;

fn info(node: &Node, field: &str) -> u64 {
    let text = node.connect().unwrap().words("INFO").unwrap().text();
    text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')?.parse().ok()).unwrap()
}

/// Writes all records, or checks those that are there. Returns their number.
fn each_record(node: &Node, keys: u64, writes: bool) -> u64 {
    let (mut client, mut found) = (node.connect().unwrap(), 0);
    for first in (0..keys).step_by(100) {
        let records: Vec<_> =
            (first..first + 100).map(|number| (format!("order:{number}"), Shape::Record.value(number))).collect();
        for (key, value) in &records {
            if writes {
                client.queue(&[b"SET", key.as_bytes(), value])
            } else {
                client.queue(&[b"GET", key.as_bytes()])
            }
        }
        client.flush().unwrap();
        for (key, value) in &records {
            match client.read().unwrap() {
                Value::Bulk(None) => continue,
                reply => {
                    assert!(reply.text().as_bytes() == if writes { &b"OK"[..] } else { value }, "{key}: {reply:?}")
                }
            }
            found += 1;
        }
    }
    found
}

/// Writes the records, and returns how many remain. A node evicts a few if compression falls behind.
fn fill(node: &Node) -> u64 {
    each_record(node, KEYS, true);
    let kept = each_record(node, KEYS, false);
    assert!(kept > KEYS * 9 / 10, "{kept}");
    kept
}

#[test]
fn a_node_keeps_more_than_its_limit_over_a_crash_and_a_restart() {
    let mut cluster =
        Cluster::start(1, &["--maxmemory", "32mb", "--compression", "auto", "--appendonly", "yes", "--save", "3600 1"]);
    let kept = fill(&cluster[0]);
    for crashes in [true, false] {
        if crashes {
            cluster[0].kill()
        } else {
            _ = cluster[0].stop(LIMIT)
        }
        cluster[0].start_again();
        cluster.wait_ready();
        assert_eq!(each_record(&cluster[0], KEYS, false), kept);
        assert!(
            info(&cluster[0], "used_memory_peak") <= MAXMEMORY && info(&cluster[0], "compressed_values") > KEYS / 2
        );
    }
    let mut client = cluster[0].connect().unwrap();
    assert!(client.words("MEMORY USAGE order:60000").unwrap().integer() > 800);
    wait_until("the savings are shown by prefix", LIMIT, || {
        let top = client.words("LARDER TOP").unwrap().text();
        top.contains("SAVED").then_some(()).ok_or(top)
    });
    // The log grows enough for checkpoints, during which keys are evicted.
    each_record(&cluster[0], 3 * KEYS, true);
    let keys = client.words("DBSIZE").unwrap().integer() as u64;
    assert!((KEYS / 2..2 * KEYS).contains(&keys), "{keys} keys");
    client.words("FLUSHDB").unwrap();
    wait_until("the dictionary is gone", LIMIT, || {
        (info(&cluster[0], "compression_dictionaries") == 0).then_some(()).ok_or("it is there")
    });
}

#[test]
fn a_database_keeps_more_than_its_quota_over_a_restart() {
    let mut cluster = Cluster::start(
        1,
        &["--maxmemory-databases", "0 32mb allkeys-lru", "--compression", "auto", "--save", "3600 1"],
    );
    let kept = fill(&cluster[0]);
    cluster[0].stop(LIMIT);
    cluster[0].start_again();
    cluster.wait_ready();
    wait_until("the values are compressed", LIMIT, || {
        (info(&cluster[0], "used_memory") < MAXMEMORY).then_some(()).ok_or("not yet")
    });
    assert_eq!(each_record(&cluster[0], KEYS, false), kept);
}

#[test]
fn a_new_replica_compresses_its_snapshots() {
    let mut cluster = Cluster::start(
        1,
        &[NO_MERGES_BY_LOAD, "--maxmemory", "32mb", "--maxmemory-policy", "noeviction", "--compression", "auto"],
    );
    each_record(&cluster[0], KEYS, true);
    let added = [cluster.add(), cluster.add()];
    cluster.wait_ready();
    cluster.wait_balanced();
    cluster[0].kill();
    for node in added {
        assert_eq!(each_record(&cluster[node], KEYS, false), KEYS);
        assert!(info(&cluster[node], "used_memory") <= MAXMEMORY);
    }
}

#[test]
fn status_says_what_more_memory_would_bring() {
    let cluster = Cluster::start(3, &[NO_COMPRESSION, "--maxmemory", "32mb"]);
    let (mut client, value) = (cluster[1].connect().unwrap(), [b'v'; 4000]);
    // A loop over slightly more keys than fit: LRU misses all of them.
    // The forecast needs several rounds, which take long on a busy machine.
    wait_until("the forecast sees the gain", 4 * LIMIT, || {
        for first in (0..10_000).step_by(50) {
            let keys = Vec::from_iter((first..first + 50).map(|number: u32| number.to_le_bytes()));
            for arguments in [2, 3] {
                keys.iter().for_each(|key| {
                    client.queue(&[if arguments == 2 { &b"GET"[..] } else { b"SET" }, key, &value][..arguments])
                });
                client.flush().unwrap();
                keys.iter().for_each(|_| _ = client.read().unwrap());
            }
        }
        let status = client.words("LARDER STATUS").unwrap().text();
        let line = status.split("more on each node: hits from ").nth(1).unwrap_or_default();
        let percents: Vec<f64> = line.split(' ').filter_map(|word| word.parse().ok()).take(2).collect();
        matches!(percents[..], [now, twice] if now < 30.0 && twice > 60.0).then_some(()).ok_or(status)
    });
    wait_until("another node has a forecast", LIMIT, || {
        let page = cluster[0].http("/metrics").unwrap().1;
        page.contains("larder_forecast_hit_ratio{policy=\"allkeys-auto\"").then_some(()).ok_or("no such metric")
    });
}

#[test]
fn a_write_waits_while_compression_can_make_room() {
    let limit = MAXMEMORY.to_string();
    let cluster = Cluster::start(1, &["--maxmemory", &limit, "--maxmemory-policy", "noeviction"]);
    assert_eq!(each_record(&cluster[0], KEYS, true), KEYS);
}

/// The follower runs a fifth of the time. Its backlog slows the writer down, and does not empty the cache.
#[test]
fn a_slow_follower_costs_few_keys() {
    let limit = (2 * MAXMEMORY).to_string();
    let cluster = Cluster::start(3, &["--maxmemory", &limit, "--keys", "together"]);
    let leader = cluster.foremost_leader();
    let (writing, slow) = (&cluster[leader], &cluster[(leader + 1) % 3]);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| each_record(writing, 2 * KEYS, true));
        while !writer.is_finished() {
            for (signal, ms) in [(Signal::STOP, 200), (Signal::CONT, 50)] {
                slow.signal(signal);
                std::thread::sleep(Duration::from_millis(ms));
            }
        }
    });
    let kept = each_record(writing, 2 * KEYS, false);
    assert!(kept > 2 * KEYS * 2 / 3, "{kept}");
}
