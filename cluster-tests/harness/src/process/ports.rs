//! Free TCP ports.

use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;
use std::sync::{LazyLock, Mutex, PoisonError};

/// The range of picked ports. It is below the ports that Linux uses for outgoing connections, so a port stays free
/// while its node is down.
const PORTS: Range<u16> = 12_000..32_000;
const BLOCK_PORTS: u16 = 200;

/// The four ports of a node.
#[derive(Clone, Copy, Debug)]
pub struct Ports {
    /// RESP for ordinary clients.
    pub client: u16,
    /// RESP for cluster clients, with MOVED.
    pub cluster: u16,
    /// Other nodes.
    pub peer: u16,
    /// Metrics and health.
    pub http: u16,
}

impl Ports {
    /// The default ports of a node. They are certain to be free only in a network of its own.
    pub const USUAL: Self = Self { client: 6379, cluster: 7379, peer: 16379, http: 8379 };

    /// Picks four free ports.
    pub fn pick() -> Self {
        let ports = free_ports(4);
        Self { client: ports[0], cluster: ports[1], peer: ports[2], http: ports[3] }
    }
}

/// The blocks of ports that this process has reserved, and what is left of the last.
#[derive(Default)]
struct Reserved {
    /// A process holds a block for as long as it listens on its first port.
    guards: Vec<TcpListener>,
    left: Range<u16>,
}

/// Ports of 127.0.0.1 on which nothing listens. Neither this process nor another that calls this function while it runs
/// gets them again, so test programs can run side by side.
///
/// # Panics
/// If no port is left.
pub fn free_ports(count: usize) -> Vec<u16> {
    static RESERVED: LazyLock<Mutex<Reserved>> = LazyLock::new(Mutex::default);
    let listen = |port: u16| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok();
    let mut reserved = RESERVED.lock().unwrap_or_else(PoisonError::into_inner);
    let mut ports = Vec::new();
    while ports.len() < count {
        match reserved.left.next() {
            Some(port) => ports.extend(listen(port).map(|_| port)),
            None => {
                let block = PORTS.step_by(BLOCK_PORTS.into()).find_map(|first| Some((first, listen(first)?)));
                let (first, guard) = block.expect("no free ports are left");
                reserved.guards.push(guard);
                reserved.left = first + 1..first + BLOCK_PORTS;
            }
        }
    }
    ports
}
