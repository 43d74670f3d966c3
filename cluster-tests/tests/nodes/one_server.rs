//! Features that make a cluster look like one server from any node: CLIENT PAUSE, SLOWLOG, HOTKEYS, and reads at a
//! replica.

use cluster_tests::process::{Client, Cluster, Value, wait_until};
use rustix::process::Signal;
use std::net::SocketAddr;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(30);

/// Sends INCR to a node, and waits until the node holds it.
fn held_write(cluster: &Cluster, node: usize) -> Client {
    let [mut writer, mut observer] = [(); 2].map(|()| Client::connect(cluster[node].address(), LIMIT).unwrap());
    writer.queue(&[b"INCR", b"n"]);
    writer.flush().unwrap();
    wait_until("the write is held", LIMIT, || (observer.info("blocked_clients") == 1).then_some(()).ok_or("no"));
    writer
}

#[test]
fn a_pause_holds_writes_and_expiry_at_all_nodes_and_at_one_that_restarts() {
    let mut cluster = Cluster::start(3, &[]);
    let mut client = cluster[0].connect().unwrap();
    let expired =
        |cluster: &Cluster| -> u64 { (0..3).map(|node| cluster[node].connect().unwrap().info("expired_keys")).sum() };
    wait_until("the pause begins while the key is alive", LIMIT, || {
        for line in ["CLIENT UNPAUSE", "SET due 1 PX 500", "CLIENT PAUSE 600000 WRITE"] {
            assert_eq!(client.words(line).unwrap().text(), "OK", "{line}");
        }
        (client.words("PTTL due").unwrap().integer() > 0).then_some(()).ok_or("too late")
    });
    (0..3).for_each(|node| drop(cluster[node].connect().unwrap().words("CONFIG RESETSTAT").unwrap()));
    wait_until("the key is due", LIMIT, || {
        (client.words("EXISTS due").unwrap().integer() == 0).then_some(()).ok_or("no")
    });
    let mut writers = vec![held_write(&cluster, 0), held_write(&cluster, 1)];
    cluster[2].stop(LIMIT);
    cluster[2].start_again();
    cluster.wait_ready();
    writers.push(held_write(&cluster, 2));
    assert_eq!(client.words("GET n").unwrap(), Value::Bulk(None));
    assert_eq!(expired(&cluster), 0);
    assert_eq!(cluster[2].connect().unwrap().words("CLIENT UNPAUSE").unwrap().text(), "OK");
    let mut counts: Vec<i64> = writers.iter_mut().map(|writer| writer.read().unwrap().integer()).collect();
    counts.sort_unstable();
    assert_eq!(counts, [1, 2, 3]);
    wait_until("the key expires", LIMIT, || (expired(&cluster) == 1).then_some(()).ok_or("not yet"));
}

#[test]
fn no_write_takes_effect_after_a_pause_is_acknowledged() {
    let cluster = Cluster::start(3, &[]);
    let mut client = cluster[0].connect().unwrap();
    let mut writers = [1, 2].map(|node| Client::connect(cluster[node].address(), LIMIT).unwrap());
    let count = |client: &mut Client| format!("{:?}", client.words("GET n").unwrap());
    for _ in 0..5 {
        for writer in &mut writers {
            (0..200).for_each(|_| writer.queue(&[b"INCR", b"n"]));
            writer.flush().unwrap();
        }
        assert_eq!(client.words("CLIENT PAUSE 600000 WRITE").unwrap().text(), "OK");
        let first = count(&mut client);
        (0..10).for_each(|_| assert_eq!(count(&mut client), first));
        client.words("CLIENT UNPAUSE").unwrap();
        for writer in &mut writers {
            (0..200).for_each(|_| assert!(writer.read().unwrap().integer() > 0));
        }
    }
    assert_eq!(client.words("GET n").unwrap().text(), "2000");
}

#[test]
fn a_pause_is_acknowledged_only_when_no_silent_node_leads() {
    let cluster = Cluster::start(3, &["--replicas", "1"]);
    cluster.wait_balanced();
    let mut client = Client::connect(cluster[0].address(), LIMIT).unwrap();
    cluster[2].signal(Signal::STOP);
    let reply = client.say("CLIENT PAUSE 600000 WRITE");
    let leaders = cluster.leaders(0).unwrap();
    cluster[2].signal(Signal::CONT);
    assert!(reply != "OK" || leaders.iter().all(|range| range.ports[0] != cluster[2].ports().cluster), "{leaders:?}");
}

#[test]
fn the_slow_log_and_lookups_go_by_the_client() {
    let cluster = Cluster::start(3, &["--slowlog-log-slower-than", "0"]);
    let mut clients = [0, 1, 2].map(|node| cluster[node].connect().unwrap());
    clients[0].words("MSET k0 1 k1 1 k2 1").unwrap();
    let mut sent = Vec::new();
    for (at, node) in [2, 0, 0, 1, 2, 0].into_iter().enumerate() {
        clients[node].words(&format!("GET k{at}")).unwrap();
        sent.push(format!("k{at}"));
    }
    let lookups = clients.each_mut().map(|client| (client.info("keyspace_hits"), client.info("keyspace_misses")));
    assert_eq!(lookups, [(2, 1), (0, 1), (1, 1)]);
    let logs = clients.each_mut().map(|client| {
        let log = client.words("SLOWLOG GET -1").unwrap();
        let entries =
            log.elements().iter().rev().map(|entry| (entry.elements()[0].integer(), entry.elements()[3].elements()));
        entries.filter(|(_, args)| args[0].text() == "GET").map(|(id, args)| (id, args[1].text())).collect::<Vec<_>>()
    });
    assert!(logs.iter().all(|log| *log == logs[0]) && logs[0].is_sorted_by(|one, next| one.0 < next.0), "{logs:?}");
    assert!(logs[0].iter().all(|(id, _)| *id < 10_000), "{logs:?}");
    assert_eq!(logs[0].iter().map(|(_, key)| key.clone()).collect::<Vec<_>>(), sent);
}

#[test]
fn hot_keys_count_an_mset_over_several_partitions() {
    let cluster = Cluster::start(1, &[]);
    let mut client = cluster[0].connect().unwrap();
    for line in ["HOTKEYS START METRICS 1 NET", "MSET a 1 b 2"] {
        assert_eq!(client.words(line).unwrap().text(), "OK");
    }
    fn texts(value: &Value) -> Vec<String> {
        match value {
            Value::Bulk(Some(_)) => vec![value.text()],
            Value::Array(Some(_)) => value.elements().iter().flat_map(texts).collect(),
            _ => Vec::new(),
        }
    }
    let report = texts(&client.words("HOTKEYS GET").unwrap());
    assert!(["a", "b"].iter().all(|key| report.iter().any(|text| text == key)), "{report:?}");
}

#[test]
fn scripts_and_transactions_read_at_a_replica() {
    let cluster = Cluster::start(3, &[]);
    let mut client = cluster[0].connect().unwrap();
    client.words("SET k v").unwrap();
    client.words("XADD {k}s 1-1 f v").unwrap();
    let library = b"#!lua name=l\nredis.register_function{function_name='get', flags={'no-writes'},\
        callback=function(keys) return redis.call('get', keys[1]) end}";
    assert_eq!(client.command(&[b"FUNCTION", b"LOAD", library]).unwrap().text(), "l");
    let is_moved = |reply: &Value| matches!(reply, Value::Error(error) if error.starts_with("MOVED "));
    let connect = |node: usize| {
        Client::connect(SocketAddr::new(cluster[node].address().ip(), cluster[node].ports().cluster), LIMIT).unwrap()
    };
    cluster.wait_balanced();
    let (mut replica, _) = wait_until("a node redirects", LIMIT, || {
        let redirects = |mut it: Client| is_moved(&it.words("GET k").unwrap()).then_some(it);
        (0..3).map(connect).find_map(redirects).ok_or("all serve the slot, which has just moved")
    });
    let (reads, writes) = ("return(redis.call('get',KEYS[1])) 1 k", "return(redis.call('del',KEYS[1])) 1 k");
    assert!(is_moved(&replica.words("FCALL get 1 k").unwrap()));
    replica.words("READONLY").unwrap();
    let lines = ["GET k", "FCALL get 1 k", "FCALL_RO get 1 k", &format!("EVAL {reads}"), &format!("EVAL_RO {reads}")];
    for line in lines {
        assert_eq!(replica.words(line).unwrap().text(), "v", "{line}");
    }
    assert_eq!(replica.words("XREAD BLOCK 0 STREAMS {k}s 0").unwrap().elements().len(), 1);
    for first in ["UNWATCH", "WATCH k"] {
        assert_eq!([first, "MULTI"].map(|line| replica.words(line).unwrap().text()), ["OK", "OK"]);
        lines.iter().for_each(|line| assert_eq!(replica.words(line).unwrap().text(), "QUEUED", "{line}"));
        assert_eq!(replica.words("EXEC").unwrap().elements().iter().map(Value::text).collect::<Vec<_>>(), ["v"; 5]);
    }
    assert!(is_moved(&replica.words(&format!("EVAL {writes}")).unwrap()));
    let [_, _, exec] = ["MULTI", &format!("EVAL {writes}"), "EXEC"].map(|line| replica.words(line).unwrap());
    assert!(is_moved(&exec), "{exec:?}");
    let [_, queued, exec] = ["MULTI", "DEL k", "EXEC"].map(|line| replica.words(line).unwrap());
    assert!(is_moved(&queued) && matches!(&exec, Value::Error(error) if error.starts_with("EXECABORT")), "{exec:?}");
    assert_eq!(client.words("GET k").unwrap().text(), "v");
}
