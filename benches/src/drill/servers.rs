//! The servers of a drill: a Larder cluster, or a primary with two replicas and a Sentinel.

use crate::operate::SAVE;
use cluster_harness::process::{Client, Cluster, NodeSite, RedisServer, Value, wait_until};
use rustix::fs::{CWD, FileType, Mode, mknodat};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

/// The longest wait for a reply, or for a server to stop or to catch up.
pub(super) const TIMEOUT: Duration = Duration::from_secs(300);

pub(super) fn signal(pid: u32, signal: Signal) -> io::Result<()> {
    Ok(kill_process(Pid::from_raw(pid.cast_signed()).ok_or(io::ErrorKind::InvalidInput)?, signal)?)
}

/// Servers are numbered from 0.
pub(super) trait Servers {
    /// Each server's address and process.
    fn all(&self) -> Vec<(SocketAddr, u32)>;

    /// The server that takes the most writes.
    fn leader(&self) -> io::Result<usize>;

    /// Tells where clients connect at any moment, if they avoid the `troubled` server where they can.
    fn directory(&self, troubled: usize) -> Box<dyn Fn() -> io::Result<Vec<SocketAddr>> + Send>;

    /// Shuts a server down or kills it, and starts it again after `downtime`.
    fn restart(&mut self, number: usize, is_clean: bool, downtime: Duration) -> io::Result<()>;

    /// Has a server begin a checkpoint that makes no progress for `time`.
    fn hang_checkpoint(&self, number: usize, time: Duration) -> io::Result<()>;

    /// Waits until all servers have caught up.
    fn wait_recovered(&mut self);
}

impl Servers for Cluster {
    fn all(&self) -> Vec<(SocketAddr, u32)> {
        (0..self.len()).filter_map(|number| Some((self[number].address(), self[number].pid()?))).collect()
    }

    fn leader(&self) -> io::Result<usize> {
        Ok(self.foremost_leader())
    }

    fn directory(&self, troubled: usize) -> Box<dyn Fn() -> io::Result<Vec<SocketAddr>> + Send> {
        let mut others = self.addresses();
        others.remove(troubled);
        Box::new(move || Ok(others.clone()))
    }

    fn restart(&mut self, number: usize, is_clean: bool, downtime: Duration) -> io::Result<()> {
        match is_clean {
            true => _ = self[number].stop(TIMEOUT),
            false => self[number].kill(),
        }
        std::thread::sleep(downtime);
        self[number].start_again();
        Ok(())
    }

    /// The checkpoint is written into a pipe that nobody reads, and fails when that is closed.
    fn hang_checkpoint(&self, number: usize, time: Duration) -> io::Result<()> {
        let (node, path) = (&self[number], self[number].data_dir().join("items.saved.new"));
        wait_until("no checkpoint runs", TIMEOUT, || mknodat(CWD, &path, FileType::Fifo, Mode::RWXU, 0));
        let pipe = File::options().read(true).write(true).open(&path)?;
        let save = || node.connect()?.words("BGSAVE SCHEDULE");
        save()?;
        std::thread::sleep(time);
        fs::remove_file(&path)?;
        drop(pipe);
        // Status reports the failure until a checkpoint succeeds.
        save().map(drop)
    }

    fn wait_recovered(&mut self) {
        for number in 0..self.len() {
            self[number].wait_ready(TIMEOUT);
            wait_until("the node is healthy", TIMEOUT, || {
                let status = self[number].connect()?.words("LARDER STATUS")?.text();
                if status.starts_with("healthy") { Ok(()) } else { Err(io::Error::other(status)) }
            });
        }
    }
}

/// The `redis-server` in `PATH`.
pub(super) struct Replicated {
    servers: Vec<RedisServer>,
    sentinel: RedisServer,
    sites: Vec<NodeSite>,
    flags: Vec<String>,
    /// The data directory of each server, which outlives its process.
    directories: Vec<tempfile::TempDir>,
}

fn primary(sentinel: SocketAddr) -> io::Result<SocketAddr> {
    let reply = Client::connect(sentinel, TIMEOUT)?.words("SENTINEL GET-MASTER-ADDR-BY-NAME cache")?;
    let [host, port] = reply.elements() else { return Err(io::Error::other("Sentinel knows no primary")) };
    format!("{}:{}", host.text(), port.text()).parse().map_err(io::Error::other)
}

impl Replicated {
    pub fn start(sites: Vec<NodeSite>, maxmemory: &str) -> io::Result<Self> {
        let flags = ["--maxmemory", maxmemory, "--maxmemory-policy", "allkeys-lru", "--save", SAVE].map(String::from);
        let directories = (0..3).map(|_| tempfile::tempdir()).collect::<io::Result<_>>()?;
        let mut all =
            Self { servers: Vec::new(), sentinel: RedisServer::sentinel()?, sites, flags: flags.into(), directories };
        for number in 0..3 {
            all.servers.push(all.launch(number, all.servers.first().map(RedisServer::address))?);
        }
        let (mut sentinel, first) = (all.sentinel.connect()?, all.servers[0].address());
        sentinel.call(&format!("SENTINEL MONITOR cache {} {} 1", first.ip(), first.port()));
        sentinel.call("SENTINEL SET cache down-after-milliseconds 1000 failover-timeout 5000");
        Ok(all)
    }

    fn launch(&self, number: usize, primary: Option<SocketAddr>) -> io::Result<RedisServer> {
        let mut flags = self.flags.clone();
        // Larder's default. Without a limit, the kernel kills a server whose clients do not read.
        flags.extend(["--protected-mode", "no", "--maxmemory-clients", "5%"].map(String::from));
        flags.extend(["--dir".into(), self.directories[number].path().display().to_string()]);
        flags.extend(primary.iter().flat_map(|it| ["--replicaof".into(), it.ip().to_string(), it.port().to_string()]));
        RedisServer::start_at(&self.sites[number], &flags)
    }
}

impl Servers for Replicated {
    fn all(&self) -> Vec<(SocketAddr, u32)> {
        self.servers.iter().map(|server| (server.address(), server.pid())).collect()
    }

    fn leader(&self) -> io::Result<usize> {
        let primary = primary(self.sentinel.address())?;
        self.servers.iter().position(|it| it.address() == primary).ok_or(io::ErrorKind::NotFound.into())
    }

    fn directory(&self, _: usize) -> Box<dyn Fn() -> io::Result<Vec<SocketAddr>> + Send> {
        let sentinel = self.sentinel.address();
        Box::new(move || Ok(vec![primary(sentinel)?]))
    }

    fn restart(&mut self, number: usize, is_clean: bool, downtime: Duration) -> io::Result<()> {
        let server = self.servers.remove(number);
        if is_clean {
            // The connection closes without a reply.
            let _ = Client::connect(server.address(), TIMEOUT)?.words("SHUTDOWN");
        }
        drop(server);
        std::thread::sleep(downtime);
        let (leader, _) = wait_until("there is a primary", TIMEOUT, || self.leader());
        self.servers.insert(number, self.launch(number, Some(self.servers[leader].address()))?);
        Ok(())
    }

    /// The process that writes the checkpoint is paused.
    fn hang_checkpoint(&self, number: usize, time: Duration) -> io::Result<()> {
        let pid = self.servers[number].pid();
        self.servers[number].connect()?.words("BGSAVE")?;
        let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children"))?;
        let child = children.trim().parse().map_err(|_| io::Error::other("the checkpoint has ended too soon"))?;
        signal(child, Signal::STOP)?;
        std::thread::sleep(time);
        signal(child, Signal::CONT)
    }

    fn wait_recovered(&mut self) {
        wait_until("the primary and Sentinel have two replicas", TIMEOUT, || {
            let info = self.servers[self.leader()?].connect()?.words("INFO replication")?.text();
            let known = self.sentinel.connect()?.words("SENTINEL REPLICAS cache")?;
            let is_up = |fields: &&Value| fields.elements().get(9).is_some_and(|it| it.text() == "slave");
            let are_up =
                info.matches("state=online").count() == 2 && known.elements().iter().filter(is_up).count() == 2;
            if are_up { Ok(()) } else { Err(io::Error::other(info)) }
        });
    }
}
