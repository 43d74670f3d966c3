//! Slow and cordoned nodes, and lost majorities. The simulation checks the bounds on time.

use cluster_tests::process::{Cluster, NO_MERGES_BY_LOAD, Node, SHARDED, Value, run_larder, wait_until};
use rustix::process::Signal;
use std::io;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(90);

fn status(node: &Node) -> io::Result<serde_json::Value> {
    Ok(serde_json::from_str(&node.connect()?.words("LARDER STATUS JSON")?.text())?)
}

/// Waits until the status at node `at` says so of node `of`.
fn wait_for(cluster: &Cluster, at: usize, of: usize, what: &str, holds: impl Fn(&serde_json::Value) -> bool) {
    wait_until(what, LIMIT, || {
        let (status, address) = (status(&cluster[at])?, cluster[of].address().to_string());
        let node = status["nodes"].as_array().into_iter().flatten().find(|node| node["client"] == *address);
        node.filter(|node| holds(node)).map(drop).ok_or_else(|| io::Error::other(format!("{node:?}")))
    });
}

#[test]
fn a_cordon_takes_the_leaderships_outlasts_a_restart_and_ends() {
    let mut cluster = Cluster::start(3, &[&SHARDED[..], &[NO_MERGES_BY_LOAD]].concat());
    let [at, name] = [0, 1].map(|node| cluster[node].address().to_string());
    let run = |words: &[&str]| run_larder(&[words, &["--node", &at]].concat()).unwrap();
    assert!(!run(&["cordon", "99"]).status.success());
    let output = run(&["cordon", &name]);
    assert!(output.status.success(), "{output:?}");
    let is_idle = |node: &serde_json::Value| node["cordoned"] == true && node["leads"] == 0 && node["copies"] == 12;
    wait_for(&cluster, 0, 1, "it leads nothing, and keeps its replicas", is_idle);
    assert_eq!(cluster[1].connect().unwrap().call("SET key 1").text(), "OK");

    cluster[1].stop(LIMIT);
    cluster[1].start_again();
    cluster.wait_ready();
    wait_for(&cluster, 1, 1, "it is still cordoned", is_idle);
    assert!(cluster[1].http("/metrics").unwrap().1.contains("larder_node_cordoned 1"));
    assert!(run(&["uncordon", &name]).status.success());
    wait_for(&cluster, 0, 1, "it leads again", |node| node["leads"] == 4 && node["cordoned"].is_null());
}

#[test]
fn a_node_that_is_short_of_cpu_is_named_and_avoided_until_it_recovers() {
    let cluster = Cluster::start(3, &[&SHARDED[..], &[NO_MERGES_BY_LOAD]].concat());
    let is_avoided = |node: &serde_json::Value| node["slow"]["cause"] == "cpu" && node["leads"] == 0;
    std::thread::scope(|scope| {
        let waiter = scope.spawn(|| {
            wait_for(&cluster, 0, 1, "it is slow, and leads nothing", is_avoided);
            let text = cluster[0].connect().unwrap().call("LARDER STATUS").text();
            assert!(text.starts_with("degraded") && text.contains("check its CPU limit"), "{text}");
        });
        while !waiter.is_finished() {
            for (signal, time_ms) in [(Signal::STOP, 200), (Signal::CONT, 100)] {
                cluster[1].signal(signal);
                std::thread::sleep(Duration::from_millis(time_ms));
            }
        }
    });
    wait_for(&cluster, 0, 1, "it leads again", |node| node["slow"].is_null() && node["leads"] != 0);
}

#[test]
fn a_push_behind_a_failed_write_is_refused_until_the_client_has_seen_the_failure() {
    let cluster = Cluster::start(5, &[NO_MERGES_BY_LOAD]);
    let mut client = cluster[0].connect().unwrap();
    // Two nodes that are the majority of some partitions.
    for pair in [[1, 2], [1, 3], [2, 3]] {
        let (status, addresses) = (status(&cluster[0]).unwrap(), pair.map(|node| cluster[node].address().to_string()));
        let nodes = status["nodes"].as_array().unwrap().iter();
        let numbers =
            Vec::from_iter(nodes.filter(|it| addresses.iter().any(|one| it["client"] == **one)).map(|it| &it["no"]));
        let has_both = |partition: &serde_json::Value| {
            numbers.iter().all(|no| partition["copies"].as_array().unwrap().contains(no))
        };
        if status["partitions"].as_array().unwrap().iter().any(has_both) {
            pair.iter().for_each(|node| cluster[*node].signal(Signal::STOP));
            break;
        }
    }
    let (mut failed, mut served) = (Vec::new(), Vec::new());
    for key in (0..100).map(|number| format!("key{number}")) {
        match client.words(&format!("SET {key} 1")).unwrap() {
            Value::Error(_) => failed.push(key),
            _ => served.push(key),
        }
    }
    let (down, queue) = (failed.last().expect("a partition is down"), format!("{{{}}}jobs", served.last().unwrap()));
    client.queue(&[b"SET", down.as_bytes(), b"data"]);
    client.queue(&[b"RPUSH", queue.as_bytes(), b"job"]);
    client.flush().unwrap();
    for reply in [(); 2].map(|()| client.read().unwrap()) {
        assert!(matches!(&reply, Value::Error(text) if text.starts_with("CLUSTERDOWN")), "{reply:?}");
    }
    assert_eq!(client.call(&format!("RPUSH {queue} job")).integer(), 1);
}

#[test]
fn a_script_that_runs_long_once_is_applied_once() {
    const SCRIPT: &[u8] = b"redis.call('INCR', KEYS[1]) redis.call('RPUSH', KEYS[2], 'job')
        local jobs = {} for i = 1, tonumber(ARGV[1]) do jobs[i] = {id = i} end
        return #cjson.decode(cjson.encode(jobs))";
    for count in [1, 3] {
        let cluster = Cluster::start(count, &[]);
        let mut clients = Vec::from_iter((0..count).map(|node| cluster[node].connect().unwrap()));
        for (turn, jobs) in [1, 1, 1, 50_000].into_iter().cycle().take(24).enumerate() {
            let words: [&[u8]; 6] = [b"EVAL", SCRIPT, b"2", b"{a}runs", b"{a}jobs", &jobs.to_string().into_bytes()];
            assert_eq!(clients[turn % count].command(&words).unwrap().integer(), jobs);
        }
        for client in &mut clients {
            assert_eq!((client.call("GET {a}runs").text(), client.call("LLEN {a}jobs").integer()), ("24".into(), 24));
        }
    }
}

#[test]
fn a_transaction_whose_script_is_offloaded_is_logged_whole_or_not_at_all() {
    const SCRIPT: &[u8] = b"while ARGV[1] == 'long' do end";
    let mut cluster = Cluster::start(1, &["--appendonly", "yes", "--busy-reply-threshold", "200"]);
    let mut client = cluster[0].connect().unwrap();
    let mut transfer = |kind: &[u8]| {
        let script: &[&[u8]] = &[b"EVAL", SCRIPT, b"1", b"{a}from", kind];
        for command in [&[&b"MULTI"[..]][..], &[b"DECR", b"{a}from"], script, &[b"INCR", b"{a}to"], &[b"EXEC"]] {
            client.queue(command);
        }
        client.flush().unwrap();
        (0..if kind == b"long" { 0 } else { 5 }).for_each(|_| drop(client.read().unwrap()));
    };
    [&b"quick"[..], b"quick", b"long"].into_iter().for_each(&mut transfer);
    wait_until("the script runs", LIMIT, || match cluster[0].connect().unwrap().words("GET {a}to").unwrap() {
        Value::Error(text) if text.starts_with("BUSY") => Ok(()),
        other => Err(format!("{other:?}")),
    });
    cluster[0].kill();
    cluster[0].start_again();
    cluster.wait_ready();
    let mut client = cluster[0].connect().unwrap();
    assert_eq!([client.call("GET {a}from").text(), client.call("GET {a}to").text()], ["-2", "2"]);
}
