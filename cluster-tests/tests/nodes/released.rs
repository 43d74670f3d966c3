//! The data directories and backups that released versions wrote, in `server/tests/released`, open whole.

mod clusters;

use cluster_tests::process::{Cluster, Node, NodeOptions, NodeSite, Value, free_ports, run_larder};
use serde_json::Value as Json;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);

fn released(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../server/tests/released").join(path)
}

/// Gives a write-ahead log this machine's boot id. One of an earlier boot may have lost its end, and tagged keys do not
/// survive that.
fn adopt_boot(file: &Path) {
    let mut bytes = fs::read(file).unwrap();
    if bytes.starts_with(b"LARDLOG") {
        let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap().trim().replace('-', "");
        bytes[9..25].copy_from_slice(&u128::from_str_radix(&boot_id, 16).unwrap().to_be_bytes());
        fs::write(file, bytes).unwrap();
    }
}

/// Starts a node on a copy of a version's files, as if its process had been killed on this machine.
fn start_on(version: &str, directory: &Path, flags: &[&str]) -> Node {
    for file in fs::read_dir(released(version)).unwrap().map(Result::unwrap) {
        if file.path().is_file() {
            let copy = directory.join(file.file_name());
            fs::write(&copy, fs::read(file.path()).unwrap()).unwrap();
            adopt_boot(&copy);
        }
    }
    let place = NodeSite { data: Some(directory.to_owned()), ..NodeSite::default() };
    let flags = [&["--persist", "log"], flags].concat().into_iter().map(str::to_owned).collect();
    let mut node = Node::start("node", directory, NodeOptions { place, flags, ..NodeOptions::default() });
    node.wait_ready(LIMIT);
    node
}

fn crash_and_restart(node: &mut Node) {
    node.kill();
    node.start_again();
    node.wait_ready(LIMIT);
}

fn shown(reply: &Value) -> String {
    match reply {
        Value::Bulk(None) | Value::Array(None) => "nil".to_owned(),
        Value::Integer(number) => number.to_string(),
        Value::Array(Some(elements)) => format!("[{}]", elements.iter().map(shown).collect::<Vec<_>>().join(" ")),
        Value::Error(text) => format!("-{text}"),
        text => text.text(),
    }
}

/// Runs lines of the form `COMMAND => REPLY` on one connection.
fn assert_replies(node: &Node, lines: &str) {
    let mut client = node.connect().unwrap();
    for (command, expected) in lines.lines().map(|line| line.trim().split_once(" => ").unwrap()) {
        assert_eq!(shown(&client.words(command).unwrap()), expected, "{command}");
    }
}

fn json(node: &Node, command: &str) -> Json {
    serde_json::from_str(&node.connect().unwrap().words(command).unwrap().text()).unwrap()
}

fn assert_memcached_flags(port: u16) {
    let (mut stream, mut reply) = (TcpStream::connect(("127.0.0.1", port)).unwrap(), String::new());
    stream.set_read_timeout(Some(LIMIT)).unwrap();
    stream.write_all(b"get saved:flagged logged:flagged\r\nquit\r\n").unwrap();
    stream.read_to_string(&mut reply).unwrap();
    assert_eq!(reply, "VALUE saved:flagged 4711 5\r\nvalue\r\nVALUE logged:flagged 4711 5\r\nvalue\r\nEND\r\n");
}

/// The directory is that of a killed node: a checkpoint, a write-ahead log after it, merged partitions, a function and
/// a user.
#[test]
fn a_data_directory_of_version_0_2_opens_at_level_5() {
    let directory = tempfile::tempdir().unwrap();
    let mut node = start_on("0.2.0", directory.path(), &[]);
    for _ in 0..2 {
        assert_eq!(json(&node, "LARDER STATUS JSON")["level"], 5);
        assert_replies(
            &node,
            "GET text => hello world
             LINDEX moved 0 => a
             FCALL hello 0 => hi
             DBSIZE => 49
             PEXPIRETIME due => 4102444800000
             SELECT 3 => OK
             GET third => database
             AUTH reader secret => OK",
        );
        crash_and_restart(&mut node);
    }
}

/// Version 0.2 accepted such a line and ignored it. In force, it would allow no key.
#[test]
fn a_user_line_that_version_0_2_ignored_locks_nobody_out() {
    let (directory, file) = (tempfile::tempdir().unwrap(), tempfile::NamedTempFile::new().unwrap());
    fs::write(&file, "user default on nopass +@all\n").unwrap();
    let mut node = start_on("0.2.0", directory.path(), &["--config", file.path().to_str().unwrap()]);
    for _ in 0..2 {
        assert_replies(&node, "SET k v => OK");
        crash_and_restart(&mut node);
    }
}

/// The directory is that of a killed node whose partitions have Raft groups. The keys with `saved:` are in its
/// checkpoint, and those with `logged:` in its write-ahead log. `replies.txt` has what that node answered.
fn open_data_directory(version: &str) {
    let (directory, port) = (tempfile::tempdir().unwrap(), free_ports(1)[0]);
    let mut node = start_on(version, directory.path(), &["--keys", "spread", "--memcached-port", &port.to_string()]);
    for _ in 0..2 {
        assert_replies(&node, &fs::read_to_string(released(version).join("replies.txt")).unwrap());
        assert_memcached_flags(port);
        let rule = json(&node, "LARDER AFFINITY LIST JSON")["rules"][0].take();
        assert!(rule["pattern"] == "queue:*" && rule["state"] == "active" && rule["keys"] == 2, "{rule}");
        assert_eq!(json(&node, "LARDER STATUS JSON")["level"], 5, "version 0.5 may come back");
        crash_and_restart(&mut node);
    }
    assert_replies(
        &node,
        "CACHE.INVALIDATE TAGS 1 teams:2 => OK
         MGET saved:page logged:page => [nil nil]",
    );
}

#[test]
fn a_data_directory_of_version_0_3_opens() {
    open_data_directory("0.3.0");
}

/// It also has search indexes, protected keys, a change feed with tables, and values with inputs.
#[test]
fn a_data_directory_of_version_0_4_opens() {
    open_data_directory("0.4.0");
}

/// Its indexes were altered, and its node had a replica port.
#[test]
fn a_data_directory_of_version_0_5_opens() {
    open_data_directory("0.5.0");
}

#[test]
fn a_backup_of_version_0_3_is_restored() {
    restore_backup("0.3.0");
}

/// It has search indexes, and therefore format 2.
#[test]
fn a_backup_of_version_0_4_is_restored() {
    restore_backup("0.4.0");
}

#[test]
fn a_backup_of_version_0_5_is_restored() {
    restore_backup("0.5.0");
}

#[test]
fn a_backup_of_version_0_6_is_restored() {
    restore_backup("0.6.0");
}

/// `backup-replies.txt` has what that version answered after it had restored the backup.
fn restore_backup(version: &str) {
    let port = free_ports(1)[0];
    let cluster = Cluster::start(1, &["--memcached-port", &port.to_string()]);
    let (backup, address) = (released(version).join("backup"), cluster[0].address().to_string());
    let output = run_larder(&["restore", backup.to_str().unwrap(), "--node", &address]).unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_replies(&cluster[0], &fs::read_to_string(released(version).join("backup-replies.txt")).unwrap());
    assert_memcached_flags(port);
}
