//! No second cluster by accident: nodes that have lost their data directories start at the addresses of members.

use cluster_tests::process::{Cluster, Node, NodeOptions, NodeSite, Ports, Value, View, wait_until};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
const DISPLACED: &str = "belongs to a member of another cluster";

fn say(node: &Node, command: &str) -> String {
    node.connect().unwrap().say(command)
}

/// Waits until `/readyz` fails with this text, and returns all of it.
fn until_unready(node: &Node, text: &str) -> String {
    let unready = || match node.http("/readyz") {
        Ok((503, body)) if body.contains(text) => Ok(body),
        other => Err(format!("{other:?}")),
    };
    wait_until("it is not ready", LIMIT, unready).0
}

fn start_empty(node: &mut Node) {
    node.lose_data();
    node.start_again();
}

#[test]
fn a_first_node_that_comes_back_empty_stops_serving_and_names_the_way_back() {
    let mut cluster = Cluster::start(3, &["--partitions", "2"]);
    assert_eq!(say(&cluster[0], "SET kept yes"), "OK");
    cluster[0].kill();
    start_empty(&mut cluster[0]);
    let reason = until_unready(&cluster[0], DISPLACED);
    for command in ["GET kept", "SET new yes", "DBSIZE", "PUBLISH channel message", "SUBSCRIBE channel"] {
        // The node closes the connections that it has when it is displaced.
        let (reply, _) = wait_until("it answers", LIMIT, || cluster[0].connect()?.words(command));
        let names_remedy = |error: &str| error.starts_with("CLUSTERDOWN") && error.contains("--join");
        assert!(matches!(&reply, Value::Error(error) if names_remedy(error)), "{command}: {reply:?}");
    }
    let seed = reason.split_once("--join ").unwrap().1.split_once(". ").unwrap().0.parse().unwrap();
    cluster[0].stop(LIMIT);
    cluster[0].join(vec![seed]);
    start_empty(&mut cluster[0]);
    cluster.wait_ready();
    assert_eq!(say(&cluster[0], "GET kept"), "yes");
}

#[test]
fn members_that_start_later_displace_it_too_and_its_keys_stay() {
    let mut cluster = Cluster::start(3, &["--partitions", "2", "--appendonly", "yes"]);
    assert_eq!(say(&cluster[0], "SET kept yes"), "OK");
    (0..3).for_each(|node| cluster[node].kill());
    start_empty(&mut cluster[0]);
    cluster[0].wait_ready(LIMIT);
    assert_eq!(say(&cluster[0], "SET acknowledged yes"), "OK");
    let mut blocked = cluster[0].connect().unwrap();
    blocked.queue(&[b"BLPOP", b"jobs", b"0"]);
    blocked.flush().unwrap();

    // One member is no majority, but it knows the address.
    cluster[1].start_again();
    until_unready(&cluster[0], DISPLACED);
    let error = blocked.read().unwrap_err();
    assert!(!matches!(error.kind(), std::io::ErrorKind::WouldBlock | std::io::ErrorKind::TimedOut), "{error}");
    cluster[1].wait_for(View::Log, "a node of another cluster runs at the address of a member");
    cluster[2].start_again();
    cluster[2].wait_ready(LIMIT);
    assert_eq!(say(&cluster[2], "GET kept"), "yes");

    cluster[0].stop(LIMIT);
    cluster[0].move_away();
    cluster[0].start_again();
    cluster[0].wait_ready(LIMIT);
    assert_eq!(say(&cluster[0], "GET acknowledged"), "yes");
}

#[test]
fn a_second_cluster_at_the_addresses_of_two_members_stops_when_the_third_is_back() {
    let mut cluster = Cluster::start(3, &["--partitions", "2"]);
    cluster[2].signal(rustix::process::Signal::STOP);
    (0..2).for_each(|node| cluster[node].kill());
    (0..2).for_each(|node| start_empty(&mut cluster[node]));
    cluster[1].wait_ready(LIMIT);
    cluster[2].signal(rustix::process::Signal::CONT);
    (0..2).for_each(|node| _ = until_unready(&cluster[node], DISPLACED));
}

#[test]
fn two_empty_nodes_of_a_list_wait_for_the_third() {
    let directory = tempfile::tempdir().unwrap();
    let ports: Vec<Ports> = (0..3).map(|_| Ports::pick()).collect();
    let join: Vec<SocketAddr> = ports.iter().map(|ports| (Ipv4Addr::LOCALHOST, ports.peer).into()).collect();
    let start = |(number, ports): (usize, &Ports)| {
        let place = NodeSite { ports: Some(*ports), ..NodeSite::default() };
        let options = NodeOptions { join: join.clone(), flags: vec!["--partitions=2".to_owned()], place };
        Node::start(&format!("node-{number}"), directory.path(), options)
    };
    let mut nodes: Vec<Node> = ports.iter().enumerate().map(start).collect();
    nodes.iter_mut().for_each(|node| _ = node.wait_ready(LIMIT));
    nodes.iter_mut().for_each(Node::kill);
    nodes[..2].iter_mut().for_each(start_empty);
    let missing = format!("and misses {}.", join[2]);
    until_unready(&nodes[0], &missing);
    nodes[0].wait_for(View::Log, &missing);
    nodes[2].start_again();
    until_unready(&nodes[0], &format!("{} may know of a cluster", join[2]));

    // The operator gives the old cluster up.
    nodes[2].kill();
    nodes[0].kill();
    nodes[0].set_flags(&["--partitions=2", "--bootstrap-quorum=majority"]);
    nodes[0].start_again();
    nodes[..2].iter_mut().for_each(|node| _ = node.wait_ready(LIMIT));
}
