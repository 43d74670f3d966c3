//! The masters and replicas that cluster clients see. The simulation checks the redirects while they change.

use cluster_tests::process::{
    Client, Cluster, NO_MERGES_BY_LOAD, NodeSite, Value, run_larder, slot_ranges, wait_until,
};
use rustix::process::Signal;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
const KEYS: i64 = 60;

/// The servers of CLUSTER NODES by address, each with its flags, its master's address and its slots.
type Servers = BTreeMap<SocketAddr, (String, Option<SocketAddr>, String)>;

fn servers(cluster: &Cluster, asked: usize) -> Servers {
    let text = cluster[asked].connect_to_cluster_port().unwrap().call("CLUSTER NODES").text();
    let lines: Vec<Vec<&str>> = text.lines().map(|line| line.split(' ').collect()).collect();
    let address = |line: &Vec<&str>| line[1].split('@').next().unwrap().parse::<SocketAddr>().unwrap();
    let server = |line: &Vec<&str>| {
        let master = lines.iter().find(|other| other[0] == line[3]).map(address);
        (address(line), (line[2].replace("myself,", ""), master, line[8..].join(" ")))
    };
    lines.iter().map(server).collect()
}

fn cluster_port(cluster: &Cluster, node: usize) -> SocketAddr {
    SocketAddr::new(cluster[node].address().ip(), cluster[node].ports().cluster)
}

fn connect(address: SocketAddr) -> Client {
    Client::connect(address, LIMIT).unwrap()
}

fn until(what: &str, holds: impl Fn() -> bool) {
    wait_until(what, LIMIT, || if holds() { Ok(()) } else { Err("not yet") });
}

fn fill(cluster: &Cluster) {
    let mut client = cluster[0].connect().unwrap();
    (0..KEYS).for_each(|number| assert_eq!(client.say(&format!("SET key{number} v")), "OK"));
}

/// Checks that each key is served by its master, and counted by one.
fn assert_served(cluster: &Cluster) {
    let mut masters: BTreeMap<u16, Client> =
        (0..cluster.len()).map(|node| (cluster[node].ports().cluster, connect(cluster_port(cluster, node)))).collect();
    let ranges = cluster.slots(0).unwrap();
    for key in (0..KEYS).map(|number| format!("key{number}")) {
        let range = ranges.iter().find(|range| range.end >= larder_protocol::slot_of(key.as_bytes())).unwrap();
        assert_eq!(masters.get_mut(&range.ports[0]).unwrap().say(&format!("SET {key} w")), "OK");
    }
    // Nodes learn of the end of a migration one after the other.
    wait_until("each key is counted once", LIMIT, || {
        let sum: i64 = masters.values_mut().map(|master| master.call("DBSIZE").integer()).sum();
        (sum == KEYS).then_some(()).ok_or(sum)
    });
    assert_eq!(masters.values_mut().map(|master| master.call("KEYS *").elements().len() as i64).sum::<i64>(), KEYS);
    masters.values_mut().for_each(|master| assert_eq!(master.call("EVAL return(1) 0").integer(), 1));
}

#[test]
fn slots_stay_while_leaders_and_the_mode_change() {
    let cluster = Cluster::start(3, &[NO_MERGES_BY_LOAD]);
    cluster.wait_balanced();
    fill(&cluster);
    let (before, [at, name]) = (servers(&cluster, 0), [0, 1].map(|node| cluster[node].address().to_string()));
    for words in [&["cordon", &name][..], &["keys", "together"], &["keys", "spread"], &["uncordon", &name]] {
        assert!(run_larder(&[words, &["--node", &at]].concat()).unwrap().status.success(), "{words:?}");
        assert_served(&cluster);
        (0..3).for_each(|node| assert_eq!(servers(&cluster, node), before, "after {words:?}"));
    }
    until("the masters lead again", || cluster.leaders(0).unwrap() == cluster.slots(0).unwrap());
}

#[test]
fn a_node_that_joins_is_never_a_replica_and_a_flush_by_the_old_map_misses_no_key() {
    let mut cluster = Cluster::start(3, &[NO_MERGES_BY_LOAD]);
    cluster.wait_balanced();
    fill(&cluster);
    let mut old_masters = [0, 1, 2].map(|node| connect(cluster_port(&cluster, node)));
    let new = cluster.add();
    until("it has slots", || {
        let ranges = cluster.slots(0).unwrap();
        assert!(ranges.iter().all(|range| range.ports.len() == 1), "{ranges:?}");
        ranges.iter().any(|range| range.ports == [cluster[new].ports().cluster])
    });
    old_masters.iter_mut().for_each(|master| assert_eq!(master.say("FLUSHDB"), "OK"));
    assert_eq!(cluster[0].connect().unwrap().call("DBSIZE").integer(), 0);
}

fn assert_refuses_flushes(replica: SocketAddr) {
    let mut client = connect(replica);
    for greeting in ["PING", "READONLY"] {
        client.say(greeting);
        for flush in ["FLUSHALL", "FLUSHDB ASYNC", "SWAPDB 0 1"] {
            assert_eq!(client.say(flush), "READONLY You can't write against a read only replica.");
        }
        let replies = ["MULTI", "FLUSHALL", "EXEC", "EVAL redis.call('flushdb') 0"].map(|line| client.say(line));
        // The replica refuses the script, with or without a redirection.
        let is_redirected = greeting == "READONLY" && replies[3].starts_with("MOVED");
        let is_refused = is_redirected || replies[3].contains("read-only");
        assert!(replies[2].starts_with("EXECABORT") && is_refused, "{replies:?}");
        assert_eq!(client.call("EVAL return(1) 0").integer(), 1);
    }
}

#[test]
fn a_stop_and_a_crash_are_failovers_to_the_shown_replica() {
    // Each node has an address of its own, on which no other test listens at its default replica port.
    let place = |last| NodeSite { host: [127, 0, 3, last].into(), replica_port: None, ..NodeSite::default() };
    let mut cluster = Cluster::start_at((1..=3).map(place).collect(), &[NO_MERGES_BY_LOAD]);
    cluster.wait_balanced();
    fill(&cluster);
    let home = cluster_port(&cluster, 1);
    // Which node that is depends on the order in which they have joined.
    let (replica, _) = wait_until("each master has a replica", LIMIT, || {
        let all = servers(&cluster, 0);
        let replica = all.iter().find(|(_, server)| server.1 == Some(home)).map(|(address, _)| *address);
        let is_complete = all.values().filter(|server| server.1.is_some()).count() == 3;
        replica.filter(|_| is_complete && (1..3).all(|node| servers(&cluster, node) == all)).ok_or(format!("{all:?}"))
    });
    let (before, key) = (servers(&cluster, 0), connect(home).call("RANDOMKEY").text());
    let (read, write) = (format!("GET {key}"), format!("SET {key} v"));
    let is_sent_to = |client: &mut Client, line: &str, to: SocketAddr| matches!(client.words(line).unwrap(), Value::Error(error) if error.ends_with(&format!(" {to}")));
    let mut reader = connect(replica);
    wait_until("the replica redirects", LIMIT, || is_sent_to(&mut reader, &read, home).then_some(()).ok_or("served"));
    assert_eq!([reader.say("READONLY"), reader.say(&read)], ["OK", "v"]);
    assert!(is_sent_to(&mut reader, &write, home) && reader.say("INFO replication").contains("role:slave"));
    assert!((0..3).any(|node| replica.port() == cluster[node].ports().client + 3000), "{replica}");
    assert_refuses_flushes(replica);
    assert_eq!(reader.call("DBSIZE"), connect(home).call("DBSIZE"));
    assert_eq!(cluster[0].ask("DBSIZE").integer(), KEYS);

    for signal in [Signal::TERM, Signal::KILL] {
        let (mut client, mut listener) = (connect(home), connect(replica));
        listener.say("SUBSCRIBE __Booksleeve_MasterChanged");
        assert_eq!(client.say(&write), "OK");
        cluster[1].signal(signal);
        until("the replica has all its slots", || servers(&cluster, 0)[&replica] == before[&home]);
        assert_eq!(listener.read().unwrap().elements()[0].text(), "message", "StackExchange.Redis is told");
        if signal == Signal::TERM {
            let is_sent = || is_sent_to(&mut client, &write, replica).then_some(()).ok_or("served");
            wait_until("the stopping node sends its clients away", LIMIT, is_sent);
            drop(client);
            cluster[1].wait_exit(LIMIT);
        } else {
            cluster[1].kill();
        }
        assert_eq!([reader.say("FLUSHDB"), reader.say(&read), reader.say(&write)], ["OK", "nil", "OK"]);
        assert_eq!(servers(&cluster, 0)[&home], ("slave,fail".into(), Some(replica), String::new()));
        cluster[1].start_again();
        // The master redirects until it has learned of its slots itself, which may be after the others.
        until("all is as before on every node", || (0..3).all(|node| servers(&cluster, node) == before));
    }
}

#[test]
fn the_tools_work_with_a_client_port_that_passes_for_a_standalone_redis() {
    let cluster = Cluster::start(3, &[]);
    fill(&cluster);
    assert!(cluster[1].say("CLUSTER SLOTS").starts_with("ERR This instance has cluster support disabled"));
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let seeds = [cluster[1].address().to_string()];
        let client = larder_client::ClusterClient::connect(&seeds, Default::default()).await.unwrap();
        let is_cluster_port = |port| (0..3).any(|node| cluster[node].ports().cluster == port);
        assert!(client.topology().nodes().iter().all(|node| is_cluster_port(node.port)));
    });
    assert!(!slot_ranges(&mut connect(cluster_port(&cluster, 1))).unwrap().is_empty());
    let (at, file) = (cluster[1].address().to_string(), cluster[1].data_dir().join("backup").display().to_string());
    for words in [&["status"][..], &["backup", &file], &["check"]] {
        let output = run_larder(&[words, &["--node", &at]].concat()).unwrap();
        assert!(output.status.success(), "{words:?}: {output:?}");
    }
}
