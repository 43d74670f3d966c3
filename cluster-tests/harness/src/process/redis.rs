//! redis-server, if it is installed: the reference with which the tests themselves are checked.

use super::{Client, NodeSite, free_ports, wait_until, watchdog};
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tempfile::TempDir;

const PROGRAM: &str = "redis-server";
/// The longest wait until it is ready.
const START_LIMIT: Duration = Duration::from_secs(10);

/// A redis-server that ends with the test.
pub struct RedisServer {
    child: Child,
    address: SocketAddr,
    directory: TempDir,
}

impl RedisServer {
    /// Starts one; with `cluster`, as a cluster of one node that owns all slots.
    ///
    /// # Errors
    /// If it is not installed.
    ///
    /// # Panics
    /// If it does not answer.
    pub fn start(cluster: bool) -> io::Result<Self> {
        Self::start_with(cluster, &[])
    }

    /// The same with further flags.
    ///
    /// # Errors
    /// If it is not installed.
    ///
    /// # Panics
    /// If it does not answer.
    pub fn start_with(cluster: bool, flags: &[String]) -> io::Result<Self> {
        if cluster {
            return Self::cluster_with(1, flags).map(|mut nodes| nodes.remove(0));
        }
        Self::launch(PROGRAM.as_ref(), None, flags)
    }

    /// Starts another program that takes the same flags, such as valkey-server.
    ///
    /// # Errors
    /// If it cannot be run.
    pub fn start_program(program: &Path, flags: &[String]) -> io::Result<Self> {
        Self::launch(program, None, flags)
    }

    /// Starts a Redis Cluster of `count` primaries, which own equal ranges of slots in their order.
    ///
    /// # Errors
    /// If it is not installed.
    ///
    /// # Panics
    /// If the cluster does not come up.
    pub fn cluster_with(count: usize, flags: &[String]) -> io::Result<Vec<Self>> {
        Self::cluster_of(PROGRAM.as_ref(), count, 0, flags)
    }

    /// The same with another program, and with `replicas` replicas of each primary. The primaries come first.
    ///
    /// # Errors
    /// If it cannot be run.
    ///
    /// # Panics
    /// If the cluster does not come up.
    pub fn cluster_of(program: &Path, count: usize, replicas: usize, flags: &[String]) -> io::Result<Vec<Self>> {
        let mut nodes: Vec<Self> = Vec::new();
        for number in 0..count * (1 + replicas) {
            let bus = free_ports(1)[0].to_string();
            let own = ["--cluster-enabled", "yes", "--cluster-port", &bus, "--cluster-announce-ip", "127.0.0.1"];
            let node = Self::launch(program, None, &[flags, &own.map(String::from)].concat())?;
            if number < count {
                let (first, end) = (number * 16384 / count, (number + 1) * 16384 / count);
                node.connect()?.words(&format!("CLUSTER ADDSLOTSRANGE {first} {}", end - 1))?;
            }
            for other in &nodes {
                other.connect()?.words(&format!("CLUSTER MEET 127.0.0.1 {} {bus}", node.address.port()))?;
            }
            nodes.push(node);
        }
        for node in &nodes {
            wait_until("redis-server's cluster is up", START_LIMIT, || {
                let info = node.connect()?.words("CLUSTER INFO")?.text();
                if info.contains("cluster_state:ok") { Ok(()) } else { Err(io::Error::other(info)) }
            });
        }
        for (replica, primary) in nodes[count..].iter().zip(nodes[..count].iter().cycle()) {
            let id = primary.connect()?.words("CLUSTER MYID")?.text();
            replica.connect()?.words(&format!("CLUSTER REPLICATE {id}"))?;
        }
        nodes[count..].iter().for_each(Self::wait_for_primary);
        Ok(nodes)
    }

    /// Starts a Sentinel that monitors nothing yet.
    ///
    /// # Errors
    /// If it is not installed.
    ///
    /// # Panics
    /// If it does not answer.
    pub fn sentinel() -> io::Result<Self> {
        Self::launch(PROGRAM.as_ref(), Some("sentinel.conf"), &["--sentinel".into()])
    }

    /// Starts one with the address and the launcher of `site`.
    ///
    /// # Errors
    /// If it is not installed.
    pub fn start_at(site: &NodeSite, flags: &[String]) -> io::Result<Self> {
        Self::launch_at(site, PROGRAM.as_ref(), None, flags)
    }

    /// `configuration` names an empty configuration file to start with.
    fn launch(program: &Path, configuration: Option<&str>, flags: &[String]) -> io::Result<Self> {
        Self::launch_at(&NodeSite::default(), program, configuration, flags)
    }

    fn launch_at(site: &NodeSite, program: &Path, configuration: Option<&str>, flags: &[String]) -> io::Result<Self> {
        let directory = tempfile::tempdir()?;
        let port = free_ports(1)[0];
        let words: Vec<&Path> = site.launcher.iter().map(Path::new).chain([program]).collect();
        let mut command = Command::new(words[0]);
        command.args(&words[1..]);
        if let Some(path) = configuration.map(|name| directory.path().join(name)) {
            std::fs::write(&path, "")?;
            command.arg(path);
        }
        command.args(["--bind", &site.host.to_string(), "--port", &port.to_string()]);
        command.args(["--save", "", "--repl-diskless-sync-delay", "0"]);
        command.arg("--dir").arg(directory.path()).args(flags);
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn()?;
        watchdog::guard(child.id());
        let redis = Self { child, address: SocketAddr::from((site.host, port)), directory };
        // A connection proves nothing: a process that another thread is starting may still hold the socket with which
        // the port was probed.
        wait_until("redis-server answers", START_LIMIT, || redis.connect()?.words("PING").map(drop));
        Ok(redis)
    }

    /// Makes it a replica of `primary`, and waits until it is connected.
    ///
    /// # Errors
    /// If one of them does not answer.
    ///
    /// # Panics
    /// If it does not follow.
    pub fn replicate(&self, primary: &Self) -> io::Result<()> {
        self.replicate_from(primary.address)
    }

    /// The same by the address of the primary.
    ///
    /// # Errors
    /// If one of them does not answer.
    ///
    /// # Panics
    /// If it does not follow.
    pub fn replicate_from(&self, primary: SocketAddr) -> io::Result<()> {
        self.connect()?.words(&format!("REPLICAOF {} {}", primary.ip(), primary.port()))?;
        self.wait_for_primary();
        Ok(())
    }

    fn wait_for_primary(&self) {
        wait_until("the replica follows", START_LIMIT, || {
            let info = self.connect()?.words("INFO replication")?.text();
            if info.contains("master_link_status:up") { Ok(()) } else { Err(io::Error::other(info)) }
        });
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Where it writes its files.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    pub fn connect(&self) -> io::Result<Client> {
        Client::connect(self.address, Duration::from_secs(5))
    }
}

impl Drop for RedisServer {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        watchdog::forget(self.child.id());
    }
}
