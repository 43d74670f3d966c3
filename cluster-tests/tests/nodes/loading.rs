//! PING does not pass before the data is served.

use crate::backups::fill;
use cluster_tests::process::{Cluster, Value, wait_until};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);

#[test]
fn ping_answers_loading_until_all_keys_are_there() {
    let mut cluster = Cluster::start(1, &["--save", "86400 1"]);
    fill(&mut cluster[0].connect().unwrap(), 50_000, 100);
    cluster[0].stop(LIMIT);
    cluster[0].start_again();
    let (mut client, _) = wait_until("the node listens", LIMIT, || cluster[0].connect());
    wait_until("PING passes", LIMIT, || match client.words("PING").unwrap() {
        Value::Simple(_) => Ok(()),
        Value::Error(text) if text.starts_with("LOADING") => Err(text),
        reply => panic!("{reply:?}"),
    });
    // Unlike commands on keys, INFO does not wait for partitions.
    let info = client.words("INFO persistence keyspace").unwrap().text();
    assert!(info.contains("\nloading:0") && info.contains("db0:keys=50000,"), "{info}");
}
