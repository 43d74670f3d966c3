//! Measures what PUBLISH costs the servers, by the number of subscribers: a node beside redis-server, and a cluster
//! beside a redis-server with as many replicas. The subscribers are spread over the nodes, and every message has to
//! reach each of them.

use crate::figures::{Figures, in_turns, measure};
use crate::generator::{Plan, Requests};
use crate::load::raise_descriptors;
use crate::machine::Machine;
use crate::target::Target;
use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use std::fmt;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

const CONNECTIONS: usize = 50;
/// Subscribers, pipeline, and messages of a run.
const ROWS: [(usize, usize, u64); 7] = [
    (0, 1, 200_000),
    (0, 16, 2_000_000),
    (1, 1, 200_000),
    (1, 16, 1_000_000),
    (100, 1, 60_000),
    (100, 16, 200_000),
    // With the publishers, that is nearly as many as servers accept.
    (9_900, 16, 1_600),
];
const MESSAGE: usize = b"*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n$5\r\nhello\r\n".len();
/// Maximum time for messages to arrive after the last PUBLISH was answered.
const ARRIVAL_MAX: Duration = Duration::from_secs(30);

#[derive(serde::Serialize)]
pub struct Report {
    machine: Machine,
    rounds: usize,
    /// Names and versions of the servers.
    targets: Vec<(String, String)>,
    /// Subscribers and pipeline, and the results of each target.
    rows: Vec<(usize, usize, Vec<Figures>)>,
}

/// Clients that read messages on a thread of their own, until this is dropped.
pub(crate) struct Subscribers {
    bytes: Arc<AtomicU64>,
    ends: Arc<AtomicBool>,
    reader: Option<JoinHandle<io::Result<()>>>,
}

impl Subscribers {
    /// Subscribes `count` clients to a channel, spread over the addresses.
    pub fn of(addresses: &[SocketAddr], channel: &str, count: usize) -> io::Result<Self> {
        let mut confirmation =
            format!("*3\r\n$9\r\nsubscribe\r\n${}\r\n{channel}\r\n:1\r\n", channel.len()).into_bytes();
        let mut sockets = Vec::new();
        for address in addresses.iter().cycle().take(count) {
            let mut socket = TcpStream::connect(address)?;
            socket.write_all(format!("SUBSCRIBE {channel}\r\n").as_bytes())?;
            socket.read_exact(&mut confirmation)?;
            sockets.push(socket);
        }
        let (bytes, ends) = (Arc::<AtomicU64>::default(), Arc::<AtomicBool>::default());
        let reader = thread::spawn({
            let (bytes, ends) = (Arc::clone(&bytes), Arc::clone(&ends));
            move || read(&sockets, &bytes, &ends)
        });
        Ok(Self { bytes, ends, reader: Some(reader) })
    }

    /// Waits until `bytes` bytes have arrived.
    pub fn wait(&self, bytes: u64) -> io::Result<()> {
        let start = Instant::now();
        while self.bytes.load(Ordering::Relaxed) < bytes {
            if start.elapsed() > ARRIVAL_MAX {
                let came = self.bytes.load(Ordering::Relaxed);
                return Err(io::Error::other(format!("subscribers got {came} bytes of {bytes}")));
            }
            thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }
}

impl Drop for Subscribers {
    fn drop(&mut self) {
        self.ends.store(true, Ordering::Relaxed);
        if let Some(Err(error)) = self.reader.take().and_then(|reader| reader.join().ok()) {
            eprintln!("a subscriber failed: {error}");
        }
    }
}

fn read(sockets: &[TcpStream], bytes: &AtomicU64, ends: &AtomicBool) -> io::Result<()> {
    let epoll = epoll::create(CreateFlags::CLOEXEC)?;
    for (number, socket) in sockets.iter().enumerate() {
        epoll::add(&epoll, socket, EventData::new_u64(number as u64), EventFlags::IN)?;
    }
    let (mut events, mut buffer) = (Vec::with_capacity(256), vec![0; 1 << 20]);
    let pause = Duration::from_millis(50).try_into().map_err(io::Error::other)?;
    while !ends.load(Ordering::Relaxed) {
        events.clear();
        match epoll::wait(&epoll, spare_capacity(&mut events), Some(&pause)) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        for event in &events {
            let length = (&sockets[event.data.u64() as usize]).read(&mut buffer)?;
            if length == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            bytes.fetch_add(length as u64, Ordering::Relaxed);
        }
    }
    Ok(())
}

/// Runs every row on a node, a cluster of three, and redis-server without and with two replicas, in turns.
///
/// # Errors
/// If a server cannot be measured, or a message does not arrive.
pub fn compare(rounds: usize) -> io::Result<Report> {
    raise_descriptors(ROWS.iter().map(|(subscribers, ..)| *subscribers).max().unwrap_or(0))?;
    let targets = [
        Target::spawn_larder()?,
        Target::spawn_redis()?,
        Target::spawn_cluster(3, &[])?,
        Target::spawn_peer("redis-server".as_ref(), &[], 2, None)?,
    ];
    let mut rows = Vec::new();
    for (subscribers, pipeline, operations) in ROWS {
        eprintln!("{subscribers} subscribers, pipeline {pipeline}");
        let mut figures = in_turns(rounds, 1, &targets, |_, target| {
            let plan = Plan {
                shards: vec![(target.address, None)],
                connections: CONNECTIONS,
                pipeline,
                operations,
                requests: Requests::of(&[["PUBLISH", "news", "hello"]], 1, false),
                security: None,
            };
            let readers = Subscribers::of(&target.addresses(), "news", subscribers)?;
            let run = measure(&plan, &target.pids)?;
            readers.wait(operations * (subscribers * MESSAGE) as u64)?;
            Ok(run)
        })?;
        rows.push((subscribers, pipeline, figures.remove(0)));
    }
    let targets = targets.iter().map(|target| (target.name.clone(), target.version.clone())).collect();
    Ok(Report { machine: Machine::here(), rounds, targets, rows })
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.machine)?;
        writeln!(f, "{CONNECTIONS} publishers, {} rounds; CPU of all servers, us a message", self.rounds)?;
        for (name, version) in &self.targets {
            writeln!(f, "{name:<24} {version}")?;
        }
        write!(f, "\n{:>11} {:>8}", "subscribers", "pipeline")?;
        self.targets.iter().try_for_each(|(name, _)| write!(f, "{name:>26}"))?;
        writeln!(f)?;
        for (subscribers, pipeline, figures) in &self.rows {
            write!(f, "{subscribers:>11} {pipeline:>8}")?;
            for figures in figures {
                match figures.median.server_cpu_us {
                    Some(cpu) => write!(f, "{cpu:>26.2}")?,
                    None => write!(f, "{:>26}", "-")?,
                }
            }
            writeln!(f)?;
        }
        Ok(())
    }
}
