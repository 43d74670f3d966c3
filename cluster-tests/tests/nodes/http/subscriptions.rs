//! Pub/sub by server-sent events.

use super::{ANN, LIMIT, expect, run_all, send, start, until_counted};
use cluster_tests::process::{Node, wait_until};
use std::io::{BufRead, BufReader, ErrorKind};

/// The data of each event, until the node closes the connection.
fn events(node: &Node, route: &str) -> impl Iterator<Item = String> + use<> {
    let lines = BufReader::new(send(node, route, &[ANN], "[]")).lines();
    let lines =
        lines.map_while(|line| line.inspect_err(|error| assert_eq!(error.kind(), ErrorKind::ConnectionReset)).ok());
    let begun = std::time::Instant::now();
    let lines = lines.inspect(move |_| assert!(begun.elapsed() < 3 * LIMIT, "only heartbeats arrive"));
    lines.filter_map(|line| line.strip_prefix("data: ").map(str::to_owned))
}

#[test]
fn messages_of_other_nodes_arrive_until_the_client_or_its_node_stops() {
    let (mut cluster, mut client) = start(3);
    let (mut named, mut matching) =
        (events(&cluster[1], "POST /subscribe/a/b"), events(&cluster[2], "POST /psubscribe/*"));
    assert_eq!(named.by_ref().take(2).collect::<Vec<_>>(), ["subscribe,a,1", "subscribe,b,2"]);
    assert_eq!(matching.next().unwrap(), "psubscribe,*,1");
    (0..100).for_each(|number| run_all(&mut client, &[&format!("PUBLISH b {number}")]));
    for number in 0..100 {
        assert_eq!(named.next().unwrap(), format!("message,b,{number}"));
        assert_eq!(matching.next().unwrap(), format!("pmessage,*,b,{number}"));
    }
    drop(named);
    until_counted(&mut cluster[1].connect().unwrap(), "CLIENT LIST", " sub=2", 0);
    cluster[2].stop(LIMIT);
    assert_eq!(matching.next(), None);
}

#[test]
fn a_subscription_ends_with_its_permission_or_its_token() {
    let (cluster, mut client) = start(1);
    for (change, status) in
        [("SETUSER ann resetchannels", "400"), ("SETUSER ann <sesame", "401"), ("DELUSER ann", "401")]
    {
        run_all(&mut client, &["ACL SETUSER ann >sesame &*"]);
        let mut events = events(&cluster[0], "POST /subscribe/c");
        assert_eq!(events.next().unwrap(), "subscribe,c,1");
        run_all(&mut client, &[&format!("ACL {change}"), "PUBLISH c secret"]);
        assert_eq!(events.next(), None, "{change}");
        expect(&cluster[0], "GET /subscribe/c", &[ANN], "", status);
    }
}

#[test]
fn a_subscriber_that_reads_nothing_is_closed() {
    let (cluster, mut client) = start(1);
    let mut events = events(&cluster[0], "POST /subscribe/c");
    assert_eq!(events.next().unwrap(), "subscribe,c,1");
    let (publish, mut published) = (format!("PUBLISH c {}", "x".repeat(1 << 20)), 0);
    wait_until("nobody receives a message", LIMIT, || {
        published += 1;
        (client.words(&publish).unwrap().integer() == 0).then_some(()).ok_or(format!("{published} were queued"))
    });
    until_counted(&mut client, "INFO stats", "client_output_buffer_limit_disconnections:1", 1);
    assert!(events.count() < published - 1);
}
