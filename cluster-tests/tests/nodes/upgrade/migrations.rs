//! Files that the last release has left in the middle of a migration.

use super::low_level::{at_fourth_level, restart};
use super::{LIMIT, LOG, earlier, fifth, restart_all};
use cluster_tests::process::{Cluster, Node, NodeSite, Value, wait_until};
use rustix::process::Signal;

const KEYS: usize = 30_000;
const BATCH: usize = 1000;

/// The arguments of commands that together name all keys, each followed by `value`.
fn batches(value: &str) -> impl Iterator<Item = String> {
    (0..KEYS).step_by(BATCH).map(move |first| (first..first + BATCH).map(|key| format!(" key:{key}{value}")).collect())
}

fn begin_migration(node: &Node) {
    let mut client = node.connect().unwrap();
    batches(" value").for_each(|pairs| _ = client.call(&format!("MSET{pairs}")));
    client.call("LARDER AFFINITY ADD g key:1*");
    wait_until("keys have moved", LIMIT, || {
        let percent = node.status()["migration_percent"].take();
        let list = client.say("LARDER AFFINITY LIST JSON");
        (percent.as_f64() > Some(10.0) || list.contains("\"active\"")).then_some(()).ok_or(percent)
    });
}

fn assert_has_all_keys(node: &Node) {
    for keys in batches("") {
        let count = || match node.ask(&format!("EXISTS{keys}")) {
            Value::Integer(count) => Ok(count),
            reply => Err(format!("{reply:?}")),
        };
        assert_eq!(wait_until("the keys are served", LIMIT, count).0, BATCH as i64);
    }
}

#[test]
fn files_open_after_a_crash_in_the_middle_of_a_migration() {
    let Some(earlier) = earlier() else { return };
    for mode in [&["--save", ""], LOG] {
        let old = NodeSite { program: Some(earlier.clone()), ..NodeSite::default() };
        let mut cluster = Cluster::start_at(vec![old; 3], &[mode, &["--keys", "spread"]].concat());
        begin_migration(&cluster[0]);
        if mode != LOG {
            assert_eq!(cluster[0].say("SAVE"), "OK");
        }
        restart_all(&mut cluster, Signal::KILL, None);
        assert_has_all_keys(&cluster[1]);
    }
}

/// At this level, keys migrate with the log entries of version 0.4.
#[test]
fn they_also_open_at_the_fourth_level() {
    let Some(earlier) = fifth() else { return };
    let directory = tempfile::tempdir().unwrap();
    let mut nodes = at_fourth_level(directory.path(), &earlier);
    nodes[0].wait_reply("LARDER KEYS SPREAD", "OK");
    begin_migration(&nodes[0]);
    nodes.iter().for_each(|node| node.signal(Signal::KILL));
    nodes.iter_mut().for_each(Node::kill);
    nodes.iter_mut().for_each(|node| restart(node, None));
    nodes.iter_mut().for_each(|node| _ = node.wait_ready(LIMIT));
    assert_has_all_keys(&nodes[1]);
}
