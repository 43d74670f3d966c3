//! A key that was saved and has not changed since is there after any crash, wherever it has moved meanwhile.

use crate::backups::fill;
use crate::counting::start_all;
use cluster_tests::process::{Cluster, Node, Value, View, run_larder, wait_until};
use serde_json::Value as Json;
use std::fs;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
const KEYS: usize = 2000;

fn fill_and_save(node: &Node, keys: usize) {
    fill(&mut node.connect().unwrap(), keys, 100);
    wait_until("all nodes save", LIMIT, || match node.ask("SAVE") {
        Value::Simple(_) => Ok(()),
        reply => Err(format!("{reply:?}")),
    });
}

/// A key may get an error until it is restored, but never a miss.
fn check(node: &Node, keys: usize) {
    for first in (0..keys).step_by(500) {
        let command = (first..first + 500).fold("EXISTS".to_owned(), |words, key| format!("{words} key:{key}"));
        let found = wait_until("the keys are served", LIMIT, || match node.ask(&command) {
            Value::Integer(count) => Ok(count),
            reply => Err(format!("{reply:?}")),
        });
        assert_eq!(found.0, 500, "from key {first}");
    }
}

/// Returns whether it has succeeded, and its error output.
fn drain(node: &Node, at: &Node) -> (bool, String) {
    let output = run_larder(&["drain", &node.address().to_string(), "--node", &at.address().to_string()]).unwrap();
    (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
}

#[test]
fn a_drain_ends_only_when_the_destination_has_saved() {
    let mut cluster = Cluster::start(1, &[]);
    fill_and_save(&cluster[0], KEYS);
    cluster[0].connect().unwrap().words("CONFIG SET replicas 1").unwrap();
    let new = cluster.add();
    let in_the_way = cluster[new].data_dir().join("items.saved.new");
    cluster.wait_ready();
    wait_until("the checkpoint is blocked", LIMIT, || fs::create_dir(&in_the_way).map_err(|error| error.to_string()));
    let (is_done, error) = drain(&cluster[0], &cluster[new]);
    assert!(!is_done && error.contains("cannot write a checkpoint") && error.contains("items.saved"), "{error}");

    fs::remove_dir(in_the_way).unwrap();
    wait_until("the drain ends", LIMIT, || match &cluster[new].status()["nodes"] {
        Json::Array(nodes) if nodes.iter().all(|node| node["state"] != "draining") => Ok(()),
        nodes => Err(nodes.to_string()),
    });
    cluster[0].kill();
    cluster[new].kill();
    start_all(&mut cluster, &[new]);
    check(&cluster[new], KEYS);
}

#[test]
fn saved_keys_outlive_the_replacement_of_all_nodes() {
    let mut cluster = Cluster::start(3, &[]);
    fill_and_save(&cluster[0], KEYS);
    for old in 0..3 {
        let new = cluster.add();
        cluster.wait_ready();
        let (is_done, error) = drain(&cluster[old], &cluster[new]);
        assert!(is_done, "{error}");
        cluster[old].kill();
    }
    (3..6).for_each(|node| cluster[node].kill());
    start_all(&mut cluster, &[3, 4, 5]);
    check(&cluster[3], KEYS);
}

#[test]
fn the_checkpoints_after_a_migration_and_a_drain_are_throttled() {
    let cluster = Cluster::start(4, &["--save", "86400 1"]);
    cluster.wait_balanced();
    fill_and_save(&cluster[0], KEYS);
    let count = |node: usize, field: &str| cluster[node].log().matches(field).count();
    let unthrottled = || [0, 1, 2].map(|node| count(node, "background=false"));
    let (before, throttled) = (unthrottled(), count(0, "background=true"));
    assert_eq!(cluster[0].ask("LARDER AFFINITY ADD g key:1*").text(), "OK");
    cluster[0].wait_view(View::Log, "a checkpoint", |log| log.matches("background=true").count() > throttled);
    // A return to single-partition mode would ask for an urgent checkpoint.
    assert_eq!(cluster[0].say("LARDER KEYS SPREAD"), "OK");
    let (is_done, error) = drain(&cluster[3], &cluster[0]);
    assert!(is_done, "{error}");
    assert_eq!(unthrottled(), before);
}

#[test]
fn one_node_stops_during_a_migration_and_the_others_crash() {
    const MANY: usize = 30_000;
    let mut cluster = Cluster::start(5, &["--keys", "spread"]);
    fill_and_save(&cluster[0], MANY);
    assert_eq!(cluster[0].ask("LARDER AFFINITY ADD g key:1*").text(), "OK");
    wait_until("keys have moved", LIMIT, || {
        let (percent, list) =
            (cluster[0].status()["migration_percent"].take(), cluster[0].ask("LARDER AFFINITY LIST JSON"));
        (percent.as_f64() > Some(20.0) || list.text().contains("\"active\"")).then_some(()).ok_or(percent)
    });
    cluster[4].stop(LIMIT);
    (0..4).for_each(|node| cluster[node].kill());
    start_all(&mut cluster, &[0, 1, 2, 3, 4]);
    check(&cluster[1], MANY);
}

#[test]
fn keys_are_merged_only_when_one_checkpoint_has_all_of_them() {
    let mut cluster = Cluster::start(5, &["--keys", "spread"]);
    fill_and_save(&cluster[0], 10 * KEYS);
    wait_until("all nodes have reported their memory", LIMIT, || {
        let merged = run_larder(&["keys", "together", "--node", &cluster[0].address().to_string()]).unwrap();
        if merged.status.success() { Ok(()) } else { Err(format!("{merged:?}")) }
    });
    (0..5).for_each(|node| cluster[node].kill());
    start_all(&mut cluster, &[0, 1, 2, 3, 4]);
    check(&cluster[0], 10 * KEYS);
}

#[test]
fn a_flush_is_not_undone_by_the_restore_of_moved_keys() {
    removal_outlasts_the_restore_of_moved_keys("FLUSHALL");
}

#[test]
fn an_invalidation_of_a_prefix_is_not_undone_by_the_restore_of_moved_keys() {
    removal_outlasts_the_restore_of_moved_keys("CACHE.INVALIDATE PREFIX key:");
}

#[test]
fn an_invalidation_of_keys_is_not_undone_by_the_restore_of_moved_keys() {
    let command = (0..KEYS).fold(format!("CACHE.INVALIDATE KEYS {KEYS}"), |words, key| format!("{words} key:{key}"));
    removal_outlasts_the_restore_of_moved_keys(&command);
}

/// Sends a command that removes all keys to a cluster that starts from checkpoints of before and after a migration.
fn removal_outlasts_the_restore_of_moved_keys(removal: &str) {
    let mut cluster = Cluster::start(5, &["--keys", "spread"]);
    fill_and_save(&cluster[0], KEYS);
    let in_the_way: Vec<_> = (0..5).map(|node| cluster[node].data_dir().join("items.saved.new")).collect();
    let block = |path| wait_until("no checkpoint", LIMIT, || fs::create_dir(path).map_err(|error| error.to_string()));
    in_the_way.iter().for_each(|path| _ = block(path));
    assert_eq!(cluster[0].ask("LARDER AFFINITY ADD g key:1*").text(), "OK");
    wait_until("the keys have moved", LIMIT, || {
        let list = cluster[0].ask("LARDER AFFINITY LIST JSON").text();
        if list.contains("\"active\"") { Ok(()) } else { Err(list) }
    });
    fs::remove_dir(&in_the_way[0]).unwrap();
    cluster[0].stop(LIMIT);
    (1..5).for_each(|node| cluster[node].kill());
    in_the_way[1..].iter().for_each(|path| fs::remove_dir(path).unwrap());
    (0..5).for_each(|node| cluster[node].start_again());
    let until_served = |command: &str| {
        let answer = || match cluster[1].connect().and_then(|mut client| client.words(command)) {
            Ok(Value::Error(error)) => Err(error),
            reply => reply.map_err(|error| error.to_string()),
        };
        wait_until(command, LIMIT, answer).0
    };
    until_served(removal);
    let exists = (0..KEYS).fold("EXISTS".to_owned(), |words, key| format!("{words} key:{key}"));
    assert_eq!(until_served(&exists), Value::Integer(0));
}

#[test]
fn a_checkpoint_that_is_newer_than_its_directory_is_loaded() {
    let mut cluster = Cluster::start(1, &[]);
    cluster[0].stop(LIMIT);
    let files = ["identity", "directory.redb"].map(|name| cluster[0].data_dir().join(name));
    let older = files.clone().map(|path| fs::read(path).unwrap());
    start_all(&mut cluster, &[0]);
    fill(&mut cluster[0].connect().unwrap(), KEYS, 10);
    cluster[0].stop(LIMIT);
    files.iter().zip(older).for_each(|(path, bytes)| fs::write(path, bytes).unwrap());
    for _ in 0..2 {
        start_all(&mut cluster, &[0]);
        check(&cluster[0], KEYS);
        cluster[0].kill();
    }
}

#[test]
fn status_shows_the_recovery_point_and_a_loss_until_it_is_acknowledged() {
    const WARNING: &str = "acknowledged writes may be lost";
    let mut cluster = Cluster::start(3, &[]);
    fill_and_save(&cluster[0], KEYS);
    cluster[1].wait_for(View::Status, "a crash of all nodes would return to the state of");
    (0..3).for_each(|node| cluster[node].kill());
    start_all(&mut cluster, &[0, 1, 2]);
    cluster[0].wait_for(View::Status, WARNING);
    cluster[0].stop(LIMIT);
    start_all(&mut cluster, &[0]);
    cluster[0].wait_for(View::Status, WARNING);

    let unacknowledged = |node: &Node| !node.http("/metrics").unwrap().1.contains("losses_unacknowledged 0\n");
    assert!(unacknowledged(&cluster[0]));
    assert!(run_larder(&["acknowledge", "--node", &cluster[0].address().to_string()]).unwrap().status.success());
    assert!(!cluster[0].ask("LARDER STATUS").text().contains(WARNING) && !unacknowledged(&cluster[0]));
}
