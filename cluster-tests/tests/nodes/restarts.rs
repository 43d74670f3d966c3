//! A restarted node resumes from its disk, if that is consistent with the logs of the other nodes.

use crate::counting::{KEYS, Progress, check, count_up};
use cluster_tests::process::{Cluster, Value, View, wait_until};
use std::fs;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
const GOES_ON: &str = "the replica resumes from its disk";

fn write_on(progress: &Progress) {
    let until = progress.answered() + KEYS;
    wait_until("keys are written", LIMIT, || {
        let answered = progress.answered();
        if answered > until { Ok(()) } else { Err(answered) }
    });
}

/// Restarts each node while keys are written. At the end, every replica has been recovered from disk.
fn restart_all(flags: &[&str], is_orderly: bool) {
    let mut cluster = Cluster::start(3, flags);
    let (progress, counting) = count_up(cluster.addresses());
    for node in 0..3 {
        write_on(&progress);
        if is_orderly {
            cluster[node].stop(LIMIT);
        } else {
            // Until then, its log lacks the items that it has got from the first node.
            wait_until("all nodes have saved", LIMIT, || match cluster[node].connect().unwrap().words("SAVE") {
                Ok(Value::Simple(_)) => Ok(()),
                reply => Err(format!("{reply:?}")),
            });
            write_on(&progress);
            cluster[node].kill();
        }
        write_on(&progress);
        cluster[node].start_again();
        cluster.wait_ready();
        assert!(cluster[node].log().contains(GOES_ON), "node {node} has got all items anew");
    }
    progress.end();
    let last = counting.join().unwrap();
    (0..3).for_each(|node| check(&cluster, node, &last));
    if flags.contains(&"--appendonly") {
        // The WAL of such replicas builds on the files that they were recovered from.
        (0..3).for_each(|node| cluster[node].kill());
        (0..3).for_each(|node| cluster[node].start_again());
        cluster.wait_ready();
        check(&cluster, 0, &last);
    }
}

#[test]
fn nodes_that_were_stopped_go_on_from_their_files() {
    restart_all(&["--save", "86400 1"], true);
}

#[test]
fn nodes_that_were_killed_go_on_from_their_logs() {
    restart_all(&["--appendonly", "yes", "--save", ""], false);
}

/// Without a write-ahead log, a killed node has lost its votes.
#[test]
fn a_killed_node_without_a_log_gets_new_replicas() {
    let mut cluster = Cluster::start(3, &["--save", "86400 1"]);
    for line in ["SET key saved", "SAVE", "SET key later"] {
        assert_eq!(cluster[0].connect().unwrap().words(line).unwrap().text(), "OK");
    }
    cluster[2].kill();
    cluster[2].start_again();
    cluster.wait_ready();
    let log = cluster[2].log();
    assert!(!log.contains(GOES_ON), "{log}");
    assert_eq!(cluster[2].connect().unwrap().words("GET key").unwrap().text(), "later");
}

#[test]
fn a_replica_whose_file_is_too_old_or_damaged_gets_a_snapshot() {
    let mut cluster = Cluster::start(3, &["--save", "86400 1"]);
    let mut client = cluster[0].connect().unwrap();
    let mut set = |value: &[u8]| assert_eq!(client.command(&[b"SET", b"key", value]).unwrap().text(), "OK");
    set(b"old");
    cluster[2].stop(LIMIT);
    // Far more than logs keep.
    (0..100).for_each(|_| set(&[b'x'; 100_000]));
    set(b"newer");
    wait_until("the log is cut", LIMIT, || {
        let logs = |node: usize| {
            let info = cluster[node].connect().unwrap().words("INFO memory").unwrap().text();
            let bytes = info.lines().find_map(|line| line.strip_prefix("mem_replication_backlog:")?.parse().ok());
            bytes.expect("the bytes of logs")
        };
        let bytes: [u64; 2] = [logs(0), logs(1)];
        if bytes.iter().all(|bytes| *bytes < 2_000_000) { Ok(()) } else { Err(format!("{bytes:?}")) }
    });
    cluster[2].start_again();
    cluster.wait_ready();

    set(b"the latest of all");
    let mut client = cluster[0].connect().unwrap();
    let file = cluster[2].data_dir().join("items.saved");
    wait_until("the value is in the file", LIMIT, || {
        assert_eq!(client.words("SAVE").unwrap().text(), "OK");
        let is_there = fs::read(&file).unwrap().windows(6).any(|bytes| bytes == b"latest");
        if is_there { Ok(()) } else { Err("not yet") }
    });
    cluster[2].stop(LIMIT);
    let mut bytes = fs::read(&file).unwrap();
    let at = bytes.windows(6).position(|bytes| bytes == b"latest").expect("the value");
    bytes[at] = b'L';
    fs::write(&file, bytes).unwrap();
    cluster[2].start_again();
    cluster.wait_ready();
    cluster[2].wait_for(View::Log, "the items saved here cannot be read");
    // Now only that node has the key.
    cluster[2].connect().unwrap().words("SAVE").unwrap();
    (0..3).for_each(|node| cluster[node].kill());
    (0..2).for_each(|node| fs::remove_file(cluster[node].data_dir().join("items.saved")).unwrap());
    (0..3).for_each(|node| cluster[node].start_again());
    cluster.wait_ready();
    assert_eq!(cluster[0].connect().unwrap().words("GET key").unwrap().text(), "the latest of all");
}
