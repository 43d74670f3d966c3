//! Long replies under a memory limit: reads that are cut and sent again, and clients that do not read.

use cluster_tests::process::{Client, Cluster, NO_COMPRESSION, Value, View};
use larder_base::random::SplitMix;
use std::fs;

const MIB: usize = 1 << 20;
const KEYS: usize = 24;
/// Beside so many connections, each has the least room.
const CROWD: usize = 100;

fn connect(cluster: &Cluster, node: usize, count: usize) -> Vec<Client> {
    (0..count).map(|_| cluster[node].connect().unwrap()).collect()
}

/// Each key is a list of one element, and a string of the same value. The value names its version.
struct Model {
    values: Vec<Vec<u8>>,
    random: SplitMix,
    version: usize,
}

impl Model {
    /// Queues the writes of a new value, whose length is near one of the limits.
    fn write(&mut self, client: &mut Client, key: usize, length_max: usize) -> [Vec<Vec<u8>>; 2] {
        self.version += 1;
        let mut value = format!("{}:", self.version).into_bytes();
        let length = [10, 10, 40_000, 100_000, 200_000, 2_200_000][self.random.below(6)];
        value.resize(length.min(length_max), b'v');
        client.queue(&[b"SET", format!("s{key}").as_bytes(), &value]);
        client.queue(&[b"LSET", format!("l{key}").as_bytes(), b"0", &value]);
        self.values[key] = value;
        [vec![b"OK".to_vec()], vec![b"OK".to_vec()]]
    }

    /// Queues some commands, and returns their replies, flattened.
    fn queue(&mut self, client: &mut Client, writes: bool) -> Vec<Vec<Vec<u8>>> {
        let [key, other] = [(); 2].map(|()| self.random.below(KEYS));
        let (string, value) = (format!("s{key}"), self.values[key].clone());
        match self.random.below(if writes { 9 } else { 8 }) {
            0..=2 => client.queue(&[b"GET", string.as_bytes()]),
            3 | 4 => client.queue(&[b"LRANGE", format!("l{key}").as_bytes(), b"0", b"-1"]),
            5 => {
                client.queue(&[b"MGET", string.as_bytes(), format!("s{other}").as_bytes()]);
                return vec![vec![value, self.values[other].clone()]];
            }
            6 => {
                client.queue(&[b"PING", string.as_bytes()]);
                return vec![vec![string.into_bytes()]];
            }
            7 => {
                client.queue(&[b"MULTI"]);
                [key, other].iter().for_each(|key| client.queue(&[b"GET", format!("s{key}").as_bytes()]));
                client.queue(&[b"EXEC"]);
                let [ok, queued] = [&b"OK"[..], b"QUEUED"].map(|status| vec![status.to_vec()]);
                return vec![ok, queued.clone(), queued, vec![value, self.values[other].clone()]];
            }
            _ => return self.write(client, key, 40_000).into(),
        }
        vec![vec![value]]
    }
}

fn expect(client: &mut Client, replies: impl IntoIterator<Item = Vec<Vec<u8>>>, seed: u64) {
    client.flush().unwrap();
    for (at, expected) in replies.into_iter().enumerate() {
        let found: Vec<Vec<u8>> = match client.read().unwrap() {
            reply @ Value::Array(_) => reply.elements().iter().map(|it| it.text().into_bytes()).collect(),
            reply => vec![reply.text().into_bytes()],
        };
        let heads =
            |all: &[Vec<u8>]| Vec::from_iter(all.iter().map(|it| format!("{:.80}", it.escape_ascii().to_string())));
        assert!(found == expected, "seed {seed}, reply {at}: {:?}, not {:?}", heads(&found), heads(&expected));
    }
}

/// Pipelines of reads with replies of any length, and of some writes, against a model.
fn pipelines_keep_their_order(nodes: usize, flags: &[&str]) {
    let cluster = Cluster::start(nodes, &[&[NO_COMPRESSION, "--maxmemory", "96mb"], flags].concat());
    let mut clients = connect(&cluster, nodes - 1, CROWD);
    for seed in 0..4 {
        let (client, random) = (&mut clients[seed as usize], SplitMix::new(seed));
        let mut model = Model { values: vec![Vec::new(); KEYS], random, version: 0 };
        for key in 0..KEYS {
            client.call(&format!("DEL l{key}"));
            client.call(&format!("RPUSH l{key} new"));
            let replies = model.write(client, key, usize::MAX);
            expect(client, replies, seed);
        }
        for round in 0..4 {
            // Short replies first, so that many long ones are asked for at once.
            (0..500).for_each(|_| client.queue(&[b"GET", b"absent"]));
            client.flush().unwrap();
            (0..500).for_each(|_| drop(client.read().unwrap()));
            let replies: Vec<_> = (0..40).flat_map(|_| model.queue(client, round >= 2)).collect();
            expect(client, replies, seed);
        }
    }
}

#[test]
fn pipelines_with_long_replies_keep_their_order_on_one_node() {
    pipelines_keep_their_order(1, &[]);
}

#[test]
fn pipelines_with_long_replies_keep_their_order_on_three_nodes() {
    pipelines_keep_their_order(3, &["--follower-reads", "no"]);
}

#[test]
fn pipelines_with_long_replies_keep_their_order_on_five_nodes() {
    pipelines_keep_their_order(5, &["--keys", "spread"]);
}

fn peak_resident_bytes(cluster: &Cluster, node: usize) -> usize {
    let status = fs::read_to_string(format!("/proc/{}/status", cluster[node].pid().unwrap())).unwrap();
    let kib = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB"));
    kib.unwrap().parse::<usize>().unwrap() * 1024
}

/// A hundred clients send `commands` and read nothing, at a follower and then at the leader.
fn stuck_clients_take_little_memory(commands: &[&str]) {
    let flags = [NO_COMPRESSION, "--keys", "together", "--maxmemory", "64mb", "--follower-reads", "no"];
    let cluster = Cluster::start(3, &flags);
    let leader = cluster.foremost_leader();
    (0..10)
        .for_each(|_| _ = cluster[leader].ask(&format!("RPUSH list{}", format!(" {}", "e".repeat(1000)).repeat(100))));
    for node in [(leader + 1) % 3, leader] {
        let before = [0, 1, 2].map(|node| peak_resident_bytes(&cluster, node));
        let mut stuck = connect(&cluster, node, CROWD);
        for client in &mut stuck {
            commands.iter().for_each(|line| client.queue(&Vec::from_iter(line.split(' ').map(str::as_bytes))));
            client.flush().unwrap();
        }
        cluster[node]
            .wait_view(View::Reply("INFO stats"), "some are closed", |info| !info.contains("evicted_clients:0"));
        assert_eq!(cluster[node].ask("LRANGE list 0 -1").elements().len(), 1000);
        // Linux updates the peak lazily, so it can fall when pages are reclaimed.
        let grown = [0, 1, 2].map(|node| peak_resident_bytes(&cluster, node).saturating_sub(before[node]) / MIB);
        assert!(grown.iter().all(|mib| *mib < 48), "{grown:?} MiB with clients at {node}; {leader} leads");
    }
}

const READ: &str = "LRANGE list 0 -1";

#[test]
fn unread_pipelines_take_little_memory_at_any_node() {
    stuck_clients_take_little_memory(&[READ; 20]);
}

#[test]
fn unread_transactions_take_little_memory_at_any_node() {
    stuck_clients_take_little_memory(&["MULTI", READ, READ, READ, "EXEC"].repeat(4));
}
