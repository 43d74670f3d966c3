//! A subscriber gets every acknowledged message, or loses its connection.

use super::commits::merge;
use super::{LIMIT, TIMEOUT, next, subscribe};
use cluster_tests::process::{Client, Cluster, Value, wait_until};
use rustix::process::Signal;
use std::io::ErrorKind;

fn publish(client: &mut Client, text: &str) {
    assert!(matches!(client.words(&format!("PUBLISH news {text}")).unwrap(), Value::Integer(_)));
}

#[test]
fn a_node_that_was_paused_briefly_gets_its_messages() {
    let cluster = Cluster::start(3, &[]);
    let (mut subscriber, mut publisher) = (subscribe(&cluster, 2), cluster[0].connect().unwrap());
    cluster[2].signal(Signal::STOP);
    (0..100).for_each(|number| publish(&mut publisher, &number.to_string()));
    cluster[2].signal(Signal::CONT);
    (0..100).for_each(|number| assert_eq!(next(&mut subscriber), number.to_string()));
}

#[test]
fn dropped_messages_close_the_subscribers_of_their_channel_alone() {
    let cluster = Cluster::start(3, &[]);
    let [_, near, far] = merge(&cluster);
    let (mut subscriber, mut publisher) = (subscribe(&cluster, far), cluster[near].connect().unwrap());
    let mut bystander = Client::connect(cluster[far].address(), TIMEOUT).unwrap();
    bystander.call("SUBSCRIBE sports");
    cluster[far].signal(Signal::STOP);
    // More than a send queue keeps.
    (0..48).for_each(|_| publish(&mut publisher, &"x".repeat(1 << 20)));
    cluster[far].signal(Signal::CONT);
    let end =
        std::iter::repeat_with(|| subscriber.read()).take(48).find_map(Result::err).expect("messages are missing");
    assert!(!matches!(end.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut), "it stays connected");
    publisher.call("PUBLISH sports goal");
    assert_eq!(next(&mut bystander), "goal");
}

#[test]
fn the_crash_of_a_publishers_node_closes_no_subscriber() {
    let mut cluster = Cluster::start(3, &[]);
    let mut subscriber = subscribe(&cluster, 2);
    publish(&mut cluster[0].connect().unwrap(), "before");
    cluster[0].kill();
    publish(&mut cluster[1].connect().unwrap(), "meanwhile");
    cluster[0].start_again();
    cluster.wait_ready();
    cluster.wait_balanced();
    publish(&mut cluster[0].connect().unwrap(), "after");
    assert_eq!([(); 3].map(|()| next(&mut subscriber)), ["before", "meanwhile", "after"]);
}

#[test]
fn a_join_closes_no_subscriber() {
    let mut cluster = Cluster::start(3, &[]);
    let early = subscribe(&cluster, 0);
    let new = cluster.add();
    cluster.wait_ready();
    let mut subscribers = [early, subscribe(&cluster, new)];
    cluster.wait_balanced();
    for node in 0..=new {
        publish(&mut cluster[node].connect().unwrap(), "hello");
        subscribers.iter_mut().for_each(|subscriber| assert_eq!(next(subscriber), "hello"));
    }
}

#[test]
fn a_node_without_a_majority_refuses_messages_and_closes_its_subscribers() {
    let cluster = Cluster::start(3, &[]);
    let (mut subscriber, mut publisher) =
        (subscribe(&cluster, 0), Client::connect(cluster[0].address(), LIMIT).unwrap());
    (1..3).for_each(|node| cluster[node].signal(Signal::STOP));
    wait_until("messages are refused", LIMIT, || {
        let reply = publisher.say("PUBLISH other x");
        reply.starts_with("CLUSTERDOWN").then_some(()).ok_or(reply)
    });
    assert_eq!(subscriber.read().unwrap_err().kind(), ErrorKind::UnexpectedEof);
    (1..3).for_each(|node| cluster[node].signal(Signal::CONT));
}
