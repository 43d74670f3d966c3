//! Data that a node has and does not load is named in its log and in the status of every node.

use cluster_tests::process::{Cluster, Node, NodeOptions, NodeSite, run_larder, wait_until};
use std::fs;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(30);

/// Waits until the log of `node` and the status at `asked` have all of the texts.
fn expect_named(node: &Node, asked: &Node, texts: &[&str]) {
    wait_until("all is named", LIMIT, || {
        let (log, status) = (node.log(), asked.ask("LARDER STATUS").text());
        let is_named = texts.iter().all(|text| log.contains(text) && status.contains(text));
        if is_named { Ok(()) } else { Err(status) }
    });
}

#[test]
fn files_are_named_at_a_restart_and_stay_untouched() {
    let mut cluster = Cluster::start(2, &["--dbfilename", "shop.rdb"]);
    assert_eq!(cluster[1].ask("SAVE").text(), "OK");
    cluster[1].kill();
    let data = cluster[1].data_dir().canonicalize().unwrap();
    fs::create_dir(data.join("appendonlydir")).unwrap();
    let files = ["shop.rdb", "dump.rdb", "appendonlydir/appendonly.aof.manifest", "changes.log.1\x1b[2J.unread"];
    files.iter().for_each(|name| fs::write(data.join(name), "data").unwrap());
    fs::copy(data.join("items.saved"), data.join("items.saved.unread-1")).unwrap();
    cluster[1].start_again();
    cluster.wait_ready();
    let commands = [
        ("import", "shop.rdb"),
        ("import", "dump.rdb"),
        ("import", "appendonlydir"),
        ("restore", "items.saved.unread-1"),
    ]
    .map(|(command, name)| format!("larder {command} {}", data.join(name).display()));
    expect_named(&cluster[1], &cluster[0], &commands.each_ref().map(String::as_str));
    expect_named(&cluster[1], &cluster[0], &["changes.log.1\\x1b[2J.unread"]);
    files.iter().for_each(|name| assert_eq!(fs::read(data.join(name)).unwrap(), b"data"));
}

#[test]
fn keys_beyond_a_lowered_number_of_databases_are_named() {
    let mut cluster = Cluster::start(1, &["--save", "86400 1"]);
    let mut client = cluster[0].connect().unwrap();
    ["SELECT 7", "SET key value"].iter().for_each(|command| assert_eq!(client.words(command).unwrap().text(), "OK"));
    cluster[0].stop(LIMIT);
    cluster[0].set_flags(&["--databases", "2"]);
    cluster[0].start_again();
    cluster.wait_ready();
    expect_named(&cluster[0], &cluster[0], &["--databases 8"]);
    let mut client = cluster[0].connect().unwrap();
    assert_eq!(client.words("REPLCONF rdb-only 1").unwrap().text(), "OK");
    let refused = client.words("SYNC").unwrap();
    assert!(format!("{refused:?}").contains("database 7 has keys that cannot be read"), "{refused:?}");
    let (file, address) = (cluster[0].data_dir().join("export.rdb"), cluster[0].address().to_string());
    let export = run_larder(&["export", file.to_str().unwrap(), "--node", &address]).unwrap();
    let said = String::from_utf8_lossy(&export.stderr);
    assert!(export.status.code() == Some(1) && said.contains("--databases 8") && !file.exists(), "{said}");
}

#[test]
fn a_new_default_directory_names_that_of_another_port_and_the_dump_beside_it() {
    let directory = tempfile::tempdir().unwrap();
    let working = directory.path().join("node");
    fs::create_dir_all(working.join("larder-data-1")).unwrap();
    fs::write(working.join("larder-data-1/items.saved"), "data").unwrap();
    fs::write(working.join("dump.rdb"), b"REDIS0009\xff\0\0\0\0\0\0\0\0").unwrap();
    // An empty `--data-dir` stands for the default.
    let place = NodeSite { data: Some("".into()), ..NodeSite::default() };
    let mut node = Node::start("node", directory.path(), NodeOptions { place, ..NodeOptions::default() });
    node.wait_ready(LIMIT);
    expect_named(
        &node,
        &node,
        &["larder-data-1, the data directory of an earlier start", "node/dump.rdb is not updated any more"],
    );
}

#[test]
fn the_dir_of_a_redis_conf_does_not_hide_a_default_directory() {
    let directory = tempfile::tempdir().unwrap();
    let earlier = directory.path().join("node/larder-data-1");
    fs::create_dir_all(&earlier).unwrap();
    fs::write(earlier.join("items.saved"), "data").unwrap();
    let file = directory.path().join("redis.conf");
    fs::write(&file, "timeout 0\n").unwrap();
    let flags = vec!["--config".to_owned(), file.display().to_string()];
    let mut node = Node::start("node", directory.path(), NodeOptions { flags, ..NodeOptions::default() });
    node.wait_ready(LIMIT);
    expect_named(&node, &node, &["larder-data-1, the data directory of an earlier start"]);
}

#[test]
fn the_directory_of_a_node_that_stops_later_is_not_named() {
    let directory = tempfile::tempdir().unwrap();
    let working = directory.path().join("node");
    fs::create_dir_all(working.join("larder-data-1")).unwrap();
    fs::write(working.join("larder-data-1/items.saved"), "data").unwrap();
    let lock = fs::File::create(working.join("larder-data-1/lock")).unwrap();
    lock.lock().unwrap();
    let place = NodeSite { data: Some("".into()), ..NodeSite::default() };
    let mut node = Node::start("node", directory.path(), NodeOptions { place, ..NodeOptions::default() });
    node.wait_ready(LIMIT);
    lock.unlock().unwrap();
    // This shows when the node has looked again.
    fs::write(working.join("dump.rdb"), "data").unwrap();
    expect_named(&node, &node, &["node/dump.rdb is not loaded"]);
    assert!(!node.log().contains("larder-data-1,"), "{}", node.log());
}
