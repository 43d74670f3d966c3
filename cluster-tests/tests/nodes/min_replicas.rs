//! What still works, and what an operator sees, while `min-replicas-to-write` refuses writes.

use cluster_tests::process::{Cluster, Value, run_larder, wait_until};
use std::time::Duration;

#[test]
fn reads_pass_a_refused_script_and_the_status_names_the_cause() {
    let cluster = Cluster::start(2, &["--partitions", "1"]);
    assert_eq!(cluster[0].connect().unwrap().words("SET kept 1").unwrap().text(), "OK");
    assert_eq!(cluster[0].connect().unwrap().words("CONFIG SET min-replicas-to-write 2").unwrap().text(), "OK");
    for node in 0..2 {
        let mut client = cluster[node].connect().unwrap();
        wait_until("the status names the setting", Duration::from_secs(60), || {
            let status = client.words("LARDER STATUS").unwrap().text();
            let is_named = status.starts_with("degraded") && status.contains("min-replicas-to-write is 2");
            if is_named { Ok(()) } else { Err(status) }
        });
        client.queue(&[b"EVAL", b"return 1", b"1", b"kept"]);
        client.queue(&[b"GET", b"kept"]);
        client.flush().unwrap();
        let replies = [(); 2].map(|()| client.read().unwrap());
        assert!(matches!(&replies[0], Value::Error(error) if error.starts_with("NOREPLICAS")), "{replies:?}");
        assert_eq!(replies[1].text(), "1");
    }
}

#[test]
fn a_drain_warns_if_it_leaves_too_few_replicas() {
    let cluster = Cluster::start(3, &["--partitions", "1"]);
    let (node, mut client) = (cluster[2].address().to_string(), cluster[0].connect().unwrap());
    for (setting, warns) in [(1, false), (2, true)] {
        assert_eq!(client.words(&format!("CONFIG SET min-replicas-to-write {setting}")).unwrap().text(), "OK");
        let output = run_larder(&["plan", "drain", &node, "--node", &cluster[0].address().to_string()]).unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout).contains("writes get NOREPLICAS"), warns, "{output:?}");
    }
}
