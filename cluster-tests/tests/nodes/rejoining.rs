//! Nodes that come back changed: with empty disks, at other addresses, from copied directories, after a drain. And
//! clusters whose nodes all start with the same list of nodes.

use cluster_tests::process::{
    Client, Cluster, Load, NO_MERGES_BY_LOAD, Node, NodeOptions, NodeSite, Ports, leave_out, run_larder, wait_until,
};
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_secs(60);
/// A node that must not join is refused within this time; for other reasons it would go on trying for a minute.
const TOLD_WITHIN: Duration = Duration::from_secs(10);
const CLIENTS: u32 = 4;
const PHASE: u64 = 500;

fn connect(at: SocketAddr) -> Client {
    Client::connect(at, LIMIT).unwrap()
}

fn say(at: SocketAddr, command: &str) -> String {
    let words: Vec<&[u8]> = command.split(' ').map(str::as_bytes).collect();
    connect(at).command(&words).unwrap().text()
}

/// The members of a cluster, as `larder status` lists them.
fn nodes(at: SocketAddr) -> Vec<serde_json::Value> {
    let output = run_larder(&["status", "--json", "--node", &at.to_string()]).unwrap();
    let status: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    status["nodes"].as_array().cloned().unwrap_or_default()
}

/// The members' numbers.
fn members(at: SocketAddr) -> Vec<u64> {
    nodes(at).iter().map(|node| node["no"].as_u64().unwrap_or(0)).collect()
}

fn ends_with(node: &mut Node, reason: &str) -> Duration {
    let (status, took) = wait_until("the node gives up", LIMIT, || node.try_wait().ok_or("it runs"));
    assert!(!status.success() && node.log().contains(reason), "{status}, {reason}: {}", node.log());
    took
}

#[test]
fn a_rolling_restart_with_nothing_left_is_survived_under_load() {
    let mut cluster = Cluster::start(3, &[]);
    let load = Load::start(vec![cluster[0].address()], CLIENTS);
    load.progress(PHASE);
    for node in [2, 1] {
        cluster[node].stop(LIMIT);
        cluster[node].lose_data();
        cluster[node].start_again();
        // An orchestrator waits for this before it goes on.
        cluster[node].wait_ready(LIMIT);
        load.progress(PHASE);
    }
    let report = load.stop();
    assert_eq!(members(cluster[0].address()).len(), 3, "those that are gone are no members any more");
    report.verify(cluster[2].address());
}

#[test]
fn a_new_node_waits_for_one_that_was_stopped() {
    let mut cluster = Cluster::start(3, &[]);
    cluster[2].stop(LIMIT);
    cluster[2].lose_data();
    // It comes back at another address, so nothing shows that it replaces the lost node.
    cluster[2].move_away();
    cluster[2].start_again();
    let reason = "could not bear the loss of another one";
    wait_until("it says what it waits for", LIMIT, || match cluster[2].http("/readyz") {
        Ok((503, body)) if body.contains(reason) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    // Those that serve go on, once they lead what the lost node led.
    cluster[0].wait_ready(LIMIT);
    let lost = lost_node(cluster[0].address()).expect("an unreachable member");
    let output = run_larder(&["remove", &lost, "--node", &cluster[0].address().to_string()]).unwrap();
    assert!(output.status.success(), "{output:?}");
    cluster[2].wait_ready(LIMIT);
}

#[test]
fn a_new_node_is_ready_at_once_although_another_one_is_lost() {
    let mut cluster = Cluster::start(3, &[]);
    cluster[2].kill();
    cluster.add();
    cluster[3].wait_ready(LIMIT);
    assert!(lost_node(cluster[3].address()).is_some());
}

/// The id of a member that is unreachable.
fn lost_node(at: SocketAddr) -> Option<String> {
    let lost = nodes(at).into_iter().find(|node| node["connected"] == false && node["state"] == "up")?;
    Some(lost["id"].as_str()?.to_owned())
}

#[test]
fn nodes_find_each_other_wherever_they_are_now() {
    let mut cluster = Cluster::start(3, &[]);
    let load = Load::start(vec![cluster[0].address()], CLIENTS);
    load.progress(PHASE);
    load.stop().verify(cluster[0].address());
    // A majority has moved, and each of the two knows only the address of the one that stayed.
    for moved in [1, 2] {
        cluster[moved].kill();
        cluster[moved].move_away();
        let seed = cluster[0].peer_address();
        cluster[moved].join(vec![seed]);
    }
    cluster[1].start_again();
    cluster[2].start_again();
    cluster.wait_ready();
    assert_eq!(say(cluster[0].address(), "SET k v"), "OK");
    // All have moved; two of them know only the address of the first.
    for moved in 0..3 {
        cluster[moved].kill();
        cluster[moved].move_away();
    }
    let seed = cluster[0].peer_address();
    for moved in 0..3 {
        cluster[moved].join(vec![seed]);
        cluster[moved].start_again();
    }
    cluster.wait_ready();
    assert_eq!(members(cluster[2].address()), [1, 2, 3]);
    assert_eq!(say(cluster[2].address(), "SET k v"), "OK");
}

fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-r").args([from, to]).status().unwrap().success());
}

#[test]
fn a_copied_data_directory_is_refused_and_does_no_harm() {
    let mut cluster = Cluster::start(3, &[NO_MERGES_BY_LOAD]);
    cluster.wait_ready();
    let load = Load::start(cluster.addresses(), CLIENTS);
    let directory = tempfile::tempdir().unwrap();
    for original in 0..3 {
        load.progress(PHASE);
        let copied = directory.path().join(format!("copy-{original}")).join("data");
        std::fs::create_dir_all(copied.parent().unwrap()).unwrap();
        copy(&cluster[original].data_dir(), &copied);
        let mut clone = Node::start(&format!("copy-{original}"), directory.path(), NodeOptions::default());
        ends_with(&mut clone, "this data directory is a copy");
        // The clone learns that it must end, and the original and its links stay as they were.
        assert_eq!(cluster[original].http("/readyz").unwrap().0, 200);
    }
    load.progress(PHASE);
    load.stop().verify(cluster[0].address());
    cluster.wait_ready();
}

#[test]
fn a_drained_node_is_refused_at_once_and_gets_no_new_clients() {
    let mut cluster = Cluster::start(4, &[]);
    let drained = cluster[3].address().to_string();
    let output = run_larder(&["drain", &drained, "--node", &cluster[0].address().to_string()]).unwrap();
    assert!(output.status.success(), "{output:?}");
    wait_until("it knows that it has left", LIMIT, || match cluster[3].http("/readyz") {
        Ok((503, reason)) if reason.contains("was drained") => Ok(()),
        other => Err(format!("{other:?}")),
    });
    assert_eq!(say(cluster[3].address(), "SET k v"), "OK", "clients that it has are served");
    cluster[3].stop(LIMIT);
    wait_until("it is forgotten", LIMIT, || match members(cluster[0].address()).len() {
        3 => Ok(()),
        count => Err(count),
    });
    cluster[3].start_again();
    let took = ends_with(&mut cluster[3], "empty its data directory to join as a new node");
    assert!(took < TOLD_WITHIN, "{took:?}");
}

#[test]
fn nodes_that_were_forgotten_while_they_hung_learn_of_it() {
    let mut cluster = Cluster::start(5, &["--replicas", "5"]);
    // They have peers that dial them, peers that they dial, and each other.
    let (asked, hung) = (cluster[0].address(), [&cluster[1], &cluster[2]]);
    hung.iter().for_each(|node| node.signal(rustix::process::Signal::STOP));
    for node in hung {
        wait_until("it is removed", LIMIT, || {
            let output = run_larder(&["remove", &node.address().to_string(), "--node", &asked.to_string()]).unwrap();
            if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
        });
    }
    for other in [0, 3, 4] {
        wait_until("they are forgotten", LIMIT, || match members(cluster[other].address()).len() {
            3 => Ok(()),
            count => Err(count),
        });
    }
    hung.iter().for_each(|node| node.signal(rustix::process::Signal::CONT));
    for node in hung {
        wait_until("it knows that it has left", LIMIT, || match node.http("/readyz") {
            Ok((503, reason)) if reason.contains("has left the cluster") => Ok(()),
            other => Err(format!("{other:?}")),
        });
        let status = String::from_utf8(run_larder(&["status", "--node", &node.address().to_string()]).unwrap().stdout);
        let status = status.unwrap();
        let warnings: Vec<&str> = status.lines().filter(|line| line.starts_with("! ")).collect();
        assert!(matches!(warnings[..], [only] if only.contains("has left the cluster")), "{status}");
    }
    assert_eq!(say(asked, "SET k v"), "OK");
    // Without links to the members, they would take one that has crashed for a lost majority.
    let (former, crashed) = (cluster[1].address().to_string(), cluster[4].address().to_string());
    cluster[4].kill();
    let output = run_larder(&["remove", "--force-quorum", &crashed, "--node", &former]).unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && error.contains("has left the cluster"), "{output:?}");
}

#[test]
fn balancers_learn_of_a_stop_before_clients_do() {
    let mut cluster = Cluster::start(3, &["--shutdown-delay", "3"]);
    let mut client = connect(cluster[1].address());
    let begun = Instant::now();
    cluster[1].signal(rustix::process::Signal::TERM);
    wait_until("a check fails", LIMIT, || match cluster[1].http("/readyz") {
        Ok((503, body)) if body.contains("stopping") => Ok(()),
        other => Err(format!("{other:?}")),
    });
    assert!(begun.elapsed() < Duration::from_secs(3), "{:?}", begun.elapsed());
    // Both a connected client and a new one, whose load balancer has not noticed yet, are served.
    assert_eq!(client.command(&[b"SET", b"k", b"v"]).unwrap().text(), "OK");
    assert_eq!(say(cluster[1].address(), "GET k"), "v");
    let took = cluster[1].wait_exit(LIMIT);
    assert!(begun.elapsed() >= Duration::from_secs(3), "{took:?}");
}

#[test]
fn one_list_for_all_makes_one_cluster_and_survives_restarts() {
    let directory = tempfile::tempdir().unwrap();
    let start = |name: &str, join: Vec<SocketAddr>| {
        Node::start(name, directory.path(), NodeOptions { join, ..NodeOptions::default() })
    };
    // Ports are known only once nodes have been started: these three are started to find free ports.
    let mut nodes: Vec<Node> = (0..3).map(|number| start(&format!("node-{number}"), Vec::new())).collect();
    for node in &mut nodes {
        node.wait_ready(LIMIT);
        node.kill();
        node.lose_data();
    }
    let list: Vec<SocketAddr> = nodes.iter().map(Node::peer_address).collect();
    nodes.iter_mut().for_each(|node| node.join(list.clone()));
    // The start order does not matter: until the first node of the list is there, no node founds a cluster.
    nodes[2].start_again();
    nodes[1].start_again();
    wait_until("they wait for the first", LIMIT, || match nodes[1].http("/readyz") {
        Ok((503, body)) if body.contains(&list[0].to_string()) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    nodes[0].start_again();
    for node in &mut nodes {
        node.wait_ready(LIMIT);
    }
    assert_eq!(members(nodes[2].address()).len(), 3);
    // A rolling restart with the same list.
    for node in &mut nodes {
        node.stop(LIMIT);
        node.start_again();
        node.wait_ready(LIMIT);
    }
    // All are killed at once, and one of them stays away.
    nodes.iter_mut().for_each(Node::kill);
    for node in &mut nodes[1..] {
        node.start_again();
    }
    for node in &mut nodes[1..] {
        node.wait_ready(LIMIT);
        assert_eq!(say(node.address(), "SET k v"), "OK");
    }
}

/// `localhost` is often `::1` first: nodes answer on every address that they listen on, also before they have a
/// cluster.
#[test]
fn a_list_may_name_any_address_that_nodes_listen_on() {
    if std::net::TcpListener::bind("[::1]:0").is_err() {
        return leave_out("no IPv6 on this machine");
    }
    let directory = tempfile::tempdir().unwrap();
    let ports: Vec<Ports> = (0..3).map(|_| Ports::pick()).collect();
    let join: Vec<SocketAddr> = ports.iter().map(|ports| (std::net::Ipv6Addr::LOCALHOST, ports.peer).into()).collect();
    let flags = vec!["--bind".to_owned(), "::1".to_owned()];
    let start = |(number, ports): (usize, &Ports)| {
        let place = NodeSite { ports: Some(*ports), ..NodeSite::default() };
        let options = NodeOptions { join: join.clone(), flags: flags.clone(), place };
        Node::start(&format!("node-{number}"), directory.path(), options)
    };
    let mut nodes: Vec<Node> = ports.iter().enumerate().map(start).collect();
    for node in &mut nodes {
        node.wait_ready(LIMIT);
    }
    assert_eq!(members(nodes[2].address()).len(), 3);
}
