//! The clusters whose size the drill changes: Larder, or a Redis Cluster in which each primary has two replicas.

use super::MIB;
use super::servers::TIMEOUT;
use crate::operate::SAVE;
use crate::operate::clients::Nodes;
use crate::operate::growth::MIGRATED;
use cluster_harness::process::{Client, Cluster, RedisServer, free_ports, run_larder, slot_ranges, wait_until};
use larder_protocol::SLOTS;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

/// The size at the start. These nodes stay, and the clients connect to them.
pub(super) const FIRST_NODES: usize = 3;
const REPLICAS: usize = 3;
/// The longest that a change of size may take.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(3600);
/// A change has ended when nothing has moved for this long.
const CALM: Duration = Duration::from_secs(4);
const POLL_PERIOD: Duration = Duration::from_millis(250);

/// A *node* has the memory of one machine: it is a node of Larder, or a primary and its replicas.
pub(super) trait Shards {
    fn nodes(&self) -> Nodes;

    fn pids(&self) -> Vec<u32>;

    /// Adds a node. Returns when it had its share of the keys.
    fn add(&mut self) -> io::Result<Instant>;

    /// Moves the keys off the last node. Returns when they were in their final places.
    fn drain(&mut self) -> io::Result<Instant>;

    fn stop_drained(&mut self) -> io::Result<()>;

    /// The bytes of data on each node.
    fn data_bytes(&self) -> io::Result<Vec<u64>>;

    /// The bytes that the running nodes have moved between partitions, if they count them.
    fn migrated_bytes(&self) -> Option<u64>;
}

/// The slots for which each server accepts commands. One server of Larder stands for all.
pub(super) fn owners(nodes: &Nodes) -> io::Result<BTreeMap<SocketAddr, Vec<bool>>> {
    let seed = match nodes {
        Nodes::Standalone(all) => return Ok([(all[0], vec![true; SLOTS.into()])].into()),
        Nodes::Seeds(all) => all[0],
    };
    let mut owners = BTreeMap::new();
    for range in slot_ranges(&mut Client::connect(seed, TIMEOUT)?)? {
        let slots = owners.entry((seed.ip(), range.ports[0]).into()).or_insert_with(|| vec![false; SLOTS.into()]);
        slots[range.start.into()..=range.end.into()].fill(true);
    }
    Ok(owners)
}

fn succeeded(output: Output) -> io::Result<()> {
    let text = || String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() { Ok(()) } else { Err(io::Error::other(text())) }
}

pub(super) struct Larder {
    cluster: Cluster,
    /// The nodes behind these were drained.
    members: usize,
}

impl Larder {
    pub fn start(flags: &[&str]) -> Self {
        Self { cluster: Cluster::start(FIRST_NODES, flags), members: FIRST_NODES }
    }

    fn running(&self) -> impl Iterator<Item = &cluster_harness::process::Node> {
        (0..self.cluster.len()).map(|number| &self.cluster[number]).filter(|node| node.pid().is_some())
    }

    /// Returns since when all members have had replicas, and nothing has moved.
    fn settle(&self) -> io::Result<Instant> {
        let (begun, mut since) = (Instant::now(), Instant::now());
        while since.elapsed() < CALM {
            let status = self.cluster[0].status();
            let holders = status["nodes"].as_array().into_iter().flatten().filter(|it| it["copies"].as_u64() > Some(0));
            let is_moving = status["moves"].as_array().is_some_and(|moves| !moves.is_empty());
            if is_moving || status["migration_percent"].is_u64() || holders.count() != self.members {
                since = Instant::now();
            }
            if begun.elapsed() > CHANGE_TIMEOUT {
                return Err(io::Error::other(format!("the change does not end: {status}")));
            }
            std::thread::sleep(POLL_PERIOD);
        }
        Ok(since)
    }
}

impl Shards for Larder {
    fn nodes(&self) -> Nodes {
        Nodes::Standalone(self.cluster.addresses()[..FIRST_NODES].to_vec())
    }

    fn pids(&self) -> Vec<u32> {
        self.running().filter_map(|node| node.pid()).collect()
    }

    fn add(&mut self) -> io::Result<Instant> {
        self.cluster.add();
        self.members += 1;
        self.settle()
    }

    fn drain(&mut self) -> io::Result<Instant> {
        self.members -= 1;
        let [leaving, first] = [self.members, 0].map(|number| self.cluster[number].address().to_string());
        succeeded(run_larder(&["drain", &leaving, "--node", &first])?)?;
        self.settle()
    }

    fn stop_drained(&mut self) -> io::Result<()> {
        self.cluster[self.members].stop(TIMEOUT);
        Ok(())
    }

    fn data_bytes(&self) -> io::Result<Vec<u64>> {
        Ok(self.running().map(|node| node.metric::<f64>("larder_memory_dataset_bytes") as u64).collect())
    }

    fn migrated_bytes(&self) -> Option<u64> {
        Some(self.running().map(|node| node.metric::<f64>(MIGRATED) as u64).sum())
    }
}

/// The `redis-server` in `PATH`, resharded by its `redis-cli`.
pub(super) struct Resharded {
    /// Each primary, followed by its replicas.
    shards: Vec<Vec<RedisServer>>,
    flags: Vec<String>,
}

impl Resharded {
    pub fn start(node_mib: u64) -> io::Result<Self> {
        let limit = (node_mib * MIB / REPLICAS as u64).to_string();
        let mut flags = Vec::from(["--maxmemory", &limit, "--maxmemory-policy", "allkeys-lru"].map(String::from));
        flags.extend(["--save", SAVE, "--cluster-allow-replica-migration", "no"].map(String::from));
        let servers = RedisServer::cluster_of("redis-server".as_ref(), FIRST_NODES, REPLICAS - 1, &flags)?;
        let mut shards: Vec<Vec<RedisServer>> = (0..FIRST_NODES).map(|_| Vec::new()).collect();
        for (number, server) in servers.into_iter().enumerate() {
            shards[number % FIRST_NODES].push(server);
        }
        Ok(Self { shards, flags })
    }

    fn manage(&self, command: &str, arguments: &[&str]) -> io::Result<()> {
        let first = self.shards[0][0].address().to_string();
        succeeded(Command::new("redis-cli").args(["--cluster", command, &first]).args(arguments).output()?)
    }

    fn servers(&self) -> impl Iterator<Item = &RedisServer> {
        self.shards.iter().flatten()
    }

    /// Waits until every server has finished its handshakes with all others.
    fn wait_acquainted(&self) {
        for server in self.servers() {
            wait_until("all servers know each other", TIMEOUT, || {
                let known = server.connect()?.words("CLUSTER NODES")?.text();
                let is_complete = known.lines().count() == self.servers().count() && !known.contains("handshake");
                if is_complete { Ok(()) } else { Err(io::Error::other(known)) }
            });
        }
    }

    fn id(server: &RedisServer) -> io::Result<String> {
        Ok(server.connect()?.words("CLUSTER MYID")?.text())
    }
}

impl Shards for Resharded {
    fn nodes(&self) -> Nodes {
        Nodes::Seeds(self.shards[..FIRST_NODES].iter().map(|shard| shard[0].address()).collect())
    }

    fn pids(&self) -> Vec<u32> {
        self.servers().map(RedisServer::pid).collect()
    }

    fn add(&mut self) -> io::Result<Instant> {
        let mut shard = Vec::new();
        for bus in free_ports(REPLICAS).iter().map(u16::to_string) {
            let own = ["--cluster-enabled", "yes", "--cluster-port", &bus, "--cluster-announce-ip", "127.0.0.1"];
            let flags = [&self.flags[..], &own.map(String::from)].concat();
            let port = shard.push_mut(RedisServer::start_with(false, &flags)?).address().port();
            self.shards[0][0].connect()?.call(&format!("CLUSTER MEET 127.0.0.1 {port} {bus}"));
        }
        let primary = Self::id(&shard[0])?;
        self.shards.push(shard);
        self.wait_acquainted();
        for replica in &self.shards[self.shards.len() - 1][1..] {
            replica.connect()?.call(&format!("CLUSTER REPLICATE {primary}"));
        }
        wait_until("the servers agree", TIMEOUT, || self.manage("check", &[]));
        self.manage("rebalance", &["--cluster-use-empty-masters", "--cluster-pipeline", "100"])?;
        Ok(Instant::now())
    }

    fn drain(&mut self) -> io::Result<Instant> {
        let weight = format!("{}=0", Self::id(&self.shards[self.shards.len() - 1][0])?);
        self.manage("rebalance", &["--cluster-weight", &weight, "--cluster-pipeline", "100"])?;
        Ok(Instant::now())
    }

    fn stop_drained(&mut self) -> io::Result<()> {
        for server in self.shards.pop().into_iter().flatten().rev() {
            self.manage("del-node", &[&Self::id(&server)?])?;
        }
        Ok(())
    }

    fn data_bytes(&self) -> io::Result<Vec<u64>> {
        self.shards.iter().map(|shard| Ok(shard[0].connect()?.info("used_memory"))).collect()
    }

    fn migrated_bytes(&self) -> Option<u64> {
        None
    }
}
