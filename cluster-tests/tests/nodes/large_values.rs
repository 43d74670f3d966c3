//! Values and collections that are large beside the memory limit.

use crate::limits::status_bytes;
use cluster_tests::process::{Client, Cluster, NO_COMPRESSION, NO_MERGES_BY_LOAD, Node, wait_until};
use std::time::Duration;

const MIB: usize = 1 << 20;
const LIMIT: Duration = Duration::from_secs(60);

/// Sends the commands in pipelines. None may fail.
fn run(client: &mut Client, commands: impl Iterator<Item = String>) {
    for batch in Vec::from_iter(commands).chunks(200) {
        batch.iter().for_each(|line| client.queue(&Vec::from_iter(line.split(' ').map(str::as_bytes))));
        client.flush().unwrap();
        batch.iter().for_each(|line| assert!(!client.read().unwrap().shown().starts_with("OOM"), "{line:.30}"));
    }
}

/// Stores so many MiB in values of 4,000 bytes.
fn fill(client: &mut Client, prefix: &str, mib: usize, options: &str) {
    let value = "v".repeat(4000);
    run(client, (0..mib * 256).map(|at| format!("SET {prefix}:{at} {value}{options}")));
}

fn set(client: &mut Client, bytes: usize) -> String {
    client.command(&[b"SET", b"report", &vec![b'x'; bytes], b"EX", b"3600"]).unwrap().shown()
}

fn keys(client: &mut Client) -> i64 {
    client.words("DBSIZE").unwrap().integer()
}

fn start(nodes: usize, policy: &str) -> (Cluster, Client) {
    let flags = [NO_COMPRESSION, NO_MERGES_BY_LOAD, "--maxmemory", "32mb", "--maxmemory-policy", policy];
    let cluster = Cluster::start(nodes, &flags);
    let client = cluster[0].connect().unwrap();
    (cluster, client)
}

#[test]
fn a_value_for_which_eviction_could_not_make_room_evicts_nothing() {
    for nodes in [1, 3] {
        let (_cluster, mut client) = start(nodes, "volatile-lru");
        fill(&mut client, "page", 6, " EX 3600");
        assert!(set(&mut client, 32 * MIB - 100_000).starts_with("OOM"), "it would be the next victim");
        fill(&mut client, "kept", 14, "");
        assert!(set(&mut client, 20 * MIB).starts_with("OOM"), "{nodes} nodes");
        assert_eq!(keys(&mut client), 20 * 256, "{nodes} nodes");
        assert_eq!(set(&mut client, 12 * MIB), "OK", "{nodes} nodes");
    }
}

#[test]
fn a_replicated_value_evicts_about_its_size() {
    // The first node leads, and the second forwards.
    for node in [0, 1] {
        let (cluster, mut client) = start(3, "allkeys-lru");
        fill(&mut client, "page", 36, "");
        let before = keys(&mut client);
        assert_eq!(set(&mut cluster[node].connect().unwrap(), 8 * MIB), "OK");
        let evicted_mib = (before - keys(&mut client)) / 256;
        assert!((6..12).contains(&evicted_mib), "{evicted_mib} MiB through node {node}");
    }
}

fn resident_mib(node: &Node) -> usize {
    status_bytes(node, "RssAnon:").unwrap() / MIB
}

/// Collections that grow side by side share the allocator's pages.
#[test]
fn the_memory_of_deleted_collections_returns_although_their_neighbours_stay() {
    const COLLECTIONS: usize = 64;
    let cluster = Cluster::start(1, &[NO_COMPRESSION, "--maxmemory", "128mb"]);
    let (mut client, empty_mib) = (cluster[0].connect().unwrap(), resident_mib(&cluster[0]));
    let value = "v".repeat(700);
    for (name, command) in [("hash", "HSET K N V"), ("sorted", "ZADD K N NV"), ("stream", "XADD K * f V")] {
        let line = |at: usize| {
            let key = format!("{name}:{}", at % COLLECTIONS);
            command.replace('K', &key).replace('N', &at.to_string()).replace('V', &value)
        };
        run(&mut client, (0..48 * MIB / value.len()).map(line));
        run(&mut client, (0..COLLECTIONS).filter(|at| at % 8 != 0).map(|at| format!("DEL {name}:{at}")));
        wait_until(name, LIMIT, || {
            let unused_mib =
                resident_mib(&cluster[0]).saturating_sub(empty_mib + client.info("used_memory") as usize / MIB);
            (unused_mib < 16).then_some(()).ok_or(format!("{unused_mib} MiB are unused"))
        });
    }
}
