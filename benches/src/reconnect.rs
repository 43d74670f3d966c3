//! Measures a TLS reconnect storm, as after an outage of the network or of a load balancer.
//!
//! A handshake costs as much CPU time as a few hundred commands. So the reconnecting clients wait for each other, and
//! must not delay the clients that stayed connected.

use crate::cpu::cpu_time;
use crate::generator::{Mix, Pace, Paced, PacedStats, Requests};
use crate::load::raise_descriptors;
use crate::machine::Machine;
use crate::memory::fill;
use crate::parsers::positive;
use crate::security::Certificates;
use crate::target::Target;
use cluster_harness::process::Security;
use larder_client::{Address, Connection, Error, Options, Tls};
use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};
use std::{fmt, io};
use tokio::task::LocalSet;

/// Number of keys used by the clients that stay connected.
const KEYS: u32 = 100_000;
const VALUE_BYTES: usize = 64;
/// For how long those are measured before the others come back.
const QUIET: Duration = Duration::from_secs(5);
/// Backoff of a client that was refused.
const PAUSE: Duration = Duration::from_millis(100);
/// The nice(2) value of the reconnecting clients, which in production would run on other machines.
const NICENESS: i32 = 10;
/// The measurement fails if clients are still refused after this time.
const LIMIT: Duration = Duration::from_secs(120);

/// The parameters of the storm.
#[derive(Clone, Copy, Debug, serde::Serialize, clap::Args)]
pub struct Size {
    /// Clients that reconnect
    #[arg(long, default_value_t = 10_000)]
    pub clients: usize,
    /// Clients that stay connected
    #[arg(long, default_value_t = 100, value_parser = positive::<usize>)]
    pub staying: usize,
    /// Commands per second of the clients that stay connected
    #[arg(long, default_value_t = 2000)]
    pub rate: u64,
    /// Clients present certificates
    #[arg(long)]
    pub certificates: bool,
    /// Clients resume their TLS sessions, as few real ones do
    #[arg(long)]
    pub resume: bool,
}

/// Latency of the clients that stay connected, in milliseconds.
#[derive(Clone, Copy, Debug, serde::Serialize)]
struct LatencySummary {
    p50_ms: f64,
    p99_ms: f64,
    worst_ms: f64,
    errors: u64,
}

#[derive(Clone, Debug, serde::Serialize)]
pub struct Report {
    machine: Machine,
    version: String,
    size: Size,
    /// From the moment at which all clients come back: when half of them had an answer, and the last one.
    half_served_seconds: f64,
    all_served_seconds: f64,
    /// Connections that were refused or lost; their clients tried again.
    refusals: usize,
    /// The server's CPU time for one client.
    server_cpu_us: f64,
    quiet: LatencySummary,
    during: LatencySummary,
}

/// Starts a Larder node and measures it.
///
/// # Errors
/// If a server does not start, or clients are refused for too long.
pub fn measure(size: Size) -> io::Result<Report> {
    raise_descriptors(size.clients + size.staying)?;
    let certificates = Certificates::make()?;
    // The server may notice a little later that the earlier connections are gone.
    let maxclients = size.clients + size.clients / 2 + size.staying;
    let flags = [certificates.flags(), vec!["--maxclients".to_owned(), maxclients.to_string()]];
    let flags = flags.concat();
    let target = Target::spawn_larder_with(&flags.iter().map(String::as_str).collect::<Vec<_>>())?;
    fill(&target, KEYS, VALUE_BYTES)?;
    let security = certificates.client_with(size.certificates, size.resume);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    eprintln!("{} clients connect", size.clients);
    let before = LocalSet::new().block_on(&runtime, come(&target, &security, size.clients))?;
    let pace = Pace {
        address: target.address,
        connections: size.staying,
        rate: size.rate,
        requests: Requests::new(Mix::NineToOne, KEYS, VALUE_BYTES),
        security: Some(certificates.client()),
    };
    let staying = Paced::start(&pace)?;
    std::thread::sleep(QUIET);
    let quiet = LatencySummary::of(&staying.stop()?);
    eprintln!("they come back");
    let staying = Paced::start(&pace)?;
    let used = || target.pids.iter().map(|pid| cpu_time(*pid)).sum::<io::Result<Duration>>();
    let used_before = used()?;
    drop(before);
    rustix::process::setpriority_process(None, NICENESS)?;
    let back = LocalSet::new().block_on(&runtime, come(&target, &security, size.clients))?;
    let cpu = used()? - used_before;
    let during = LatencySummary::of(&staying.stop()?);
    Ok(Report {
        machine: Machine::here(),
        version: target.version.clone(),
        size,
        half_served_seconds: back.served[back.served.len() / 2].as_secs_f64(),
        all_served_seconds: back.served.last().map_or(0.0, Duration::as_secs_f64),
        refusals: back.refusals,
        server_cpu_us: cpu.as_secs_f64() * 1e6 / size.clients as f64,
        quiet,
        during,
    })
}

impl LatencySummary {
    fn of(seen: &PacedStats) -> Self {
        let ms = |quantile: f64| seen.latency_ns.value_at_quantile(quantile) as f64 / 1e6;
        Self { p50_ms: ms(0.5), p99_ms: ms(0.99), worst_ms: seen.latency_ns.max() as f64 / 1e6, errors: seen.errors }
    }
}

/// Clients that are connected.
struct Connections {
    _connections: Vec<Connection>,
    /// When each had its first answer, the earliest first.
    served: Vec<Duration>,
    refusals: usize,
}

/// Connects all clients at once; each waits for an answer.
async fn come(target: &Target, security: &Security, clients: usize) -> io::Result<Connections> {
    let (begun, refusals) = (Instant::now(), Rc::new(Cell::new(0)));
    let address = Address::new(target.address.ip().to_string(), target.address.port());
    let options = Options { connect_timeout: LIMIT, reply_timeout: Some(LIMIT), ..Options::default() };
    let tls = Tls::from(security.clone());
    let mut tasks = Vec::with_capacity(clients);
    for _ in 0..clients {
        let (address, options, tls, refusals) = (address.clone(), options.clone(), tls.clone(), Rc::clone(&refusals));
        tasks.push(tokio::task::spawn_local(async move {
            loop {
                match answered(&address, &options, &tls).await {
                    Ok(connection) => return Ok((connection, begun.elapsed())),
                    Err(error) if begun.elapsed() > LIMIT => return Err(io::Error::other(error)),
                    Err(_) => refusals.set(refusals.get() + 1),
                }
                tokio::time::sleep(PAUSE).await;
            }
        }));
    }
    let (mut connections, mut served) = (Vec::with_capacity(clients), Vec::with_capacity(clients));
    for task in tasks {
        let (connection, after) = task.await.map_err(io::Error::other)??;
        connections.push(connection);
        served.push(after);
    }
    served.sort_unstable();
    Ok(Connections { _connections: connections, served, refusals: refusals.get() })
}

async fn answered(address: &Address, options: &Options, tls: &Tls) -> Result<Connection, Error> {
    let mut connection = Connection::connect_tls(address, options, tls).await?;
    connection.call(&[b"PING"]).await?;
    Ok(connection)
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Size { clients, staying, rate, certificates, resume } = self.size;
        writeln!(f, "{}", self.machine)?;
        writeln!(f, "{}; {clients} clients come back at once over TLS", self.version)?;
        let yes_no = |yes: bool| if yes { "yes" } else { "no" };
        writeln!(
            f,
            "clients show certificates: {}; continue their sessions: {}\n",
            yes_no(certificates),
            yes_no(resume)
        )?;
        writeln!(f, "half of them served after {:>8.2} s", self.half_served_seconds)?;
        writeln!(f, "all of them served after  {:>8.2} s", self.all_served_seconds)?;
        writeln!(f, "refused, and came again   {:>8}", self.refusals)?;
        writeln!(f, "server CPU for a client   {:>8.0} us\n", self.server_cpu_us)?;
        writeln!(f, "{staying} clients that stay, {rate} commands a second, latency in milliseconds:")?;
        write!(f, "{:<16}{:>10}{:>10}{:>10}{:>10}", "", "p50", "p99", "worst", "errors")?;
        for (during, LatencySummary { p50_ms, p99_ms, worst_ms, errors }) in
            [("before", self.quiet), ("meanwhile", self.during)]
        {
            write!(f, "\n{during:<16}{p50_ms:>10.2}{p99_ms:>10.2}{worst_ms:>10.2}{errors:>10}")?;
        }
        Ok(())
    }
}
