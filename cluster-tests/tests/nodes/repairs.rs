//! Rebalancing after a node stays away, and during drains that complete or are cancelled.

use super::process::{members, replicas_held};
use cluster_tests::process::{Cluster, Load, NO_COMPRESSION, Value, every_slot_writable, run_larder, wait_until};
use std::time::{Duration, Instant};

const LIMIT: Duration = Duration::from_secs(60);
const CLIENTS: u32 = 4;
const PHASE: u64 = 500;

fn json(cluster: &Cluster, node: usize, arguments: &[&str]) -> serde_json::Value {
    let address = cluster[node].address().to_string();
    let output = run_larder(&[arguments, &["--json", "--node", &address]].concat()).unwrap();
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"))
}

fn until_replicas(cluster: &Cluster, node: usize, expected: [u64; 4]) {
    wait_until("replicas are where they should be", LIMIT, || match replicas_held(cluster, node) {
        replicas if replicas == expected => Ok(()),
        replicas => Err(format!("{replicas:?}")),
    });
}

#[test]
fn replicas_of_a_node_that_stays_away_are_rebuilt_on_others() {
    let mut cluster = Cluster::start(4, &["--repair-after", "600"]);
    until_replicas(&cluster, 0, [9; 4]);
    let load = Load::start(cluster.addresses(), CLIENTS);
    load.progress(PHASE);
    let last = cluster[3].address().to_string();
    assert_eq!(json(&cluster, 0, &["plan", "drain", &last])["copies"], 9);
    assert_eq!(json(&cluster, 1, &["plan", "join"])["nodes"].as_array().unwrap().len(), 5);

    cluster[3].kill();
    load.set_addresses(cluster.addresses());
    wait_until("status says when its replicas are rebuilt", LIMIT, || {
        let repair = &members(&cluster, 1)[3]["repair"];
        if repair["state"] == "due" && repair["in_seconds"].as_u64() > Some(500) { Ok(()) } else { Err(repair.clone()) }
    });
    // The setting is changed at one node and applies to all.
    assert_eq!(cluster[2].connect().unwrap().words("CONFIG SET repair-after 1").unwrap().text(), "OK");
    until_replicas(&cluster, 0, [12, 12, 12, 0]);
    load.progress(PHASE);
    // The cluster now tolerates the loss of another node.
    let killed = Instant::now();
    cluster[1].kill();
    load.set_addresses(cluster.addresses());
    every_slot_writable(cluster[0].address(), killed, LIMIT);
    load.progress(PHASE);
    for node in [1, 3] {
        cluster[node].start_again();
        cluster[node].wait_ready(LIMIT);
    }
    until_replicas(&cluster, 3, [9; 4]);
    load.set_addresses(cluster.addresses());
    load.progress(PHASE);
    load.stop().verify(cluster[3].address());
}

#[test]
fn repair_waits_until_the_others_can_evict_enough() {
    let mut cluster = Cluster::start(4, &["--maxmemory", "24mb", "--maxmemory-policy", "volatile-lru", NO_COMPRESSION]);
    until_replicas(&cluster, 0, [9; 4]);
    let (mut client, value) = (cluster[0].connect().unwrap(), "x".repeat(20_000));
    let mut refused = (0..2_000).filter(|key| client.words(&format!("SET k{key} {value}")).unwrap().text() != "OK");
    let keys = refused.next().expect("the cluster becomes full");

    cluster[3].kill();
    let mut ok = |command: &str| {
        wait_until(command, LIMIT, || match client.words(command).unwrap() {
            Value::Error(error) => Err(error),
            _ => Ok(()),
        });
    };
    let drained = cluster[3].address().to_string();
    for node in 0..3 {
        // Each node fetches the stats of the others for this, so the metadata leader has them, too.
        let plan = json(&cluster, node, &["plan", "drain", &drained]);
        assert!(plan["notes"][0].as_str().unwrap().contains("refuses writes"), "{plan}");
    }
    ok("CONFIG SET repair-after 1");
    wait_until("status says why nothing is rebuilt", LIMIT, || match &members(&cluster, 0)[3]["repair"] {
        repair if repair["state"] == "no-room" => Ok(()),
        other => Err(other.clone()),
    });
    assert_eq!(replicas_held(&cluster, 0), [9; 4]);

    (0..keys).for_each(|key| ok(&format!("EXPIRE k{key} 3600")));
    until_replicas(&cluster, 0, [12, 12, 12, 0]);
}

#[test]
fn a_required_node_is_not_drained() {
    let mut cluster = Cluster::start(3, &[]);
    cluster[2].kill();
    wait_until("the dead node is missed", LIMIT, || match &members(&cluster, 0)[2]["connected"] {
        connected if *connected == false => Ok(()),
        other => Err(other.clone()),
    });
    let (drained, asked) = (cluster[1].address().to_string(), cluster[0].address().to_string());
    let output = run_larder(&["drain", &drained, "--node", &asked]).unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && said.contains("the others could not go on without this node"), "{said}");
    assert_eq!(members(&cluster, 0)[1]["state"], "up");
}

#[test]
fn a_drain_can_be_called_off() {
    let cluster = Cluster::start(4, &["--move-rate", "50kb"]);
    until_replicas(&cluster, 0, [9; 4]);
    let load = Load::start(cluster.addresses(), CLIENTS);
    let mut client = cluster[0].connect().unwrap();
    for key in 0..200 {
        assert_eq!(client.words(&format!("SET filler:{key} {}", "x".repeat(10_000))).unwrap().text(), "OK");
    }
    let kept = cluster[2].address().to_string();
    let drain = {
        let (node, kept) = (cluster[3].address().to_string(), kept.clone());
        std::thread::spawn(move || run_larder(&["drain", &kept, "--node", &node]).unwrap())
    };
    wait_until("replicas move", LIMIT, || match json(&cluster, 0, &["status"])["moving"].clone() {
        serde_json::Value::Null => Err("nothing moves"),
        _ => Ok(()),
    });
    load.progress(PHASE);
    assert_eq!(json(&cluster, 1, &["drain", "--cancel", &kept])["result"], "kept");
    let drain = drain.join().unwrap();
    assert!(String::from_utf8_lossy(&drain.stderr).contains("its drain was cancelled"), "{drain:?}");
    assert_eq!(client.words("CONFIG SET move-rate 0").unwrap().text(), "OK");
    until_replicas(&cluster, 0, [9; 4]);
    load.progress(PHASE);
    load.stop().verify(cluster[2].address());
    let again = run_larder(&["drain", "--cancel", &kept, "--node", &kept]).unwrap();
    assert!(String::from_utf8_lossy(&again.stderr).contains("is not being drained"), "{again:?}");
}
