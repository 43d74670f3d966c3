//! A node within the limits of a container. The control group is a tree of ordinary files, which only the node sees.

use cluster_tests::process::{
    Client, Cluster, NO_COMPRESSION, Node, NodeOptions, NodeSite, View, leave_out, wait_until,
};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);

fn setting(client: &mut Client, name: &str) -> u64 {
    client.words(&format!("CONFIG GET {name}")).unwrap().elements()[1].text().parse().unwrap()
}

/// Waits until the node has this many threads for clients.
fn wait_for_cores(node: &Node, count: usize) {
    wait_until("the threads run", LIMIT, || {
        let threads = fs::read_dir(format!("/proc/{}/task", node.pid().unwrap())).unwrap().flatten();
        let mut names: Vec<_> = threads.flat_map(|thread| fs::read_to_string(thread.path().join("comm"))).collect();
        names.retain(|name| name.starts_with("core-"));
        if names.len() == count { Ok(()) } else { Err(names.concat()) }
    });
}

/// A launcher whose program finds itself in the group `slice/node` below `root`. `None` without the right to mount.
fn launcher(root: &Path) -> Option<Vec<String>> {
    fs::create_dir_all(root.join("slice/node")).unwrap();
    fs::write(root.join("cgroup"), "0::/slice/node\n").unwrap();
    fs::write(root.join("mountinfo"), format!("1 1 0:1 / {} rw - cgroup2 none rw\n", root.display())).unwrap();
    let script = r#"for name in cgroup mountinfo; do mount --bind "$0/$name" /proc/$$/$name || exit; done; exec "$@""#;
    let words = ["unshare", "--mount", "sh", "-c", script, root.to_str().unwrap()];
    let works = Command::new(words[0]).args(&words[1..]).arg("true").output().is_ok_and(|ran| ran.status.success());
    works.then(|| words.map(String::from).into())
}

#[test]
fn a_node_follows_the_limits_of_its_control_group() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let Some(launcher) = launcher(root) else { return leave_out("a mount namespace needs root") };
    let limit_to = |megabytes: u64| {
        fs::write(root.join("next"), (megabytes << 20).to_string()).unwrap();
        fs::rename(root.join("next"), root.join("slice/memory.max")).unwrap();
    };
    limit_to(400);
    fs::write(root.join("slice/node/cpu.max"), "150000 100000").unwrap();
    let place = NodeSite { launcher, ..NodeSite::default() };
    let mut node = Node::start(
        "confined",
        root,
        NodeOptions { place, flags: vec![NO_COMPRESSION.into()], ..NodeOptions::default() },
    );
    node.wait_ready(LIMIT);
    let mut client = node.connect().unwrap();
    assert_eq!(setting(&mut client, "threads"), 1);
    wait_for_cores(&node, 1);
    node.wait_for(View::Log, "a memory limit but no maxmemory");
    node.wait_for(View::Log, "Set maxmemory to 217mb or less");

    assert_eq!(client.words("CONFIG SET maxmemory 75%").unwrap().text(), "OK");
    assert_eq!(setting(&mut client, "maxmemory"), 300 << 20);
    limit_to(16);
    node.wait_for(View::Log, "maxmemory follows a new memory limit");
    assert_eq!(setting(&mut client, "maxmemory"), 12 << 20);
    let value = vec![b'v'; 100_000];
    let fill = |client: &mut Client| {
        for key in 0..200 {
            assert_eq!(client.command(&[b"SET", key.to_string().as_bytes(), &value]).unwrap().text(), "OK");
        }
        client.words("DBSIZE").unwrap().integer()
    };
    assert!(fill(&mut client) < 130, "keys are evicted at the new limit");

    client.words("CONFIG SET maxmemory 0").unwrap();
    assert_eq!(fill(&mut client), 200);
    node.wait_for(View::Log, "over 95% of its memory, and the kernel may kill it");
}

#[test]
fn threads_and_a_percentage_are_taken_from_flags() {
    let cluster = Cluster::start(1, &["--threads", "3", "--maxmemory", "10%"]);
    wait_for_cores(&cluster[0], 3);
    let mut client = cluster[0].connect().unwrap();
    let info = client.words("INFO memory").unwrap().text();
    let total: u64 = info.lines().find_map(|line| line.strip_prefix("total_system_memory:")).unwrap().parse().unwrap();
    assert_eq!(setting(&mut client, "maxmemory"), total / 10);
}
