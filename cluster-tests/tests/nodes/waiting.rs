//! Nodes that have not joined a cluster yet: they answer clients, report what they wait for, and an operator can help
//! them.

use cluster_tests::process::{
    Client, Cluster, Node, NodeOptions, Value, View, every_slot_writable, run_larder, wait_until,
};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_secs(60);

/// An address on which nothing listens, because tests may not bind such a port.
const NOBODY: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 1);

fn status(node: &Node) -> (Option<i32>, String) {
    let output = run_larder(&["status", "--node", &node.address().to_string(), "--password", "sesame"]).unwrap();
    (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Connects and waits for a first reply: a node begins to answer only after it has waited for a moment.
fn connect(address: SocketAddr) -> Client {
    let (mut client, _) = wait_until("it listens", LIMIT, || Client::connect(address, LIMIT));
    client.say("PING");
    client
}

#[test]
fn an_unadmitted_node_answers_commands_without_data() {
    let directory = tempfile::tempdir().unwrap();
    let flags = vec!["--requirepass".to_owned(), "sesame".to_owned()];
    let mut node =
        Node::start("alone", directory.path(), NodeOptions { join: vec![NOBODY], flags, ..Default::default() });
    for port in [node.ports().client, node.ports().cluster] {
        let mut client = connect((Ipv4Addr::LOCALHOST, port).into());
        assert!(client.say("PING").starts_with("NOAUTH"));
        assert!(client.say("CONFIG GET requirepass").starts_with("NOAUTH"));
        assert_eq!(client.say("AUTH sesame"), "OK");
        assert_eq!(client.say("PING"), "PONG");
        assert_eq!(client.say("CLIENT SETNAME me"), "OK");
        assert_eq!(client.say("CONFIG SET maxmemory 100mb"), "OK");
        assert!(client.say("INFO").contains("larder_version:"));
        let [info, id, nodes] = ["INFO", "MYID", "NODES"].map(|word| client.say(&format!("CLUSTER {word}")));
        match port == node.ports().cluster {
            true => assert!(info.contains("cluster_state:fail") && nodes.starts_with(&id), "{info} {nodes}"),
            false => assert!(info.contains("cluster support disabled") && nodes == info, "{info} {nodes}"),
        }
        for data in ["GET k", "SET k v", "DBSIZE", "BLPOP k 0", "WATCH k", "SCAN 0", "WAIT 1 0", "FLUSHALL"] {
            assert_eq!(client.say(data), "CLUSTERDOWN The cluster is down", "{data}");
        }
        assert_eq!(client.say("MULTI"), "OK");
        assert!(client.say("SET k v").starts_with("CLUSTERDOWN"));
        assert!(client.say("EXEC").starts_with("EXECABORT"));
        assert!(client.say("CLUSTER MEET 127.0.0.1 6379").contains("no place in a cluster"));
    }
    let (code, shown) = status(&node);
    assert_eq!(code, Some(4), "{shown}");
    assert!(shown.contains(&format!("waits to be admitted by {NOBODY}")), "{shown}");
    node.wait_for(View::Log, "waits to be admitted");
    assert_eq!(node.log().matches("waits to be admitted").count(), 1, "{}", node.log());
    assert!(node.http("/readyz").unwrap().1.contains("waits to be admitted"));

    // Now there is a cluster: the node is stopped, which ends its connections, and joins the cluster when it starts
    // again.
    let mut early = connect(node.address());
    let mut cluster = Cluster::start(1, &[]);
    let mut client = connect(node.address());
    client.say("AUTH sesame");
    let _ = client.command(&[b"SHUTDOWN"]);
    node.wait_exit(LIMIT);
    assert!(early.command(&[b"PING"]).is_err());
    node.join(vec![cluster[0].peer_address()]);
    node.start_again();
    node.wait_ready(LIMIT);
    cluster.wait_ready();
}

/// The node could not store such a change, and would lose it when it joins.
#[test]
fn an_unadmitted_node_refuses_what_needs_the_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::start("alone", directory.path(), NodeOptions { join: vec![NOBODY], ..Default::default() });
    let mut client = connect(node.address());
    let library = b"#!lua name=shop\nredis.register_function('one', function() return 1 end)";
    let loaded = client.command(&[b"FUNCTION", b"LOAD", library]).unwrap();
    assert!(
        matches!(&loaded, Value::Error(why) if why.starts_with("ERR the functions were not changed")),
        "{loaded:?}"
    );
    for (line, error) in [
        ("FUNCTION FLUSH", "ERR the functions were not changed"),
        ("ACL SETUSER alice on nopass", "ERR the users were not changed"),
        ("CONFIG SET notify-keyspace-events KEA", "ERR the settings were not changed"),
        ("SAVE", "ERR this node cannot do that"),
        ("LARDER PLAN JOIN", "ERR this node cannot do that"),
        ("LARDER DRAIN 1", "ERR this node cannot do that"),
        ("REPLICAOF 127.0.0.1 1", "ERR this node is not a member of a cluster yet"),
    ] {
        let reply = client.say(line);
        assert!(reply.starts_with(error), "{line}: {reply}");
    }
    let loaded = client.command(&[b"SCRIPT", b"LOAD", b"return 1"]).unwrap();
    assert!(matches!(loaded, Value::Error(_)), "{loaded:?}");
    assert!(client.words("FUNCTION LIST").unwrap().elements().is_empty());
    assert_eq!(client.words("ACL USERS").unwrap().elements().len(), 1);
    assert_eq!(client.words("CONFIG GET notify-keyspace-events").unwrap().elements()[1].text(), "");
    assert_eq!(client.say("REPLICAOF NO ONE"), "OK");
}

#[test]
fn a_node_that_joins_late_serves_waiting_clients() {
    let directory = tempfile::tempdir().unwrap();
    let mut first = Node::start("first", directory.path(), NodeOptions::default());
    first.wait_ready(LIMIT);
    let peer = first.peer_address();
    first.kill();
    let mut second = Node::start("second", directory.path(), NodeOptions { join: vec![peer], ..Default::default() });
    let mut early = connect(second.address());
    first.start_again();
    second.wait_ready(LIMIT);
    wait_until("connections of the waiting node end", LIMIT, || match early.command(&[b"PING"]) {
        Err(_) => Ok(()),
        Ok(answer) => Err(format!("{answer:?}")),
    });
    assert_eq!(connect(second.address()).say("SET k v"), "OK");
}

#[test]
fn the_only_survivor_was_restarted_and_is_helped() {
    let mut cluster = Cluster::start(3, &[]);
    for node in 0..3 {
        cluster[node].kill();
    }
    cluster[2].start_again();
    let mut client = connect(cluster[2].address());
    let mut aware = connect((Ipv4Addr::LOCALHOST, cluster[2].ports().cluster).into());
    assert!(aware.say("CLUSTER INFO").contains("cluster_state:fail"));
    assert_eq!(aware.say("CLUSTER NODES").lines().count(), 3);
    assert_eq!(client.say("SET k v"), "CLUSTERDOWN The cluster is down");
    let (code, shown) = status(&cluster[2]);
    assert_eq!(code, Some(4), "{shown}");
    assert!(shown.contains("a majority of the metadata group"), "{shown}");
    // This node has not seen whether the others live, so it must not advise what would take a healthy cluster apart.
    assert!(shown.contains("larder remove --help") && !shown.contains("--force-quorum"), "{shown}");
    cluster[2].wait_for(View::Log, "a majority of the metadata group");

    let asked = cluster[2].address().to_string();
    let remove = |removed: SocketAddr, force: bool| {
        let removed = removed.to_string();
        let mut args = vec!["remove", &removed, "--node", &asked];
        args.extend(force.then_some("--force-quorum"));
        let output = run_larder(&args).unwrap();
        if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
    };
    assert!(remove(cluster[0].address(), false).unwrap_err().contains("--force-quorum"));
    assert!(remove(cluster[2].address(), true).unwrap_err().contains("is alive"));
    let begun = Instant::now();
    remove(cluster[0].address(), true).unwrap();
    wait_until("the other one is removed", LIMIT, || remove(cluster[1].address(), false));
    every_slot_writable(cluster[2].address(), begun, LIMIT);
    assert_eq!(connect(cluster[2].address()).say("SET k v"), "OK");
    wait_until("all is well", LIMIT, || {
        let (code, shown) = status(&cluster[2]);
        if code == Some(0) { Ok(()) } else { Err(shown) }
    });
    cluster[2].wait_ready(LIMIT);
}

#[test]
fn the_others_come_back_by_themselves() {
    let mut cluster = Cluster::start(3, &[]);
    for node in 0..3 {
        cluster[node].kill();
    }
    cluster[0].start_again();
    connect(cluster[0].address());
    cluster[1].start_again();
    cluster[2].start_again();
    cluster.wait_ready();
    assert_eq!(connect(cluster[0].address()).say("SET k v"), "OK");
}

#[test]
fn a_wrong_peer_address_is_reported_on_both_sides() {
    let mut cluster = Cluster::start(1, &[]);
    let directory = tempfile::tempdir().unwrap();
    let flags = vec!["--advertise-peer".to_owned(), NOBODY.to_string()];
    let join = vec![cluster[0].peer_address()];
    let mut newcomer = Node::start("newcomer", directory.path(), NodeOptions { join, flags, ..Default::default() });
    for text in ["this node cannot reach itself at an address that it advertises", "can they reach it there?"] {
        let told = || if newcomer.log().contains(text) { Ok(()) } else { Err(newcomer.log()) };
        wait_until(text, LIMIT, told);
    }
    let (code, shown) = status(&newcomer);
    assert!(code == Some(4) && shown.contains(&NOBODY.to_string()), "{shown}");
    wait_until("the other one tells of it", LIMIT, || {
        let log = cluster[0].log();
        if log.contains("a node cannot be reached at its peer address") { Ok(()) } else { Err(log) }
    });
    let (_, shown) = status(&cluster[0]);
    assert!(shown.contains(&format!("cannot be reached at its peer address {NOBODY}")), "{shown}");
    newcomer.stop(LIMIT);
    cluster[0].stop(LIMIT);
}
