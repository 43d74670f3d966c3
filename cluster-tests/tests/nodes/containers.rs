//! A node within the limits of a container. The control group is a tree of ordinary files, which only the node sees.

use cluster_tests::process::{
    Client, Cluster, NO_COMPRESSION, Node, NodeOptions, NodeSite, Value, View, leave_out, wait_until,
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

/// Writes until the node refuses. Returns the number of keys, and the error.
fn fill_until_refused(client: &mut Client) -> (i64, String) {
    let value = vec![b'v'; 100_000];
    for key in 0..2000 {
        if let Value::Error(error) = client.command(&[b"SET", key.to_string().as_bytes(), &value]).unwrap() {
            return (key, error.to_string());
        }
    }
    panic!("200 MB were written");
}

#[test]
fn writes_are_refused_near_the_limit_of_a_container_and_nothing_is_evicted() {
    const LIMIT_BYTES: u64 = 96 << 20;
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    let Some(launcher) = launcher(root) else { return leave_out("a mount namespace needs root") };
    fs::write(root.join("slice/memory.max"), LIMIT_BYTES.to_string()).unwrap();
    let place = NodeSite { launcher, ..NodeSite::default() };
    let mut confined = Node::start("confined", root, NodeOptions { place, ..NodeOptions::default() });
    confined.wait_ready(LIMIT);
    let assert_full = |confined: &Node, client: &mut Client| {
        let (keys, error) = fill_until_refused(client);
        assert!(error.starts_with("OOM") && error.contains("container") && error.contains("Set maxmemory"), "{error}");
        assert!(keys > 300 && client.words("DBSIZE").unwrap().integer() == keys, "{keys} keys");
        let status = fs::read_to_string(format!("/proc/{}/status", confined.pid().unwrap())).unwrap();
        let anonymous = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.strip_suffix("kB"));
        assert!(anonymous.unwrap().trim().parse::<u64>().unwrap() << 10 < LIMIT_BYTES, "{anonymous:?}");
        assert_eq!(client.words("FLUSHALL").unwrap().text(), "OK");
        wait_until("the memory is free again", LIMIT, || {
            let reply = client.command(&[b"SET", b"0", &vec![0; 10 << 20]]).unwrap();
            if matches!(reply, Value::Error(_)) { Err(format!("{reply:?}")) } else { Ok(()) }
        });
        let error = client.words("SETRANGE long 400000000 x").unwrap();
        assert!(matches!(&error, Value::Error(text) if text.starts_with("OOM")), "{error:?}");
        client.words("FLUSHALL").unwrap();
    };
    assert_full(&confined, &mut confined.connect().unwrap());

    // Other leaders heed the container of a follower.
    let options = || NodeOptions { join: vec![confined.peer_address()], ..NodeOptions::default() };
    let mut others = ["second", "third"].map(|name| Node::start(name, root, options()));
    others.iter_mut().for_each(|node| _ = node.wait_ready(LIMIT));
    wait_until("the confined node leads nothing", LIMIT, || {
        others[0].ask("LARDER CORDON 1");
        let status: serde_json::Value = serde_json::from_str(&others[0].ask("LARDER STATUS JSON").text()).unwrap();
        let nodes = status["nodes"].as_array().unwrap();
        let has_all = nodes.iter().all(|node| node["copies"] == 1) && status["moves"] == serde_json::json!([]);
        if nodes.len() == 3 && has_all && nodes[0]["leads"] == 0 { Ok(()) } else { Err(status.to_string()) }
    });
    assert_full(&confined, &mut others[0].connect().unwrap());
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
