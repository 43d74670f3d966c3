//! Checkpoints: items survive a shutdown of all nodes.

use crate::backups::fill;
use crate::counting::{KEYS, check, count_up, start_all};
use cluster_tests::process::{Client, Cluster, Node, NodeOptions, NodeSite, Value, View, wait_until};
use rustix::process::Signal;
use std::fs;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
/// Checkpoints are written only at shutdown or on command.
const FLAGS: &[&str] = &["--save", "86400 1"];

fn ok(client: &mut Client, command: &str) {
    assert_eq!(client.words(command).unwrap().text(), "OK", "{command}");
}

fn texts(client: &mut Client, command: &str) -> Vec<String> {
    client.words(command).unwrap().elements().iter().map(Value::text).collect()
}

/// After a crash of all nodes each partition is on one node, and only a few are copied at a time.
#[test]
fn all_keys_are_served_by_every_node_before_they_are_copied() {
    let mut cluster = Cluster::start(3, FLAGS);
    let (keys, value) = (600, vec![b'x'; 20_000]);
    let mut client = cluster[0].connect().unwrap();
    for key in 0..keys {
        assert_eq!(client.command(&[b"SET", format!("key:{key}").as_bytes(), &value]).unwrap().text(), "OK");
    }
    // The first snapshot transfer would take minutes.
    ok(&mut client, "CONFIG SET move-rate 1kb");
    ok(&mut client, "SAVE");
    (0..3).for_each(|node| cluster[node].kill());
    (0..3).for_each(|node| cluster[node].start_again());
    for node in 0..3 {
        wait_until("all keys are served", LIMIT, || {
            let reply = cluster[node].connect().and_then(|mut client| client.words("DBSIZE"));
            if matches!(reply, Ok(Value::Integer(count)) if count == keys) { Ok(()) } else { Err(format!("{reply:?}")) }
        });
    }
}

#[test]
fn signals_stop_a_node_as_its_settings_say() {
    let flags = ["--save", "", "--shutdown-on-sigterm", "save", "now", "--shutdown-on-sigint", "nosave"];
    let mut cluster = Cluster::start(1, &flags);
    for (signal, value) in [(Signal::TERM, "saved"), (Signal::INT, "dropped")] {
        ok(&mut cluster[0].connect().unwrap(), &format!("SET key {value}"));
        cluster[0].signal(signal);
        cluster[0].wait_exit(LIMIT);
        start_all(&mut cluster, &[0]);
        assert_eq!(cluster[0].connect().unwrap().words("GET key").unwrap().text(), "saved");
    }
}

#[test]
fn a_lone_node_keeps_everything_it_had() {
    let mut cluster = Cluster::start(1, FLAGS);
    let mut client = cluster[0].connect().unwrap();
    ok(&mut client, "SET text value");
    ok(&mut client, "SET short value PX 600000");
    client.words("RPUSH list a b c").unwrap();
    client.words("HSET hash f 1 g 2").unwrap();
    client.words("ZADD sorted 1.5 a 2 b").unwrap();
    client.words("XADD stream 5-1 f v").unwrap();
    client.words("XGROUP CREATE stream group 0").unwrap();
    ok(&mut client, "SELECT 3");
    client.words("SADD set a").unwrap();
    let long = vec![b'x'; 3_000_000];
    assert_eq!(client.command(&[b"SET", b"long", &long]).unwrap().text(), "OK");
    for round in 0..2 {
        // Whatever stops a node may send more than one signal.
        for signal in [Signal::INT, Signal::TERM, Signal::INT] {
            cluster[0].signal(signal);
        }
        cluster[0].wait_exit(LIMIT);
        cluster[0].start_again();
        cluster.wait_ready();
        let mut client = cluster[0].connect().unwrap();
        assert_eq!(client.words("GET text").unwrap().text(), "value", "round {round}");
        let left_ms = client.words("PTTL short").unwrap().integer();
        assert!((1..600_000).contains(&left_ms), "{left_ms}");
        assert_eq!(texts(&mut client, "LRANGE list 0 -1"), ["a", "b", "c"]);
        assert_eq!(texts(&mut client, "HMGET hash f g"), ["1", "2"]);
        assert_eq!(texts(&mut client, "ZRANGE sorted 0 -1 WITHSCORES"), ["a", "1.5", "b", "2"]);
        assert_eq!(client.words("XLEN stream").unwrap().integer(), 1);
        assert_eq!(client.words("XINFO GROUPS stream").unwrap().elements().len(), 1);
        assert_eq!(client.words("DBSIZE").unwrap().integer(), 6);
        ok(&mut client, "SELECT 3");
        assert_eq!(client.words("STRLEN long").unwrap().integer(), 3_000_000);
        assert_eq!(client.words("SISMEMBER set a").unwrap().integer(), 1);
    }
    // Without a clean shutdown, the last checkpoint counts.
    let mut client = cluster[0].connect().unwrap();
    ok(&mut client, "SET text saved");
    ok(&mut client, "SAVE");
    ok(&mut client, "SET text lost");
    cluster[0].kill();
    start_all(&mut cluster, &[0]);
    let mut client = cluster[0].connect().unwrap();
    assert_eq!(client.words("GET text").unwrap().text(), "saved");
    let info = client.words("INFO persistence").unwrap().text();
    assert!(info.contains("loading:0\r\n") && info.contains("rdb_changes_since_last_save:0\r\n"), "{info}");
    // An emptied node stays empty.
    ok(&mut client, "FLUSHALL");
    cluster[0].stop(LIMIT);
    start_all(&mut cluster, &[0]);
    assert_eq!(cluster[0].connect().unwrap().words("DBSIZE").unwrap().integer(), 0);
}

#[test]
fn all_nodes_are_stopped_at_once_under_load() {
    let mut cluster = Cluster::start(3, FLAGS);
    for (round, order) in [[2, 0, 1], [1, 2, 0]].into_iter().enumerate() {
        let (progress, counting) = count_up(cluster.addresses());
        wait_until("keys are written", LIMIT, || {
            let answered = progress.answered();
            if answered > 3 * KEYS { Ok(()) } else { Err(answered) }
        });
        if round == 1 {
            // Merged keys are all in one partition, with one log.
            let mut client = cluster[1].connect().unwrap();
            ok(&mut client, "MSET together:a 1 together:b 2");
            client.words("SUNION together:x together:y").unwrap();
        }
        (0..3).for_each(|node| cluster[node].signal(Signal::TERM));
        let took: Vec<Duration> = (0..3).map(|node| cluster[node].wait_exit(LIMIT)).collect();
        assert!(took.iter().all(|took| *took < Duration::from_secs(20)), "they have waited for each other: {took:?}");
        progress.end();
        let last = counting.join().unwrap();
        start_all(&mut cluster, &order);
        (0..3).for_each(|node| check(&cluster, node, &last));
        let metrics = cluster[0].http("/metrics").unwrap().1;
        assert!(metrics.contains("\nlarder_partition_losses_total 0\n"), "nothing was lost: {metrics}");
    }
    assert_eq!(texts(&mut cluster[2].connect().unwrap(), "MGET together:a together:b"), ["1", "2"]);
}

#[test]
fn a_periodic_checkpoint_yields_to_a_requested_one() {
    let mut cluster = Cluster::start(1, FLAGS);
    let (mut client, value) = (cluster[0].connect().unwrap(), vec![b'x'; 10_000]);
    for key in 0..5000 {
        assert_eq!(client.command(&[b"SET", format!("key:{key}").as_bytes(), &value]).unwrap().text(), "OK");
    }
    ok(&mut client, "SAVE");
    assert_eq!(client.command(&[b"CONFIG", b"SET", b"save", b"1 1"]).unwrap().text(), "OK");
    let until_saving = |client: &mut Client| {
        wait_until("a periodic save is under way", LIMIT, || {
            ok(client, "SET changed yes");
            let info = client.words("INFO persistence").unwrap().text();
            if info.contains("rdb_bgsave_in_progress:1") { Ok(()) } else { Err(info) }
        });
    };
    until_saving(&mut client);
    ok(&mut client, "SAVE");
    assert!(client.words("INFO persistence").unwrap().text().contains("rdb_last_bgsave_status:ok"));
    until_saving(&mut client);
    ok(&mut client, "SET last word");
    cluster[0].stop(LIMIT);
    start_all(&mut cluster, &[0]);
    assert_eq!(cluster[0].connect().unwrap().words("DBSIZE").unwrap().integer(), 5002);
}

#[test]
fn a_periodic_checkpoint_yields_to_a_resync_and_is_repeated() {
    const YIELDED: &str = "the background checkpoint gives way";
    let mut cluster = Cluster::start(3, &["--save", "1 1", "--partitions", "1", "--compression", "no"]);
    fill(&mut cluster[0].connect().unwrap(), 10_000, 10_000);
    let leader = cluster.foremost_leader();
    let follower = (leader + 1) % 3;
    // The request for a snapshot may also fall between two checkpoints.
    wait_until("a checkpoint gives way", 3 * LIMIT, || {
        cluster[follower].kill();
        wait_until("a periodic checkpoint is under way", LIMIT, || {
            cluster[leader].ask("INCR changes");
            let is_saving = cluster[leader].connect().unwrap().info("rdb_bgsave_in_progress") == 1;
            is_saving.then_some(()).ok_or("idle")
        });
        cluster[follower].start_again();
        cluster.wait_ready();
        (0..3).any(|node| cluster[node].log().contains(YIELDED)).then_some(()).ok_or("none has")
    });
    let source = (0..3).find(|node| cluster[*node].log().contains(YIELDED)).unwrap();
    let is_repeated = |log: &str| log.rsplit(YIELDED).next().unwrap().contains("checkpoint written");
    cluster[source].wait_view(View::Log, "a later checkpoint", is_repeated);
}

#[test]
fn not_all_nodes_end_if_none_can_save() {
    let mut cluster = Cluster::start(3, FLAGS);
    let mut client = cluster[0].connect().unwrap();
    ok(&mut client, "SET key value");
    assert_eq!(client.words("WAIT 2 0").unwrap().integer(), 2);
    let in_the_way: Vec<_> = (0..3).map(|node| cluster[node].data_dir().join("items.saved.new")).collect();
    in_the_way.iter().for_each(|path| fs::create_dir(path).unwrap());
    (0..3).for_each(|node| cluster[node].signal(Signal::TERM));
    let (stays, _) = wait_until("a node goes on", LIMIT, || {
        (0..3).find(|node| cluster[*node].log().contains("the shutdown was cancelled")).ok_or("none has said so")
    });
    let others: Vec<usize> = (0..3).filter(|node| *node != stays).collect();
    others.iter().for_each(|node| cluster[*node].kill());
    in_the_way.iter().for_each(|path| fs::remove_dir(path).unwrap());
    start_all(&mut cluster, &others);
    assert_eq!(cluster[others[0]].connect().unwrap().words("GET key").unwrap().text(), "value");
}

/// A node that holds the only replicas neither exits without a checkpoint nor starts without loading it.
#[test]
fn a_lone_node_does_not_go_on_without_its_items() {
    let mut cluster = Cluster::start(1, FLAGS);
    let mut client = cluster[0].connect().unwrap();
    ok(&mut client, "MSET a 1 b 2 c 3");
    ok(&mut client, "SAVE");
    let file = cluster[0].data_dir().join("items.saved");
    let backup = fs::read(&file).unwrap();
    let in_the_way = file.with_added_extension("new");
    fs::create_dir(&in_the_way).unwrap();
    let refused = client.words("SHUTDOWN").unwrap();
    assert!(matches!(&refused, Value::Error(text) if text.starts_with("ERR Errors trying to SHUTDOWN")), "{refused:?}");
    ok(&mut client, "SET d 4");
    fs::remove_dir(in_the_way).unwrap();
    cluster[0].stop(LIMIT);

    let whole = fs::read(&file).unwrap();
    for damage in [&whole[..whole.len() - 1], &[&whole[..20], &[!whole[20]], &whole[21..]].concat()] {
        fs::write(&file, damage).unwrap();
        cluster[0].start_again();
        let (status, _) = wait_until("the node refuses to start", LIMIT, || cluster[0].try_wait().ok_or("it runs"));
        assert_eq!(status.code(), Some(1));
        cluster[0].wait_for(View::Log, "items.saved is damaged");
        assert_eq!(fs::read(&file).unwrap(), damage, "it stays where it is");
    }
    fs::write(&file, whole).unwrap();
    start_all(&mut cluster, &[0]);
    assert_eq!(texts(&mut cluster[0].connect().unwrap(), "MGET a b c d"), ["1", "2", "3", "4"]);

    ["no", "yes"].into_iter().for_each(|log| begin_with_a_backup(&backup, log));
}

/// A backup in an empty data directory starts another cluster, also if the node crashes before it has saved anything.
fn begin_with_a_backup(backup: &[u8], log: &str) {
    let other = tempfile::tempdir().unwrap();
    fs::write(other.path().join("items.saved"), backup).unwrap();
    let place = NodeSite { data: Some(other.path().to_owned()), ..NodeSite::default() };
    let flags = ["--partitions", "5", "--save", "", "--appendonly", log].map(str::to_owned).to_vec();
    let mut restored = Node::start("restored", other.path(), NodeOptions { flags, place, ..NodeOptions::default() });
    for round in 0..3 {
        restored.wait_ready(LIMIT);
        let mut client = restored.connect().unwrap();
        assert_eq!(texts(&mut client, "MGET a b c"), ["1", "2", "3"]);
        if log == "yes" {
            assert_eq!(client.words("INCR rounds").unwrap().integer(), round + 1);
        }
        restored.kill();
        restored.start_again();
    }
    restored.wait_ready(LIMIT);
}

#[test]
fn an_older_file_never_wins_and_a_damaged_one_is_not_needed() {
    let mut cluster = Cluster::start(3, FLAGS);
    let set = |cluster: &Cluster, node: usize, value: &str| {
        let mut client = cluster[node].connect().unwrap();
        (0..KEYS).for_each(|key| ok(&mut client, &format!("SET key:{key} {value}")));
    };
    let file = |cluster: &Cluster, node: usize| cluster[node].data_dir().join("items.saved");
    set(&cluster, 0, "old");
    cluster[2].stop(LIMIT);
    let older = fs::read(file(&cluster, 2)).unwrap();
    set(&cluster, 0, "new");
    ok(&mut cluster[0].connect().unwrap(), "SAVE");
    cluster[0].kill();
    cluster[1].kill();
    let mut damaged = fs::read(file(&cluster, 0)).unwrap();
    let middle = damaged.len() / 2;
    damaged[middle] ^= 1;
    fs::write(file(&cluster, 0), damaged).unwrap();
    start_all(&mut cluster, &[2, 0, 1]);
    let all_are = |cluster: &Cluster, value: &str| {
        let mut client = cluster[2].connect().unwrap();
        for key in 0..KEYS {
            assert_eq!(client.words(&format!("GET key:{key}")).unwrap().text(), value, "key:{key}");
        }
    };
    all_are(&cluster, "new");
    let log = cluster[0].log();
    assert!(log.contains("items.saved is damaged"), "{log}");

    // SAVE reaches all nodes. Then only one saves, and the others have older files.
    ok(&mut cluster[1].connect().unwrap(), "SAVE");
    set(&cluster, 1, "newest");
    cluster[1].stop(LIMIT);
    cluster[0].kill();
    cluster[2].kill();
    fs::write(file(&cluster, 2), older).unwrap();
    start_all(&mut cluster, &[0, 2, 1]);
    all_are(&cluster, "newest");
}

#[test]
fn the_file_of_a_backup_script_is_named_only_while_it_has_all_keys() {
    let mut cluster = Cluster::start(3, FLAGS);
    assert_eq!(cluster[2].ask("CONFIG GET dbfilename").elements()[1].text(), "items.saved");
    cluster.add();
    cluster.wait_ready();
    cluster.wait_balanced();
    for node in 0..4 {
        cluster[node].wait_for(View::Reply("CONFIG GET dir dbfilename"), "larder backup");
        let listed = cluster[node].say("CONFIG GET d*");
        assert!(listed.contains("databases") && !listed.contains("dbfilename"), "{listed}");
    }
    assert_eq!(cluster[3].say("SAVE"), "OK");
}

#[test]
fn writes_stop_on_request_while_most_replicas_fail_to_save() {
    let cluster = Cluster::start(3, FLAGS);
    let in_the_way: Vec<_> = (0..2).map(|node| cluster[node].data_dir().join("items.saved.new")).collect();
    in_the_way.iter().for_each(|path| fs::create_dir(path).unwrap());
    assert!(cluster[0].say("SAVE").starts_with("ERR"));
    assert_eq!(cluster[0].say("SET key value"), "OK", "by default writes go on");
    assert_eq!(cluster[0].say("CONFIG SET stop-writes-on-bgsave-error yes"), "OK");
    for node in 0..3 {
        cluster[node].wait_for(View::Reply("SET key value"), "MISCONF");
        assert_eq!(cluster[node].say("GET key"), "value");
    }
    // The node tries again by itself, and one failing replica of three stops nothing.
    fs::remove_dir(&in_the_way[1]).unwrap();
    (0..3).for_each(|node| _ = cluster[node].wait_for(View::Reply("SET key other"), "OK"));
}

#[test]
fn a_single_node_stops_writes_at_once_and_only_with_save_points() {
    let cluster = Cluster::start(1, &["--save", "86400 1", "--stop-writes-on-bgsave-error", "yes"]);
    fs::create_dir(cluster[0].data_dir().join("items.saved.new")).unwrap();
    assert!(cluster[0].say("SAVE").starts_with("ERR"));
    assert!(cluster[0].say("SET key value").starts_with("MISCONF"));
    let mut client = cluster[0].connect().unwrap();
    assert_eq!(client.command(&[b"CONFIG", b"SET", b"save", b""]).unwrap().text(), "OK");
    ok(&mut client, "SET key value");
}
