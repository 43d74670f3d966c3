//! A first start beside the files of Redis.

use super::*;
use cluster_tests::process::{Node, NodeOptions, NodeSite, View};
use std::fs;
use std::path::Path;

/// A directory with an RDB file that has the keys `a` and `b`, and a third that has long expired.
fn with_dump() -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    let items = b"\0\x01a\x011\0\x01b\x012\xfc\x10\x27\0\0\0\0\0\0\0\x03old\x01v";
    fs::write(directory.path().join("dump.rdb"), rdb(items)).unwrap();
    directory
}

fn site(data: &Path) -> NodeSite {
    NodeSite { data: Some(data.to_owned()), ..NodeSite::default() }
}

fn start_in(data: &Path, flags: &[&str]) -> Node {
    let flags = flags.iter().map(ToString::to_string).collect();
    Node::start("node", data, NodeOptions { flags, place: site(data), ..NodeOptions::default() })
}

#[test]
fn a_dump_is_loaded_once_and_stays_unchanged() {
    let directory = with_dump();
    let dump = directory.path().join("dump.rdb");
    let before = fs::read(&dump).unwrap();
    // None of these may hinder the load.
    let flags = ["--rename-command", "RESTORE", "", "--user", "default", "on", "nopass", "~*", "+@all", "-select"];
    let mut node = start_in(directory.path(), &flags);
    node.wait_ready(TIMEOUT);
    assert_eq!([node.say("DBSIZE"), node.say("GET a")], ["2", "1"]);
    node.wait_for(View::Reply("LARDER STATUS"), "dump.rdb is not updated any more");
    node.kill();
    node.start_again();
    node.wait_ready(TIMEOUT);
    assert_eq!(node.say("DEL a"), "1", "the load was saved before the node served");
    node.stop(TIMEOUT);
    node.start_again();
    node.wait_ready(TIMEOUT);
    assert_eq!(node.say("DBSIZE"), "1");
    node.stop(TIMEOUT);
    drop(node);

    let other = tempfile::tempdir().unwrap();
    for name in ["dump.rdb", "loaded-by-larder.json"] {
        fs::copy(directory.path().join(name), other.path().join(name)).unwrap();
    }
    let mut node = start_in(other.path(), &[]);
    node.wait_ready(TIMEOUT);
    assert_eq!(node.say("DBSIZE"), "0");
    node.wait_for(View::Log, "dump.rdb is not loaded again");
    assert_eq!(fs::read(dump).unwrap(), before);
}

#[test]
fn with_appendonly_the_aof_wins_and_its_expiry_times_count_at_the_end() {
    let directory = with_dump();
    let aof = directory.path().join("appendonlydir");
    fs::create_dir(&aof).unwrap();
    fs::write(aof.join("appendonly.aof.manifest"), "file one seq 1 type i\n").unwrap();
    let commands = ["SET gone 1 PXAT 10000", "SET kept 1 PXAT 10000", "INCR kept", "PEXPIREAT kept 4102444800000"];
    fs::write(aof.join("one"), encoded(&commands)).unwrap();
    let mut node = start_in(directory.path(), &["--appendonly", "yes"]);
    node.wait_ready(TIMEOUT);
    assert_eq!(["DBSIZE", "GET kept", "PEXPIRETIME kept"].map(|it| node.say(it)), ["1", "2", "4102444800000"]);
}

#[test]
fn what_fails_an_import_fails_the_start_and_the_next_one_starts_over() {
    let directory = tempfile::tempdir().unwrap();
    let (dump, whole) = (directory.path().join("dump.rdb"), rdb(b"\0\x01a\x011\xfe\x14\0\x01b\x012"));
    fs::write(&dump, &whole[..whole.len() - 12]).unwrap();
    let mut node = start_in(directory.path(), &[]);
    for reason in ["Nothing was imported", "--databases 21"] {
        let (status, _) = wait_until("the node refuses to start", TIMEOUT, || node.try_wait().ok_or("it runs"));
        assert_eq!(status.code(), Some(1));
        assert!(node.wait_for(View::Log, reason).contains("dump.rdb cannot be loaded"));
        fs::write(&dump, &whole).unwrap();
        if reason.starts_with("--") {
            node.set_flags(&["--databases", "21"]);
        }
        node.start_again();
    }
    node.wait_ready(TIMEOUT);
    assert!(node.say("INFO keyspace").contains("db20:keys=1"));
}

#[test]
fn a_node_that_joins_ignores_its_dump_and_a_restore_replaces_only_an_untouched_load() {
    let (first, second) = (with_dump(), tempfile::tempdir().unwrap());
    fs::write(second.path().join("dump.rdb"), rdb(b"\0\x01c\x013")).unwrap();
    let cluster = Cluster::start_at(vec![site(first.path()), site(second.path())], &[]);
    cluster[1].wait_for(View::Log, "dump.rdb is not loaded");
    assert_eq!([cluster[1].say("DBSIZE"), cluster[1].say("GET b")], ["2", "2"]);
    let backup = first.path().join("backup").display().to_string();
    assert_ends(larder(cluster[0].address(), &["backup", &backup]), 0, "");
    assert_ends(larder(cluster[1].address(), &["restore", &backup]), 0, "holds only what it loaded");
    assert_ends(larder(cluster[1].address(), &["restore", &backup]), 1, "the cluster is not empty");
}

#[test]
fn following_replaces_an_untouched_load_also_after_a_restart() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    redis.connect().unwrap().ask("SET newer 1");
    for (change, is_killed) in [("GET a", false), ("SET a mine", false), ("SET a mine", true)] {
        let directory = with_dump();
        let mut node = start_in(directory.path(), &["--appendonly", "yes"]);
        node.wait_ready(TIMEOUT);
        node.ask(change);
        if is_killed {
            node.kill()
        } else {
            _ = node.stop(TIMEOUT)
        }
        node.start_again();
        node.wait_ready(TIMEOUT);
        if change.starts_with("GET") {
            assert_ends(ImportProcess::start(redis.address(), node.address(), &[]).switch_over(), 0, "");
            assert_eq!([node.say("DBSIZE"), node.say("GET newer")], ["1", "1"]);
        } else {
            assert_ends(
                larder(node.address(), &["import", "--follow", &format!("redis://{}", redis.address())]),
                1,
                "--replace",
            );
            assert_eq!(node.say("GET a"), "mine");
        }
    }
}

#[test]
fn a_key_that_cannot_be_stored_is_named_in_the_log_unless_user_data_is_hidden() {
    for (hides, shown) in [("no", "INCR private"), ("yes", "INCR *redacted*")] {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("appendonly.aof"), encoded(&["SET private x", "INCR private"])).unwrap();
        let node = start_in(directory.path(), &["--appendonly", "yes", "--hide-user-data-from-log", hides]);
        let log = node.wait_for(View::Log, "cannot be loaded");
        assert!(log.contains(shown) && log.contains("private") == (hides == "no"), "{log}");
    }
}

#[test]
fn the_load_survives_a_crash_of_all_nodes_after_others_have_joined() {
    let directory = with_dump();
    let mut cluster = Cluster::start_at(vec![site(directory.path()), NodeSite::default(), NodeSite::default()], &[]);
    cluster[0].wait_for(View::Log, "checkpoint written");
    (0..3).for_each(|node| cluster[node].kill());
    (0..3).for_each(|node| cluster[node].start_again());
    cluster.wait_ready();
    assert_eq!([cluster[1].say("DBSIZE"), cluster[2].say("GET a")], ["2", "1"]);
}

#[test]
fn a_restore_keeps_what_clients_write_while_it_measures_its_file() {
    let directory = tempfile::tempdir().unwrap();
    let items = String::from_iter((0..100_000).map(|number| format!("\0\x06{number:06}\x01v")));
    fs::write(directory.path().join("dump.rdb"), rdb(items.as_bytes())).unwrap();
    let mut node = start_in(directory.path(), &[]);
    node.wait_ready(TIMEOUT);
    let (backup, mut here) = (directory.path().join("backup").display().to_string(), node.connect().unwrap());
    assert_ends(larder(node.address(), &["backup", &backup]), 0, "");
    let mut command = Command::new(larder_binary());
    command.args(["restore", &backup, "--node", &node.address().to_string()]);
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let told = BufReader::new(child.stderr.take().unwrap()).lines();
    let mut restoring = ImportProcess { child, told };
    restoring.wait_for("holds only what it loaded");
    assert_eq!(here.say("SET mine 1"), "OK");
    restoring.told.by_ref().for_each(drop);
    assert_eq!(here.say("GET mine"), "1");
}

#[test]
fn following_keeps_what_clients_write_before_its_hold() {
    let directory = with_dump();
    let mut node = start_in(directory.path(), &[]);
    node.wait_ready(TIMEOUT);
    let source = TcpListener::bind("127.0.0.1:0").unwrap();
    let child = follow(source.local_addr().unwrap(), node.address(), &[]);
    // The import has examined the cluster by now, and waits for its source.
    let accepted = source.accept().unwrap();
    assert_eq!(node.say("SET a mine"), "OK");
    drop((source, accepted));
    let output = child.wait_with_output().unwrap();
    assert_ends((output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned()), 1, "--replace deletes");
}
