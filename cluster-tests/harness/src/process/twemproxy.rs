//! twemproxy, if it is installed: the proxy that shards the keys of plain clients over several Redis servers.

use super::{Client, free_ports, wait_until, watchdog};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tempfile::TempDir;

const PROGRAM: &str = "nutcracker";
/// The longest wait until it is ready.
const START_LIMIT: Duration = Duration::from_secs(10);

/// A twemproxy that ends when it is dropped.
pub struct Twemproxy {
    child: Child,
    address: SocketAddr,
    _directory: TempDir,
}

impl Twemproxy {
    /// Starts one in front of `servers`.
    ///
    /// # Errors
    /// If it is not installed.
    ///
    /// # Panics
    /// If it does not answer.
    pub fn start(servers: &[SocketAddr]) -> io::Result<Self> {
        let (directory, ports) = (tempfile::tempdir()?, free_ports(2));
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, ports[0]));
        let mut pool = format!("pool:\n  listen: {address}\n");
        pool.push_str("  redis: true\n  hash: murmur\n  distribution: ketama\n  preconnect: true\n  servers:\n");
        pool.extend(servers.iter().zip(1..).map(|(server, number)| format!("    - {server}:1 server-{number}\n")));
        let file = directory.path().join("nutcracker.yml");
        std::fs::write(&file, pool)?;
        let mut command = Command::new(PROGRAM);
        command.arg("--conf-file").arg(file).arg("--output").arg(directory.path().join("log"));
        command.args(["--stats-addr", "127.0.0.1", "--stats-port", &ports[1].to_string()]);
        let child = command.stdin(Stdio::null()).spawn();
        let child = child.map_err(|error| io::Error::new(error.kind(), format!("{PROGRAM}: {error}")))?;
        watchdog::guard(child.id());
        let proxy = Self { child, address, _directory: directory };
        wait_until("twemproxy answers", START_LIMIT, || Client::connect(address, START_LIMIT)?.words("PING").map(drop));
        Ok(proxy)
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }
}

impl Drop for Twemproxy {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        watchdog::forget(self.child.id());
    }
}
