//! Larder nodes as processes on loopback.

use crate::connection::{Connection, TIMEOUT, until};
use crate::ports::Ports;
use crate::{reply, words};
use std::collections::BTreeSet;
use std::fs::File;
use std::net::{Ipv4Addr, TcpStream};
use std::process::{Child, Command, Stdio};

/// A cluster whose processes are killed when this is dropped.
pub struct Nodes {
    nodes: Vec<(Child, Ports)>,
    directory: tempfile::TempDir,
}

fn larder() -> Command {
    Command::new(std::env::var_os("LARDER_BIN").unwrap_or_else(|| env!("CARGO_BIN_EXE_larder").into()))
}

pub fn connect(port: u16) -> Connection {
    let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).expect("a connection");
    stream.set_nodelay(true).expect("a socket");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a socket");
    Connection::new(stream)
}

impl Nodes {
    /// Starts `count` nodes and waits until the cluster is healthy.
    pub fn start(count: usize) -> Self {
        let mut cluster = Self { nodes: Vec::new(), directory: tempfile::tempdir().expect("a temporary directory") };
        (0..count).for_each(|_| cluster.add());
        cluster
    }

    fn add(&mut self) {
        let ports = Ports::pick();
        let directory = self.directory.path().join(ports.client.to_string());
        let log = File::create(directory.with_extension("log")).expect("a log file");
        let mut command = larder();
        command
            .args(["serve", "--compression", "always", "--save", "", "--replica-port", "0", "--data-dir"])
            .arg(directory);
        let Ports { client, cluster, peer, http } = ports;
        for (flag, port) in
            [("--port", client), ("--cluster-port", cluster), ("--peer-port", peer), ("--http-port", http)]
        {
            command.args([flag, &port.to_string()]);
        }
        if let Some((_, first)) = self.nodes.first() {
            command.args(["--join", &format!("127.0.0.1:{}", first.peer)]);
        }
        let process = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn().expect("larder starts");
        self.nodes.push((process, ports));
        until("the cluster is healthy", || {
            let status = larder().args(["status", "--node", &format!("127.0.0.1:{client}")]).output();
            status.expect("larder starts").status.success()
        });
    }

    /// The client port of the first node.
    pub fn first(&self) -> u16 {
        self.nodes[0].1.client
    }

    /// The cluster ports of the nodes that lead slots.
    pub fn leaders(&self) -> BTreeSet<Option<i64>> {
        let slots = connect(self.nodes[0].1.cluster).call(&words("CLUSTER SLOTS"));
        let leader_of = |range: &&[u8]| reply::integer(reply::elements(reply::elements(range).get(2)?)[1]);
        reply::elements(&slots).iter().map(leader_of).collect()
    }

    /// Merges all keys into one partition, and returns the client port of a node that does not lead it.
    pub fn follower(&self) -> u16 {
        assert_eq!(connect(self.first()).ask("LARDER KEYS TOGETHER"), "+OK\r\n");
        let mut follower = None;
        until("one node leads all slots", || {
            let reply = connect(self.first()).ask("LARDER STATUS JSON");
            let status: serde_json::Value =
                serde_json::from_str(reply.lines().nth(1).expect("a string")).expect("JSON");
            let nodes = status["nodes"].as_array().expect("nodes");
            let Some(leader) = nodes.iter().find(|node| node["no"] == status["partitions"][0]["leader"]) else {
                return false;
            };
            follower = self
                .nodes
                .iter()
                .map(|(_, ports)| ports)
                .find(|ports| leader["client"] != format!("127.0.0.1:{}", ports.client));
            true
        });
        follower.expect("several nodes").client
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        for (process, _) in &mut self.nodes {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}
