//! Subscribers and client-side caches while a node hangs, after a restart, and after slots have moved.

use super::commits::merge;
use super::{LIMIT, TIMEOUT, next, subscribe};
use cluster_tests::process::{Client, Cluster, Value, wait_until};
use rustix::process::Signal;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

fn cluster_client(cluster: &Cluster, node: usize) -> Client {
    let address = SocketAddr::new(cluster[node].address().ip(), cluster[node].ports().cluster);
    Client::connect(address, TIMEOUT).unwrap()
}

#[test]
fn a_follower_that_hangs_is_left_out() {
    let cluster = Cluster::start(3, &[]);
    let [leader, _, frozen] = merge(&cluster);
    let _subscriber = subscribe(&cluster, frozen);
    let [mut reader, mut target] = [(); 2].map(|()| Client::connect(cluster[leader].address(), TIMEOUT).unwrap());
    let id = target.words("CLIENT ID").unwrap().integer();
    target.words("SUBSCRIBE __redis__:invalidate").unwrap();
    reader.words(&format!("CLIENT TRACKING ON REDIRECT {id}")).unwrap();
    cluster[frozen].signal(Signal::STOP);
    wait_until("its subscriber is not counted", LIMIT, || {
        match reader.words("PUBSUB NUMSUB news").unwrap().elements()[1].integer() {
            0 => Ok(()),
            counted => Err(counted),
        }
    });
    let mut flushed = Instant::now();
    wait_until("caches last for three seconds", LIMIT, || {
        reader.words("GET k").unwrap();
        let mut reply = target.words("PING").unwrap();
        while reply.elements()[0].text() != "pong" {
            (flushed, reply) = (Instant::now(), target.read().unwrap());
        }
        if flushed.elapsed() > Duration::from_secs(3) { Ok(()) } else { Err(flushed.elapsed().as_millis()) }
    });
    cluster[frozen].signal(Signal::CONT);
}

#[test]
fn a_cache_is_flushed_while_a_command_of_its_connection_waits() {
    let cluster = Cluster::start(3, &[]);
    let mut socket = TcpStream::connect(cluster[0].address()).unwrap();
    socket.set_read_timeout(Some(LIMIT)).unwrap();
    let mut lines = BufReader::new(socket.try_clone().unwrap()).lines().map(Result::unwrap);
    socket.write_all(b"HELLO 3\r\nCLIENT TRACKING ON BCAST\r\nPING\r\n").unwrap();
    assert!(lines.any(|line| line == "+PONG"));
    (1..3).for_each(|node| cluster[node].signal(Signal::STOP));
    socket.write_all(b"SET k v\r\n").unwrap();
    assert_eq!(Vec::from_iter(lines.by_ref().take(4)), [">2", "$10", "invalidate", "_"]);
    (1..3).for_each(|node| cluster[node].signal(Signal::CONT));
}

#[test]
fn a_client_that_has_the_id_of_a_redirect_target_from_before_a_restart_gets_no_invalidations() {
    let mut cluster = Cluster::start(3, &[]);
    let connect_from = |cluster: &Cluster, lowest: i64| loop {
        let mut client = Client::connect(cluster[1].address(), TIMEOUT).unwrap();
        let id = client.call("CLIENT ID").integer();
        if id >= lowest {
            return (client, id);
        }
    };
    // The harness takes some of the first ids while it waits for the node.
    let (_target, id) = connect_from(&cluster, connect_from(&cluster, 0).1 + 1000);
    let mut reader = Client::connect(cluster[0].address(), LIMIT).unwrap();
    assert_eq!(reader.say(&format!("CLIENT TRACKING ON REDIRECT {id}")), "OK");
    cluster[1].kill();
    cluster[1].start_again();
    cluster.wait_ready();
    let (mut stranger, reused) = connect_from(&cluster, id);
    assert_eq!(reused, id);
    stranger.call("SUBSCRIBE news");
    wait_until("a message behind an invalidation arrives", LIMIT, || {
        let replies = ["GET price", "INCR price", "PUBLISH news later"].map(|command| reader.words(command).unwrap());
        matches!(replies, [_, Value::Integer(_), Value::Integer(1)]).then_some(()).ok_or(format!("{replies:?}"))
    });
    assert_eq!(stranger.read().unwrap().elements()[1].text(), "news");
}

#[test]
fn subscribers_of_the_cluster_port_are_served_after_their_slots_have_moved() {
    let mut cluster = Cluster::start(1, &["--notify-keyspace-events", "E$"]);
    let names = Vec::from_iter((0..40).map(|number| format!("name{number}")));
    let mut early = cluster_client(&cluster, 0);
    names.iter().for_each(|name| drop(early.words(&format!("SSUBSCRIBE {name}")).unwrap()));
    early.words("SUBSCRIBE __keyevent@0__:set").unwrap();
    let new = cluster.add();
    cluster.wait_ready();
    cluster.wait_balanced();
    let count = |at, name: &str| {
        cluster_client(&cluster, at).words(&format!("PUBSUB SHARDNUMSUB {name}")).unwrap().elements()[1].integer()
    };
    let [moved, kept] = [[0, 1], [1, 0]].map(|counts| {
        let find = || names.iter().find(|name| [0, new].map(|at| count(at, name)) == counts).ok_or("no such channel");
        wait_until("the master alone counts the subscriber", LIMIT, find).0
    });
    let mut late = cluster_client(&cluster, 0);
    wait_until("the former master has let go", LIMIT, || {
        late.say(&format!("GET {moved}")).starts_with("MOVED").then_some(()).ok_or("it serves the slot")
    });
    late.words("SUBSCRIBE __keyevent@0__:set").unwrap();
    assert_eq!(cluster_client(&cluster, new).words(&format!("SPUBLISH {moved} hello")).unwrap().integer(), 1);
    assert_eq!(early.read().unwrap().elements()[2].text(), "hello");
    for (at, key) in [(new, moved), (0, kept)] {
        assert_eq!(cluster_client(&cluster, at).say(&format!("SET {key} 1")), "OK");
        assert_eq!(&next(&mut early), key);
    }
    assert_eq!(&next(&mut late), kept, "the other key is not in the slots that its node had when it subscribed");
}
