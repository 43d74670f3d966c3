//! Measures the hit ratio of caches that use the same amount of memory.
//!
//! Every contestant, a server with an eviction policy, replays the same trace as a look-aside cache. A search finds the
//! memory limit with which its resident memory peaks just below what is allowed. So all memory that a server needs
//! besides its items, when idle or through fragmentation, counts against it.

mod replay;
pub mod simulate;
pub mod trace;

pub use replay::Content;

use crate::cpu::idle_resident_bytes;
use crate::machine::Machine;
use crate::target::Target;
use cluster_harness::process::Client;
use cluster_harness::process::{free_ports, wait_until};
use replay::Values;
use replay::{ReplayResult, replay};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::Duration;
use std::{fmt, io};
use trace::Trace;

/// Maximum number of limits that are tried.
const STEPS: usize = 6;
/// The search ends if the peak is this close below what is allowed.
const CLOSE: f64 = 0.01;
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// A server, which is restarted for each limit, and its policy.
pub struct Contestant {
    pub server: Server,
    /// Its `maxmemory-policy`.
    pub policy: String,
}

pub enum Server {
    Larder,
    /// A program that takes the flags of redis-server.
    Peer(PathBuf),
    Memcached,
}

/// The result of one contestant.
#[derive(Debug, serde::Serialize)]
struct Row {
    name: String,
    version: String,
    policy: String,
    limit_bytes: u64,
    idle_bytes: u64,
    keys: Option<i64>,
    #[serde(flatten)]
    replayed: ReplayResult,
}

#[derive(Debug, serde::Serialize)]
pub struct Report {
    machine: Machine,
    trace: String,
    requests: usize,
    keys: u32,
    /// Upper bound of the resident memory.
    allowed_bytes: u64,
    rows: Vec<Row>,
}

/// Replays `trace` on each contestant with at most `allowed_bytes` of resident memory.
///
/// # Errors
/// If a server does not start, cannot be limited, or fails. One that is not installed is left out.
pub fn run(trace: &Trace, content: Content, contestants: &[Contestant], allowed_bytes: u64) -> io::Result<Report> {
    let (mut rows, values) = (Vec::new(), Values::new(trace, content));
    for contestant in contestants {
        match best(trace, &values, contestant, allowed_bytes) {
            Ok(row) => rows.push(row),
            Err(error) if error.kind() == io::ErrorKind::NotFound => eprintln!("{error}: left out"),
            Err(error) => return Err(error),
        }
    }
    let Trace { name, accesses, keys } = trace;
    Ok(Report {
        machine: Machine::here(),
        trace: name.clone(),
        requests: accesses.len(),
        keys: *keys,
        allowed_bytes,
        rows,
    })
}

/// Finds the largest limit whose peak is allowed, and returns the result with it.
fn best(trace: &Trace, values: &Values, contestant: &Contestant, allowed_bytes: u64) -> io::Result<Row> {
    let (mut low, mut high) = (0, allowed_bytes);
    let mut best: Option<Row> = None;
    let mut limit = allowed_bytes * 3 / 4;
    for _ in 0..STEPS {
        let row = attempt(trace, values, contestant, limit)?;
        let peak = row.replayed.peak_bytes;
        if peak <= allowed_bytes {
            low = limit;
            best = Some(row);
            if peak as f64 > allowed_bytes as f64 * (1.0 - CLOSE) {
                break;
            }
        } else {
            high = limit;
        }
        // The peak grows about as much as the limit. So the next limit is a linear guess, if it is between the limits
        // that are known to be too low and too high.
        let guess =
            (limit as i128 + i128::from(allowed_bytes) - i128::from(peak)).clamp(0, i128::from(u64::MAX)) as u64;
        limit = if guess > low && guess < high { guess } else { (low + high) / 2 };
        if high - low < allowed_bytes / 200 {
            break;
        }
    }
    best.ok_or_else(|| io::Error::other(format!("{}: no limit keeps it in {allowed_bytes} bytes", contestant.policy)))
}

fn attempt(trace: &Trace, values: &Values, contestant: &Contestant, limit_bytes: u64) -> io::Result<Row> {
    let target = match &contestant.server {
        Server::Larder => Target::spawn_larder()?,
        Server::Peer(program) => {
            let mut target = Target::spawn_peer(program, &[], 0, None)?;
            target.name = program.file_name().unwrap_or_default().to_string_lossy().into();
            target
        }
        Server::Memcached => return attempt_memcached(trace, values, limit_bytes),
    };
    let mut client = Client::connect(target.address, REPLY_TIMEOUT)?;
    for (name, value) in [("maxmemory", limit_bytes.to_string()), ("maxmemory-policy", contestant.policy.to_string())] {
        let reply = client.words(&format!("CONFIG SET {name} {value}"))?.text();
        if reply != "OK" {
            return Err(io::Error::other(format!("{}: CONFIG SET {name} {value}: {reply}", target.name)));
        }
    }
    let pid = target.pids.first().copied();
    let idle_bytes = pid.map_or(Ok(0), idle_resident_bytes)?;
    let replayed = replay(trace, values, target.address, pid, false)?;
    let keys = Some(client.words("DBSIZE")?.integer());
    let (name, version) = (target.name.clone(), target.version.clone());
    Ok(Row { name, version, policy: contestant.policy.clone(), limit_bytes, idle_bytes, keys, replayed })
}

/// Kills a process when it is dropped.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

fn attempt_memcached(trace: &Trace, values: &Values, limit_bytes: u64) -> io::Result<Row> {
    let version = String::from_utf8_lossy(&Command::new("memcached").arg("-V").output()?.stdout).trim().to_owned();
    let address = SocketAddr::from(([127, 0, 0, 1], free_ports(1)[0]));
    let flags = format!("-u nobody -l 127.0.0.1 -p {} -t 1 -I 5m -m {}", address.port(), limit_bytes >> 20);
    let server = Running(Command::new("memcached").args(flags.split(' ')).spawn()?);
    wait_until("memcached listens", REPLY_TIMEOUT, || TcpStream::connect(address));
    let idle_bytes = idle_resident_bytes(server.0.id())?;
    let replayed = replay(trace, values, address, Some(server.0.id()), true)?;
    Ok(Row {
        name: "memcached".into(),
        version,
        policy: "its own".into(),
        limit_bytes,
        idle_bytes,
        keys: None,
        replayed,
    })
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const MIB: f64 = 1024.0 * 1024.0;
        let mib = |bytes: u64| bytes as f64 / MIB;
        writeln!(f, "{}", self.machine)?;
        writeln!(
            f,
            "trace {}: {} requests for {} keys; resident memory at most {:.0} MiB\n",
            self.trace,
            self.requests,
            self.keys,
            mib(self.allowed_bytes)
        )?;
        writeln!(
            f,
            "| server | policy | hit ratio | keys | limit MiB | idle RSS MiB | peak RSS MiB |\n|-|-|-|-|-|-|-|"
        )?;
        for row in &self.rows {
            writeln!(
                f,
                "| {} ({}) | {} | {:.2} % | {} | {:.1} | {:.1} | {:.1} |",
                row.name,
                row.version,
                row.policy,
                100.0 * row.replayed.hit_ratio,
                row.keys.map(|keys| keys.to_string()).unwrap_or_default(),
                mib(row.limit_bytes),
                mib(row.idle_bytes),
                mib(row.replayed.peak_bytes)
            )?;
        }
        Ok(())
    }
}
