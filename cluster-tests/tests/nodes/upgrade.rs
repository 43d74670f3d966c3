//! A cluster of the last release is upgraded node by node, under load, and rolled back.
//!
//! `LARDER_EARLIER` names its program; `cluster-tests/upgrade-from COMMIT` builds one and sets it. The tests of
//! feature levels 4 and 5 need version 0.5.0 in `LARDER_FIFTH`.

mod conversion;
mod low_level;
mod migrations;
mod switch;
mod transfers;

use cluster_tests::process::{Client, Cluster, Load, Node, NodeSite, leave_out, run_larder, wait_until};
use rustix::process::Signal;
use serde_json::Value as Json;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;
use transfers::Transfers;

/// The longest wait for a node to end or to become a full member.
const LIMIT: Duration = Duration::from_secs(60);
/// Number of clients, and acknowledged operations in each phase of the test.
const CLIENTS: u32 = 4;
const PHASE: u64 = 500;
const NODES: usize = 5;
/// One tag is invalidated after each restart, and one never.
const TAGS: usize = 3 * NODES + 1;
const CHECKPOINTS: &[&str] = &["--save", "86400 1"];
const LOG: &[&str] = &["--persist", "log"];

fn earlier() -> Option<PathBuf> {
    program_in("LARDER_EARLIER")
}

fn fifth() -> Option<PathBuf> {
    program_in("LARDER_FIFTH")
}

fn program_in(variable: &str) -> Option<PathBuf> {
    let program = std::env::var_os(variable).map(PathBuf::from);
    if program.is_none() {
        leave_out(&format!("a released program in {variable} (cluster-tests/upgrade-from builds one)"));
    }
    program
}

/// A cluster that version 0.5 has founded, and that runs this one.
fn at_fifth_level(nodes: usize, flags: &[&str]) -> Option<Cluster> {
    let mut cluster =
        Cluster::start_at(vec![NodeSite { program: Some(fifth()?), ..NodeSite::default() }; nodes], flags);
    restart_all(&mut cluster, Signal::TERM, None);
    Some(cluster)
}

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
            r#"JSON.SET document $ {"name":"Ada","scores":[1,2.5]}"#.to_owned(),
            "BF.MADD filter a b c".to_owned(),
            "BLESS SET text NO-EVICT".to_owned(),
            "FT.CREATE index PREFIX 1 hash SCHEMA other NUMERIC".to_owned(),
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
        "JSON.GET document",
        "BF.MEXISTS filter a b c d",
        "BLESS GET text",
        "FT._LIST",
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

fn upgrade_at(node: &Node, flags: &[&str]) -> (bool, String) {
    let node = node.address().to_string();
    let output = run_larder(&[&["upgrade", "--node", &node], flags].concat()).unwrap();
    let text = [output.stdout, output.stderr].concat();
    (output.status.success(), String::from_utf8_lossy(&text).into_owned())
}

/// The first node runs this version, and the others the earlier one.
fn check_mixed_versions(cluster: &Cluster) {
    let (done, text) = upgrade_at(&cluster[0], &["--finish"]);
    assert!(!done && text.contains("upgrade it first"), "{text}");
    for node in [0, 1] {
        wait_until("status shows a healthy cluster and the upgrade", LIMIT, || {
            let output = run_larder(&["status", "--verbose", "--node", &cluster[node].address().to_string()]).unwrap();
            let text = String::from_utf8_lossy(&output.stdout).into_owned();
            let is_shown = text.contains("5 of 5 nodes up, ") && text.contains("an upgrade is under way");
            if is_shown && text.starts_with("healthy") { Ok(()) } else { Err(text) }
        });
    }
    for (node, seconds) in [(0, "900"), (1, "800")] {
        assert!(words(&mut cluster[node].connect().unwrap(), &format!("CONFIG SET timeout {seconds}")).contains("OK"));
        let other = cluster[1 - node].connect().unwrap().words("CONFIG GET timeout").unwrap();
        assert_eq!(other.elements()[1].text(), seconds);
    }
    check_replicas(cluster);
}

/// Checks that the replicas of both versions have the same digests.
fn check_replicas(cluster: &Cluster) {
    let output = run_larder(&["check", "--node", &cluster[0].address().to_string()]).unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// Adds the affinity rules of the accounts, and waits until their groups have partitions of their own.
fn add_groups(node: &Node) {
    let mut client = node.connect().unwrap();
    for rule in transfers::RULES {
        assert_eq!(client.words(&format!("LARDER AFFINITY ADD {rule}")).unwrap().text(), "OK");
    }
    wait_until("the groups are active, and nothing moves", LIMIT * 2, || {
        let status = node.status();
        let is_calm = status["migration_percent"].is_null() && status["moves"][0].is_null();
        if is_calm && has_groups(node) { Ok(()) } else { Err(status) }
    });
}

fn has_groups(node: &Node) -> bool {
    let list = node.connect().unwrap().words("LARDER AFFINITY LIST JSON").unwrap().text();
    let list: Json = serde_json::from_str(&list).unwrap();
    let is_active = |pattern| {
        list["rules"].as_array().unwrap().iter().any(|rule| rule["pattern"] == pattern && rule["state"] == "active")
    };
    is_active("savings:*") && is_active("loans:*")
}

/// Two keys with a tag, of which one is in an affinity group.
fn tagged_keys(tag: usize) -> [String; 2] {
    [format!("page:{tag}"), format!("savings:page:{tag}")]
}

/// Checks at every node that exactly the first `invalidated` tags are.
fn check_tags(cluster: &Cluster, invalidated: usize) {
    for node in 0..cluster.len() {
        let mut client = cluster[node].connect().unwrap();
        for (tag, key) in (0..TAGS).flat_map(|tag| tagged_keys(tag).map(|key| (tag, key))) {
            let state = client.words(&format!("CACHE.GET {key}")).unwrap().elements()[0].text();
            assert_eq!(state, if tag < invalidated { "miss" } else { "hit" }, "{key} at node {node}");
        }
    }
}

/// Checks that the Rust client computes a value once, under a change feed.
fn check_leases(cluster: &Cluster, node: usize) {
    let mut client = cluster[node].connect().unwrap();
    let now = client.words("TIME").unwrap().elements()[0].text();
    assert!(words(&mut client, &format!("CACHE.FEED f AT {now}000 MAXLAG 3600000")).contains("OK"));
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let cache = larder_client::Larder::connect(&[cluster[node].address().to_string()]).await.unwrap();
        let caching = larder_client::Caching::default().tags("rows:1");
        for value in [1u64, 2] {
            let compute = || async { Ok::<_, larder_client::Error>(value) };
            assert_eq!(cache.get_or_compute("computed", &caching, compute).await.unwrap(), 1);
        }
    });
    words(&mut client, "DEL computed");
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
    let Some(earlier) = earlier() else { return };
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
fn five_nodes_are_upgraded_and_rolled_back_one_by_one_under_transactions() {
    let Some(earlier) = earlier() else { return };
    let old = NodeSite { program: Some(earlier.clone()), ..NodeSite::default() };
    let mut cluster = Cluster::start_at(vec![old; NODES], LOG);
    let mut client = cluster[0].connect().unwrap();
    fill(&mut client);
    add_groups(&cluster[0]);
    words(&mut client, "SELECT 0");
    for (tag, key) in (0..TAGS).flat_map(|tag| tagged_keys(tag).map(|key| (tag, key))) {
        assert!(words(&mut client, &format!("CACHE.SET {key} value TAGS 1 tag:{tag}")).contains("OK"));
    }
    let before = contents(&mut cluster[1].connect().unwrap());
    let (load, transfers) = (Load::start(cluster.addresses(), CLIENTS), Transfers::start(cluster.addresses()));
    let work_at = |addresses: Vec<_>| {
        load.set_addresses(addresses.clone());
        transfers.set_addresses(addresses);
        load.progress(PHASE);
        transfers.progress();
    };
    // All nodes are upgraded, rolled back, and upgraded again.
    let steps =
        [None, Some(&earlier), None].into_iter().flat_map(|program| (0..NODES).map(move |node| (node, program)));
    for (step, (node, program)) in steps.enumerate() {
        work_at(cluster.addresses().into_iter().filter(|at| *at != cluster[node].address()).collect());
        cluster[node].stop(LIMIT);
        cluster[node].set_program(program.cloned());
        cluster[node].start_again();
        cluster[node].wait_ready(LIMIT);
        work_at(cluster.addresses());
        if step == 0 {
            check_mixed_versions(&cluster);
        }
        let mut client = cluster[node].connect().unwrap();
        assert!(words(&mut client, &format!("CACHE.INVALIDATE TAGS 1 tag:{step}")).contains("OK"));
        check_tags(&cluster, step + 1);
        check_leases(&cluster, node);
        assert_eq!(contents(&mut client), before, "after step {step}");
        assert!(has_groups(&cluster[node]) && cluster[node].status()["level"] == 6, "after step {step}");
    }
    assert!(cluster[0].status()["transactions"]["committed"].as_u64() > Some(0), "transfers span partitions");
    let (done, text) = upgrade_at(&cluster[0], &[]);
    assert!(done && text.contains("all nodes are upgraded"), "{text}");
    let (done, text) = upgrade_at(&cluster[0], &["--finish"]);
    assert!(done && text.contains("level 7: no upgrade is under way"), "{text}");
    work_at(cluster.addresses());
    transfers.verify(&mut cluster[3].connect().unwrap());
    check_tags(&cluster, TAGS - 1);
    // The keys have kept the table that the earlier version recorded.
    assert!(words(&mut cluster[0].connect().unwrap(), "CACHE.INVALIDATE TABLES 1 tag").contains("OK"));
    check_tags(&cluster, TAGS);
    let report = load.stop();
    eprintln!("{report}");
    let problems = report.problems_besides(&cluster.addresses());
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
fn the_topology_that_clients_see_changes_when_the_upgrade_is_finished() {
    let Some(earlier) = fifth() else { return };
    let host = |last| [127, 0, 4, last].into();
    let place =
        |last| NodeSite { host: host(last), program: Some(earlier.clone()), replica_port: None, ..NodeSite::default() };
    let port = cluster_tests::process::free_ports(1)[0].to_string();
    let mut cluster = Cluster::start_at((1..=3).map(place).collect(), &["--sentinel-port", &port]);
    restart_all(&mut cluster, Signal::TERM, None);
    // A node whose role changes closes its connections.
    let say =
        |node: &Node, line| node.connect().and_then(|mut it| it.words(line)).map_or(String::new(), |it| it.shown());
    let until = |cluster: &Cluster, line, part: &str, nodes: usize| {
        wait_until(&format!("{line} has {part:?} at {nodes} nodes"), LIMIT, || {
            let replies = [0, 1, 2].map(|node| say(&cluster[node], line));
            if replies.iter().filter(|it| it.contains(part)).count() == nodes {
                Ok(())
            } else {
                Err(replies.join("\n"))
            }
        });
    };
    until(&cluster, "CLUSTER INFO", "cluster_state:ok", 3);
    until(&cluster, "LARDER STATUS", "or set cluster-discovery yes", 3);
    until(&cluster, "LARDER STATUS", "CONFIG SET sentinel-replica-role master", 3);
    until(&cluster, "INFO replication", "role:master", 3);

    assert!(upgrade_at(&cluster[0], &["--finish"]).0);
    until(&cluster, "CLUSTER INFO", "cluster support disabled", 3);
    until(&cluster, "INFO replication", "role:slave", 2);
    until(&cluster, "LARDER STATUS", "when the upgrade is finished", 0);
    restart_all(&mut cluster, Signal::TERM, None);
    assert!(cluster.slots(0).unwrap().iter().all(|range| range.ports.len() == 1), "no replica port has opened");
    until(&cluster, "CONFIG GET replica-port", "replica-port 0", 3);
    until(&cluster, "LARDER STATUS", "set replica-port", 3);
}

#[test]
fn merged_keys_of_version_0_5_spread_over_new_nodes() {
    let Some(earlier) = fifth() else { return };
    let mut cluster =
        Cluster::start_at(vec![NodeSite { program: Some(earlier), ..NodeSite::default() }; 3], CHECKPOINTS);
    let mut client = cluster[0].connect().unwrap();
    fill(&mut client);
    // AUTO leaves them merged, but not for good.
    for line in ["LARDER KEYS TOGETHER", "LARDER KEYS AUTO"] {
        assert_eq!(client.words(line).unwrap().text(), "OK");
    }
    assert!(words(&mut client, "LARDER STATUS VERBOSE").contains(", keys together"));
    let before = contents(&mut client);
    restart_all(&mut cluster, Signal::TERM, None);
    assert!(upgrade_at(&cluster[0], &["--finish"]).0);
    for node in [cluster.add(), cluster.add()] {
        wait_until("the new node leads slots", LIMIT, || match cluster.slots(0).unwrap() {
            ranges if ranges.iter().any(|range| range.ports[0] == cluster[node].ports().cluster) => Ok(()),
            ranges => Err(format!("{ranges:?}")),
        });
        assert_eq!(contents(&mut cluster[node].connect().unwrap()), before);
    }
}

#[test]
fn one_partition_of_version_0_5_gets_three_masters_and_splits() {
    let Some(earlier) = fifth() else { return };
    for keys in ["auto", "together"] {
        let old = NodeSite { program: Some(earlier.clone()), ..NodeSite::default() };
        let mut cluster = Cluster::start_at(vec![old; 3], &[LOG, &["--partitions", "1"]].concat());
        fill(&mut cluster[0].connect().unwrap());
        [keys, "auto"].iter().for_each(|word| assert_eq!(cluster[0].say(&format!("LARDER KEYS {word}")), "OK"));
        let before = contents(&mut cluster[0].connect().unwrap());
        for node in 0..3 {
            cluster[node].stop(LIMIT);
            cluster[node].set_program(None);
            cluster[node].start_again();
            cluster.wait_ready();
            check_replicas(&cluster);
        }
        assert!(upgrade_at(&cluster[0], &["--finish"]).0);
        for nodes in [3, 4] {
            (cluster.len()..nodes).for_each(|_| _ = cluster.add());
            wait_until("every node is a master", LIMIT, || {
                let masters = BTreeSet::from_iter(cluster.slots(0).unwrap().into_iter().map(|range| range.ports[0]));
                if masters.len() == nodes { Ok(()) } else { Err(format!("{keys}: {masters:?}")) }
            });
            cluster.wait_balanced();
            assert_eq!(contents(&mut cluster[nodes - 1].connect().unwrap()), before, "{keys}");
        }
        restart_all(&mut cluster, Signal::KILL, None);
        assert_eq!(contents(&mut cluster[3].connect().unwrap()), before, "{keys}");
    }
}
