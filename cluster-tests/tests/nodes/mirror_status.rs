//! What the nodes show of the mirrors that report to them, and of search indexes.

use cluster_tests::process::{Client, Cluster, Node, wait_until};
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(60);

fn until_metric(node: &Node, series: &str, is_wanted: fn(Option<f64>) -> bool) {
    wait_until(series, PATIENCE, || {
        let page = node.http("/metrics").unwrap().1;
        let value = page.lines().find_map(|line| line.strip_prefix(series)?.rsplit_once(' ')?.1.parse().ok());
        if is_wanted(value) { Ok(()) } else { Err(format!("{value:?}")) }
    });
}

fn until_status(client: &mut Client, parts: &[&str]) -> String {
    let has_all =
        |status: String| if parts.iter().all(|part| status.contains(*part)) { Ok(status) } else { Err(status) };
    wait_until(&format!("status has {parts:?}"), PATIENCE, || has_all(client.say("LARDER STATUS"))).0
}

#[test]
fn every_node_shows_a_dead_mirror_until_it_is_forgotten() {
    let (lag, scanning) = ("larder_mirror_lag_seconds{mirror=\"eu\"", "larder_mirror_lag_seconds{mirror=\"us\"");
    let mut cluster = Cluster::start(3, &[]);
    let mut client = cluster[2].connect().unwrap();
    assert_eq!(client.say("LARDER MIRROR REPORT eu eu:1 20 0 0 slow"), "OK");
    assert_eq!(client.say("LARDER MIRROR REPORT us us:1 -1 0 0 slow"), "OK");
    until_metric(&cluster[0], scanning, |seconds| seconds.is_some());
    cluster[2].kill();
    cluster[2].start_again();
    cluster.wait_ready();
    for node in 0..3 {
        until_metric(&cluster[node], lag, |seconds| seconds > Some(6.0));
        until_metric(&cluster[node], scanning, |seconds| seconds > Some(6.0));
    }
    let mut client = cluster[1].connect().unwrap();
    until_status(&mut client, &["! mirror us to us:1 has not reported for "]);
    assert_eq!(client.words("LARDER MIRROR FORGET eu").unwrap().integer(), 1);
    for node in 0..3 {
        until_metric(&cluster[node], lag, |seconds| seconds.is_none());
        until_metric(&cluster[node], scanning, |seconds| seconds.is_some());
    }
}

#[test]
fn reports_are_bounded_and_private_and_work_during_a_pause() {
    let cluster = Cluster::start(1, &[]);
    let mut client = cluster[0].connect().unwrap();
    assert_eq!(client.say("ACL SETUSER app on >word ~app:* +@all"), "OK");
    assert_eq!(client.say("CLIENT PAUSE 600000 WRITE"), "OK");
    let report = format!("LARDER MIRROR REPORT e\"u eu:1 600000 7 2 precious\x1b[31m{}", "é".repeat(9000));
    assert_eq!(client.say(&report), "OK");
    let status = client.say("LARDER STATUS");
    assert!(status.contains("1 of 1 partitions served"), "the node was ready: {status}");
    let parts = ["healthy: ", "minutes, pending keys 7", "needs attention: precious [31m", "has refused 2 of"];
    let status = until_status(&mut client, &parts);
    assert!(status.len() < 4000, "{status}");
    until_metric(&cluster[0], r#"larder_mirror_refused_keys{mirror="e\"u",target="eu:1"}"#, |keys| keys == Some(2.0));
    for path in ["/metrics", "/status.json", "/cluster.json"] {
        assert!(!cluster[0].http(path).unwrap().1.contains("precious"), "{path}");
    }

    let long = format!("{} b 0 0 0 x", "a".repeat(261));
    for wrong in ["a b -2 0 0 x", "a b 0 -1 0 x", "a b 0 0 0", "a\x1b b 0 0 0 x", &long] {
        assert!(client.say(&format!("LARDER MIRROR REPORT {wrong}")).starts_with("ERR "), "{wrong}");
    }
    for number in 2..=33 {
        assert_eq!(client.say(&format!("LARDER MIRROR REPORT {number} b 0 0 0 x")) == "OK", number <= 32);
    }
    assert_eq!(client.say(&report), "OK");
    for was_listed in [1, 0] {
        assert_eq!(client.words("LARDER MIRROR FORGET 2").unwrap().integer(), was_listed);
    }

    assert_eq!(client.say("AUTH app word"), "OK");
    let status = client.say("LARDER STATUS JSON");
    assert!(status.contains("\"pending\":7") && !status.contains("precious"), "{status}");
    for command in [&report, "LARDER MIRROR FORGET 3"] {
        assert!(client.say(command).starts_with("NOPERM "));
    }
}

#[test]
fn documents_are_counted_once_and_no_key_of_an_index_is_named() {
    let cluster = Cluster::start(3, &[]);
    let mut client = cluster[0].connect().unwrap();
    assert_eq!(client.say("FT.CREATE a\"\x1b PREFIX 1 precious: SCHEMA n NUMERIC"), "OK");
    for value in ["1", "2", "3", "malformed"] {
        assert_eq!(client.words(&format!("HSET precious:{value} n {value}")).unwrap().integer(), 1);
    }
    let line = [r#"search index a"\x1b: documents 3, memory "#, "indexing failures 1, backlog 0"];
    until_status(&mut cluster[1].connect().unwrap(), &line);
    until_metric(&cluster[2], r#"larder_search_index_bytes{database="0",index="a\"\\x1b"}"#, |it| it > Some(0.0));
    for path in ["/metrics", "/status.json", "/cluster.json"] {
        assert!(!cluster[0].http(path).unwrap().1.contains("precious"), "{path}");
    }
    assert!(client.say("INFO search").contains("search_number_of_indexes:1\r\n"));
    assert!(client.say("LARDER STATUS JSON").contains(r#""indexes":[{"database":0,"#));
    assert_eq!(client.say("ACL SETUSER app on >word ~app:* +@all"), "OK");
    assert_eq!(client.say("AUTH app word"), "OK");
    assert!(client.say("LARDER STATUS JSON").contains(r#""indexes":[]"#));
}
