//! Databases on real nodes: they are the same from every node, and after nodes have joined and left.

use cluster_tests::process::{Client, Cluster, wait_until};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const KEYS: usize = 60;

fn select(client: &mut Client, database: usize) {
    assert_eq!(client.call(&format!("SELECT {database}")).text(), "OK");
}

/// Checks a database: empty, or each key has the number of the database in which it was stored.
fn verify(client: &mut Client, database: usize, stored_in: Option<usize>) {
    select(client, database);
    let expected = if stored_in.is_some() { KEYS as i64 } else { 0 };
    assert_eq!(client.call("DBSIZE").integer(), expected, "database {database}");
    assert_eq!(client.call("KEYS *").elements().len() as i64, expected);
    if let Some(stored_in) = stored_in {
        for number in 0..KEYS {
            assert_eq!(client.call(&format!("GET key:{number}")).text(), stored_in.to_string());
        }
    }
}

#[test]
fn databases_are_the_same_from_every_node_and_go_where_the_replicas_go() {
    let mut cluster = Cluster::start(3, &[]);
    let mut clients: Vec<Client> =
        cluster.addresses().iter().map(|at| Client::connect(*at, TIMEOUT).unwrap()).collect();
    for database in [0, 1, 5] {
        for number in 0..KEYS {
            let client = &mut clients[number % 3];
            select(client, database);
            client.call(&format!("SET key:{number} {database}"));
        }
    }
    for client in &mut clients {
        verify(client, 0, Some(0));
        verify(client, 1, Some(1));
        verify(client, 5, Some(5));
        verify(client, 2, None);
        let info = client.call("INFO keyspace").text();
        assert!(["db0:keys=", "db1:keys=", "db5:keys="].iter().all(|part| info.contains(part)), "{info}");
    }
    // A transaction with SELECT, whichever node leads its partition, while another database's key is watched.
    for (number, client) in clients.iter_mut().enumerate() {
        for line in ["SELECT 9", "WATCH {t}a", "SELECT 8", "MULTI", "INCR {t}a", "SELECT 7", "INCR {t}a", "GET {t}a"] {
            client.call(line);
        }
        let replies = client.call("EXEC");
        let expected = number as i64 + 1;
        assert_eq!((replies.elements()[0].integer(), replies.elements()[2].integer()), (expected, expected));
        assert_eq!(replies.elements()[3].text(), expected.to_string());
    }
    assert_eq!(clients[0].call("SELECT 8").text(), "OK");
    assert_eq!(clients[0].call("MOVE {t}a 9").integer(), 1);
    for client in &mut clients {
        for (database, value) in [(7, "3"), (8, ""), (9, "3")] {
            select(client, database);
            assert_eq!(client.call("GET {t}a").text(), value);
        }
    }
    for database in [7, 9] {
        select(&mut clients[1], database);
        clients[1].call("FLUSHDB");
    }
    // SWAPDB concerns the whole cluster, also on the cluster port: half of a swap would be useless.
    let cluster_port = std::net::SocketAddr::new(cluster[1].address().ip(), cluster[1].ports().cluster);
    let mut aware = Client::connect(cluster_port, TIMEOUT).unwrap();
    assert_eq!(aware.call("SWAPDB 1 2").text(), "OK");
    assert_eq!(clients[2].call("SWAPDB 0 5").text(), "OK");
    let holds = [(0, Some(5)), (1, None), (2, Some(1)), (5, Some(0)), (9, None)];
    clients
        .iter_mut()
        .for_each(|client| holds.iter().for_each(|(database, stored)| verify(client, *database, *stored)));
    // A client that waits at one node is served by a push at another node to the same database.
    let mut waiting = Client::connect(cluster[0].address(), TIMEOUT).unwrap();
    select(&mut waiting, 3);
    waiting.queue(&[b"BLPOP", b"queue", b"0"]);
    waiting.flush().unwrap();
    wait_until("it waits", TIMEOUT, || {
        let info = clients[0].call("INFO clients").text();
        if info.contains("blocked_clients:1") { Ok(()) } else { Err(info) }
    });
    select(&mut clients[1], 0);
    assert_eq!(clients[1].call("RPUSH queue zero").integer(), 1);
    select(&mut clients[2], 3);
    clients[2].call("RPUSH queue three");
    assert_eq!(waiting.read().unwrap().elements()[1].text(), "three");
    clients[1].call("DEL queue");
    // After a fourth node has joined and the first one has left, everything is still there.
    cluster.add();
    cluster.wait_ready();
    cluster[0].stop(TIMEOUT);
    let mut fourth = Client::connect(cluster[3].address(), TIMEOUT).unwrap();
    holds.iter().for_each(|(database, stored)| verify(&mut fourth, *database, *stored));
    select(&mut fourth, 2);
    assert_eq!(fourth.call("FLUSHDB").text(), "OK");
    verify(&mut fourth, 2, None);
    verify(&mut fourth, 5, Some(0));
    assert_eq!(fourth.call("FLUSHALL").text(), "OK");
    verify(&mut fourth, 5, None);
}
