//! Commands and transactions on any keys, on real nodes: from one node to three, and on three nodes at once, while
//! clients work and nodes are killed.

use cluster_tests::process::{Client, Cluster, Load, Value, wait_until};
use rustix::process::Signal;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(20);
const LIMIT: Duration = Duration::from_secs(60);
/// Keys of several partitions.
const KEYS: [&str; 3] = ["one", "two", "three"];

/// A client that increments three keys atomically, and checks that they never differ.
struct CounterClient {
    stop: Arc<AtomicBool>,
    rounds: Arc<AtomicU64>,
    thread: JoinHandle<(i64, i64)>,
}

impl CounterClient {
    fn start(addresses: Vec<SocketAddr>) -> Self {
        let (stop, rounds) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let (ended, done) = (Arc::clone(&stop), Arc::clone(&rounds));
        let thread = thread::spawn(move || {
            let (mut client, mut at) = (None, 0);
            // Increments that certainly took effect, and those of unknown outcome.
            let (mut sure, mut unsure) = (0, 0);
            while !ended.load(Ordering::Relaxed) {
                let Some(connected) = &mut client else {
                    at += 1;
                    client = Client::connect(addresses[at % addresses.len()], TIMEOUT).ok();
                    continue;
                };
                match count(connected) {
                    Ok(true) => sure += 1,
                    Ok(false) => unsure += 1,
                    Err(_) => (client, unsure) = (None, unsure + 1),
                }
                done.fetch_add(1, Ordering::Relaxed);
            }
            (sure, unsure)
        });
        Self { stop, rounds, thread }
    }

    /// Waits for `count` more rounds.
    fn progress(&self, count: u64) {
        let until = self.rounds.load(Ordering::Relaxed) + count;
        wait_until("transactions go on", LIMIT, || {
            let rounds = self.rounds.load(Ordering::Relaxed);
            if rounds >= until { Ok(()) } else { Err(format!("{rounds} of {until}")) }
        });
    }

    /// Ends it and checks what `address` holds.
    fn finish(self, address: SocketAddr) {
        self.stop.store(true, Ordering::Relaxed);
        let (sure, unsure) = self.thread.join().expect("it saw nothing wrong");
        let mut client = Client::connect(address, TIMEOUT).expect("a connection");
        let counted = values(&client.words(&format!("MGET {}", KEYS.join(" "))).expect("a reply"));
        assert!((sure..=sure + unsure).contains(&counted), "{sure} counted, {unsure} perhaps, {counted} found");
    }
}

/// Counts up. Returns whether that is certain.
fn count(client: &mut Client) -> std::io::Result<bool> {
    client.words("MULTI")?;
    for key in KEYS {
        client.words(&format!("INCR {key}"))?;
    }
    let counted = match client.words("EXEC")? {
        Value::Error(error) => {
            assert!(error.starts_with("UNCERTAIN") || error.starts_with("CLUSTERDOWN"), "{error}");
            false
        }
        reply => {
            values(&reply);
            true
        }
    };
    let reply = client.words(&format!("MGET {}", KEYS.join(" ")))?;
    if !matches!(reply, Value::Error(_)) {
        values(&reply);
    }
    Ok(counted)
}

/// The number that all elements of a reply are.
fn values(reply: &Value) -> i64 {
    let numbers: Vec<i64> = reply.elements().iter().map(|value| value.text().parse().unwrap_or(0)).collect();
    assert!(numbers.len() == KEYS.len() && numbers.iter().all(|number| *number == numbers[0]), "torn: {numbers:?}");
    numbers[0]
}

#[test]
fn one_node_becomes_three_and_nothing_changes() {
    let mut cluster = Cluster::start(1, &[]);
    let counting = CounterClient::start(cluster.addresses());
    let load = Load::start(cluster.addresses(), 3);
    counting.progress(100);
    for _ in 0..2 {
        cluster.add();
        cluster.wait_ready();
        counting.progress(100);
        load.progress(200);
    }
    for node in 0..3 {
        let mut client = cluster[node].connect().unwrap();
        assert_eq!(client.words("SINTERSTORE {a}to from1 from2").unwrap().integer(), 0, "node {node}");
    }
    let report = load.stop();
    report.verify(cluster[2].address());
    counting.finish(cluster[1].address());
}

/// The README's claims about scaling out also hold for partitions that were merged.
#[test]
fn keys_are_spread_again_so_that_a_fourth_node_gets_some() {
    let mut cluster = Cluster::start(3, &[]);
    let load = Load::start(cluster.addresses(), 4);
    let counting = CounterClient::start(cluster.addresses());
    counting.progress(100);
    load.progress(500);
    cluster.add();
    cluster.wait_ready();
    let mut client = cluster[0].connect().unwrap();
    let status = |client: &mut Client| client.words("LARDER STATUS VERBOSE").unwrap().text();

    load.progress(500);
    counting.progress(100);
    wait_until("the fourth node holds replicas", LIMIT, || {
        let text = status(&mut client);
        if !text.contains(", keys together") && !text.contains("rebalancing") { Ok(()) } else { Err(text) }
    });
    load.progress(500);
    counting.progress(100);
    let text = status(&mut client);
    assert!(text.contains("distributed transactions: ") && !text.contains("CROSSSLOT"), "{text}");
    // All partitions move to the same three nodes and are merged there. The fourth node is the last to learn the
    // metadata group's decisions.
    wait_until("the fourth node knows who has room", LIMIT, || {
        let reply = cluster[3].connect().unwrap().words("LARDER KEYS TOGETHER").unwrap();
        if matches!(reply, Value::Simple(_)) { Ok(()) } else { Err(format!("{reply:?}")) }
    });
    load.progress(500);
    wait_until("keys are together on four nodes", LIMIT, || {
        let text = status(&mut client);
        if text.contains(", keys together") && text.contains("larder keys spread") { Ok(()) } else { Err(text) }
    });
    counting.progress(100);
    load.progress(500);
    counting.finish(cluster[3].address());
    load.stop().verify(cluster[3].address());
}

#[test]
fn keys_of_three_nodes_stay_spread_where_an_operator_says_so() {
    let cluster = Cluster::start(3, &[]);
    let mut clients: Vec<Client> = (0..3).map(|node| cluster[node].connect().unwrap()).collect();
    assert_eq!(clients[0].words("LARDER KEYS SPREAD").unwrap().text(), "OK");
    for client in &mut clients {
        wait_until("every node knows it", LIMIT, || match client.words("LARDER STATUS VERBOSE").unwrap().text() {
            text if text.contains("keys stay spread") => Ok(()),
            text => Err(text),
        });
        assert_eq!(client.words("SINTER {a}x {b}x").unwrap().elements().len(), 0);
        assert_eq!(client.words("MSET one 1 two 2 three 3").unwrap().text(), "OK");
    }
    let shown = |client: &mut Client| {
        let status: serde_json::Value =
            serde_json::from_str(&client.words("LARDER STATUS JSON").unwrap().text()).unwrap();
        status["transactions"].clone()
    };
    let (all, _) = wait_until("all nodes report their transactions", LIMIT, || match shown(&mut clients[0]) {
        all if all["committed"].as_u64() >= Some(3) && all["latency_p99_us"].as_u64() > Some(0) => Ok(all),
        all => Err(all.to_string()),
    });
    assert!(all["share"].as_f64() > Some(0.0), "{all}");
    // Each node counts what it has coordinated. A script's example has the key that it did not declare.
    clients.iter_mut().for_each(|client| assert_eq!(client.words("CONFIG RESETSTAT").unwrap().text(), "OK"));
    assert_eq!(clients[2].words("EVAL return(redis.call('INCR','two')) 1 one").unwrap().integer(), 3);
    assert!(clients[2].words("INFO stats").unwrap().text().contains("\ndistributed_transactions:1\r"));
    let metrics = cluster[2].http("/metrics").unwrap().1;
    for name in ["transactions_total", "transaction_duration_seconds_count"] {
        assert!(metrics.contains(&format!("\nlarder_distributed_{name} 1\n")), "{name}: {metrics}");
    }
    wait_until("the example is shown, and all locks are released", LIMIT, || match shown(&mut clients[0]) {
        all if all["example"] == "EVAL with one and two" && all["locks"] == 0 => Ok(()),
        all => Err(all.to_string()),
    });
    assert_eq!(clients[1].words("LARDER KEYS AUTO").unwrap().text(), "OK");
    for client in &mut clients {
        wait_until("partitions are merged again", LIMIT, || {
            assert_eq!(client.words("SINTER {a}x {b}x").unwrap().elements().len(), 0);
            let text = client.words("LARDER STATUS VERBOSE").unwrap().text();
            if text.contains(", keys together") { Ok(()) } else { Err(text) }
        });
    }
}

#[test]
fn three_nodes_join_their_keys_when_a_command_needs_it() {
    for killed in [None, Some(0), Some(1), Some(2)] {
        let mut cluster = Cluster::start(3, &[]);
        let load = Load::start(cluster.addresses(), 4);
        load.progress(1000);
        let begun = Instant::now();
        let counting = CounterClient::start(cluster.addresses());
        if let Some(node) = killed {
            // In the middle of it, or a little before or after.
            thread::sleep(Duration::from_millis(3 * node as u64 + 1));
            cluster[node].kill();
        }
        counting.progress(1);
        eprintln!("killed: {killed:?}, the first transaction was done after {:?}", begun.elapsed());
        counting.progress(200);
        load.progress(500);
        if let Some(node) = killed {
            cluster[node].start_again();
            cluster.wait_ready();
            counting.progress(50);
        }
        let report = load.stop();
        report.verify(cluster[1].address());
        counting.finish(cluster[2].address());
    }
}

/// During a merge, WATCH fails only for keys that really changed.
#[test]
fn watched_keys_are_watched_on_while_they_are_joined() {
    let cluster = Cluster::start(3, &[]);
    let mut other = cluster[0].connect().unwrap();
    // Keys of all partitions, so that some are led by the watching node and others elsewhere.
    let mut watching: Vec<(String, Client)> = Vec::new();
    for number in 0..48 {
        let (key, mut client) = (format!("watched{number}"), cluster[number % 3].connect().unwrap());
        assert_eq!(client.words(&format!("SET {key} old")).unwrap().text(), "OK");
        assert_eq!(client.words(&format!("WATCH {key}")).unwrap().text(), "OK");
        watching.push((key, client));
    }
    // Every eighth key changes before the merge, and another eighth afterwards.
    let change = |other: &mut Client, rest: usize| {
        for number in (rest..48).step_by(8) {
            assert_eq!(other.words(&format!("SET watched{number} new")).unwrap().text(), "OK");
        }
    };
    change(&mut other, 1);
    assert_eq!(other.words("SINTERSTORE to from1 from2").unwrap().integer(), 0);
    change(&mut other, 2);
    for (number, (key, client)) in watching.iter_mut().enumerate() {
        client.words("MULTI").unwrap();
        client.words(&format!("SET {key} swapped")).unwrap();
        client.words(&format!("SET and:{key} swapped")).unwrap();
        let reply = client.words("EXEC").unwrap();
        let expected = !matches!(number % 8, 1 | 2);
        assert_eq!(matches!(reply, Value::Array(Some(_))), expected, "{key}: {reply:?}");
        let value = other.words(&format!("GET {key}")).unwrap().text();
        assert_eq!(value, if expected { "swapped" } else { "new" }, "{key}");
    }
}

/// Sends one pipeline in which commands on several keys wait for writes before them.
fn pipeline_over_partitions(client: &mut Client, name: usize, round: i64) {
    // The tags belong to different partitions.
    let [count, other, from, to] = ["{a}count", "{b}other", "{a}from", "{b}to"].map(|key| format!("{key}{name}"));
    let commands = [
        format!("INCR {count}"),
        format!("MGET {count} {other}"),
        format!("RPUSH {from} x"),
        format!("BLMOVE {from} {to} LEFT RIGHT 1"),
        format!("MSET {other} {round} {{a}}spare{name} x"),
        format!("EXISTS {count} {other}"),
        format!("DEL {{a}}spare{name} {{b}}spare{name}"),
        format!("WATCH {other}"),
        "MULTI".into(),
        format!("GET {other}"),
        "EXEC".into(),
        format!("SET {other} {round}"),
        "DBSIZE".into(),
    ];
    for command in &commands {
        client.queue(&command.split(' ').map(str::as_bytes).collect::<Vec<_>>());
    }
    client.flush().unwrap();
    let replies: Vec<Value> = commands.iter().map(|_| client.read().unwrap()).collect();
    assert!(!replies.iter().any(|reply| matches!(reply, Value::Error(_))), "{replies:?}");
    assert_eq!(replies[1].elements()[0].text(), round.to_string(), "{replies:?}");
    assert_eq!((replies[5].integer(), replies[6].integer()), (2, 1), "{replies:?}");
    // After a split, it is unknown whether the watched keys changed, so EXEC may abort.
    if !matches!(replies[10], Value::Array(None)) {
        assert_eq!(replies[10].elements()[0].text(), round.to_string(), "{replies:?}");
    }
}

/// Sends pipelines that spend nearly all their time waiting for the write before a command on two partitions.
fn read_behind_writes(client: &mut Client, stop: &AtomicBool, sent: &AtomicU64) {
    while !stop.load(Ordering::Relaxed) {
        sent.fetch_add(1, Ordering::Relaxed);
        client.queue(&[b"SET", b"{a}written", b"x"]);
        client.queue(&[b"EXISTS", b"{a}written", b"{b}missing"]);
        client.flush().unwrap();
        let replies = [client.read().unwrap(), client.read().unwrap()];
        assert!(matches!(replies, [Value::Simple(_), Value::Integer(1)]), "{replies:?}");
    }
}

/// Keys move while a command waits for those before it in its pipeline, after it was decided where it has to go.
#[test]
fn pipelines_find_their_keys_while_these_are_joined_and_spread() {
    let cluster = Cluster::start(3, &[]);
    let mut operator = cluster[0].connect().unwrap();
    assert_eq!(operator.words("LARDER KEYS SPREAD").unwrap().text(), "OK");
    let (stop, sent) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let start = |name: usize| {
        let sent = Arc::clone(&sent);
        let (mut client, stop) = (Client::connect(cluster[name % 3].address(), TIMEOUT).unwrap(), Arc::clone(&stop));
        thread::spawn(move || {
            if name.is_multiple_of(2) {
                return read_behind_writes(&mut client, &stop, &sent);
            }
            let mut rounds = 0;
            while !stop.load(Ordering::Relaxed) {
                rounds += 1;
                pipeline_over_partitions(&mut client, name, rounds);
            }
            let mut length = |key: &str| client.words(&format!("LLEN {key}{name}")).unwrap().integer();
            assert_eq!((length("{a}from"), length("{b}to")), (0, rounds), "client {name}");
        })
    };
    let clients: Vec<JoinHandle<()>> = (0..12).map(start).collect();
    for order in ["TOGETHER", "SPREAD"].repeat(3) {
        let until = sent.load(Ordering::Relaxed) + 100;
        wait_until("clients are at work", LIMIT, || {
            let (sent, has_failed) = (sent.load(Ordering::Relaxed), clients.iter().any(JoinHandle::is_finished));
            if sent > until || has_failed { Ok(()) } else { Err(sent) }
        });
        assert_eq!(operator.words(&format!("LARDER KEYS {order}")).unwrap().text(), "OK");
    }
    stop.store(true, Ordering::Relaxed);
    let failed = clients.into_iter().filter_map(|client| client.join().err()).count();
    assert_eq!(failed, 0, "clients have failed");
}

#[test]
fn every_node_is_a_master_of_merged_keys() {
    let cluster = Cluster::start(3, &[]);
    assert_eq!(cluster[0].connect().unwrap().words("LARDER KEYS TOGETHER").unwrap().text(), "OK");
    for node in 0..3 {
        wait_until("the node knows of the merge", LIMIT, || {
            let status = cluster[node].connect().unwrap().words("LARDER STATUS VERBOSE").unwrap().text();
            status.contains(", keys together").then_some(()).ok_or(status)
        });
        let increment = |address| Client::connect(address, LIMIT).unwrap().words("INCR counter").unwrap();
        let reply = match increment(SocketAddr::new(cluster[node].address().ip(), cluster[node].ports().cluster)) {
            Value::Error(error) if error.starts_with("MOVED") => {
                increment(error.rsplit(' ').next().unwrap().parse().unwrap())
            }
            reply => reply,
        };
        assert_eq!(reply.integer(), node as i64 + 1, "one redirect suffices: {reply:?}");
    }
    wait_until("one range for each node", LIMIT, || match cluster.slots(0).unwrap() {
        ranges if ranges.len() == 3 => Ok(()),
        ranges => Err(format!("{ranges:?}")),
    });
    cluster.wait_balanced();
}

#[test]
fn wait_counts_a_transaction_that_was_open_while_the_mode_changed() {
    let cluster = Cluster::start(3, &[]);
    let [mut operator, mut client] = [0, 0].map(|node| cluster[node].connect().unwrap());
    assert_eq!(operator.words("LARDER KEYS TOGETHER").unwrap().text(), "OK");
    assert_eq!(client.words("MULTI").unwrap().text(), "OK");
    assert_eq!(operator.words("LARDER KEYS SPREAD").unwrap().text(), "OK");
    cluster[2].signal(Signal::STOP);
    // A write whose leader has just stopped could get an error.
    wait_until("the key has a leader", LIMIT, || match operator.words("SET one 0").unwrap() {
        Value::Simple(_) => Ok(()),
        reply => Err(format!("{reply:?}")),
    });
    assert_eq!(client.words("SET one 1").unwrap().text(), "QUEUED");
    assert!(matches!(client.words("EXEC").unwrap(), Value::Array(_)));
    let count = client.words("WAIT 2 200").unwrap();
    assert!(matches!(count, Value::Integer(0 | 1)), "the stopped node lacks the write: {count:?}");
    cluster[2].signal(Signal::CONT);
}
