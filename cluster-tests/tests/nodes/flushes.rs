//! A crash after FLUSHALL brings no keys back.

use crate::backups::fill;
use cluster_tests::process::{Cluster, Value, wait_until};
use std::fs;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
const FLAGS: &[&str] = &["--save", "86400 1"];

fn fill_and_save(cluster: &Cluster) {
    fill(&mut cluster[0].connect().unwrap(), 100, 1000);
    wait_until("all nodes save", LIMIT, || (cluster[0].ask("SAVE").text() == "OK").then_some(()).ok_or("refused"));
}

fn keys_after_a_crash(cluster: &mut Cluster) -> i64 {
    (0..cluster.len()).for_each(|node| cluster[node].kill());
    (0..cluster.len()).for_each(|node| cluster[node].start_again());
    cluster.wait_ready();
    let size = || match cluster[0].ask("DBSIZE") {
        Value::Integer(keys) => Ok(keys),
        reply => Err(format!("{reply:?}")),
    };
    wait_until("keys are served", LIMIT, size).0
}

#[test]
fn the_reply_to_flushall_waits_for_a_checkpoint() {
    let mut cluster = Cluster::start(1, FLAGS);
    let transaction = ["MULTI", "FLUSHALL", "EXEC"];
    for (place, commands) in [("SPREAD", &["FLUSHALL"][..]), ("SPREAD", &transaction), ("TOGETHER", &transaction)] {
        assert_eq!(cluster[0].ask(&format!("LARDER KEYS {place}")).text(), "OK");
        fill_and_save(&cluster);
        let mut client = cluster[0].connect().unwrap();
        commands.iter().for_each(|command| drop(client.words(command).unwrap()));
        assert_eq!(keys_after_a_crash(&mut cluster), 0, "{place} {commands:?}");
    }
}

#[test]
fn all_nodes_write_a_checkpoint_after_flushall() {
    let mut cluster = Cluster::start(3, FLAGS);
    assert_eq!(cluster[0].ask("LARDER KEYS TOGETHER").text(), "OK");
    fill_and_save(&cluster);
    let reply = cluster[1].connect().unwrap().command(&[b"EVAL", b"return redis.call('flushall')", b"0"]).unwrap();
    assert_eq!(reply.text(), "OK", "{reply:?}");
    for node in 0..3 {
        wait_until("the checkpoint has no keys", LIMIT, || {
            let bytes = fs::metadata(cluster[node].data_dir().join("items.saved")).unwrap().len();
            if bytes < 20_000 { Ok(()) } else { Err(bytes) }
        });
    }
    fill_and_save(&cluster);
    assert_eq!(cluster[2].ask("FLUSHALL").text(), "OK");
    assert_eq!(keys_after_a_crash(&mut cluster), 0);
}
