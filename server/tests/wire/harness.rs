//! A solo node in this process, and a client that sends and compares bytes.

use bytes::Bytes;
use larder_base::env::Env;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{Incarnation, NodeName, NodeNo, PartitionId};
use larder_base::topology::{HostPort, NodeInfo, NodeState, Owners, Topology};
use larder_cluster::routing::forwarder::ForwardLinks;
use larder_cluster::routing::routes::Routes;
use larder_commands::stub_node::StubNode;
use larder_config::{Settings, setting};
use larder_dispatch::{Dispatcher, MemoryGate};
use larder_engine::client::PortKind;
use larder_engine::node::NodePort;
use larder_engine::services::observers::Observers;
use larder_frontend::net::{Certificates, Cores, Listener, Server, bind};
use larder_keyspace::HashSeed;
use larder_replication::partition::{Partition, PartitionTable, Role};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The longest wait for anything that must happen. Some scripts take seconds even on an idle machine.
pub const TIMEOUT: Duration = Duration::from_secs(90);
/// Number of partitions of the node.
const PARTITIONS: u16 = 12;

/// A memory limit that is reached when a test says so.
#[derive(Default)]
pub struct Gate {
    pub full: AtomicBool,
}

impl MemoryGate for Gate {
    fn admit(&self, _: &Partition) -> bool {
        !self.full.load(Ordering::Relaxed)
    }
    fn admit_queued(&self) -> bool {
        !self.full.load(Ordering::Relaxed)
    }
}

/// The node under test.
pub struct Node {
    pub node: Arc<StubNode>,
    pub memory: Arc<Gate>,
    pub routes: Arc<Routes>,
    pub dispatcher: Arc<Dispatcher>,
    pub server: Server,
    /// Present if the settings name certificates. The TLS port is then the third one.
    pub certificates: Option<Arc<Certificates>>,
    _cores: Arc<Cores>,
}

fn node_info(no: u32, port: u16) -> NodeInfo {
    let at = |port| HostPort { host: "127.0.0.1".into(), port };
    NodeInfo {
        no: NodeNo(no),
        name: NodeName([no as u8; 20]),
        incarnation: Incarnation(1),
        client: at(port),
        cluster: at(port + 1000),
        replica: None,
        peer: at(port + 10000),
        state: NodeState::Up,
        zone: None,
        connected: true,
        version: env!("CARGO_PKG_VERSION").into(),
    }
}

impl Node {
    /// A solo node with these settings.
    pub fn start(settings: &[(&str, &str)]) -> Self {
        Self::with_roles(settings, |_| Role::Solo)
    }

    /// A solo node of a cluster whose feature level allows merging partitions.
    pub fn alone(settings: &[(&str, &str)]) -> Self {
        let node = Self::start(settings);
        node.routes.partitions().iter().for_each(|partition| partition.lock().level = FeatureLevel::NEWEST);
        node
    }

    /// A solo node that never merges its partitions, so that commands on several run as distributed transactions.
    pub fn spread(settings: &[(&str, &str)]) -> Self {
        Self::alone(&[&[("keys", "spread")], settings].concat())
    }

    /// A node whose partitions have these roles; node 2 leads the partitions that this one follows.
    pub fn with_roles(settings: &[(&str, &str)], role: impl Fn(u16) -> Role) -> Self {
        Self::with_links(settings, role, None)
    }

    /// A node in sharded mode without replicas. It reaches node 2, which leads all partitions, through `links`.
    pub fn forwarding(links: Arc<dyn ForwardLinks>) -> Self {
        let node = Self::with_links(&[("keys", "spread")], |_| Role::Absent, Some(links));
        for id in 0..PARTITIONS {
            node.routes.observe_leader(PartitionId(id), 0, Some(NodeNo(2)));
        }
        node
    }

    fn with_links(settings: &[(&str, &str)], role: impl Fn(u16) -> Role, links: Option<Arc<dyn ForwardLinks>>) -> Self {
        let pairs: Vec<_> = settings.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
        let settings = Settings::load(None, &pairs).expect("settings");
        let seed = HashSeed([7; 16]);
        let partition = |id| Arc::new(Partition::new(PartitionId(id), seed, role(id)));
        let owners = (0..PARTITIONS).map(|id| match role(id) {
            Role::Follower(leader) => Owners { leader, replicas: leader.into_iter().collect() },
            _ => Owners { leader: Some(NodeNo(1)), replicas: vec![NodeNo(1)] },
        });
        let nodes = vec![node_info(1, 7001), node_info(2, 7002)];
        let mut topology = Topology {
            epoch: 1,
            me: NodeNo(1),
            nodes,
            owners: owners.collect(),
            slots: larder_base::layout::SlotMap::new(PARTITIONS),
            ..Topology::default()
        };
        topology.complete_masters(&|_| false);
        let routes =
            Routes::new(PartitionTable::new((0..PARTITIONS).map(partition).collect::<Vec<_>>()), topology.clone());
        let routes = Arc::new(match links {
            Some(links) => routes.with_links(Env::default(), links),
            None => routes,
        });
        let node = Arc::new(StubNode::empty(settings, topology));
        let stats = Arc::clone(&node.stats);
        let observers = Observers::wanted(&*node);
        routes.partitions().iter().for_each(|partition| partition.observe(observers.clone()));
        node.clients.command_logs.configure(&node.settings);
        stats.timing.set(node.settings.get(setting!("slowlog-log-slower-than")).parse().unwrap_or(-1), 0);
        let memory = Arc::new(Gate::default());
        let port: Arc<dyn NodePort> = node.clone();
        let dispatcher = Dispatcher::new(Arc::clone(&routes), port, memory.clone(), stats);
        let cores = Arc::new(Cores::start(2).expect("cores"));
        let any: SocketAddr = "127.0.0.1:0".parse().expect("an address");
        let speaks_tls = node.settings.text(setting!("tls-cert-file")).is_some();
        let certificates =
            speaks_tls.then(|| Arc::new(Certificates::load(&node.settings).expect("certificates that make sense")));
        let either = |kind| Listener::either(bind(any).expect("a free port"), kind, certificates.clone());
        let mut listeners = vec![either(PortKind::Client), either(PortKind::Cluster)];
        if let Some(certificates) = &certificates {
            let socket = bind(any).expect("a free port");
            listeners.push(Listener::secure(socket, PortKind::Client, Arc::clone(certificates)));
        }
        let server = Server::start(Arc::clone(&dispatcher), Arc::clone(&cores), listeners).expect("a server");
        Self { node, memory, routes, dispatcher, server, certificates, _cores: cores }
    }

    pub fn address(&self, kind: PortKind) -> SocketAddr {
        self.server.addresses().iter().find(|(other, _)| *other == kind).expect("both ports are served").1
    }

    /// A connection to the client port.
    pub fn connect(&self) -> Wire {
        Wire::connect(self.address(PortKind::Client))
    }

    /// A connection to the cluster port.
    pub fn connect_cluster(&self) -> Wire {
        Wire::connect(self.address(PortKind::Cluster))
    }

    /// Runs a future to its end.
    pub fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(work)
    }
}

/// A client connection that sends and receives plain bytes.
pub struct Wire {
    pub socket: TcpStream,
}

impl Wire {
    pub fn connect(address: SocketAddr) -> Self {
        let socket = TcpStream::connect(address).expect("the server accepts");
        socket.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        socket.set_write_timeout(Some(TIMEOUT)).expect("a timeout");
        socket.set_nodelay(true).expect("no delay");
        Self { socket }
    }

    pub fn send(&mut self, bytes: &[u8]) {
        self.socket.write_all(bytes).expect("the server reads");
    }

    /// Reads as many bytes as `reply` has, and compares them with it.
    #[track_caller]
    pub fn expect(&mut self, reply: &[u8]) {
        let mut bytes = vec![0; reply.len()];
        let mut got = 0;
        while got < reply.len() {
            match self.socket.read(&mut bytes[got..]) {
                Ok(0) => break,
                Ok(length) => got += length,
                Err(error) => panic!("{error} after {}", bytes[..got].escape_ascii()),
            }
            if bytes[..got] != reply[..got] {
                break;
            }
        }
        assert_eq!(bytes[..got].escape_ascii().to_string(), reply.escape_ascii().to_string());
    }

    /// Sends a request and compares the reply.
    #[track_caller]
    pub fn ask(&mut self, request: &[u8], reply: &[u8]) {
        self.send(request);
        self.expect(reply);
    }

    /// Reads a line and returns it without its end.
    #[track_caller]
    pub fn line(&mut self) -> String {
        let mut line = Vec::new();
        let mut byte = [0];
        while !line.ends_with(b"\r\n") {
            assert_eq!(self.socket.read(&mut byte).expect("a line"), 1, "closed after {}", line.escape_ascii());
            line.push(byte[0]);
        }
        String::from_utf8_lossy(&line[..line.len() - 2]).into_owned()
    }

    /// Reads a reply whose strings have no line ends, as text such as `[OK 1 nil -ERR no such key]`.
    #[track_caller]
    pub fn reply(&mut self) -> String {
        let line = self.line();
        match line.split_at(1) {
            ("*" | "$", "-1") | ("_", _) => "nil".into(),
            ("*" | ">", count) => {
                let elements: Vec<String> = (0..count.parse().expect("a count")).map(|_: usize| self.reply()).collect();
                format!("[{}]", elements.join(" "))
            }
            ("$" | "=", _) => self.line(),
            ("+" | ":", text) => text.into(),
            _ => line,
        }
    }

    /// Sends an inline command and returns its [reply](Self::reply).
    #[track_caller]
    pub fn say(&mut self, command: &str) -> String {
        self.send(format!("{command}\r\n").as_bytes());
        self.reply()
    }

    /// Runs a script and returns its [reply](Self::reply).
    #[track_caller]
    pub fn eval(&mut self, script: &str, keys: &[&str]) -> String {
        self.say(&format!("eval \"{script}\" {} {}", keys.len(), keys.join(" ")))
    }

    /// Runs inline commands as a transaction and returns the [reply](Self::reply) to EXEC.
    #[track_caller]
    pub fn exec(&mut self, commands: &[&str]) -> String {
        assert_eq!(self.say("multi"), "OK");
        commands.iter().for_each(|command| assert_eq!(self.say(command), "QUEUED", "{command}"));
        self.say("exec")
    }

    /// Reads everything until the server closes the connection.
    #[track_caller]
    pub fn rest(&mut self) -> Vec<u8> {
        let mut bytes = Vec::new();
        match self.socket.read_to_end(&mut bytes) {
            Ok(_) => bytes,
            Err(error) if error.kind() == std::io::ErrorKind::ConnectionReset => bytes,
            Err(error) => panic!("{error} after {}", bytes.escape_ascii()),
        }
    }
}

/// Waits until `met` returns true.
#[track_caller]
pub fn until(what: &str, mut met: impl FnMut() -> bool) {
    let deadline = std::time::Instant::now() + TIMEOUT;
    while !met() {
        assert!(std::time::Instant::now() < deadline, "waited in vain until {what}");
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// A command as an array of bulk strings.
pub fn array(args: &[&[u8]]) -> Bytes {
    let mut bytes = format!("*{}\r\n", args.len()).into_bytes();
    for arg in args {
        bytes.extend_from_slice(format!("${}\r\n", arg.len()).as_bytes());
        bytes.extend_from_slice(arg);
        bytes.extend_from_slice(b"\r\n");
    }
    bytes.into()
}
