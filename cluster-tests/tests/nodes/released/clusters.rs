//! The data directories of whole clusters, which released versions have left at a full stop or a crash.
//!
//! Each archive has a directory for each node, the `flags` of the nodes, and `replies.txt`: what that version answered
//! after a restart on these files. A write that was not acknowledged has both outcomes there, divided by ` | `.

use super::{LIMIT, adopt_boot, released, shown};
use cluster_tests::process::{Node, NodeOptions, NodeSite, Permit, Ports, run_larder, wait_until};
use rustix::process::Signal;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;

fn sorted_entries(directory: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::from_iter(fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()));
    paths.sort();
    paths
}

/// Starts the nodes at new addresses, on their directories in `recording`.
fn start(recording: &Path, home: &Path) -> Vec<Node> {
    let directories = Vec::from_iter(sorted_entries(recording).into_iter().filter(|path| path.is_dir()));
    let flags = Vec::from_iter(fs::read_to_string(recording.join("flags")).unwrap().lines().map(str::to_owned));
    // A test that has a permit waits for no further one.
    let _permits = Permit::acquire(directories.len());
    let ports = Vec::from_iter(directories.iter().map(|_| Ports::pick()));
    let join = Vec::from_iter(ports.iter().map(|ports| SocketAddr::from((Ipv4Addr::LOCALHOST, ports.peer))));
    let start = |(data, ports): (PathBuf, Ports)| {
        sorted_entries(&data).iter().for_each(|file| adopt_boot(file));
        let name = data.file_name().unwrap().to_str().unwrap().to_owned();
        let place = NodeSite { data: Some(data), ports: Some(ports), ..NodeSite::default() };
        Node::start(&name, home, NodeOptions { place, flags: flags.clone(), join: join.clone() })
    };
    directories.into_iter().zip(ports).map(start).collect()
}

/// Checks the replies at every node. Keys may still be locked by the transactions that were under way.
fn assert_whole(nodes: &mut [Node], replies: &str, what: &str) {
    nodes.iter_mut().for_each(|node| _ = node.wait_ready(LIMIT));
    for node in nodes {
        let mut client = node.connect().unwrap();
        for (command, expected) in replies.lines().map(|line| line.split_once(" => ").unwrap()) {
            let (reply, _) = wait_until(&format!("{what}: {command:.60} is served"), LIMIT, || {
                let reply = shown(&client.words(command).unwrap());
                if reply.starts_with("-TRYAGAIN") || reply.starts_with("-CLUSTERDOWN") { Err(reply) } else { Ok(reply) }
            });
            assert!(
                expected.split(" | ").any(|it| it == reply),
                "{what}: {command:.60}: {reply:.200}, not {expected:.200}"
            );
        }
    }
}

/// Finishes the upgrade, and waits for the migrations that this begins.
fn finish_upgrade(node: &Node) {
    wait_until("the upgrade is finished", LIMIT, || {
        let output = run_larder(&["upgrade", "--finish", "--node", &node.address().to_string()]).unwrap();
        if output.status.success() { Ok(()) } else { Err(format!("{output:?}")) }
    });
    wait_until("no keys migrate", LIMIT, || {
        Some(()).filter(|()| node.status()["migration_percent"].is_null()).ok_or("they do")
    });
}

fn open_all(version: &str, expected: &[&str]) {
    let archives = sorted_entries(&released(version).join("clusters"));
    let names = archives.iter().map(|path| path.file_prefix().unwrap().to_str().unwrap());
    assert_eq!(Vec::from_iter(names.clone()), expected);
    for (archive, name) in archives.iter().zip(names) {
        let (recording, home) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let unpacked = Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(recording.path()).status().unwrap();
        assert!(unpacked.success());
        let replies = fs::read_to_string(recording.path().join("replies.txt")).unwrap();
        let mut nodes = start(recording.path(), home.path());
        assert_whole(&mut nodes, &replies, &format!("{name} of {version}"));
        assert_eq!(nodes[0].status()["nodes"].as_array().unwrap().len(), nodes.len(), "{name} is one cluster");
        // Version 0.1 has saved no items, so that any restart of all nodes has counted as a loss.
        assert!(version == "0.1.0" || nodes[0].status()["losses"] == 0, "{name} of {version} counts a loss");

        finish_upgrade(&nodes[0]);
        nodes.iter().for_each(|node| node.signal(Signal::TERM));
        nodes.iter_mut().for_each(|node| _ = node.wait_exit(LIMIT));
        nodes.iter_mut().for_each(Node::start_again);
        assert_whole(&mut nodes, &replies, &format!("{name} of {version}, upgraded and restarted"));
    }
}

const OF_THE_SWITCH: [&str; 6] =
    ["migration", "sharded", "single-partition", "switches-on-one-node", "switches", "transactions"];

#[test]
fn those_of_version_0_1_open() {
    open_all("0.1.0", &["sharded"]);
}

#[test]
fn those_of_version_0_2_open() {
    open_all("0.2.0", &["sharded", "single-partition", "switches-on-one-node", "switches"]);
}

#[test]
fn those_of_version_0_3_open() {
    open_all("0.3.0", &OF_THE_SWITCH);
}

#[test]
fn those_of_version_0_4_open() {
    open_all("0.4.0", &OF_THE_SWITCH);
}

#[test]
fn those_of_version_0_5_open() {
    open_all("0.5.0", &OF_THE_SWITCH);
}

#[test]
fn those_of_version_0_6_open() {
    let names = ["conversion", "converted", "migration", "sharded", "single-partition", "splits", "transactions"];
    open_all("0.6.0", &names);
}
