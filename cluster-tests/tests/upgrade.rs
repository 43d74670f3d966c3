//! A cluster of an earlier version is upgraded node by node, under load.
//!
//! `LARDER_EARLIER` names the earlier program; `cluster-tests/upgrade-from COMMIT` builds one and sets it.

use cluster_tests::process::{Client, Cluster, Load, NodeSite, leave_out, run_larder, wait_until};
use rustix::process::Signal;
use std::path::PathBuf;
use std::time::Duration;

/// The longest wait for a node to end or to become a full member.
const LIMIT: Duration = Duration::from_secs(60);
/// Number of clients, and acknowledged operations in each phase of the test.
const CLIENTS: u32 = 4;
const PHASE: u64 = 2_000;
const CHECKPOINTS: &[&str] = &["--save", "86400 1"];
const LOG: &[&str] = &["--persist", "log"];

fn words(client: &mut Client, line: &str) -> String {
    let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
    format!("{:?}", client.command(&words).unwrap())
}

/// Stores values of every type, small and large, in two databases.
fn fill(client: &mut Client) {
    let many = |count: u32, each: fn(u32) -> String| (0..count).map(each).collect::<Vec<_>>().join(" ");
    for database in ["0", "3"] {
        let lines = [
            format!("SELECT {database}"),
            "SET text hello".to_owned(),
            "SET due later PXAT 4102444800000".to_owned(),
            "INCRBYFLOAT number 10.5".to_owned(),
            "SETBIT bits 1000 1".to_owned(),
            "RPUSH list a b c".to_owned(),
            format!("RPUSH longlist {}", many(600, |i| format!("element{i}"))),
            "SADD ints 1 2 3".to_owned(),
            format!("SADD bigset {}", many(300, |i| format!("member{i}"))),
            "HSET hash field value other 2".to_owned(),
            "HPEXPIREAT hash 4102444800000 FIELDS 1 field".to_owned(),
            format!("HSET bighash {}", many(300, |i| format!("field{i} {i}"))),
            "ZADD zset 1 a 2.5 b".to_owned(),
            format!("ZADD bigzset {}", many(300, |i| format!("{i}.25 member{i}"))),
            "XADD stream 1-1 field value".to_owned(),
            "XADD stream 2-1 field other".to_owned(),
            "XGROUP CREATE stream group 0".to_owned(),
            "XREADGROUP GROUP group consumer COUNT 1 STREAMS stream >".to_owned(),
            "PFADD visitors a b c".to_owned(),
        ];
        for line in lines {
            let reply = words(client, &line);
            assert!(!reply.contains("Error"), "{line:.60}: {reply}");
        }
    }
    let library = b"#!lua name=shop\nredis.register_function('hello', function() return 'hi' end)";
    assert_eq!(client.command(&[b"FUNCTION", b"LOAD", library]).unwrap().text(), "shop");
    assert!(words(client, "ACL SETUSER reader on >secret ~* +@read").contains("OK"));
}

/// Reads all of these values back.
fn contents(client: &mut Client) -> Vec<String> {
    let questions = [
        "GET text",
        "PEXPIRETIME due",
        "GET number",
        "GETBIT bits 1000",
        "LRANGE list 0 -1",
        "LRANGE longlist 0 -1",
        "SMISMEMBER ints 1 2 3 4",
        "SCARD bigset",
        "HGET hash other",
        "HPEXPIRETIME hash FIELDS 1 field",
        "HLEN bighash",
        "HGET bighash field299",
        "ZRANGE zset 0 -1 WITHSCORES",
        "ZRANGE bigzset 0 -1 WITHSCORES",
        "XRANGE stream - +",
        "XINFO GROUPS stream",
        "XPENDING stream group",
        "PFCOUNT visitors",
        // The first call merges the partitions.
        "FCALL hello 0",
        "ACL GETUSER reader",
    ];
    let mut seen = Vec::new();
    for database in ["0", "3"] {
        words(client, &format!("SELECT {database}"));
        seen.extend(questions.iter().map(|question| format!("{question}: {}", words(client, question))));
    }
    seen
}

fn upgrade(cluster: &Cluster, flags: &[&str]) -> (bool, String) {
    let node = cluster[0].address().to_string();
    let output = run_larder(&[&["upgrade", "--node", &node], flags].concat()).unwrap();
    let text = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8_lossy(&text).into_owned())
}

/// The first node runs this version, and the others the earlier one, which reports no commands.
fn status_works_at_both_versions(cluster: &Cluster) {
    for (node, expected) in [(0, "(without the commands of 2 of the nodes)"), (1, " VERSION")] {
        wait_until("status shows a healthy cluster", LIMIT, || {
            let output = run_larder(&["status", "--verbose", "--node", &cluster[node].address().to_string()]).unwrap();
            let text = String::from_utf8_lossy(&output.stdout).into_owned();
            if text.starts_with("healthy: 3 of 3 nodes up") && text.contains(expected) { Ok(()) } else { Err(text) }
        });
    }
}

/// Stops or kills all nodes, and starts them with a program; `None` is this one.
fn restart_all(cluster: &mut Cluster, signal: Signal, program: Option<&PathBuf>) {
    for node in 0..cluster.len() {
        if signal == Signal::KILL { cluster[node].kill() } else { cluster[node].signal(signal) }
    }
    for node in (0..cluster.len()).filter(|_| signal != Signal::KILL) {
        cluster[node].wait_exit(LIMIT);
    }
    for node in 0..cluster.len() {
        cluster[node].set_program(program.cloned());
        cluster[node].start_again();
    }
    cluster.wait_ready();
}

/// Until the upgrade is finished, each version opens the files of the other one.
#[test]
fn files_open_after_a_full_stop() {
    let Some(earlier) = std::env::var_os("LARDER_EARLIER").map(PathBuf::from) else {
        return leave_out("no earlier program (cluster-tests/upgrade-from COMMIT builds one)");
    };
    let (stop, kill) = (Signal::TERM, Signal::KILL);
    for (mode, signals) in [(CHECKPOINTS, [stop; 3]), (LOG, [stop, stop, kill]), (LOG, [kill, kill, stop])] {
        let old = NodeSite { program: Some(earlier.clone()), ..NodeSite::default() };
        let mut cluster = Cluster::start_at(vec![old; 3], mode);
        fill(&mut cluster[0].connect().unwrap());
        let before = contents(&mut cluster[1].connect().unwrap());
        for ((round, program), signal) in (1..).zip([None, Some(&earlier), None]).zip(signals) {
            assert_eq!(cluster[0].connect().unwrap().words("INCR rounds").unwrap().integer(), round);
            restart_all(&mut cluster, signal, program);
            assert_eq!(contents(&mut cluster[2].connect().unwrap()), before, "{mode:?}, {signal:?}, round {round}");
        }
        assert_eq!(cluster[1].connect().unwrap().words("GET rounds").unwrap().text(), "3");
    }
}

#[test]
fn a_user_line_that_the_earlier_version_ignored_locks_nobody_out() {
    let Some(earlier) = std::env::var_os("LARDER_EARLIER").map(PathBuf::from) else {
        return leave_out("no earlier program (cluster-tests/upgrade-from COMMIT builds one)");
    };
    if !std::process::Command::new(&earlier).arg("--version").output().unwrap().stdout.starts_with(b"larder 0.2.") {
        return;
    }
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "user default on nopass +@all\n").unwrap();
    let old = NodeSite { program: Some(earlier), ..NodeSite::default() };
    let mut cluster = Cluster::start_at(vec![old], &["--config", file.path().to_str().unwrap()]);
    for _ in 0..2 {
        restart_all(&mut cluster, Signal::TERM, None);
        assert_eq!(cluster[0].connect().unwrap().words("SET k v").unwrap().text(), "OK");
    }
}

#[test]
fn a_cluster_is_upgraded_node_by_node_while_clients_work() {
    let Some(earlier) = std::env::var_os("LARDER_EARLIER").map(PathBuf::from) else {
        return leave_out("no earlier program (cluster-tests/upgrade-from COMMIT builds one)");
    };
    let old = NodeSite { program: Some(earlier.clone()), ..NodeSite::default() };
    let mut cluster = Cluster::start_at(vec![old; 3], LOG);
    fill(&mut cluster[0].connect().unwrap());
    let before = contents(&mut cluster[1].connect().unwrap());
    let load = Load::start(cluster.addresses(), CLIENTS);
    load.progress(PHASE);
    // One node is rolled back to the earlier program, as after a failed upgrade.
    let steps = [(0, None), (1, None), (2, None), (1, Some(earlier.clone())), (1, None)];
    let mut stopped = Vec::new();
    for (node, program) in steps {
        let others = cluster.addresses().into_iter().filter(|at| *at != cluster[node].address()).collect();
        load.set_addresses(others);
        load.progress(PHASE / 4);
        stopped.push(cluster[node].address());
        cluster[node].stop(LIMIT);
        cluster[node].set_program(program);
        cluster[node].start_again();
        cluster[node].wait_ready(LIMIT);
        load.set_addresses(cluster.addresses());
        load.progress(PHASE / 4);
        if node == 0 {
            let (done, text) = upgrade(&cluster, &["--finish"]);
            assert!(!done && text.contains("upgrade it first"), "{text}");
            let refusal = format!("{:?}", cluster[0].connect().unwrap().words("LARDER UPGRADE FINISH"));
            assert!(refusal.contains("ERR node"), "{refusal}");
            status_works_at_both_versions(&cluster);
        }
        let seen = contents(&mut cluster[node].connect().unwrap());
        assert_eq!(seen, before, "after node {node} was started anew");
    }
    let (done, text) = upgrade(&cluster, &[]);
    assert!(done && text.contains("all nodes are upgraded"), "{text}");
    let ask = |node: usize, line: &str| cluster[node].connect().unwrap().words(line).unwrap();
    let at_all = |name: &str| [0, 1, 2].map(|node| ask(node, &format!("CONFIG GET {name}")).elements()[1].text());
    // Until the upgrade is finished, these settings behave as in the earlier version.
    assert_eq!(ask(1, "CONFIG SET timeout 900 notify-keyspace-events Ex").text(), "OK");
    let (done, text) = upgrade(&cluster, &["--finish"]);
    assert!(done && text.contains("no upgrade is under way"), "{text}");
    wait_until("the cluster has the value on which all nodes agree", LIMIT, || {
        let status = ask(0, "LARDER STATUS JSON").text();
        if status.contains(r#""values":{"notify-keyspace-events":"xE","split-after":"0"}"#) {
            Ok(())
        } else {
            Err(status)
        }
    });
    assert_eq!(at_all("timeout"), ["0", "900", "0"], "nodes that disagree keep their values");
    assert_eq!(ask(2, "CONFIG SET timeout 800").text(), "OK");
    assert_eq!(at_all("timeout"), ["800"; 3]);
    load.progress(PHASE);
    let report = load.stop();
    eprintln!("{report}");
    let problems = report.problems_besides(&stopped);
    assert!(problems.is_empty(), "clients saw {} problems, first {:?}", problems.len(), problems[0]);
    report.verify(cluster[0].address());
    assert_eq!(contents(&mut cluster[2].connect().unwrap()), before);

    // After the upgrade is complete, a node with the earlier program is refused and says why.
    cluster[1].stop(LIMIT);
    cluster[1].set_program(Some(earlier));
    cluster[1].start_again();
    let (status, _) = wait_until("the earlier program ends", LIMIT, || cluster[1].try_wait().ok_or("it runs"));
    assert!(!status.success());
    cluster[1].set_program(None);
    cluster[1].start_again();
    cluster[1].wait_ready(LIMIT);
}

#[test]
fn merged_keys_of_the_earlier_version_spread_over_new_nodes() {
    let Some(earlier) = std::env::var_os("LARDER_EARLIER").map(PathBuf::from) else {
        return leave_out("no earlier program (cluster-tests/upgrade-from COMMIT builds one)");
    };
    let mut cluster =
        Cluster::start_at(vec![NodeSite { program: Some(earlier), ..NodeSite::default() }; 3], CHECKPOINTS);
    let mut client = cluster[0].connect().unwrap();
    fill(&mut client);
    if client.words("LARDER KEYS TOGETHER").unwrap().text().contains("unknown") {
        // Version 0.1 cannot merge keys.
        return;
    }
    assert!(words(&mut client, "LARDER STATUS").contains("keys together"));
    let before = contents(&mut client);
    restart_all(&mut cluster, Signal::TERM, None);
    assert!(upgrade(&cluster, &["--finish"]).0);
    for node in [cluster.add(), cluster.add()] {
        wait_until("the new node leads slots", LIMIT, || match cluster.slots(0).unwrap() {
            ranges if ranges.iter().any(|range| range.ports[0] == cluster[node].ports().cluster) => Ok(()),
            ranges => Err(format!("{ranges:?}")),
        });
        assert_eq!(contents(&mut cluster[node].connect().unwrap()), before);
    }
}
