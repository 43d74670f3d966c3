//! Starts and fills the servers of a comparison.

use super::workloads::{Size, Suite};
use super::{Options, keys};
use crate::generator;
use crate::security::Certificates;
use crate::target::{Target, resolve};
use cluster_harness::process::{Client, NodeSite, free_ports};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use std::{fmt, io};

/// How long a cluster gets writes before it is measured. A small one enters single-partition mode in that time.
const WARM_UP: Duration = Duration::from_secs(15);
/// With long values, there are fewer keys than usual.
const STORED_BYTES_MAX: usize = 1 << 30;
/// The replicas of each primary of a peer, which make as many copies as Larder has.
const PEER_REPLICAS: usize = 2;

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Route {
    /// To the client port of the node that leads the fewest bytes
    Plain,
    /// To the cluster port of each key's leader, as a cluster-aware client does; also called aware
    #[value(alias = "aware")]
    Leaders,
    /// The keys that one node leads, to another node and to that node itself; without peers
    Forwarded,
}

/// One combination of the options that have a table for each value.
#[derive(Clone, Copy, serde::Serialize)]
pub struct Setup {
    /// `None` for a running node or cluster.
    nodes: Option<usize>,
    partitions: Option<usize>,
    pub cores: Option<usize>,
    pub keys: u32,
    pub value_bytes: usize,
}

/// The values of an option, or `None` once if it has none.
fn each<T: Copy>(values: &[T]) -> impl Iterator<Item = Option<T>> {
    values.iter().copied().map(Some).chain(values.is_empty().then_some(None))
}

impl Setup {
    pub fn all(options: &Options) -> Vec<Self> {
        let usual_keys = options.suite.keys().min((STORED_BYTES_MAX / options.value.max(1)).max(1) as u32);
        let mut setups = Vec::new();
        for nodes in options.nodes.iter().map(|nodes| options.larder.is_none().then_some(*nodes)) {
            for partitions in each(&options.partitions) {
                for cores in each(&options.cores) {
                    let keys = each(&options.keys).map(|keys| keys.unwrap_or(usual_keys));
                    setups.extend(keys.map(|keys| Self { nodes, partitions, cores, keys, value_bytes: options.value }));
                }
            }
        }
        setups
    }

    /// The connections of each row, to all nodes together.
    pub fn connections(self, options: &Options) -> impl Iterator<Item = usize> {
        let nodes = self.nodes.filter(|_| options.per_node).unwrap_or(1);
        options.connections.iter().map(move |connections| connections * nodes)
    }

    /// Returns Larder and then the servers with which it is compared, ready to be measured.
    pub fn start(self, options: &Options) -> io::Result<Vec<Target>> {
        let certificates = options.tls.then(Certificates::make).transpose()?;
        let mut flags = certificates.as_ref().map_or_else(Vec::new, Certificates::flags);
        if options.log {
            flags.extend(["--appendonly", "yes", "--appendfsync", "everysec"].map(String::from));
        }
        if let Some(size) = &options.maxmemory {
            flags.extend(["--maxmemory", size, "--maxmemory-policy", "allkeys-lru"].map(String::from));
        }
        let mut targets = vec![self.larder(options, None, &flags)?];
        if let Some(program) = &options.baseline {
            let mut baseline = self.larder(options, Some(program.canonicalize()?), &flags)?;
            (baseline.name, baseline.version) = ("baseline".into(), "baseline".into());
            targets.push(baseline);
        }
        let larders = targets.len();
        for peer in options.peers.iter().filter(|_| !options.alone && options.route != Route::Forwarded) {
            let target = self.peer(options, peer, &flags);
            targets.push(target.map_err(|error| io::Error::other(format!("{peer}: {error}")))?);
        }
        for target in &mut targets {
            target.security = certificates.as_ref().map(Certificates::client);
            if options.suite != Suite::Scripts {
                keys::store(target, self.keys, self.value_bytes)?;
            }
            if options.suite == Suite::Scaling && options.route != Route::Plain {
                keys::store_tagged(target, self.keys, self.value_bytes)?;
            }
        }
        targets[..larders].iter_mut().try_for_each(|larder| self.route(options, larder))?;
        if options.route == Route::Forwarded { targets.remove(0).forwarding().map(Vec::from) } else { Ok(targets) }
    }

    /// Lets Larder choose its mode, and decides where its load goes.
    fn route(self, options: &Options, larder: &mut Target) -> io::Result<()> {
        // On a single node, scripts run in sharded mode, and so with their undo log.
        if options.suite == Suite::Transactions || options.suite == Suite::Scripts && larder.pids.len() > 1 {
            larder.join_keys()?;
        } else if self.is_cluster() {
            self.warm_up(larder)?;
            larder.send_to(least_leading(larder)?);
            if options.per_node {
                larder.shards = larder.addresses().into_iter().map(|address| (address, None)).collect();
            }
        }
        if options.route != Route::Plain {
            larder.send_to_leaders(self.keys)?;
        }
        Ok(())
    }

    fn is_cluster(self) -> bool {
        self.nodes > Some(1)
    }

    fn larder(self, options: &Options, program: Option<PathBuf>, shared_flags: &[String]) -> io::Result<Target> {
        if let Some(address) = &options.larder {
            return Target::running_cluster(resolve(address)?);
        }
        let partitions = self.partitions.map(|count| count.to_string());
        let mut flags = vec!["--save", ""];
        flags.extend(partitions.iter().flat_map(|count| ["--partitions", count]));
        // Such a client is measured against a Valkey Cluster, which has several masters.
        if options.route == Route::Leaders && !options.flags.iter().any(|flag| flag.starts_with("--keys")) {
            flags.extend(["--keys", "spread"]);
        }
        flags.extend(shared_flags.iter().chain(&options.flags).map(String::as_str));
        let taskset = |cores: usize| vec!["taskset".into(), "--cpu-list".into(), format!("0-{}", cores - 1)];
        let site = NodeSite { launcher: self.cores.map_or_else(Vec::new, taskset), program, ..NodeSite::default() };
        match (self.nodes.filter(|_| self.is_cluster()), options.delay) {
            (None, _) => Target::spawn_larder_at(site, &flags),
            (Some(nodes), None) => Target::spawn_cluster_at(vec![site; nodes], &flags),
            (Some(nodes), Some(ms)) => Target::spawn_cluster_apart(nodes, Duration::from_millis(ms), &flags),
        }
    }

    /// Starts what a user of `peer` would run for this client and number of nodes.
    fn peer(self, options: &Options, peer: &str, shared_flags: &[String]) -> io::Result<Target> {
        if let Ok(address) = peer.parse() {
            return Target::running(peer, address);
        }
        if peer.ends_with("memcached") {
            return Target::spawn_memcached(peer);
        }
        let tls_port = options.tls.then(|| free_ports(1)[0]);
        let mut flags = shared_flags.to_vec();
        flags.extend(tls_port.iter().flat_map(|port| ["--tls-port".into(), port.to_string()]));
        let replicas = if self.is_cluster() { PEER_REPLICAS } else { 0 };
        let primary = || Target::spawn_peer(peer.as_ref(), &flags, replicas, options.delay.map(Duration::from_millis));
        // Only the links of a single primary can be delayed.
        let nodes = self.nodes.filter(|_| options.delay.is_none()).unwrap_or(1);
        if nodes > 1 && options.route == Route::Leaders {
            let mut cluster = Target::spawn_peer_cluster(peer.as_ref(), &flags, nodes, replicas)?;
            cluster.send_to_leaders(self.keys)?;
            return Ok(cluster);
        }
        if nodes > 1 + PEER_REPLICAS && options.suite.passes_twemproxy() {
            return Target::spawn_proxy((0..nodes).map(|_| primary()).collect::<io::Result<_>>()?);
        }
        let mut target = primary()?;
        target.shards[0].0.set_port(tls_port.unwrap_or(target.address.port()));
        Ok(target)
    }

    fn warm_up(self, cluster: &Target) -> io::Result<()> {
        let (begun, set) = (Instant::now(), Suite::Common.workloads(&["SET".into()])?[1]);
        let size = Size { keys: self.keys, value_bytes: self.value_bytes, connections: 50, gets: 100_000 };
        while begun.elapsed() < WARM_UP {
            set.run(cluster, size, generator::run)?;
        }
        Ok(())
    }
}

/// The client port of the node that leads the fewest bytes.
fn least_leading(cluster: &Target) -> io::Result<SocketAddr> {
    let status = Client::connect(cluster.address, Duration::from_secs(30))?.words("LARDER STATUS JSON")?.text();
    let status: serde_json::Value = serde_json::from_str(&status)?;
    let all = |name: &str| status[name].as_array().into_iter().flatten();
    let led = |node: &&serde_json::Value| -> u64 {
        all("partitions").filter(|one| one["leader"] == node["no"]).filter_map(|one| one["bytes"].as_u64()).sum()
    };
    let address = all("nodes").min_by_key(led).and_then(|node| node["client"].as_str());
    resolve(address.ok_or_else(|| io::Error::other("the status names no node"))?)
}

impl fmt::Display for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, count) in [("nodes", self.nodes), ("partitions", self.partitions), ("cores", self.cores)] {
            count.map_or(Ok(()), |count| write!(f, "{name}: {count}, "))?;
        }
        write!(f, "keys: {}, values of {} bytes", self.keys, self.value_bytes)
    }
}
