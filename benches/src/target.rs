//! The servers that are measured.

use crate::leaders::{Shards, leaders, settled};
use crate::machine::Machine;
use cluster_harness::process::{
    Client, Cluster, Network, Node, NodeOptions, NodeSite, Ports, RedisServer, Security, Twemproxy, free_ports, late,
    wait_until,
};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Child, Command};
use std::time::Duration;
use tempfile::TempDir;

/// The longest wait until a server that was started here is ready.
const START_LIMIT: Duration = Duration::from_secs(30);
/// The longest wait for a reply to an administrative command.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// Metrics by name and labels. Those that exist once for each core are summed under their name.
pub type Counters = BTreeMap<String, f64>;

/// Keeps the server running until it is dropped.
enum Keeper {
    Larder { node: Box<Node>, _directory: TempDir },
    Cluster { nodes: Cluster, _network: Option<Network> },
    Redis { servers: Vec<RedisServer> },
    Proxy { _proxy: Twemproxy, _primaries: Vec<Target> },
    Memcached { _process: Process },
    Nobody,
}

struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// A server or cluster that is measured.
pub struct Target {
    pub name: String,
    /// The version that it reports.
    pub version: String,
    /// Where it listens; for a cluster, one of its client ports, which accept every key.
    pub address: SocketAddr,
    /// The addresses to which load is sent, each with its keys; `None` means all keys.
    pub shards: Shards,
    /// Its processes, if they are on this machine.
    pub pids: Vec<u32>,
    /// Present if the load is sent over TLS.
    pub security: Option<Security>,
    keeper: Keeper,
}

impl Target {
    /// Starts a single Larder node.
    ///
    /// # Errors
    /// If it does not answer INFO.
    ///
    /// # Panics
    /// If it does not start.
    pub fn spawn_larder() -> io::Result<Self> {
        Self::spawn_larder_with(&[])
    }

    /// Like [`Target::spawn_larder`], with additional flags of `larder serve`.
    ///
    /// # Errors
    /// If it does not answer INFO.
    ///
    /// # Panics
    /// If it does not start.
    pub fn spawn_larder_with(flags: &[&str]) -> io::Result<Self> {
        Self::spawn_larder_at(NodeSite::default(), flags)
    }

    pub(crate) fn spawn_larder_at(place: NodeSite, flags: &[&str]) -> io::Result<Self> {
        let directory = tempfile::tempdir()?;
        let flags = ["--loglevel", "warning"].iter().chain(flags).map(|flag| (*flag).to_owned()).collect();
        let mut node = Node::start("larder", directory.path(), NodeOptions { flags, place, ..NodeOptions::default() });
        node.wait_ready(START_LIMIT);
        let address = node.address();
        Self::new("larder", address, Keeper::Larder { node: Box::new(node), _directory: directory })
    }

    /// Starts redis-server.
    ///
    /// # Errors
    /// If it is not installed.
    pub fn spawn_redis() -> io::Result<Self> {
        Self::spawn_peer("redis-server".as_ref(), &[], 0, None)
    }

    /// Starts a program like redis-server with `flags`, and `count` replicas whose replication is late by `delay`.
    ///
    /// # Errors
    /// If it cannot be run.
    pub fn spawn_peer(program: &Path, flags: &[String], count: usize, delay: Option<Duration>) -> io::Result<Self> {
        let mut servers = vec![RedisServer::start_program(program, flags)?];
        for _ in 0..count {
            let replica = RedisServer::start_program(program, &[])?;
            let primary = servers[0].address();
            replica.replicate_from(delay.map_or(Ok(primary), |delay| late(primary.ip(), primary, delay))?)?;
            servers.push(replica);
        }
        let name = if count == 0 { "redis-server".into() } else { format!("redis-server, {count} replicas") };
        Self::of_servers(&name, servers)
    }

    /// Starts a Redis Cluster of `program` with `flags`, in which each of `primaries` has `replicas` replicas.
    ///
    /// # Errors
    /// If it cannot be run.
    pub fn spawn_peer_cluster(program: &Path, flags: &[String], primaries: usize, replicas: usize) -> io::Result<Self> {
        let mut target =
            Self::of_servers("Redis Cluster", RedisServer::cluster_of(program, primaries, replicas, flags)?)?;
        target.version.push_str(" cluster");
        Ok(target)
    }

    /// Starts memcached with a thread for each CPU, and 4 GiB.
    ///
    /// # Errors
    /// If it cannot be run.
    ///
    /// # Panics
    /// If it does not start.
    pub fn spawn_memcached(program: &str) -> io::Result<Self> {
        let version = String::from_utf8_lossy(&Command::new(program).arg("-V").output()?.stdout).trim().to_owned();
        let address = SocketAddr::from(([127, 0, 0, 1], free_ports(1)[0]));
        let (port, threads) = (address.port().to_string(), Machine::here().cpus.to_string());
        let args = ["-l", "127.0.0.1", "-p", &port, "-t", &threads, "-m", "4096", "-u", "nobody"];
        let process = Process(Command::new(program).args(args).spawn()?);
        wait_until("memcached listens", START_LIMIT, || TcpStream::connect(address));
        let (pids, keeper) = (vec![process.0.id()], Keeper::Memcached { _process: process });
        Ok(Self {
            name: "memcached".into(),
            version,
            address,
            shards: vec![(address, None)],
            pids,
            security: None,
            keeper,
        })
    }

    pub fn is_memcached(&self) -> bool {
        matches!(self.keeper, Keeper::Memcached { .. })
    }

    /// Starts twemproxy in front of `primaries`.
    ///
    /// # Errors
    /// If it is not installed.
    pub fn spawn_proxy(primaries: Vec<Self>) -> io::Result<Self> {
        let proxy = Twemproxy::start(&primaries.iter().map(|primary| primary.address).collect::<Vec<_>>())?;
        let pids = primaries.iter().flat_map(|primary| primary.pids.clone()).chain([proxy.pid()]).collect();
        let (address, version) = (proxy.address(), format!("twemproxy, {}", primaries[0].version));
        let keeper = Keeper::Proxy { _proxy: proxy, _primaries: primaries };
        Ok(Self {
            name: "twemproxy".into(),
            version,
            address,
            shards: vec![(address, None)],
            pids,
            security: None,
            keeper,
        })
    }

    fn of_servers(name: &str, servers: Vec<RedisServer>) -> io::Result<Self> {
        let (address, pids) = (servers[0].address(), servers.iter().map(RedisServer::pid).collect());
        Ok(Self { pids, ..Self::new(name, address, Keeper::Redis { servers })? })
    }

    /// Starts a cluster of `nodes` nodes, with additional flags of `larder serve`.
    ///
    /// # Errors
    /// If it does not report its leaders.
    ///
    /// # Panics
    /// If it does not start.
    pub fn spawn_cluster(nodes: usize, flags: &[&str]) -> io::Result<Self> {
        Self::spawn_cluster_at(vec![NodeSite::default(); nodes], flags)
    }

    pub(crate) fn spawn_cluster_at(places: Vec<NodeSite>, flags: &[&str]) -> io::Result<Self> {
        Self::spawn_cluster_in(None, places, flags)
    }

    fn spawn_cluster_in(network: Option<Network>, places: Vec<NodeSite>, flags: &[&str]) -> io::Result<Self> {
        let nodes = Cluster::start_at(places, &[&["--loglevel", "warning"], flags].concat());
        Self::cluster(nodes.addresses()[0], Keeper::Cluster { nodes, _network: network })
    }

    /// Like [`Target::spawn_cluster`], but what nodes send to each other arrives after `delay`. Clients are near to all
    /// of them.
    ///
    /// # Errors
    /// If the machine allows no network namespaces, or a node does not report its leaders.
    ///
    /// # Panics
    /// If it does not start.
    pub fn spawn_cluster_apart(nodes: usize, delay: Duration, flags: &[&str]) -> io::Result<Self> {
        let network = Network::new(nodes).map_err(|error| io::Error::other(format!("{error:?}")))?;
        let place = |(node, place)| {
            // The slot map names nodes by their ports, so these differ.
            let ports = Ports::pick();
            network.delay(node, ports.peer, delay);
            NodeSite { ports: Some(ports), ..place }
        };
        let places = network.places().into_iter().enumerate().map(place).collect();
        Self::spawn_cluster_in(Some(network), places, flags)
    }

    /// A running cluster, given by the address of any of its nodes' client ports.
    ///
    /// # Errors
    /// If a node does not answer, or a slot has no leader.
    pub fn running_cluster(seed: SocketAddr) -> io::Result<Self> {
        Self::cluster(seed, Keeper::Nobody)
    }

    fn cluster(seed: SocketAddr, keeper: Keeper) -> io::Result<Self> {
        let ranges = settled(seed)?;
        let address = |port| node_at(&keeper, seed, port);
        let nodes: BTreeSet<SocketAddr> =
            ranges.iter().flat_map(|range| &range.ports).map(|port| address(*port)).collect();
        let mut target = Self::new(&format!("larder, {} nodes", nodes.len()), seed, keeper)?;
        target.pids.clear();
        if let Keeper::Cluster { nodes, .. } = &target.keeper {
            target.pids.extend((0..nodes.len()).filter_map(|node| nodes[node].pid()));
            return Ok(target);
        }
        for node in nodes.into_iter().filter(|node| node.ip().is_loopback()) {
            target.pids.extend(identify(node)?.1);
        }
        Ok(target)
    }

    /// Sends all load to one address.
    pub fn send_to(&mut self, address: SocketAddr) {
        (self.address, self.shards) = (address, vec![(address, None)]);
    }

    /// Sends the load on `keys` keys to the cluster ports of their leaders.
    ///
    /// # Errors
    /// If a slot has no leader.
    pub fn send_to_leaders(&mut self, keys: u32) -> io::Result<()> {
        self.shards = leaders(|port| node_at(&self.keeper, self.address, port), &settled(self.address)?, keys)?;
        Ok(())
    }

    /// After [`Target::send_to_leaders`], two targets for the keys that one node leads: another node, which forwards
    /// the commands, and the leader itself. Both are used through their client ports, and CPU time is that of both
    /// nodes. The first target keeps the cluster running.
    ///
    /// # Errors
    /// If a node does not report its client port, or if there is only one leader.
    pub fn forwarding(self) -> io::Result<[Self; 2]> {
        let [(leader, keys), (other, _), ..] = &self.shards[..] else {
            return Err(io::Error::other("one node leads everything: nothing is forwarded"));
        };
        let pids: Vec<u32> = match leader.ip().is_loopback() && other.ip().is_loopback() {
            true => [identify(*leader)?.1, identify(*other)?.1].into_iter().flatten().collect(),
            false => Vec::new(),
        };
        let by = |name: &str, node: SocketAddr| -> io::Result<Self> {
            let address = client_port(node)?;
            let (name, version, pids) = (name.to_owned(), name.to_owned(), pids.clone());
            let shards = vec![(address, keys.clone())];
            Ok(Self { name, version, address, shards, pids, security: None, keeper: Keeper::Nobody })
        };
        let (forwarded, local) = (by("forwarded", *other)?, by("local", *leader)?);
        Ok([Self { keeper: self.keeper, ..forwarded }, local])
    }

    /// The addresses of all its nodes or servers that were started here, or else the one that it is known by.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        match &self.keeper {
            Keeper::Cluster { nodes, .. } => nodes.addresses(),
            Keeper::Redis { servers } => servers.iter().map(RedisServer::address).collect(),
            Keeper::Larder { .. } | Keeper::Proxy { .. } | Keeper::Memcached { .. } | Keeper::Nobody => {
                vec![self.address]
            }
        }
    }

    /// Enters single-partition mode, as a command on keys of several slots does, and then sends all load to the client
    /// port of the leader.
    ///
    /// # Errors
    /// If a node does not answer.
    pub fn join_keys(&mut self) -> io::Result<()> {
        Client::connect(self.address, REPLY_TIMEOUT)?.words("SINTER together:1 together:2 together:3")?;
        let ranges = settled(self.address)?;
        let leader = ranges.first().and_then(|range| range.ports.first());
        let leader = leader.ok_or_else(|| io::Error::other("the partition has no leader"))?;
        self.send_to(client_port(node_at(&self.keeper, self.address, *leader))?);
        Ok(())
    }

    /// A server that is already running.
    ///
    /// # Errors
    /// If it does not answer.
    pub fn running(name: &str, address: SocketAddr) -> io::Result<Self> {
        Self::new(name, address, Keeper::Nobody)
    }

    /// The nodes of Larder that were started here.
    pub fn nodes(&self) -> Vec<&Node> {
        match &self.keeper {
            Keeper::Larder { node, .. } => vec![node],
            Keeper::Cluster { nodes, .. } => (0..nodes.len()).map(|number| &nodes[number]).collect(),
            Keeper::Redis { .. } | Keeper::Proxy { .. } | Keeper::Memcached { .. } | Keeper::Nobody => Vec::new(),
        }
    }

    /// The metrics of the nodes that were started here, summed over all nodes.
    ///
    /// # Errors
    /// If a node does not return its metrics.
    pub fn counters(&self) -> io::Result<Counters> {
        let mut counters = Counters::new();
        for node in self.nodes() {
            let (_, page) = node.http("/metrics")?;
            for line in page.lines().filter(|line| !line.starts_with('#')) {
                let Some((name, value)) = line.rsplit_once(' ') else { continue };
                let value: f64 = value.parse().map_err(|_| io::Error::other(format!("not a metric: {line}")))?;
                let name = if name.starts_with("larder_core_") { name.split('{').next().unwrap_or(name) } else { name };
                *counters.entry(name.to_owned()).or_default() += value;
            }
        }
        Ok(counters)
    }

    /// The peer address of a single node that was started here, through which others can join.
    pub fn peer(&self) -> Option<SocketAddr> {
        if let Keeper::Larder { node, .. } = &self.keeper { Some(node.peer_address()) } else { None }
    }

    fn new(name: &str, address: SocketAddr, keeper: Keeper) -> io::Result<Self> {
        let (version, pid) = identify(address)?;
        // On this machine, the process id of a server elsewhere would belong to an unrelated process.
        let pids = if address.ip().is_loopback() { pid.into_iter().collect() } else { Vec::new() };
        Ok(Self { name: name.into(), version, address, shards: vec![(address, None)], pids, security: None, keeper })
    }
}

/// The address of a cluster's node that has this cluster port. Nodes that were not started here are taken to be beside
/// `seed`.
fn node_at(keeper: &Keeper, seed: SocketAddr, port: u16) -> SocketAddr {
    let host = match keeper {
        Keeper::Cluster { nodes, .. } => {
            (0..nodes.len()).find(|node| nodes[*node].ports().cluster == port).map(|node| nodes[node].address().ip())
        }
        _ => None,
    };
    SocketAddr::new(host.unwrap_or(seed.ip()), port)
}

/// The client port of the node that listens at `address`, which may be another port of it.
fn client_port(address: SocketAddr) -> io::Result<SocketAddr> {
    let info = Client::connect(address, REPLY_TIMEOUT)?.words("INFO server")?.text();
    let listener = info.lines().find_map(|line| line.trim().strip_prefix("listener0:"));
    let port = listener.and_then(|line| line.split(',').find_map(|field| field.strip_prefix("port=")?.parse().ok()));
    let port = port.ok_or_else(|| io::Error::other(format!("{address} does not say where it listens")))?;
    Ok(SocketAddr::new(address.ip(), port))
}

/// The version and the process id, from INFO.
///
/// # Errors
/// If there is no answer.
pub fn identify(address: SocketAddr) -> io::Result<(String, Option<u32>)> {
    let info = Client::connect(address, REPLY_TIMEOUT)?.words("INFO server")?.text();
    let field = |name: &str| info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).map(str::trim);
    let version = ["larder", "valkey", "redis"]
        .into_iter()
        .find_map(|server| Some(format!("{server} {}", field(&format!("{server}_version"))?)))
        .unwrap_or_else(|| "unknown".into());
    Ok((version, field("process_id").and_then(|pid| pid.parse().ok())))
}

/// The address that `text` names; it may contain a host name.
///
/// # Errors
/// If it names none.
pub fn resolve(text: &str) -> io::Result<SocketAddr> {
    use std::net::ToSocketAddrs;
    text.to_socket_addrs()?.next().ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, format!("no address: {text}")))
}
