//! Subscribers and client-side caches while a node hangs, and after slots have moved.

use super::commits::merge;
use super::{LIMIT, TIMEOUT, next, subscribe};
use cluster_tests::process::{Client, Cluster, Value, wait_until};
use rustix::process::Signal;
use std::net::SocketAddr;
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
fn subscribers_of_the_cluster_port_are_served_after_their_slots_have_moved() {
    let cluster = Cluster::start(3, &["--notify-keyspace-events", "E$"]);
    // A name in a slot of each node.
    let names = [0, 1, 2].map(|node| {
        let mut client = cluster_client(&cluster, node);
        let mut names = (0..1000).map(|number| format!("name{number}"));
        names.find(|name| !matches!(client.words(&format!("GET {name}")).unwrap(), Value::Error(_))).unwrap()
    });
    let mut subscribers = [0, 1, 2].map(|node| {
        let mut client = cluster_client(&cluster, node);
        client.words(&format!("SSUBSCRIBE {}", names[node])).unwrap();
        client.words("SUBSCRIBE __keyevent@0__:set").unwrap();
        client
    });
    let [master, former @ ..] = merge(&cluster);
    for node in former {
        let name = &names[node];
        let count = |at| {
            cluster_client(&cluster, at).words(&format!("PUBSUB SHARDNUMSUB {name}")).unwrap().elements()[1].integer()
        };
        wait_until("the new master alone counts the subscriber", LIMIT, || match [count(master), count(node)] {
            [1, 0] => Ok(()),
            counts => Err(format!("{counts:?}")),
        });
        let mut client = cluster_client(&cluster, master);
        assert_eq!(client.words(&format!("SPUBLISH {name} hello")).unwrap().integer(), 1);
        assert_eq!(subscribers[node].read().unwrap().elements()[2].text(), "hello");
        // Only the second key is in one of the slots that the node had.
        for key in [&names[master], name] {
            assert_eq!(client.words(&format!("SET {key} 1")).unwrap().text(), "OK");
        }
        assert_eq!(&next(&mut subscribers[node]), name);
    }
}
