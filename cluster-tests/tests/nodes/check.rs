//! `larder check` finds a replica that differs while clients work, and repairs it.

use crate::panics::{say, start};
use cluster_tests::process::{Cluster, Load, run_larder, wait_until};
use serde_json::Value as Json;
use std::time::Duration;

/// The exit code and the output of `larder check` with these flags.
fn check(cluster: &Cluster, flags: &[&str]) -> (i32, String) {
    let output = run_larder(&[&["check", &cluster[0].address().to_string()], flags].concat()).unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

/// The client addresses of the replicas in this state.
fn replicas(report: &str, state: &str) -> Vec<String> {
    let report: Json = serde_json::from_str(report).unwrap();
    let all = report["partitions"].as_array().unwrap().iter().flat_map(|it| it["replicas"].as_array().unwrap());
    all.filter(|it| it["state"] == state).map(|it| it["client"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn a_replica_that_differs_is_named_and_repaired_under_load() {
    let cluster = start(&["", "", "hdel:ignore"], &[]);
    let client = &mut cluster[0].connect().unwrap();
    for first in (0..50_000).step_by(1000) {
        let pairs: String = (first..first + 1000).map(|number| format!(" field:{number} value")).collect();
        assert_eq!(say(client, &format!("HSET large{pairs}")) + &say(client, &format!("MSET{pairs}")), "1000OK");
    }
    let load = Load::start(cluster.addresses(), 2);
    load.progress(100);
    let (code, report) = check(&cluster, &[]);
    assert!(code == 0 && report.ends_with("all replicas are equal\n"), "{report}");

    // Behind the script is an entry that the third node does not apply, whether it leads or not.
    let script = "redis.call('hdel', KEYS[1], 'field:49999')";
    client.command(&[b"EVAL", script.as_bytes(), b"1", b"large"]).unwrap();
    let odd = [cluster[2].address().to_string()];
    let (code, report) = check(&cluster, &["--json"]);
    assert_eq!((code, replicas(&report, "differs")), (4, odd.to_vec()), "{report}");
    let (_, report) = check(&cluster, &[]);
    assert!(report.contains(&format!("({}) differs", odd[0])) && report.contains("--repair"), "{report}");

    let (code, report) = check(&cluster, &["--json", "--repair"]);
    assert_eq!((code, replicas(&report, "repaired")), (0, odd.to_vec()), "{report}");
    assert_eq!(cluster[2].metric::<u64>("larder_copies_refilled_total"), 1);
    assert_eq!(say(&mut cluster[2].connect().unwrap(), "HLEN large"), "49999");
    load.progress(100);
    load.stop().verify(cluster[2].address());
}

#[test]
fn a_replica_that_cannot_be_checked_fails_the_check() {
    let mut cluster = Cluster::start(1, &[]);
    let (code, report) = check(&cluster, &[]);
    assert!(code == 0 && report.contains("one replica, so nothing to compare"), "{report}");
    let client = &mut cluster[0].connect().unwrap();
    assert_eq!(say(client, "LARDER CHECK 500"), "ERR there is no such partition");
    assert_eq!(say(client, "LARDER CHECK 0 FIX"), "ERR syntax error");
    drop(cluster);

    cluster = Cluster::start(3, &["--keys", "spread"]);
    cluster[2].kill();
    wait_until("all partitions have leaders again", Duration::from_secs(60), || {
        let status = say(&mut cluster[0].connect().unwrap(), "LARDER STATUS");
        if status.starts_with("degraded: 2 of 3 nodes up") { Ok(()) } else { Err(status) }
    });
    let (code, report) = check(&cluster, &["--json", "--repair"]);
    assert_eq!((code, replicas(&report, "unchecked").len(), replicas(&report, "equal").len()), (4, 12, 24), "{report}");

    cluster[1].kill();
    let (code, report) = check(&cluster, &[]);
    assert!(code == 4 && report.ends_with("no partition could be checked\n"), "{report}");
    assert!(report.contains("partition 11 has no majority"), "{report}");
}

#[test]
fn nothing_is_repaired_while_the_replica_that_decides_is_down() {
    let mut cluster = start(&["", "hdel:ignore", ""], &[]);
    let client = &mut cluster[0].connect().unwrap();
    assert_eq!(say(client, "HSET hash a 1 b 2"), "2");
    client.command(&[b"EVAL", b"redis.call('hdel', KEYS[1], 'a')", b"1", b"hash"]).unwrap();
    cluster[2].kill();
    let (code, report) = check(&cluster, &["--repair"]);
    assert!(code == 4 && report.contains("too few could be checked to tell which is right"), "{report}");
    assert_eq!([0, 1].map(|node| cluster[node].metric::<u64>("larder_copies_refilled_total")), [0, 0]);
}

#[test]
fn partitions_that_a_merge_has_emptied_are_checked_at_their_own_leaders() {
    let cluster = Cluster::start(3, &[]);
    let client = &mut cluster[0].connect().unwrap();
    wait_until("the keys are merged", Duration::from_secs(60), || {
        client.words("RENAME a b").unwrap();
        let status = say(client, "LARDER STATUS JSON");
        (serde_json::from_str::<Json>(&status).unwrap()["together"] == true).then_some(()).ok_or(status)
    });
    let (code, report) = check(&cluster, &[]);
    assert_eq!(code, 0, "{report}");
}
