//! With a write-ahead log, acknowledged writes survive a simultaneous crash of all nodes.

use crate::counting::{KEYS, check, count_up, start_all};
use crate::process::replicas_held;
use cluster_tests::process::{Cluster, SHARDED, Value, View, wait_until};
use rustix::process::Signal;
use std::fs;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
const FLAGS: &[&str] = &["--appendonly", "yes", "--save", ""];

/// Waits until every node has all its items in its WAL or its checkpoint.
fn until_logged(cluster: &Cluster) {
    for node in 0..cluster.len() {
        wait_until("all items are on the disk", LIMIT, || {
            let info = cluster[node].connect().unwrap().words("INFO persistence").unwrap().text();
            if info.contains("aof_rewrite_scheduled:0\r\n") { Ok(()) } else { Err(info) }
        });
    }
}

/// Partitions are separate in the first round, merge under load in the second, and are merged in the third.
#[test]
fn acknowledged_writes_survive_a_crash_of_all_nodes() {
    let mut cluster = Cluster::start(3, FLAGS);
    for (round, order) in [[2, 0, 1], [1, 2, 0], [0, 1, 2]].into_iter().enumerate() {
        let (progress, counting) = count_up(cluster.addresses());
        let until_written = |more: u32| {
            let before = progress.answered();
            wait_until("keys are written", LIMIT, || {
                let answered = progress.answered() - before;
                if answered > more { Ok(()) } else { Err(answered) }
            });
        };
        until_written(2 * KEYS);
        until_logged(&cluster);
        if round == 1 {
            let joined = cluster[1].connect().unwrap().words("SUNIONSTORE together:x counter:none together:y").unwrap();
            assert_eq!(joined.integer(), 0);
            until_written(KEYS);
        }
        (0..3).for_each(|node| cluster[node].kill());
        progress.end();
        let last = counting.join().unwrap();
        start_all(&mut cluster, &order);
        (0..3).for_each(|node| check(&cluster, node, &last));
        let metrics = cluster[0].http("/metrics").unwrap().1;
        assert!(metrics.contains("\nlarder_partition_losses_total 0\n"), "round {round}: nothing was lost: {metrics}");
    }
}

/// The disks as a power cut would leave them: each is copied at another moment while clients write, and the last record
/// is torn.
#[test]
fn disk_images_have_all_acknowledged_writes() {
    let mut cluster = Cluster::start(3, &[FLAGS, &["--appendfsync", "always"]].concat());
    let (progress, counting) = count_up(cluster.addresses());
    wait_until("keys are written", LIMIT, || {
        let answered = progress.answered();
        if answered > 3 * KEYS { Ok(()) } else { Err(answered) }
    });
    until_logged(&cluster);
    let mut client = cluster[0].connect().unwrap();
    assert_eq!(client.words("SET answered before").unwrap().text(), "OK");
    let read = |node: usize| {
        let entries = fs::read_dir(cluster[node].data_dir()).unwrap().map(|entry| entry.unwrap().path());
        let files = entries.filter(|path| {
            let name = path.file_name().unwrap().to_string_lossy().into_owned();
            name.starts_with("changes.log") || name == "items.saved"
        });
        // Copied first, since it records the minimum lengths of the other files.
        let files = [cluster[node].data_dir().join("changes.bounds")].into_iter().chain(files);
        files.map(|path| (fs::read(&path).unwrap(), path)).map(|(bytes, path)| (path, bytes)).collect::<Vec<_>>()
    };
    let replicas: Vec<_> = (0..3).map(read).collect();
    progress.end();
    counting.join().unwrap();
    assert_eq!(client.words("SET answered later").unwrap().text(), "OK");
    (0..3).for_each(|node| cluster[node].kill());
    for (path, mut bytes) in replicas.into_iter().flatten() {
        if path.file_name().unwrap().to_string_lossy().starts_with("changes.log") {
            bytes.extend_from_slice(&[90, 0, 0, 0, 1, 2, 3]);
        }
        fs::write(path, bytes).unwrap();
    }
    start_all(&mut cluster, &[1, 0, 2]);
    for node in 0..3 {
        let mut client = cluster[node].connect().unwrap();
        assert_eq!(client.words("GET answered").unwrap().text(), "before");
        assert_eq!(client.words("DBSIZE").unwrap().integer(), i64::from(KEYS) + 1);
    }
}

/// The node that survives was frozen, so the two that crash have more on their disks than it has in its memory.
#[test]
fn writes_acknowledged_by_two_nodes_survive_their_crash() {
    let mut cluster = Cluster::start(3, FLAGS);
    until_logged(&cluster);
    cluster[2].signal(Signal::STOP);
    // More than the sockets of the frozen node take.
    let (keys, value) = (600, vec![b'x'; 50_000]);
    let mut client = cluster[0].connect().unwrap();
    for key in 0..keys {
        wait_until("the others take writes", LIMIT, || {
            let reply = client.command(&[b"SET", format!("key:{key}").as_bytes(), &value]).unwrap();
            if matches!(reply, Value::Error(_)) { Err(format!("{reply:?}")) } else { Ok(()) }
        });
    }
    (0..2).for_each(|node| cluster[node].kill());
    cluster[2].signal(Signal::CONT);
    start_all(&mut cluster, &[0, 1]);
    assert_eq!(cluster[2].connect().unwrap().words("DBSIZE").unwrap().integer(), keys);
    let metrics = cluster[2].http("/metrics").unwrap().1;
    assert!(metrics.contains("\nlarder_partition_losses_total 0\n"), "{metrics}");
}

/// Two nodes have acknowledged a write. The WAL of one of them is lost, and the other one restarts late.
#[test]
fn a_late_node_is_waited_for_if_another_disk_lacks_its_log() {
    let mut cluster = Cluster::start(3, FLAGS);
    until_logged(&cluster);
    cluster[2].kill();
    wait_until("the others take writes", LIMIT, || {
        let reply = cluster[0].connect().unwrap().words("SET answered yes").unwrap();
        if matches!(reply, Value::Error(_)) { Err(format!("{reply:?}")) } else { Ok(()) }
    });
    (0..2).for_each(|node| cluster[node].kill());
    remove_log(&cluster, 0);
    [0, 2].into_iter().for_each(|node| cluster[node].start_again());
    wait_until("the others have no majority of states", LIMIT, || {
        let reply = cluster[2].connect().and_then(|mut client| client.words("GET answered"));
        assert!(matches!(reply, Ok(Value::Error(_)) | Err(_)), "{reply:?}");
        let is_down = matches!(&reply, Ok(Value::Error(text)) if text.starts_with("CLUSTERDOWN"));
        if is_down && cluster[2].log().contains("the replica resumes") { Ok(()) } else { Err(format!("{reply:?}")) }
    });
    start_all(&mut cluster, &[1]);
    assert_eq!(cluster[2].connect().unwrap().words("GET answered").unwrap().text(), "yes");
}

fn remove_log(cluster: &Cluster, node: usize) {
    let files = fs::read_dir(cluster[node].data_dir()).unwrap().map(|entry| entry.unwrap().path());
    files.filter(|path| path.to_string_lossy().contains("changes.log")).for_each(|path| fs::remove_file(path).unwrap());
}

/// Replicas that are still loading never win over the disk of the node that they load from.
#[test]
fn a_node_that_is_killed_while_others_join_loses_nothing() {
    let mut cluster = Cluster::start(1, &[FLAGS, &SHARDED].concat());
    let (keys, value) = (2000, vec![b'x'; 20_000]);
    let mut client = cluster[0].connect().unwrap();
    for key in 0..keys {
        let reply = client.command(&[b"SET", format!("key:{key}").as_bytes(), &value]).unwrap();
        assert_eq!(reply.text(), "OK");
    }
    cluster.add();
    cluster.add();
    wait_until("the others get replicas", LIMIT, || {
        let held: u64 = replicas_held(&cluster, 0).into_iter().skip(1).sum();
        if held > 2 { Ok(()) } else { Err(held) }
    });
    cluster[0].kill();
    start_all(&mut cluster, &[0]);
    for node in 0..3 {
        assert_eq!(cluster[node].connect().unwrap().words("DBSIZE").unwrap().integer(), keys, "node {node}");
    }
}

/// After a crash the node has no replicas any more, but its disk may be one of two with the items.
#[test]
fn a_drain_that_a_crash_interrupts_ends_when_all_replicas_are_there() {
    let mut cluster = Cluster::start(4, FLAGS);
    let (keys, value) = (600, vec![b'x'; 20_000]);
    let mut client = cluster[0].connect().unwrap();
    for key in 0..keys {
        assert_eq!(client.command(&[b"SET", format!("key:{key}").as_bytes(), &value]).unwrap().text(), "OK");
    }
    until_logged(&cluster);
    assert_eq!(client.words("CONFIG SET move-rate 1mb").unwrap().text(), "OK");
    let id = cluster[3].connect().unwrap().words("CLUSTER MYID").unwrap().text();
    assert_eq!(client.words(&format!("LARDER DRAIN {id}")).unwrap().text(), "OK");
    (0..4).for_each(|node| cluster[node].kill());
    (0..4).for_each(|node| cluster[node].start_again());
    let (status, _) = wait_until("the node has left", 2 * LIMIT, || {
        let asked = cluster[0].connect().and_then(|mut client| client.words("LARDER STATUS JSON"));
        let text = asked.map_err(|error| error.to_string())?.text();
        let status: serde_json::Value = serde_json::from_str(&text).map_err(|_| text.clone())?;
        let is_up = |node: &serde_json::Value| node["state"] == "up" && node["id"] != id;
        let has_left = status["nodes"].as_array().is_some_and(|nodes| nodes.len() == 3 && nodes.iter().all(is_up));
        if has_left { Ok(status) } else { Err(text) }
    });
    let replicas = |partition: &serde_json::Value| partition["copies"].as_array().unwrap().len();
    assert!(status["partitions"].as_array().unwrap().iter().all(|partition| replicas(partition) == 3), "{status}");
    cluster[3].kill();
    assert_eq!(cluster[1].connect().unwrap().words("DBSIZE").unwrap().integer(), keys);
}

#[test]
fn a_lone_node_goes_on_where_it_was_killed() {
    ["always", "everysec"].into_iter().for_each(go_on_alone);
}

#[test]
fn a_lone_node_does_not_start_with_a_log_whose_items_are_gone() {
    let mut cluster = Cluster::start(1, FLAGS);
    let mut client = cluster[0].connect().unwrap();
    for line in ["SET k 1", "SAVE", "APPEND k 2"] {
        client.words(line).unwrap();
    }
    cluster[0].kill();
    let [file, aside] = ["items.saved", "aside"].map(|name| cluster[0].data_dir().join(name));
    fs::rename(&file, &aside).unwrap();
    cluster[0].start_again();
    wait_until("the node has ended", LIMIT, || cluster[0].try_wait().ok_or("it runs"));
    cluster[0].wait_for(View::Log, "items.saved is missing");
    fs::rename(&aside, &file).unwrap();
    start_all(&mut cluster, &[0]);
    assert_eq!(cluster[0].connect().unwrap().words("GET k").unwrap().text(), "12");
}

#[test]
fn a_lone_node_says_that_its_log_is_gone() {
    const WARNING: &str = "the write-ahead log is incomplete";
    let mut cluster = Cluster::start(1, FLAGS);
    for line in ["SET k 1", "SAVE", "APPEND k 2"] {
        cluster[0].connect().unwrap().words(line).unwrap();
    }
    cluster[0].kill();
    assert!(!cluster[0].log().contains(WARNING), "{}", cluster[0].log());
    remove_log(&cluster, 0);
    start_all(&mut cluster, &[0]);
    assert_eq!(cluster[0].connect().unwrap().words("GET k").unwrap().text(), "1");
    cluster[0].wait_for(View::Log, WARNING);
}

fn go_on_alone(mode: &str) {
    let mut cluster = Cluster::start(1, &[FLAGS, &["--appendfsync", mode]].concat());
    let log = |cluster: &Cluster| {
        let entries = fs::read_dir(cluster[0].data_dir()).unwrap().map(|entry| entry.unwrap());
        let logs = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("changes.log."));
        // A checkpoint may have deleted a file meanwhile.
        logs.filter_map(|entry| Some(entry.metadata().ok()?.len())).sum::<u64>()
    };
    for round in 1..6 {
        let mut client = cluster[0].connect().unwrap();
        assert_eq!(client.words("INCR rounds").unwrap().integer(), round);
        client.words(&format!("RPUSH list {round} x")).unwrap();
        client.words("MULTI").unwrap();
        client.words("SET a 1 PX 3600000").unwrap();
        client.words(&format!("ZADD scores {round} {round}")).unwrap();
        client.words("EXEC").unwrap();
        client.words("EVAL return(redis.call('HINCRBY',KEYS[1],ARGV[1],1)) 1 hash f").unwrap();
        if mode == "always" {
            let synced = client.words("WAITAOF 1 0 0").unwrap();
            assert_eq!(synced.elements().iter().map(Value::integer).collect::<Vec<_>>(), [1, 0]);
        }
        if round == 4 {
            // Until then, each start replays the WALs of all earlier starts.
            let before = log(&cluster);
            client.words("BGREWRITEAOF").unwrap();
            wait_until("the log is short", LIMIT, || Some(log(&cluster)).filter(|now| *now < before).ok_or(before));
        }
        cluster[0].kill();
        start_all(&mut cluster, &[0]);
        let mut client = cluster[0].connect().unwrap();
        assert_eq!(client.words("LLEN list").unwrap().integer(), 2 * round);
        assert_eq!(client.words("ZCARD scores").unwrap().integer(), round);
        assert_eq!(client.words("HGET hash f").unwrap().text(), round.to_string());
        assert!((1..=3_600_000).contains(&client.words("PTTL a").unwrap().integer()));
    }
    let refused = cluster[0].connect().unwrap().words("CONFIG SET appendonly no").unwrap();
    assert!(matches!(&refused, Value::Error(text) if text.contains("at a start of the node")), "{refused:?}");
}
