//! Nodes as Sentinels: which node they name, their events, and what the Sentinel port allows.

use cluster_tests::process::{
    Client, Cluster, NodeSite, RedisServer, Value, free_ports, leave_out, run_larder, wait_until,
};
use rustix::process::Signal;
use std::net::SocketAddr;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(30);
/// Twice the promised time, for a loaded machine. It is still less than a node needs to find a peer unresponsive.
const SWITCH_LIMIT: Duration = Duration::from_secs(4);

fn texts(value: &Value) -> Vec<String> {
    let text = |value: &Value| if let Value::Integer(number) = value { number.to_string() } else { value.text() };
    value.elements().iter().map(text).collect()
}

/// The node that `asked` names, if any. A node that changes its role may close the connection, but only once.
fn named_by(cluster: &Cluster, asked: usize) -> Option<usize> {
    const QUESTION: &str = "SENTINEL GET-MASTER-ADDR-BY-NAME shop";
    let connect = || cluster[asked].connect().unwrap();
    let address = connect().words(QUESTION).or_else(|_| connect().words(QUESTION)).unwrap().shown();
    (0..cluster.len()).find(|node| address == at(cluster, *node))
}

fn at(cluster: &Cluster, node: usize) -> String {
    format!("127.0.0.1 {}", cluster[node].ports().client)
}

/// Waits until all nodes of `asked` name the same one among them.
fn agreed(cluster: &Cluster, asked: &[usize], limit: Duration) -> usize {
    let (named, time) = wait_until("the nodes name one of them", limit, || {
        let all: Vec<_> = asked.iter().map(|node| named_by(cluster, *node)).collect();
        let same = all[0].filter(|named| asked.contains(named) && all.iter().all(|other| *other == all[0]));
        same.ok_or_else(|| format!("{all:?}"))
    });
    eprintln!("{asked:?} name {named} after {time:?}");
    named
}

fn others(node: usize) -> [usize; 2] {
    [(node + 1) % 3, (node + 2) % 3]
}

/// Waits until `asked` lists two replicas, none of which is down.
fn await_replicas(cluster: &Cluster, asked: usize) {
    wait_until("both replicas are up", LIMIT, || {
        let replicas = cluster[asked].connect().unwrap().words("SENTINEL REPLICAS shop").unwrap();
        let flags: Vec<_> = replicas.elements().iter().map(|replica| texts(replica)[9].clone()).collect();
        if flags == ["slave"; 2] { Ok(()) } else { Err(format!("{flags:?}")) }
    });
}

fn subscriber(cluster: &Cluster, node: usize) -> Client {
    let mut client = Client::connect(cluster[node].address(), LIMIT).unwrap();
    client.say("SUBSCRIBE +switch-master");
    client
}

/// Checks that the subscriber has been told of one switch, once for each name.
fn expect_switch(subscriber: &mut Client, cluster: &Cluster, from: usize, to: usize) {
    for name in ["shop", "mymaster"] {
        let message = format!("{name} {} {}", at(cluster, from), at(cluster, to));
        assert_eq!(texts(&subscriber.read().unwrap()), ["message", "+switch-master", &message]);
    }
}

#[test]
fn another_node_is_named_after_a_crash_or_a_hang_and_stays_named() {
    let mut cluster = Cluster::start(3, &["--partitions", "3"]);
    let first = agreed(&cluster, &[0, 1, 2], LIMIT);
    await_replicas(&cluster, others(first)[0]);
    let mut listener = subscriber(&cluster, others(first)[0]);
    cluster[first].kill();
    let second = agreed(&cluster, &others(first), SWITCH_LIMIT);
    expect_switch(&mut listener, &cluster, first, second);
    cluster[first].start_again();
    cluster.wait_ready();
    await_replicas(&cluster, second);
    assert_eq!(agreed(&cluster, &[0, 1, 2], LIMIT), second);
    assert_eq!(listener.say("PING"), "pong ", "no other message has arrived");

    cluster[second].signal(Signal::STOP);
    let third = agreed(&cluster, &others(second), SWITCH_LIMIT);
    cluster[second].signal(Signal::CONT);
    assert_ne!(named_by(&cluster, second), Some(second));
    assert_eq!(agreed(&cluster, &[0, 1, 2], LIMIT), third);

    // This client has stayed with the former master.
    let mut application = Client::connect(cluster[second].address(), LIMIT).unwrap();
    assert_eq!(application.say("PING"), "PONG");
    await_replicas(&cluster, second);
    others(second).into_iter().for_each(|node| cluster[node].kill());
    let closed = application.read().unwrap_err();
    assert_eq!(closed.kind(), std::io::ErrorKind::UnexpectedEof, "a node that is cut off releases its clients");
    let mut client = cluster[second].connect().unwrap();
    assert_eq!(client.words("SENTINEL GET-MASTER-ADDR-BY-NAME shop").unwrap(), Value::Array(None));
    assert_eq!(client.say("SENTINEL MASTERS"), "");
    assert!(client.say("SENTINEL MASTER shop").starts_with("ERR No such master"));
    assert!(client.say("SENTINEL CKQUORUM shop").starts_with("NOQUORUM 1 usable"));
}

#[test]
fn another_node_is_named_before_a_stop_and_at_a_drain() {
    let mut cluster = Cluster::start(3, &["--partitions", "3"]);
    let first = agreed(&cluster, &[0, 1, 2], LIMIT);
    await_replicas(&cluster, first);
    let mut listener = subscriber(&cluster, first);
    let mut application = Client::connect(cluster[first].address(), LIMIT).unwrap();
    // The stop takes longer than the test, until SHUTDOWN NOW ends it.
    assert_eq!(application.say("CONFIG SET shutdown-delay 600"), "OK");
    cluster[first].signal(Signal::TERM);
    let message = texts(&listener.read().expect("the stopping node announces its successor"));
    let second = others(first).into_iter().find(|node| message[2].ends_with(&at(&cluster, *node))).unwrap();
    assert_eq!(application.read().unwrap_err().kind(), std::io::ErrorKind::UnexpectedEof);
    assert_eq!([0, 1, 2].map(|node| named_by(&cluster, node)), [Some(second); 3], "it still answers as a Sentinel");
    assert!(cluster[first].connect().unwrap().words("SHUTDOWN NOW").is_err());
    cluster[first].wait_exit(LIMIT);
    cluster[first].start_again();
    cluster.wait_ready();
    await_replicas(&cluster, second);

    let mut listener = subscriber(&cluster, second);
    let id = cluster[second].connect().unwrap().say("SENTINEL MYID");
    let drained = run_larder(&["drain", &id, "--node", &cluster[first].address().to_string()]).unwrap();
    assert!(drained.status.success(), "{drained:?}");
    let third = agreed(&cluster, &others(second), LIMIT);
    expect_switch(&mut listener, &cluster, second, third);
}

#[test]
fn replicas_report_their_role_where_a_sentinel_port_is_open() {
    let with_port =
        |port: u16| ["sh", "-c", &format!("exec \"$@\" --sentinel-port {port}"), "sh"].map(String::from).to_vec();
    let places = free_ports(3).into_iter().map(|port| NodeSite { launcher: with_port(port), ..NodeSite::default() });
    let mut cluster = Cluster::start_at(places.collect(), &["--partitions", "3"]);
    let master = agreed(&cluster, &[0, 1, 2], LIMIT);
    others(master).into_iter().for_each(|node| await_replicas(&cluster, node));
    let mut client = cluster[master].connect().unwrap();
    assert_eq!(client.words("ROLE").unwrap().elements()[0].text(), "master");
    assert!(client.say("INFO replication").contains("role:master"));
    let mut client = cluster[others(master)[0]].connect().unwrap();
    assert_eq!(client.say("ROLE"), format!("slave {} connected 0", at(&cluster, master)));
    let expected = format!("role:slave\r\nmaster_host:127.0.0.1\r\nmaster_port:{}\r\n", cluster[master].ports().client);
    assert!(client.say("INFO replication").contains(&expected));
    assert!(client.say("HELLO").contains("role replica"));
    assert_eq!(client.say("SET k v"), "OK");
    // The tools do not take such a node for one that follows another server.
    let promotion = run_larder(&["promote", "--node", &cluster[others(master)[0]].address().to_string()]).unwrap();
    assert!(!String::from_utf8_lossy(&promotion.stderr).contains("is a replica"), "{promotion:?}");

    let mut clients = others(master).map(|node| (node, Client::connect(cluster[node].address(), LIMIT).unwrap()));
    clients.iter_mut().for_each(|(_, client)| assert!(client.say("ROLE").starts_with("slave")));
    let mut indifferent = others(master).map(|node| cluster[node].connect().unwrap());
    indifferent.iter_mut().for_each(|client| assert!(client.say("HELLO 2").contains("role replica")));
    cluster[master].kill();
    let promoted = agreed(&cluster, &others(master), LIMIT);
    for (node, client) in &mut clients {
        match *node == promoted {
            true => assert_eq!(client.read().unwrap_err().kind(), std::io::ErrorKind::UnexpectedEof),
            false => assert_eq!(client.say("ROLE"), format!("slave {} connected 0", at(&cluster, promoted))),
        }
    }
    indifferent.iter_mut().for_each(|client| assert_eq!(client.say("PING"), "PONG", "it has not asked for the role"));
}

#[test]
fn the_sentinel_port_accepts_handshakes_and_status_advises_on_roles() {
    let (cluster, address) = with_sentinel_port(&["--sentinel-replica-role", "master"]);
    let (mut client, mut application) = (Client::connect(address, LIMIT).unwrap(), cluster[0].connect().unwrap());
    client.say("HELLO 3");
    for command in ["TRACKING ON OPTIN", "TRACKING ON BCAST", "NO-EVICT ON", "NO-TOUCH ON", "SETINFO LIB-NAME SE.Redis"]
    {
        assert_eq!(client.say(&format!("CLIENT {command}")), "OK");
    }
    assert!(client.say("CLIENT TRACKING ON REDIRECT 1").starts_with("ERR The client ID"));
    assert_eq!([application.say("AUTH data"), application.say("SET secret 1")], ["OK", "OK"]);
    assert_eq!(client.say("SENTINEL GET-MASTER-ADDR-BY-NAME shop"), at(&cluster, 0), "no key is announced before it");
    let mut until_advised = |is_wanted: bool| {
        application.say(if is_wanted { "PING" } else { "CONFIG SET sentinel-replica-role slave" });
        wait_until("status follows", LIMIT, || {
            let status = application.say("LARDER STATUS");
            if status.contains("SET sentinel-replica-role slave") == is_wanted { Ok(()) } else { Err(status) }
        });
    };
    until_advised(true);
    until_advised(false);
}

/// A node with a password for its data, and the address of its Sentinel port.
fn with_sentinel_port(flags: &[&str]) -> (Cluster, SocketAddr) {
    let port = free_ports(1)[0];
    let cluster =
        Cluster::start(1, &[&["--requirepass", "data", "--sentinel-port", &port.to_string()], flags].concat());
    (cluster, SocketAddr::from(([127, 0, 0, 1], port)))
}

#[test]
fn the_sentinel_port_gives_no_access_to_data_or_messages() {
    let (cluster, address) = with_sentinel_port(&["--sentinel-master-names", "shop"]);
    let mut application = cluster[0].connect().unwrap();
    assert!(application.say("SENTINEL MASTERS").starts_with("NOAUTH"));
    application.say("AUTH data");
    let mut client = Client::connect(address, LIMIT).unwrap();
    for login in ["PING", "AUTH data", "HELLO 2 AUTH default data", "RESET"] {
        assert!(!matches!(client.words(login).unwrap(), Value::Error(_)), "{login}");
        assert_eq!(client.say("SENTINEL GET-MASTER-ADDR-BY-NAME any"), at(&cluster, 0));
        for command in ["GET k", "PUBLISH a b", "CONFIG GET *", "CLIENT LIST", "MONITOR", "MULTI", "SSUBSCRIBE a"] {
            assert!(client.say(command).starts_with("ERR unknown"), "{command} after {login}");
        }
    }
    let info = client.say("INFO everything");
    assert!(info.contains("redis_mode:sentinel") && info.contains("master0:name=shop,status=ok"), "{info}");
    assert_eq!(info.matches('#').count(), 2, "{info}");
    assert_eq!(texts(&client.words("ROLE").unwrap().elements()[1]), ["shop"]);
    assert!(client.say(&format!("CLIENT SETNAME {}", "n".repeat(3000))).contains("2048 bytes"));
    assert!(client.say(&format!("SUBSCRIBE {}", "n".repeat(200))).contains("128 bytes"));

    client.say("PSUBSCRIBE *");
    assert_eq!(application.words("PUBLISH +switch-master forged").unwrap(), Value::Integer(0));
    assert_eq!(application.say("CLIENT PAUSE 600000"), "OK");
    assert_eq!(client.say("PING"), "pong ");
}

#[test]
fn the_sentinel_port_has_its_own_password() {
    let (cluster, address) = with_sentinel_port(&["--sentinel-password", "watch"]);
    let mut application = cluster[0].connect().unwrap();
    assert!(application.say("AUTH watch").starts_with("WRONGPASS"));
    for command in ["AUTH data", "ACL SETUSER may on >p +sentinel", "ACL SETUSER other on >p +get"] {
        assert_eq!(application.say(command), "OK");
    }
    let mut client = Client::connect(address, LIMIT).unwrap();
    for wrong in ["AUTH data", "AUTH default data", "AUTH may watch", "AUTH other p"] {
        assert!(client.say(wrong).starts_with("WRONGPASS"), "{wrong}");
    }
    for right in ["AUTH watch", "HELLO 2 AUTH default watch", "AUTH may p"] {
        for command in ["SENTINEL MASTERS", "SUBSCRIBE +switch-master", "INFO", "HELLO 3"] {
            assert!(client.say(command).starts_with("NOAUTH"), "{command} before {right}");
        }
        client.say(right);
        assert_eq!(client.say("SENTINEL GET-MASTER-ADDR-BY-NAME any"), at(&cluster, 0), "{right}");
        client.say("RESET");
    }
}

#[test]
fn a_master_is_described_with_the_fields_of_redis_sentinel() {
    let Ok(sentinel) = RedisServer::sentinel() else { return leave_out("redis-server") };
    let (cluster, address) = with_sentinel_port(&[]);
    let (mut theirs, mut ours) = (sentinel.connect().unwrap(), Client::connect(address, LIMIT).unwrap());
    assert_eq!(theirs.say(&format!("SENTINEL MONITOR mymaster {} 1", at(&cluster, 0))), "OK");
    for command in ["SENTINEL MASTER mymaster", "HELLO"] {
        let [expected, got] = [&mut theirs, &mut ours].map(|client| texts(&client.words(command).unwrap()));
        assert!(expected.iter().step_by(2).eq(got.iter().step_by(2)), "{expected:?}\n{got:?}");
    }
    for command in ["SENTINEL GET-MASTER-ADDR-BY-NAME mymaster", "SENTINEL SLAVES mymaster", "SENTINEL MASTER", "ROLE"]
    {
        assert_eq!(ours.words(command).unwrap(), theirs.words(command).unwrap(), "{command}");
    }
}
