//! Replicas whose state is on disk keep their ids across a restart, and a loss is counted exactly where there may be
//! one.

use crate::counting::{check, count_up, start_all};
use cluster_tests::process::{Cluster, Node, NodeOptions, NodeSite, Value, View, wait_until};
use rustix::process::Signal;
use std::fs;
use std::path::Path;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
const FLAGS: &[&str] = &["--save", "86400 1", "--shutdown-grace", "1"];
const KEYS: u32 = 60;

/// The first reply that is no error.
fn served(node: &Node, line: &str) -> String {
    let ask = || match node.connect().and_then(|mut client| client.words(line)) {
        Ok(Value::Error(text)) => Err(text),
        reply => reply.map(|reply| reply.text()).map_err(|error| error.to_string()),
    };
    wait_until(line, LIMIT, ask).0
}

fn set_all(node: &Node, value: &str) {
    (0..KEYS).for_each(|key| assert_eq!(served(node, &format!("SET key:{key} {value}")), "OK"));
}

fn assert_all(node: &Node, value: &str) {
    (0..KEYS).for_each(|key| assert_eq!(served(node, &format!("GET key:{key}")), value, "key:{key}"));
}

fn losses(node: &Node) -> u64 {
    let metrics = node.http("/metrics").unwrap().1;
    metrics.lines().find_map(|line| line.strip_prefix("larder_partition_losses_total ")?.parse().ok()).unwrap()
}

fn stop_all(cluster: &mut Cluster, nodes: &[usize]) {
    nodes.iter().for_each(|node| cluster[*node].signal(Signal::TERM));
    nodes.iter().for_each(|node| _ = cluster[*node].wait_exit(LIMIT));
}

#[test]
fn a_paused_node_does_not_win_over_two_that_were_restarted() {
    let mut cluster = Cluster::start(3, FLAGS);
    set_all(&cluster[0], "old");
    cluster[2].signal(Signal::STOP);
    set_all(&cluster[0], "new");
    stop_all(&mut cluster, &[0, 1]);
    (0..2).for_each(|node| cluster[node].start_again());
    // The two are a majority by themselves.
    assert_all(&cluster[1], "new");
    cluster[2].signal(Signal::CONT);
    cluster.wait_ready();
    assert_all(&cluster[2], "new");
    assert_eq!(losses(&cluster[2]), 0);
}

#[test]
fn after_a_full_stop_no_items_are_sent_and_one_kill_loses_nothing() {
    let mut cluster = Cluster::start(3, FLAGS);
    let (mut client, value) = (cluster[0].connect().unwrap(), vec![b'x'; 50_000]);
    for key in 0..200 {
        assert_eq!(client.command(&[b"SET", format!("fill:{key}").as_bytes(), &value]).unwrap().text(), "OK");
    }
    // To send a single partition would take longer than this test waits.
    assert_eq!(client.words("CONFIG SET move-rate 1kb").unwrap().text(), "OK");
    stop_all(&mut cluster, &[0, 1, 2]);
    start_all(&mut cluster, &[2, 0, 1]);
    set_all(&cluster[0], "after");
    cluster[0].kill();
    assert_all(&cluster[1], "after");
    assert_eq!(losses(&cluster[1]), 0);
}

#[test]
fn a_node_restarts_while_another_is_dead() {
    let mut cluster = Cluster::start(3, &[FLAGS, &["--persist", "log"]].concat());
    assert_eq!(served(&cluster[0], "SAVE"), "OK");
    cluster[2].kill();
    set_all(&cluster[0], "first");
    cluster[1].stop(LIMIT);
    cluster[1].start_again();
    set_all(&cluster[0], "second");
    cluster[0].kill();
    cluster[0].start_again();
    assert_all(&cluster[0], "second");
    assert_eq!(losses(&cluster[0]), 0);
}

#[test]
fn a_crash_of_all_nodes_after_a_clean_restart_is_a_counted_loss() {
    let mut cluster = Cluster::start(3, FLAGS);
    set_all(&cluster[0], "saved");
    stop_all(&mut cluster, &[0, 1, 2]);
    start_all(&mut cluster, &[0, 1, 2]);
    set_all(&cluster[0], "lost");
    assert_eq!(losses(&cluster[0]), 0);
    (0..3).for_each(|node| cluster[node].kill());
    start_all(&mut cluster, &[0, 1, 2]);
    assert_all(&cluster[0], "saved");
    assert!(losses(&cluster[0]) > 0);
}

#[test]
fn a_partition_without_replicas_acknowledges_no_forwarded_write_after_its_last_checkpoint() {
    let mut cluster = Cluster::start(2, &[FLAGS, &["--replicas", "1"]].concat());
    let (progress, counting) = count_up(vec![cluster[1].address()]);
    wait_until("keys are written", LIMIT, || Some(()).filter(|()| progress.answered() > 500).ok_or("too few"));
    let _ = cluster[0].connect().unwrap().words("SHUTDOWN NOW");
    cluster[0].wait_exit(LIMIT);
    progress.end();
    let last = counting.join().unwrap();
    start_all(&mut cluster, &[0]);
    check(&cluster, 0, &last);
    assert_eq!(losses(&cluster[0]), 0);
}

#[test]
fn a_lone_node_distinguishes_torn_corrupt_and_truncated_wals() {
    let mut cluster = Cluster::start(1, &["--persist", "log", "--appendfsync", "always"]);
    set_all(&cluster[0], "value");
    cluster[0].kill();
    let path = cluster[0].data_dir().join("changes.log.1");
    let whole = fs::read(&path).unwrap();
    fs::write(&path, [&whole[..], &[90, 0, 0, 0], &[0; 200]].concat()).unwrap();
    start_all(&mut cluster, &[0]);
    assert_all(&cluster[0], "value");
    assert!(cluster[0].log().contains("torn write") && losses(&cluster[0]) == 0, "{}", cluster[0].log());
    cluster[0].kill();

    let middle = whole.len() / 2;
    fs::write(&path, [&whole[..middle], &[0; 200], &whole[middle + 200..]].concat()).unwrap();
    cluster[0].start_again();
    wait_until("the node refuses to start", LIMIT, || cluster[0].try_wait().ok_or("it runs"));
    cluster[0].wait_for(View::Log, "changes.log.1 is damaged");

    fs::write(&path, &whole[..middle]).unwrap();
    start_all(&mut cluster, &[0]);
    assert!(cluster[0].log().contains("but had at least") && losses(&cluster[0]) > 0, "{}", cluster[0].log());
    assert_eq!(served(&cluster[0], "GET key:0"), "value");
}

/// Starts a node in a directory with these files.
fn start_with(directory: &Path, files: impl Iterator<Item = std::path::PathBuf>, options: NodeOptions) -> Node {
    files.for_each(|file| _ = fs::copy(&file, directory.join(file.file_name().unwrap())).unwrap());
    let place = NodeSite { data: Some(directory.to_owned()), ..NodeSite::default() };
    let mut node = Node::start("node", directory, NodeOptions { place, ..options });
    node.wait_ready(LIMIT);
    node
}

fn assert_function_and_user(node: &Node) {
    assert_eq!(served(node, "FCALL hello 0"), "hi");
    assert_eq!(served(node, "AUTH reader secret"), "OK");
}

#[test]
fn a_checkpoint_founds_a_cluster_with_its_functions_and_users_and_is_kept_by_a_node_that_joins() {
    let cluster = Cluster::start(1, FLAGS);
    let library = b"#!lua name=shop\nredis.register_function('hello', function() return 'hi' end)";
    cluster[0].connect().unwrap().command(&[b"FUNCTION", b"LOAD", library]).unwrap();
    for line in ["ACL SETUSER reader on >secret", "SET key value", "SAVE"] {
        assert_eq!(served(&cluster[0], line), "OK");
    }
    let checkpoint = || [cluster[0].data_dir().join("items.saved")].into_iter();
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let founder = start_with(directories[0].path(), checkpoint(), NodeOptions::default());
    assert_eq!(served(&founder, "GET key"), "value");
    assert_function_and_user(&founder);

    let options = NodeOptions { join: vec![founder.peer_address()], ..NodeOptions::default() };
    let joiner = start_with(directories[1].path(), checkpoint(), options);
    assert_eq!(served(&joiner, "SAVE"), "OK");
    joiner.wait_for(View::Log, "items.saved.unread-");
    let original = fs::read(checkpoint().next().unwrap()).unwrap();
    assert!(
        fs::read_dir(directories[1].path())
            .unwrap()
            .any(|it| fs::read(it.unwrap().path()).is_ok_and(|bytes| bytes == original))
    );
}
