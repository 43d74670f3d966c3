//! Many connections at a steady rate: measures how long clients wait while the server is busy with something else.
//!
//! Each command is due at a fixed time, whether or not earlier ones were answered, and its latency counts from then. So
//! a server that blocks for a second is charged for every command that was due in that second.

use super::connection::Connection;
use super::{EVENTS, LATENCY_NS_MAX, Requests};
use cluster_harness::process::Security;
use hdrhistogram::Histogram;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Maximum number of error texts that are kept.
const SAMPLES: usize = 8;

/// The commands and their rate.
#[derive(Clone, Debug)]
pub struct Pace {
    /// Where.
    pub address: SocketAddr,
    /// Number of connections; they take turns.
    pub connections: usize,
    /// Commands per second, over all connections.
    pub rate: u64,
    /// The commands.
    pub requests: Requests,
    /// Present if the connections speak TLS.
    pub security: Option<Security>,
}

/// A running load.
pub struct Paced {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<io::Result<PacedStats>>,
}

/// What the clients measured.
pub struct PacedStats {
    /// Nanoseconds from when each command was due until its reply; for commands without a reply, until the end.
    pub latency_ns: Histogram<u64>,
    /// Number of error replies.
    pub errors: u64,
    /// Some of the error texts, each from another connection.
    pub samples: Vec<String>,
}

impl Paced {
    /// Connects and starts to send.
    ///
    /// # Errors
    /// If a connection fails.
    pub fn start(pace: &Pace) -> io::Result<Self> {
        let mut lanes = Vec::with_capacity(pace.connections);
        let epoll = epoll::create(CreateFlags::CLOEXEC)?;
        for number in 0..pace.connections as u64 {
            let mut connection =
                Connection::open(pace.address, pace.security.as_ref(), pace.requests.for_connection(number, None))?;
            connection.tolerate_errors();
            epoll::add(&epoll, connection.socket(), EventData::new_u64(number), EventFlags::IN)?;
            lanes.push(Lane { connection, due: VecDeque::new(), sent: None });
        }
        let (stop, interval) = (Arc::new(AtomicBool::new(false)), Duration::from_secs(1) / pace.rate.max(1) as u32);
        let told = Arc::clone(&stop);
        let thread = std::thread::spawn(move || run(&epoll, &mut lanes, interval, &told));
        Ok(Self { stop, thread })
    }

    /// Stops the load.
    ///
    /// # Errors
    /// If a connection failed.
    pub fn stop(self) -> io::Result<PacedStats> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().map_err(|_| io::Error::other("the generator panicked"))?
    }
}

/// A connection and the commands that it has yet to send.
struct Lane {
    connection: Connection,
    /// The due times of the commands that wait for the current one.
    due: VecDeque<Instant>,
    /// The due time of the current command, which is unanswered.
    sent: Option<Instant>,
}

impl Lane {
    fn send_next(&mut self, now: Instant) -> io::Result<()> {
        if self.sent.is_none()
            && let Some(due) = self.due.pop_front()
        {
            self.connection.send(1, now)?;
            self.sent = Some(due);
        }
        Ok(())
    }
}

fn run(
    epoll: &rustix::fd::OwnedFd,
    lanes: &mut [Lane],
    interval: Duration,
    stop: &AtomicBool,
) -> io::Result<PacedStats> {
    let mut latency_ns = Histogram::new_with_bounds(1, LATENCY_NS_MAX, 3).map_err(io::Error::other)?;
    let mut record =
        |due: Instant, now: Instant| latency_ns.saturating_record(now.duration_since(due).as_nanos() as u64);
    let mut events = Vec::with_capacity(EVENTS);
    let mut next_due = Instant::now();
    let mut turn = 0;
    while !stop.load(Ordering::Relaxed) {
        let now = Instant::now();
        while next_due <= now {
            let count = lanes.len();
            let lane = &mut lanes[turn % count];
            lane.due.push_back(next_due);
            lane.send_next(now)?;
            turn += 1;
            next_due += interval;
        }
        events.clear();
        let wait = next_due.saturating_duration_since(Instant::now()).try_into().map_err(io::Error::other)?;
        match epoll::wait(epoll, rustix::buffer::spare_capacity(&mut events), Some(&wait)) {
            Ok(_) => {}
            Err(rustix::io::Errno::INTR) => continue,
            Err(error) => return Err(error.into()),
        }
        for event in &events {
            let lane = &mut lanes[event.data.u64() as usize];
            if lane.connection.receive()? == 0 {
                continue;
            }
            let now = Instant::now();
            if let Some(due) = lane.sent.take() {
                record(due, now);
            }
            lane.send_next(now)?;
        }
    }
    let now = Instant::now();
    lanes.iter().flat_map(|lane| lane.sent.iter().chain(&lane.due)).for_each(|due| record(*due, now));
    let errors = lanes.iter().map(|lane| lane.connection.errors()).sum();
    let samples = lanes.iter().filter_map(|lane| lane.connection.first_error()).take(SAMPLES).map(Into::into).collect();
    Ok(PacedStats { latency_ns, errors, samples })
}
