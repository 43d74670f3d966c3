//! The connections between nodes: one for each core.

use cluster_tests::process::{Authority, Cluster, Load, Node, wait_until};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
const CLIENTS: u32 = 6;
/// Their operations between two steps.
const PHASE: u64 = 1000;

fn wait_for_connections(node: &Node, expected: u64) {
    wait_until("each core has its connections", LIMIT, || {
        let page = node.http("/metrics").map_err(|error| error.to_string())?.1;
        let count = page.lines().find_map(|line| line.strip_prefix("larder_peer_connections ")?.parse().ok());
        if count == Some(expected) { Ok(()) } else { Err(format!("{count:?} of {expected}")) }
    });
}

#[test]
fn nodes_with_any_numbers_of_cores_serve_through_a_crash() {
    let directory = tempfile::tempdir().unwrap();
    let authority = Authority::new(directory.path());
    authority.sign("node");
    let secure = [authority.flags("node"), ["--tls-cluster", "yes"].map(str::to_owned).to_vec()].concat();
    for security in [Vec::new(), secure] {
        let security: Vec<&str> = security.iter().map(String::as_str).collect();
        let flags = |threads| [&["--keys", "spread", "--threads", threads], &security[..]].concat();
        let mut cluster = Cluster::start(3, &flags("4"));
        (0..3).for_each(|node| wait_for_connections(&cluster[node], 8));
        let load = Load::start(cluster.addresses(), CLIENTS);
        load.progress(PHASE);
        for (node, threads, connections) in [(1, "6", [10, 12, 10]), (0, "1", [10, 12, 10])] {
            cluster[node].kill();
            wait_for_connections(&cluster[2], if node == 1 { 4 } else { 6 });
            load.progress(PHASE);
            cluster[node].set_flags(&flags(threads));
            cluster[node].start_again();
            cluster.wait_ready();
            cluster.wait_balanced();
            (0..3).for_each(|node| wait_for_connections(&cluster[node], connections[node]));
            load.progress(PHASE);
        }
        load.stop().verify(cluster[0].address());
    }
}
