//! With `replicas 1` and `on-partition-loss miss`, the keys of a dead node are misses, and never come back.

use cluster_tests::process::{Cluster, Node, Value, View, wait_until};
use rustix::process::Signal;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
const KEYS: usize = 200;

/// Sends a command for each key until none fails. Returns the replies that are strings.
fn each_key(node: &Node, command: impl Fn(usize) -> String) -> Vec<String> {
    let mut client = node.connect().unwrap();
    let mut reply = |key| match client.words(&command(key)).unwrap() {
        Value::Error(error) => Err(error),
        Value::Bulk(None) => Ok(None),
        value => Ok(Some(value.text())),
    };
    (0..KEYS).filter_map(|key| wait_until("the key is served", LIMIT, || reply(key)).0).collect()
}

fn values(node: &Node) -> Vec<String> {
    each_key(node, |key| format!("GET {key}"))
}

fn wait_for_leases(cluster: &Cluster) {
    for node in 0..cluster.len() {
        cluster[node].wait_for(View::Log, "serves under a lease");
    }
}

fn filled() -> Cluster {
    let mut cluster = Cluster::start(1, &["--replicas", "1", "--on-partition-loss", "miss", "--save", "3600 1"]);
    each_key(&cluster[0], |key| format!("SET {key} old"));
    (0..2).for_each(|_| _ = cluster.add());
    cluster.wait_ready();
    cluster.wait_balanced();
    wait_for_leases(&cluster);
    assert_eq!(values(&cluster[1]), ["old"; KEYS]);
    cluster
}

#[test]
fn the_keys_of_a_killed_node_are_misses_and_its_checkpoint_is_ignored() {
    let mut cluster = filled();
    assert_eq!(cluster[0].connect().unwrap().words("SAVE").unwrap().text(), "OK");
    cluster[0].kill();
    let left = values(&cluster[1]).len();
    assert!((KEYS / 3..KEYS).contains(&left), "{left}");
    cluster[0].start_again();
    cluster.wait_ready();
    cluster.wait_balanced();
    assert_eq!(values(&cluster[0]).len(), left);
}

#[test]
fn a_frozen_node_serves_nothing_old_and_rejoins() {
    let mut cluster = filled();
    let mut reader = cluster[2].connect().unwrap();
    cluster[2].signal(Signal::STOP);
    assert!(values(&cluster[0]).len() < KEYS);
    each_key(&cluster[0], |key| format!("SET {key} new"));
    (0..KEYS).for_each(|key| reader.queue(&[b"GET", key.to_string().as_bytes()]));
    reader.flush().unwrap();
    cluster[2].signal(Signal::CONT);
    (0..KEYS).for_each(|_| assert_ne!(reader.read().unwrap().text(), "old"));
    cluster.wait_ready();
    cluster.wait_balanced();
    assert_eq!(values(&cluster[2]), ["new"; KEYS]);
}

#[test]
fn an_announced_restart_keeps_the_keys() {
    let mut cluster = filled();
    cluster[1].stop(LIMIT);
    // The error comes later than the keys of a dead node would have become misses.
    assert!((0..KEYS).any(|key| cluster[0].say(&format!("GET {key}")).starts_with("CLUSTERDOWN")));
    // Meanwhile, nothing has called for other grantors.
    assert!(cluster[0].log().matches("serves under a lease").count() < 10);
    cluster[1].start_again();
    assert_eq!(values(&cluster[0]), ["old"; KEYS]);
}

#[test]
fn the_keys_of_a_killed_node_do_not_wait_for_one_that_restarts() {
    let mut cluster = filled();
    (0..2).for_each(|_| _ = cluster.add());
    cluster.wait_ready();
    wait_until("each node leads two partitions or three", LIMIT, || {
        let ranges = cluster.slots(0).map_err(|error| error.to_string())?;
        let led =
            |node: usize| ranges.iter().filter(|it| it.ports == [cluster[node].ports().cluster]).collect::<Vec<_>>();
        let slots = |node| led(node).iter().map(|it| it.end - it.start + 1).sum::<u16>();
        (0..5).all(|node| (2700..4100).contains(&slots(node))).then_some(()).ok_or(format!("{ranges:?}"))
    });
    // A partition in the middle of a move would need both of its nodes.
    wait_until("no replica moves", LIMIT, || {
        let status = cluster[0].say("LARDER STATUS");
        (status.contains("12 of 12") && !status.contains("moving") && !status.contains("rebalancing"))
            .then_some(())
            .ok_or(status)
    });
    wait_for_leases(&cluster);
    cluster[3].stop(LIMIT);
    cluster[4].kill();
    // If the other nodes had waited for the first one, it would have forfeited its keys.
    wait_until("all partitions but those of the stopped node are served", LIMIT / 2, || {
        let status = cluster[0].say("LARDER STATUS");
        [" 9 of 12 partitions", " 10 of 12 partitions"]
            .iter()
            .any(|text| status.contains(text))
            .then_some(())
            .ok_or(status)
    });
    cluster[3].start_again();
    let left = values(&cluster[0]).len();
    assert!((KEYS * 2 / 3..KEYS).contains(&left), "{left}");
}

#[test]
fn the_mode_excludes_more_replicas_and_migrations() {
    let replicated = Cluster::start(1, &["--on-partition-loss", "miss"]);
    assert!(replicated[0].say("CONFIG SET on-partition-loss miss").contains("needs a cluster with --replicas 1"));
    wait_until("status says that the flag has no effect", LIMIT, || {
        let status = replicated[0].say("LARDER STATUS");
        status.contains("on-partition-loss miss has no effect").then_some(()).ok_or(status)
    });
    drop(replicated);
    let cluster = filled();
    assert!(cluster[1].say("LARDER AFFINITY ADD jobs job:*").contains("keys do not migrate"));
    assert_eq!(cluster[1].say("CONFIG SET on-partition-loss wait"), "OK");
    assert_eq!(cluster[1].say("LARDER AFFINITY ADD jobs job:*"), "OK");
    assert!(cluster[2].say("CONFIG SET on-partition-loss miss").contains("without affinity rules"));
}

#[test]
fn invalidations_and_feeds_go_on_while_a_node_is_stopped() {
    let mut cluster = filled();
    let tagged = |node: &Node, tag: &str| each_key(node, |key| format!("GET {tag}{key}")).len();
    for tag in ["kept", "changed"] {
        each_key(&cluster[1], |key| format!("CACHE.SET {tag}{key} value TAGS 1 {tag}"));
    }
    let heartbeat = "CACHE.FEED feed AT 4102444800000 MAXLAG 3600000";
    for invalidates in [false, true] {
        cluster[0].stop(LIMIT);
        assert_eq!(cluster[1].say(heartbeat), "OK");
        if invalidates {
            assert_eq!(cluster[1].say("CACHE.INVALIDATE TAGS 1 changed"), "OK");
        }
        cluster[0].start_again();
        cluster.wait_ready();
        assert_eq!(tagged(&cluster[2], "changed"), if invalidates { 0 } else { KEYS });
        // The stopped node cannot know which tags it has missed.
        let kept = tagged(&cluster[2], "kept");
        assert!(kept > KEYS / 3 && (kept < KEYS) == invalidates, "{kept}");
        assert_eq!(values(&cluster[2]), ["old"; KEYS]);
    }
}

#[test]
fn invalidations_do_not_skip_a_node_that_stopped_with_locks() {
    let mut cluster = filled();
    let keys: Vec<String> = (0..KEYS).map(|key| key.to_string()).collect();
    let mut command: Vec<&[u8]> = vec![b"EVAL", b"redis.call('DEL', KEYS[1]) while true do end"];
    let count = KEYS.to_string();
    command.extend([&count].into_iter().chain(&keys).map(String::as_bytes));
    let mut script = cluster[1].connect().unwrap();
    script.queue(&command);
    script.flush().unwrap();
    wait_until("the script holds locks", LIMIT, || {
        (cluster[0].metric::<u64>("larder_distributed_transaction_locks") > 0).then_some(()).ok_or("none".to_owned())
    });
    cluster[0].stop(LIMIT);
    cluster[1].wait_reply("SCRIPT KILL", "OK");
    assert!(matches!(script.read().unwrap(), Value::Error(_)));
    let refusal = cluster[2].ask("CACHE.INVALIDATE TAGS 1 changed");
    assert!(matches!(refusal, Value::Error(_)), "{refusal:?}");
    cluster[0].start_again();
    cluster[2].wait_reply("CACHE.INVALIDATE TAGS 1 changed", "OK");
    assert_eq!(values(&cluster[2]), ["old"; KEYS]);
}

#[test]
fn invalidations_skip_a_node_that_stops_amid_short_transactions() {
    let mut cluster = filled();
    for _ in 0..3 {
        let mut clients: Vec<_> = (0..8).map(|_| cluster[1].connect().unwrap()).collect();
        for (number, client) in clients.iter_mut().enumerate() {
            let pairs: String = (0..20).map(|key| format!(" load{number}:{key} value")).collect();
            let command = format!("MSET{pairs}");
            (0..1_000).for_each(|_| client.queue(&command.split(' ').map(str::as_bytes).collect::<Vec<_>>()));
        }
        clients.iter_mut().for_each(|client| client.flush().unwrap());
        cluster[0].stop(LIMIT);
        assert!(!cluster[0].log().contains("tag invalidations wait"));
        drop(clients);
        cluster[2].wait_reply("CACHE.INVALIDATE TAGS 1 changed", "OK");
        cluster[0].start_again();
        cluster.wait_ready();
    }
}
