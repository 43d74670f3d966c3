//! Offloaded commands do not block the node: commands on other keys go on, and a node keeps its leaderships.

use cluster_tests::process::{Client, Cluster, NO_MERGES_BY_LOAD, Permit, SHARDED};
use larder_protocol::slot_of;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
/// At least this many writes to other partitions must be answered while one long command runs. Without it, three
/// clients get thousands done in the time.
const WRITES_MIN: usize = 20;
const PARTITIONS: usize = 12;

/// Number of elections won since the nodes started, including those of leadership transfers.
fn elections(cluster: &Cluster) -> usize {
    let won = |line: &&str| line.contains("role changed") && line.contains("role=leader");
    (0..cluster.len()).map(|node| cluster[node].log().lines().filter(won).count()).sum()
}

fn partition_of(key: &str) -> usize {
    usize::from(slot_of(key.as_bytes())) * PARTITIONS / 16384
}

/// Stops the writers when dropped, also if the test fails.
struct StopAtEnd<'a>(&'a AtomicBool);

impl Drop for StopAtEnd<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn offloaded_commands_block_neither_clients_nor_heartbeats() {
    let _permits = Permit::acquire_all();
    let cluster = Cluster::start(3, &[&SHARDED[..], &[NO_MERGES_BY_LOAD]].concat());
    let mut client = Client::connect(cluster[0].address(), TIMEOUT).unwrap();
    let (element, number) = (vec![b'v'; 10_000], |at: u64| (at.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 40).to_string());
    for _ in 0..50 {
        client.queue(&[&[&b"RPUSH"[..], b"{busy}long"], vec![&element[..]; 100].as_slice()].concat());
    }
    for chunk in 0..300 {
        let numbers: Vec<String> = (0..1000).map(|at| number(chunk * 1000 + at)).collect();
        let mut command: Vec<&[u8]> = vec![b"RPUSH", b"{busy}many"];
        command.extend(numbers.iter().map(|number| number.as_bytes()));
        client.queue(&command);
    }
    client.flush().unwrap();
    (0..350).for_each(|_| drop(client.read().unwrap()));
    let others: Vec<String> =
        (0..200).map(|at| format!("key:{at}")).filter(|key| partition_of(key) != partition_of("{busy}")).collect();

    let (before, stop, written) = (elections(&cluster), AtomicBool::new(false), AtomicUsize::new(0));
    std::thread::scope(|scope| {
        for node in 0..3 {
            let (others, stop, written, address) = (&others, &stop, &written, cluster[node].address());
            scope.spawn(move || {
                let mut client = Client::connect(address, TIMEOUT).unwrap();
                for key in others.iter().cycle().take_while(|_| !stop.load(Ordering::Relaxed)) {
                    assert_eq!(client.command(&[b"SET", key.as_bytes(), b"x"]).unwrap().text(), "OK");
                    written.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        let _stop = StopAtEnd(&stop);
        let mut run = |command: &str| {
            let begun = written.load(Ordering::Relaxed);
            let reply = client.words(command).unwrap();
            let others = written.load(Ordering::Relaxed) - begun;
            assert!(others >= WRITES_MIN, "{command}: {others} writes to other partitions were answered meanwhile");
            reply
        };
        for _ in 0..2 {
            assert_eq!(run("SORT {busy}many").elements().len(), 300_000);
            assert_eq!(run("SORT {busy}many STORE {busy}sorted").integer(), 300_000);
        }
        for _ in 0..2 {
            client.words("MULTI").unwrap();
            (0..4).for_each(|_| drop(client.words("LRANGE {busy}long 0 -1").unwrap()));
            assert_eq!(client.words("EXEC").unwrap().elements().len(), 4);
        }
    });
    // On a machine with few cores, one partition may lose its leader, and get it back. A node that is blocked would
    // lose all four of its leaderships.
    let won = elections(&cluster) - before;
    assert!(won <= 2, "{won} elections");
}
