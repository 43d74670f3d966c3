//! What any node knows of the whole cluster: `larder status`, `larder events`, and the data of the dashboard.

use cluster_tests::process::{Cluster, Node, larder_binary, run_larder, wait_until};
use serde_json::Value;
use std::fs::File;
use std::process::{Child, Command};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);

/// The exit code and the output, with single spaces between columns.
fn larder(node: &Node, arguments: &[&str]) -> (Option<i32>, String) {
    let output = run_larder(&[arguments, &["--node", &node.address().to_string()]].concat()).unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    let lines = text.lines().map(|line| Vec::from_iter(line.split_whitespace()).join(" ") + "\n");
    (output.status.code(), lines.collect())
}

fn page(node: &Node, path: &str) -> Value {
    let (status, body) = node.http(path).unwrap();
    assert_eq!(status, 200, "{path}: {body}");
    serde_json::from_str(&body).unwrap()
}

fn until(what: &str, mut get: impl FnMut() -> Value, holds: impl Fn(&Value) -> bool) -> Value {
    wait_until(what, LIMIT, || Some(get()).filter(&holds).ok_or_else(&mut get)).0
}

fn all(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().unwrap().iter()
}

fn events(node: &Node) -> Value {
    page(node, "/events.json")["events"].take()
}

fn count(events: &Value, kind: &str, text: &str) -> usize {
    all(events).filter(|event| event["kind"] == kind && event["message"].as_str().unwrap().contains(text)).count()
}

/// Stores 60 keys, and looks up 80.
fn work(node: &Node) {
    let mut client = node.connect().unwrap();
    (0..60).for_each(|key| assert_eq!(client.words(&format!("SET key{key} value")).unwrap().text(), "OK"));
    (0..80).for_each(|key| drop(client.words(&format!("GET key{key}")).unwrap()));
}

/// The start of the first step of the last hour that has lookups.
fn first_lookups_ms(history: &Value) -> Option<u64> {
    let hour = &history["hour"];
    let at = all(&hour["hit_ratio"]).position(Value::is_number)?;
    Some(hour["start_ms"].as_u64()? + at as u64 * hour["step_ms"].as_u64()?)
}

#[test]
fn every_node_shows_the_workload_and_events_of_all_through_a_failover() {
    let mut cluster = Cluster::start(3, &[]);
    work(&cluster[1]);
    let (text, _) = wait_until("status has the totals", LIMIT, || match larder(&cluster[0], &["status"]) {
        (_, text) if !text.starts_with("healthy: 3 of 3 nodes up, 1 of 1 partitions served\n") => Err(text),
        (Some(0), text) if text.contains("\nkeys 60, memory ") && text.contains(", hit ratio 75.0 %\n") => Ok(text),
        (_, text) => Err(text),
    });
    assert!(!text.contains("epoch") && larder(&cluster[0], &["status", "--verbose"]).1.contains("\nepoch "));
    let json: Value = serde_json::from_str(&larder(&cluster[0], &["status", "--json"]).1).unwrap();
    assert!(json["epoch"].is_u64() && json["level"].is_u64() && json["nodes"][0]["copies"] == 1, "{json}");
    assert!(json["health"]["state"].is_string() && json["totals"]["keys"] == 60, "{json}");

    let is_complete = |shown: &Value| {
        let keys: u64 = all(&shown["nodes"]).filter_map(|node| node["keys"].as_u64()).sum();
        let links = all(&shown["links"]).filter(|link| link["state"] == "up" && link["rtt_us"].is_u64()).count();
        (keys, links) == (60, 6) && shown["totals"]["hit_ratio"] == 0.75 && shown["totals"]["p99_us"].is_f64()
    };
    until("the dashboard has all nodes", || page(&cluster[2], "/cluster.json"), is_complete);
    let mut busy = cluster[1].connect().unwrap();
    let after_a_ping = || busy.words("PING").map(|_| page(&cluster[2], "/cluster.json")).unwrap();
    until("another node's commands count", after_a_ping, |shown| {
        shown["totals"]["commands_per_second"].as_u64() > Some(0)
    });

    assert_eq!(cluster[0].say("CONFIG SET timeout 900"), "OK");
    assert_eq!(cluster[1].say("CONFIG SET tcp-keepalive 99"), "OK");
    assert_eq!(cluster[1].say("SAVE"), "OK");
    until("a node's own events spread", || events(&cluster[0]), |all| count(all, "checkpoint", "wrote") == 3);
    let history = || page(&cluster[0], "/history.json");
    let worked_ms =
        first_lookups_ms(&until("the history has the work", history, |all| first_lookups_ms(all).is_some()));

    let dead = cluster.foremost_leader();
    let (survivor, address) = ((dead + 1) % 3, cluster[dead].address().to_string());
    cluster[dead].kill();
    wait_until("status shows the dead node", LIMIT, || {
        let (code, text) = larder(&cluster[survivor], &["status"]);
        let is_shown = text.starts_with("degraded: 2 of 3 nodes up, 1 of 1 partitions served\nkeys 60, ")
            && text.contains(&format!(" unreachable {address} - - - - 0 1\n"));
        if code == Some(4) && is_shown { Ok(()) } else { Err(text) }
    });
    let has_failover = |all: &Value| count(all, "failover", &address) > 0 && count(all, "unreachable", &address) > 0;
    until("the failover is an event", || events(&cluster[survivor]), has_failover);

    // What the node has forgotten comes back from the others.
    cluster[dead].start_again();
    cluster[dead].wait_ready(LIMIT);
    let logs = until(
        "all nodes have the same events",
        || (0..3).map(|at| events(&cluster[at])).collect(),
        |logs| logs[0] == logs[1] && logs[0] == logs[2] && count(&logs[0], "reachable", &address) > 0,
    );
    let once = [("restart", &*address), ("setting", "timeout was set to \"900\""), ("setting", "tcp-keepalive")];
    assert_eq!(once.map(|(kind, text)| count(&logs[0], kind, text)), [1; 3], "{}", logs[0]);
    assert!(count(&logs[0], "join", "joined") == 3 && count(&logs[0], "rebalance", "finished") > 0, "{}", logs[0]);
    let (code, text) = larder(&cluster[dead], &["events"]);
    assert!(code == Some(0) && text.contains("Z warning failover node "), "{text}");
    until("the history is back", || page(&cluster[dead], "/history.json"), |all| first_lookups_ms(all) == worked_ms);
}

/// A process that is killed when the test ends.
struct Follower(Child);

impl Drop for Follower {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

#[test]
fn events_are_followed_through_a_restart_and_name_no_secrets() {
    let mut cluster = Cluster::start(1, &[]);
    let output = tempfile::NamedTempFile::new().unwrap();
    let mut command = Command::new(larder_binary());
    command.args(["events", "--follow", "--json", "--node", &cluster[0].address().to_string()]);
    let _follower = Follower(command.stdout(File::create(output.path()).unwrap()).spawn().unwrap());
    let printed = || -> Value {
        let text = std::fs::read_to_string(output.path()).unwrap();
        text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok()).collect()
    };
    until("the log is printed", printed, |all| count(all, "join", "node 1") == 1);

    assert_eq!(cluster[0].say("ACL SETUSER sesame on >sesame +@read"), "OK");
    assert_eq!(cluster[0].say("CONFIG SET http-token sesame"), "OK");
    for path in ["/cluster.json", "/history.json", "/events.json"] {
        assert_eq!(cluster[0].http(path).unwrap().0, 401, "{path}");
    }
    let (code, text) = larder(&cluster[0], &["events", "--user", "sesame", "--password", "sesame"]);
    assert!(code == Some(1) && text.contains("'larder|events'"), "{text}");
    until("changes are printed", printed, |all| count(all, "setting", "changed") == 2);

    cluster[0].kill();
    cluster[0].start_again();
    let shown = until("the restart is printed", printed, |all| count(all, "restart", "node 1") == 1);
    assert!(count(&shown, "join", "") == 1 && !shown.to_string().contains("sesame"), "{shown}");
}
