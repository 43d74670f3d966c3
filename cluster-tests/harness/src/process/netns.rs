//! A network of namespaces, in which the links of each node can be cut, also in one direction, and slowed.
//!
//! ```text
//! tests (10.N.M.254) ---- hub: a bridge in a namespace of its own
//!                          |-- node 1 (10.N.M.1), iptables and tc of its own
//!                          |-- node 2 (10.N.M.2)
//! ```
//! Only one end of a virtual cable is in the machine's own namespace, so the machine's firewall does not see the
//! traffic between nodes. What a killed test left behind is removed when the next one begins.

use super::late::late;
use super::left_out::leave_out;
use super::node::NodeSite;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

/// The beginning of all namespaces' names; the id of the process that made them follows.
const PREFIX: &str = "larder-";
/// Last byte of the tests' own address in the network.
const TESTS: u8 = 254;

/// Each network holds this for reading.
static INTERFACES: RwLock<()> = RwLock::new(());

/// Waits until this process has no [`Network`], and keeps it from making one until the result is dropped. Chromium
/// aborts its requests, even on loopback, when an address of the machine changes.
pub fn freeze_interfaces() -> RwLockWriteGuard<'static, ()> {
    INTERFACES.write().unwrap_or_else(PoisonError::into_inner)
}

/// Why there is no network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NoNetwork {
    /// The machine does not allow it: the tests do not run as root, or run in a container without the permission to
    /// create namespaces.
    NotAllowed(String),
    /// A tool is not installed.
    Missing(String),
}

/// A network with a namespace for each node. It is removed when dropped.
pub struct Network {
    /// The beginning of the names of its namespaces.
    name: String,
    /// The first three bytes of its addresses: `10.N.M`.
    subnet: [u8; 3],
    nodes: usize,
    _interfaces: RwLockReadGuard<'static, ()>,
}

impl Network {
    /// A network for `nodes` nodes.
    ///
    /// # Errors
    /// If there can be none.
    ///
    /// # Panics
    /// If the machine allows a network, but something else fails.
    pub fn new(nodes: usize) -> Result<Self, NoNetwork> {
        static NETWORKS: AtomicU32 = AtomicU32::new(0);
        for tool in [&["ip", "-Version"][..], &["tc", "-Version"], &["iptables", "--version"]] {
            run(tool).map_err(NoNetwork::Missing)?;
        }
        let _interfaces = INTERFACES.read().unwrap_or_else(PoisonError::into_inner);
        sweep();
        let name = format!("{PREFIX}{}-{}", std::process::id(), NETWORKS.fetch_add(1, Ordering::Relaxed));
        let network = Self { subnet: free_subnet(), name, nodes, _interfaces };
        let hub = network.hub();
        run(&["ip", "netns", "add", &hub]).map_err(NoNetwork::NotAllowed)?;
        network.build().map_err(NoNetwork::NotAllowed)?;
        Ok(network)
    }

    /// Like [`Network::new`], for a test that is left out if there can be no network.
    pub fn or_leave_out(nodes: usize) -> Option<Self> {
        match Self::new(nodes) {
            Ok(network) => Some(network),
            Err(NoNetwork::Missing(tool)) => {
                leave_out(&tool);
                None
            }
            Err(NoNetwork::NotAllowed(reason)) => {
                leave_out(&format!("no network namespaces on this machine: {reason}"));
                None
            }
        }
    }

    fn build(&self) -> Result<(), String> {
        let hub = self.hub();
        run(&["ip", "-n", &hub, "link", "add", "hub", "type", "bridge"])?;
        run(&["ip", "-n", &hub, "link", "set", "hub", "up"])?;
        let cable = self.cable();
        run(&["ip", "link", "add", &cable, "type", "veth", "peer", "name", "tests", "netns", &hub])?;
        self.plug("tests")?;
        run(&["ip", "addr", "add", &format!("{}/24", self.address(TESTS)), "dev", &cable])?;
        run(&["ip", "link", "set", &cable, "up"])?;
        for node in 0..self.nodes {
            let (space, end) = (self.space(node), format!("node{node}"));
            run(&["ip", "netns", "add", &space])?;
            let cable = ["ip", "-n", &space, "link", "add", "eth0", "type", "veth", "peer", "name", &end];
            run(&[&cable[..], &["netns", &hub]].concat())?;
            self.plug(&end)?;
            let address = format!("{}/24", self.host(node));
            run(&["ip", "-n", &space, "addr", "add", &address, "dev", "eth0"])?;
            run(&["ip", "-n", &space, "link", "set", "eth0", "up"])?;
            run(&["ip", "-n", &space, "link", "set", "lo", "up"])?;
            // Fails here if the kernel lacks its part of iptables.
            run(&["ip", "netns", "exec", &space, "iptables", "-w", "-F"])?;
        }
        Ok(())
    }

    fn plug(&self, end: &str) -> Result<(), String> {
        run(&["ip", "-n", &self.hub(), "link", "set", end, "master", "hub", "up"])
    }

    fn hub(&self) -> String {
        format!("{}-hub", self.name)
    }

    fn space(&self, node: usize) -> String {
        format!("{}-{node}", self.name)
    }

    /// The tests' end of the cable; names of interfaces have at most 15 characters.
    fn cable(&self) -> String {
        format!("lt{}", self.name.strip_prefix(PREFIX).unwrap_or(&self.name))
    }

    fn address(&self, last: u8) -> Ipv4Addr {
        let [a, b, c] = self.subnet;
        Ipv4Addr::new(a, b, c, last)
    }

    /// The address of a node.
    pub fn host(&self, node: usize) -> Ipv4Addr {
        self.address(node as u8 + 1)
    }

    /// The places at which the nodes are to be started.
    pub fn places(&self) -> Vec<NodeSite> {
        let place = |node| NodeSite {
            host: self.host(node),
            launcher: ["ip", "netns", "exec", &self.space(node)].map(str::to_owned).to_vec(),
            ..NodeSite::default()
        };
        (0..self.nodes).map(place).collect()
    }

    /// Drops everything that `from` sends to `to` from now on.
    ///
    /// # Panics
    /// If the command fails; so do the methods below.
    pub fn cut(&self, from: usize, to: usize) {
        let source = self.host(from).to_string();
        self.in_node(to, &["iptables", "-w", "-A", "INPUT", "-s", &source, "-j", "DROP"]);
    }

    /// Drops this share of the packets that `node` gets from the other nodes, and as much of what they get from it.
    pub fn lose(&self, node: usize, percent: u32) {
        let share = (f64::from(percent) / 100.0).to_string();
        for (from, to) in (0..self.nodes).filter(|other| *other != node).flat_map(|it| [(it, node), (node, it)]) {
            let rule = ["iptables", "-w", "-A", "INPUT", "-s", &self.host(from).to_string(), "-j", "DROP"];
            self.in_node(to, &[&rule[..], &["-m", "statistic", "--mode", "random", "--probability", &share]].concat());
        }
    }

    /// Drops all traffic between the nodes to or from this port, like a firewall that lacks a rule.
    pub fn close_port(&self, port: u16) {
        for node in 0..self.nodes {
            for end in ["--dport", "--sport"] {
                let port = port.to_string();
                self.in_node(node, &["iptables", "-w", "-A", "INPUT", "-p", "tcp", end, &port, "-j", "DROP"]);
            }
        }
    }

    /// From now on, what other nodes exchange with this port of `node` arrives after `delay`, each way.
    ///
    /// # Panics
    /// If this machine cannot listen, or a command fails.
    pub fn delay(&self, node: usize, port: u16, delay: Duration) {
        let to = SocketAddr::from((self.host(node), port));
        // Few kernels of test machines can delay packets themselves.
        let relay = late(self.address(TESTS).into(), to, delay).expect("an address for late connections").to_string();
        let (host, port) = (to.ip().to_string(), port.to_string());
        for other in (0..self.nodes).filter(|other| *other != node) {
            let rule = ["iptables", "-w", "-t", "nat", "-A", "OUTPUT", "-p", "tcp", "-d", &host, "--dport", &port];
            self.in_node(other, &[&rule[..], &["-j", "DNAT", "--to-destination", &relay]].concat());
        }
    }

    /// Ends all cuts and opens all ports.
    pub fn mend(&self) {
        for node in 0..self.nodes {
            self.in_node(node, &["iptables", "-w", "-F"]);
        }
    }

    /// Limits a node's total outgoing rate, in kilobits per second.
    pub fn slow(&self, node: usize, kilobits: u32) {
        let rate = format!("{kilobits}kbit");
        let bucket = ["tc", "qdisc", "replace", "dev", "eth0", "root", "tbf", "rate", &rate];
        self.in_node(node, &[&bucket[..], &["burst", "16kb", "latency", "400ms"]].concat());
    }

    /// Ends the limit of [`Network::slow`].
    pub fn unthrottle(&self, node: usize) {
        self.in_node(node, &["tc", "qdisc", "del", "dev", "eth0", "root"]);
    }

    fn in_node(&self, node: usize, command: &[&str]) {
        let space = self.space(node);
        run(&[&["ip", "netns", "exec", &space], command].concat()).expect("root commands its namespaces");
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        let spaces = (0..self.nodes).map(|node| self.space(node)).chain([self.hub()]);
        spaces.for_each(|space| remove(&space));
        // The cable disappears with its other end, but only a little later.
        let _ = run(&["ip", "link", "del", &self.cable()]);
    }
}

fn remove(space: &str) {
    let _ = run(&["ip", "netns", "del", space]);
}

/// Removes the namespaces of processes that are gone.
fn sweep() {
    for entry in fs::read_dir("/run/netns").into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let owner = name.strip_prefix(PREFIX).and_then(|rest| rest.split('-').next()?.parse::<u32>().ok());
        if owner.is_some_and(|owner| !Path::new(&format!("/proc/{owner}")).exists()) {
            remove(&name);
        }
    }
}

/// A subnet that no interface of the machine uses.
fn free_subnet() -> [u8; 3] {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let taken = Command::new("ip").args(["-o", "-4", "addr"]).output().map(|output| output.stdout).unwrap_or_default();
    let taken = String::from_utf8_lossy(&taken).into_owned();
    loop {
        // Test binaries that run at the same time start with different numbers.
        let number = std::process::id().wrapping_add(NEXT.fetch_add(1, Ordering::Relaxed));
        let subnet = [10, 213 + (number / 256 % 32) as u8, (number % 256) as u8];
        if !taken.contains(&format!(" {}.{}.{}.", subnet[0], subnet[1], subnet[2])) {
            return subnet;
        }
    }
}

/// Runs a command and waits for it; an error has its error output.
pub(super) fn run(words: &[&str]) -> Result<(), String> {
    let output = Command::new(words[0]).args(&words[1..]).stdin(Stdio::null()).output();
    let output = output.map_err(|error| format!("{}: {error}", words[0]))?;
    match output.status.success() {
        true => Ok(()),
        false => Err(format!("{}: {}", words.join(" "), String::from_utf8_lossy(&output.stderr).trim())),
    }
}
