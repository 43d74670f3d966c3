//! A load generator: one thread that keeps many connections busy.
//!
//! Every connection has one pipeline at a time and sends the next one when the last reply has arrived. Requests are
//! patched templates, and replies are counted instead of decoded. So the generator needs little CPU, and on two cores
//! the server is what is measured.

mod connection;
mod link;
mod paced;
mod reply;
mod request;

use crate::leaders::Shards;
use cluster_harness::process::Security;
use connection::Connection;
use hdrhistogram::Histogram;
pub use paced::{Pace, Paced, PacedStats};
pub use request::{Mix, Requests, key_name};
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::event::{PollFd, PollFlags, poll};
use std::io;
use std::time::{Duration, Instant};

/// Maximum number of events taken at once.
const EVENTS: usize = 64;
/// The run fails if no reply arrives for this long.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// Longer latencies are recorded as this.
const LATENCY_NS_MAX: u64 = 60_000_000_000;

#[derive(Clone, Debug)]
pub struct Plan {
    /// The addresses, each with its keys.
    pub shards: Shards,
    /// Number of connections; they are spread evenly over the shards.
    pub connections: usize,
    /// Commands that a connection sends at once.
    pub pipeline: usize,
    /// Total number of commands.
    pub operations: u64,
    /// The commands.
    pub requests: Requests,
    /// Present if the connections speak TLS.
    pub security: Option<Security>,
}

/// The result of a plan.
pub struct Outcome {
    /// From the first request to the last reply.
    pub elapsed: Duration,
    /// Nanoseconds from sending a pipeline to each of its replies.
    pub latency_ns: Histogram<u64>,
}

/// Runs a plan to its end.
///
/// # Errors
/// If a connection fails, a server is silent, or any reply is an error.
pub fn run(plan: &Plan) -> io::Result<Outcome> {
    run_one(plan, 0)
}

/// Runs `plan` on each of `threads` threads at the same time. Each thread has its own connections and random keys.
///
/// # Errors
/// As [`run`].
pub fn run_on(threads: usize, plan: &Plan) -> io::Result<Outcome> {
    std::thread::scope(|scope| {
        let first = |thread: usize| (thread * plan.connections) as u64;
        let others: Vec<_> = (1..threads).map(|thread| scope.spawn(move || run_one(plan, first(thread)))).collect();
        let mut all = run_one(plan, 0)?;
        for other in others {
            let other = other.join().map_err(|_| io::Error::other("a generator panicked"))??;
            all.elapsed = all.elapsed.max(other.elapsed);
            all.latency_ns.add(&other.latency_ns).map_err(io::Error::other)?;
        }
        Ok(all)
    })
}

/// Sends the commands of `plan` to its first shard, one by one and `rate` a second.
///
/// # Errors
/// As [`run`], and if the server does not keep up.
pub fn run_at_rate(plan: &Plan, rate: u64) -> io::Result<Outcome> {
    let Plan { shards, connections, operations, requests, security, .. } = plan.clone();
    let load = Paced::start(&Pace { address: shards[0].0, connections, rate, requests, security })?;
    let elapsed = Duration::from_secs_f64(operations as f64 / rate as f64);
    std::thread::sleep(elapsed);
    let PacedStats { latency_ns, samples, .. } = load.stop()?;
    match samples.first() {
        Some(error) => Err(io::Error::other(error.clone())),
        None if Duration::from_nanos(latency_ns.value_at_quantile(0.5)) > elapsed / 20 => {
            Err(io::Error::other(format!("the server does not keep up with {rate} commands a second")))
        }
        None => Ok(Outcome { elapsed, latency_ns }),
    }
}

/// Connections that work in waves: each sends a pipeline, and the next wave follows the last reply. So a server sees
/// the same batches however slow it is.
pub struct Waves {
    connections: Vec<Connection>,
    pipeline: u64,
}

impl Waves {
    /// # Errors
    /// If a connection fails.
    pub fn open(plan: &Plan) -> io::Result<Self> {
        let connections = (0..plan.connections).map(|number| open(plan, 0, number)).collect::<io::Result<_>>()?;
        Ok(Self { connections, pipeline: plan.pipeline as u64 })
    }

    /// Sends so many operations, and calls `after_wave` after each wave.
    ///
    /// # Errors
    /// As [`run`].
    pub fn run(&mut self, mut operations: u64, mut after_wave: impl FnMut() -> io::Result<()>) -> io::Result<()> {
        let silence = SILENCE_MAX.try_into().map_err(io::Error::other)?;
        while operations > 0 {
            let begun = Instant::now();
            for connection in &mut self.connections {
                let count = operations.min(self.pipeline);
                operations -= count;
                connection.send(count, begun)?;
            }
            for connection in &mut self.connections {
                while !connection.is_idle() {
                    if poll(&mut [PollFd::new(connection.socket(), PollFlags::IN)], Some(&silence))? == 0 {
                        return Err(no_reply());
                    }
                    connection.receive()?;
                }
            }
            after_wave()?;
        }
        Ok(())
    }
}

/// Opens the plan's connection `number`, which draws keys like the one with the number `first + number`.
fn open(plan: &Plan, first: u64, number: usize) -> io::Result<Connection> {
    let (address, keys) = &plan.shards[number % plan.shards.len()];
    let requests = plan.requests.for_connection(first + number as u64, keys.as_deref());
    let mut connection = Connection::open(*address, plan.security.as_ref(), requests)?;
    plan.requests.greeting.map_or(Ok(()), |command| connection.greet(command))?;
    Ok(connection)
}

fn no_reply() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, format!("no reply within {SILENCE_MAX:?}"))
}

/// Runs `plan` on this thread. Its connections draw keys like those with the numbers from `first` on.
fn run_one(plan: &Plan, first: u64) -> io::Result<Outcome> {
    let epoll = epoll::create(CreateFlags::CLOEXEC)?;
    let mut connections = Vec::new();
    for number in 0..plan.connections {
        let connection = open(plan, first, number)?;
        epoll::add(&epoll, connection.socket(), EventData::new_u64(number as u64), EventFlags::IN)?;
        connections.push(connection);
    }
    let mut latency_ns = Histogram::new_with_bounds(1, LATENCY_NS_MAX, 3).map_err(io::Error::other)?;
    let (mut to_send, mut done) = (plan.operations, 0);
    let start = Instant::now();
    for connection in &mut connections {
        let count = to_send.min(plan.pipeline as u64);
        to_send -= count;
        connection.send(count, start)?;
    }
    let mut events = Vec::with_capacity(EVENTS);
    let silence = SILENCE_MAX.try_into().map_err(io::Error::other)?;
    while done < plan.operations {
        events.clear();
        match epoll::wait(&epoll, rustix::buffer::spare_capacity(&mut events), Some(&silence)) {
            Ok(0) => return Err(no_reply()),
            Ok(_) => {}
            Err(rustix::io::Errno::INTR) => continue,
            Err(error) => return Err(error.into()),
        }
        for event in &events {
            let connection = &mut connections[event.data.u64() as usize];
            let replies = connection.receive()?;
            let now = Instant::now();
            done += replies;
            latency_ns.saturating_record_n(now.duration_since(connection.sent_at()).as_nanos() as u64, replies);
            if connection.is_idle() && to_send > 0 {
                let count = to_send.min(plan.pipeline as u64);
                to_send -= count;
                connection.send(count, now)?;
            }
        }
    }
    Ok(Outcome { elapsed: start.elapsed(), latency_ns })
}
