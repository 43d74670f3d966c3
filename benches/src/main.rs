//! The load tool: `cargo run --release -p benches -- compare`, `-- cluster`, `-- cores`, `-- hitratio`, `-- load`,
//! `-- memory`, `-- near`, `-- operate`, `-- reconnect`, `-- scale`.
#![allow(clippy::print_stdout, reason = "its results are what it prints")]

use benches::compare::{self, ClusterReport, Effort, Kind};
use benches::generator::Mix;
use benches::hitratio::trace::{Synthetic, Trace};
use benches::hitratio::{self, Contestant};
use benches::target::{Target, resolve};
use benches::{cores, distributed, load, memory, messages, near, operate, reconnect, scale, stream, together, types};
use clap::{Args, Parser, Subcommand};
use std::error::Error;
use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

#[derive(Parser)]
#[command(about = "Measures Larder beside redis-server", arg_required_else_help = true)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Runs GET, SET and 90:10 at pipeline 1, 16 and 64 against servers side by side
    Compare(Compare),
    /// Runs SET and GET against the leaders of a cluster, one node alone, and redis-server with replicas; and where
    /// commands are forwarded to the leader against where they are not
    Cluster(ClusterArguments),
    /// Prints how throughput and lock contention scale with cores
    Cores(Cores),
    /// Prints what transactions on several partitions cost on five nodes, beside the same on one partition
    Distributed {
        /// Rounds
        #[arg(long, default_value_t = 5)]
        rounds: usize,
    },
    /// Replays a trace as a look-aside cache and prints hit ratios at equal resident memory
    Hitratio(HitRatio),
    /// Prints client latency while a node evicts, expires, deletes large values, and sends snapshots to a new node
    Load(LoadArguments),
    /// Fills servers side by side and prints resident bytes per key, with and without TTL
    Memory(Memory),
    /// Prints what PUBLISH costs on one node and on three, beside redis-server alone and with two replicas
    Messages(Messages),
    /// Prints the gain from client-side caching
    Near(Near),
    /// Prints client latency and errors while a cluster grows, shrinks, restarts and imports
    Operate(Operate),
    /// Prints how long a clean restart of all nodes takes, beside three independent nodes that restart together
    FullRestart {
        /// Keys, with values of 500 bytes
        #[arg(long, default_value_t = 4_000_000)]
        keys: u64,
        /// Rounds
        #[arg(long, default_value_t = 3)]
        rounds: usize,
    },
    /// Prints the latency of a TLS reconnect storm, for the reconnecting clients and for those that stay connected
    Reconnect(Reconnect),
    /// Prints what an operation costs as connections, keys, partitions and nodes grow
    Scale(Scale),
}

#[derive(Args)]
struct Messages {
    /// Rounds
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Also write all measurements to FILE
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

#[derive(Args)]
struct Cores {
    /// Cores of a node; each needs a load generator, so use at most half of the machine's CPUs
    #[arg(long, value_delimiter = ',', default_value = "1,2")]
    cores: Vec<usize>,
    /// Commands of each load generator in a run
    #[arg(long, default_value_t = 2_000_000)]
    operations: u64,
    /// Also write all measurements to FILE
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

#[derive(Args)]
struct Near {
    /// Seconds of each run
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// Also write all measurements to FILE
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

#[derive(Args)]
struct Operate {
    /// Keys
    #[arg(long, default_value_t = 1_000_000)]
    keys: u64,
    /// Bytes of every value
    #[arg(long, value_name = "BYTES", default_value_t = 500)]
    value: usize,
    /// Connections
    #[arg(long, default_value_t = 50)]
    clients: u32,
    /// Commands per second over all connections
    #[arg(long, default_value_t = 5000)]
    rate: u32,
    /// Seconds of measurement before and after each step; 90 include a checkpoint of each node
    #[arg(long, default_value_t = 5)]
    quiet: u64,
    /// Only the join and the drain
    #[arg(long)]
    moves: bool,
    /// Only the rolling restart
    #[arg(long, conflicts_with = "moves")]
    restarts: bool,
    /// Instead, grow from one node to this many and drain back to three, beside a job queue
    #[arg(long, value_name = "NODES", conflicts_with_all = ["moves", "restarts"], num_args = 0..=1, default_missing_value = "9")]
    grow: Option<usize>,
    /// Also write all measurements to FILE
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

#[derive(Args)]
struct Reconnect {
    /// Clients that reconnect
    #[arg(long, default_value_t = 10_000)]
    clients: usize,
    /// Clients that stay connected
    #[arg(long, default_value_t = 100)]
    staying: usize,
    /// Commands per second of the clients that stay connected
    #[arg(long, default_value_t = 2000)]
    rate: u64,
    /// Clients present certificates
    #[arg(long)]
    certificates: bool,
    /// Clients resume their TLS sessions, as few real ones do
    #[arg(long)]
    resume: bool,
    /// Also write all measurements to FILE
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

#[derive(Args)]
struct Scale {
    /// Connections to one node
    #[arg(long, value_delimiter = ',', default_value = "100,1000,10000")]
    connections: Vec<usize>,
    /// Keys of one node
    #[arg(long, value_delimiter = ',', default_value = "1000000,10000000")]
    keys: Vec<u32>,
    /// Partitions of three nodes
    #[arg(long, value_delimiter = ',', default_value = "3,12,24,96")]
    partitions: Vec<usize>,
    /// Nodes
    #[arg(long, value_delimiter = ',', default_value = "3,5")]
    nodes: Vec<usize>,
    /// Rounds of each row
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Also write all measurements to FILE
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

#[derive(Args)]
struct LoadArguments {
    /// Connections that do nothing
    #[arg(long, default_value_t = 10_000)]
    idle: usize,
    /// Connections that are busy
    #[arg(long, default_value_t = 1_000)]
    busy: usize,
    /// Commands per second over all busy connections
    #[arg(long, default_value_t = 10_000)]
    rate: u64,
    /// Keys that expire in the same second
    #[arg(long, default_value_t = 1_000_000)]
    expiring: u64,
    /// MiB of the value that is deleted
    #[arg(long, default_value_t = 512)]
    value_mib: usize,
    /// Members of the set that is deleted
    #[arg(long, default_value_t = 10_000_000)]
    members: u64,
    /// Keys of 1,000 bytes that are written at a full node
    #[arg(long, default_value_t = 200_000)]
    evicting: u64,
    /// Seconds for which the quiet node is measured
    #[arg(long, default_value_t = 10)]
    quiet: u64,
    /// Also write all measurements to FILE
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

#[derive(Args)]
struct Memory {
    /// Keys
    #[arg(long, default_value_t = memory::KEYS)]
    keys: u32,
    /// Also write all measurements to FILE
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

#[derive(Args)]
struct HitRatio {
    /// A trace: `key size` a line, or libCacheSim's CSV
    #[arg(required_unless_present = "synthetic")]
    trace: Option<PathBuf>,
    /// A trace that comes with the tool, instead
    #[arg(long, value_enum, conflicts_with = "trace")]
    synthetic: Option<Synthetic>,
    /// Number of requests; for a trace file, the maximum
    #[arg(long, default_value_t = 2_000_000)]
    requests: usize,
    /// Keys of a synthetic trace
    #[arg(long, default_value_t = 1_000_000)]
    keys: u32,
    /// Resident memory that a server may reach, MiB
    #[arg(long, default_value_t = 64)]
    rss: u64,
    /// Also write all measurements to FILE
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

/// Which rows of the table are measured.
#[derive(Args)]
struct Rows {
    /// Only these commands
    #[arg(long, value_enum)]
    mix: Option<Mix>,
    /// Only this pipeline depth
    #[arg(long, value_name = "N")]
    pipeline: Option<usize>,
    /// Only this number of connections
    #[arg(long, value_name = "N")]
    connections: Option<usize>,
}

impl Rows {
    fn among(&self, mut kinds: Vec<Kind>) -> Result<Vec<Kind>, Box<dyn Error>> {
        kinds.retain(|kind| {
            self.mix.is_none_or(|mix| kind.mix == mix)
                && self.pipeline.is_none_or(|pipeline| kind.pipeline == pipeline)
                && self.connections.is_none_or(|connections| kind.connections == connections)
        });
        if kinds.is_empty() { Err("the table has no such row".into()) } else { Ok(kinds) }
    }
}

#[derive(Args)]
struct Compare {
    #[command(flatten)]
    rows: Rows,
    /// Fewer operations and rounds
    #[arg(long)]
    quick: bool,
    /// Commands on collections, and their memory, instead
    #[arg(long)]
    types: bool,
    /// Everyday scripts instead
    #[arg(long, conflicts_with = "types")]
    scripts: bool,
    /// Transactions on several keys instead
    #[arg(long, conflicts_with_all = ["types", "scripts"])]
    transactions: bool,
    /// GET with client tracking and SET with keyspace notifications instead
    #[arg(long, conflicts_with_all = ["types", "scripts", "transactions", "tls", "log"])]
    events: bool,
    /// Larder: HOST:PORT, `spawn` to start one, `none`
    #[arg(long, value_name = "ADDR", default_value = "spawn")]
    larder: String,
    /// redis-server: HOST:PORT, `spawn` to start one where it is installed, `none`
    #[arg(long, value_name = "ADDR", default_value = "spawn")]
    redis: String,
    /// Further servers, which are filled and written to
    #[arg(long = "target", value_name = "NAME=ADDR")]
    targets: Vec<String>,
    /// Another Larder with a memory limit that is never reached, so that it maintains the LRU order: HOST:PORT,
    /// `spawn`, `none`
    #[arg(long, value_name = "ADDR", default_value = "spawn")]
    limited: String,
    /// And another one through its cluster port
    #[arg(long)]
    cluster_port: bool,
    /// Over TLS, without pipelines and with 16 commands at once
    #[arg(long, conflicts_with_all = ["types", "scripts", "transactions", "cluster_port"])]
    tls: bool,
    /// With a write-ahead log (appendonly), without pipelines and with 16 commands at once
    #[arg(long, conflicts_with_all = ["types", "scripts", "transactions", "cluster_port", "tls"])]
    log: bool,
    /// Bytes of every value
    #[arg(long, value_name = "BYTES")]
    value: Option<usize>,
    /// Keys that are stored beforehand; a million, or as many as 1 GiB holds
    #[arg(long)]
    keys: Option<u32>,
    /// Rounds, instead of the usual number
    #[arg(long)]
    rounds: Option<usize>,
    /// Also write all measurements to FILE
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Also draw CPU and latency into FILE, an SVG
    #[arg(long, value_name = "FILE", conflicts_with = "types")]
    plot: Option<PathBuf>,
}

#[derive(Args)]
struct ClusterArguments {
    #[command(flatten)]
    rows: Rows,
    /// Any port of a node of a cluster that runs; one is started unless given
    #[arg(long, value_name = "ADDR")]
    seed: Option<String>,
    /// Nodes to start
    #[arg(long, default_value_t = 3)]
    nodes: usize,
    /// Fewer operations and rounds
    #[arg(long)]
    quick: bool,
    /// Rounds, instead of the usual number
    #[arg(long)]
    rounds: Option<usize>,
    /// The cluster alone
    #[arg(long)]
    alone: bool,
    /// With all partitions merged, as after a multi-key command
    #[arg(long)]
    joined: bool,
    /// One-way latency between nodes in milliseconds; needs root
    #[arg(long, value_name = "MS", conflicts_with = "seed")]
    delay: Option<u64>,
    /// Bytes of every value
    #[arg(long, value_name = "BYTES")]
    value: Option<usize>,
    /// Keys that are stored beforehand; a million, or as many as 1 GiB holds
    #[arg(long)]
    keys: Option<u32>,
    /// Everyday scripts instead
    #[arg(long)]
    scripts: bool,
    /// Transactions on several keys instead, and SET and GET while partitions are merged
    #[arg(long, conflicts_with = "scripts")]
    transactions: bool,
    /// Also write all measurements to FILE
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

fn main() -> ExitCode {
    cluster_harness::process::Node::allow_splits_by_load();
    let result = match Arguments::parse().command {
        Command::Compare(arguments) => compare(&arguments),
        Command::Cluster(arguments) => cluster(&arguments),
        Command::Cores(Cores { cores, operations, json }) => {
            cores::cores(&cores, operations).map_err(Into::into).and_then(|report| show(&report, json.as_deref()))
        }
        Command::Distributed { rounds } => {
            distributed::compare(rounds.max(1)).map_err(Into::into).and_then(|report| show(&report, None))
        }
        Command::Hitratio(arguments) => hit_ratio(&arguments),
        Command::Load(arguments) => load(&arguments),
        Command::Memory(arguments) => memory(&arguments),
        Command::Operate(arguments) => operate(&arguments),
        Command::FullRestart { keys, rounds } => {
            operate::full_restart(keys, 500, rounds.max(1)).map_err(Into::into).and_then(|report| show(&report, None))
        }
        Command::Messages(Messages { rounds, json }) => {
            messages::compare(rounds.max(1)).map_err(Into::into).and_then(|report| show(&report, json.as_deref()))
        }
        Command::Near(Near { seconds, json }) => Target::spawn_larder()
            .and_then(|target| near::measure(&target, Duration::from_secs(seconds)))
            .map_err(Into::into)
            .and_then(|report| show(&report, json.as_deref())),
        Command::Reconnect(Reconnect { clients, staying, rate, certificates, resume, json }) => {
            let size = reconnect::Size { clients, staying: staying.max(1), rate, certificates, resume };
            reconnect::measure(size).map_err(Into::into).and_then(|report| show(&report, json.as_deref()))
        }
        Command::Scale(arguments) => scale(arguments),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

type Spawn = fn() -> io::Result<Target>;
/// For each target, the function that starts another one like it; `None` if it was running already.
type Spawners = Vec<Option<Spawn>>;

/// Starts the servers to compare, or connects to them. The one with a memory limit takes part only if `is_plain`.
fn compared_targets(arguments: &Compare, is_plain: bool) -> Result<(Vec<Target>, Spawners), Box<dyn Error>> {
    let mut targets = Vec::new();
    let mut spawned: Spawners = Vec::new();
    let (left_out, spawned_here) = ("none".to_owned(), "spawn".to_owned());
    let (larder, redis): (Spawn, Spawn) = match (arguments.tls, arguments.log) {
        (true, _) => (Target::spawn_secure_larder, Target::spawn_secure_redis),
        (false, true) => (Target::spawn_logging_larder, Target::spawn_logging_redis),
        (false, false) => (Target::spawn_larder, Target::spawn_redis),
    };
    for (name, place, spawn) in [
        ("larder", &arguments.larder, larder),
        ("larder, limited", if is_plain { &arguments.limited } else { &left_out }, Target::spawn_limited_larder),
        (
            "larder, cluster port",
            if arguments.cluster_port { &spawned_here } else { &left_out },
            Target::spawn_larder_by_cluster_port,
        ),
        ("redis-server", &arguments.redis, redis),
    ] {
        match place.as_str() {
            "none" => {}
            "spawn" => match spawn() {
                Ok(target) => {
                    targets.push(target);
                    spawned.push(Some(spawn));
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => eprintln!("{name} is not installed: left out"),
                Err(error) => return Err(format!("{name}: {error}").into()),
            },
            address => {
                targets.push(Target::running(name, resolve(address)?)?);
                spawned.push(None);
            }
        }
    }
    for (position, target) in arguments.targets.iter().enumerate() {
        let (name, address) = target.split_once('=').ok_or_else(|| format!("not NAME=ADDR: {target}"))?;
        // Ratios are relative to the last target. So redis-server stays last, and the new one goes before it.
        let before_last = usize::from(targets.len() > position && arguments.redis != "none");
        let place = targets.len() - before_last;
        targets.insert(place, Target::running(name, resolve(address)?)?);
        spawned.insert(place, None);
    }
    if targets.is_empty() {
        return Err("nothing to measure".into());
    }
    Ok((targets, spawned))
}

fn compare(arguments: &Compare) -> Result<(), Box<dyn Error>> {
    let subject = subject(arguments.scripts, arguments.transactions);
    let subject = subject.or(arguments.events.then_some(together::Subject::Events));
    let is_plain = !(arguments.types || subject.is_some() || arguments.tls || arguments.log);
    let (mut targets, spawned) = compared_targets(arguments, is_plain)?;
    let fresh = |index: usize| spawned[index].map(|spawn| spawn());
    if let Some(subject) = subject {
        let report = together::compare(&mut targets, subject, types_effort(arguments.quick, arguments.rounds))?;
        return show(&report, arguments.json.as_deref());
    }
    if arguments.types {
        let report = types::compare(&targets, &fresh, types_effort(arguments.quick, arguments.rounds))?;
        return show(&report, arguments.json.as_deref());
    }
    let effort = effort(arguments.quick, arguments.rounds).with(arguments.value, arguments.keys);
    let report = compare::compare(
        &targets,
        &fresh,
        &arguments.rows.among(if arguments.tls || arguments.log { Kind::with_extras() } else { Kind::of_a_node() })?,
        effort,
    )?;
    if let Some(path) = &arguments.plot {
        report.draw(path)?;
    }
    show(&report, arguments.json.as_deref())
}

fn subject(scripts: bool, transactions: bool) -> Option<together::Subject> {
    match (scripts, transactions) {
        (true, _) => Some(together::Subject::Scripts),
        (false, true) => Some(together::Subject::Transactions),
        (false, false) => None,
    }
}

fn types_effort(quick: bool, rounds: Option<usize>) -> types::Effort {
    let effort = if quick { types::Effort::QUICK } else { types::Effort::FULL };
    types::Effort { rounds: rounds.unwrap_or(effort.rounds).max(1), ..effort }
}

fn effort(quick: bool, rounds: Option<usize>) -> Effort {
    let effort = if quick { Effort::QUICK } else { Effort::FULL };
    Effort { rounds: rounds.unwrap_or(effort.rounds).max(1), ..effort }
}

fn cluster(arguments: &ClusterArguments) -> Result<(), Box<dyn Error>> {
    let effort = effort(arguments.quick, arguments.rounds).with(arguments.value, arguments.keys);
    let delay = arguments.delay.map(Duration::from_millis);
    let mut targets = vec![match (&arguments.seed, delay) {
        (Some(seed), _) => Target::running_cluster(resolve(seed)?, effort.keys)?,
        (None, Some(delay)) => Target::spawn_cluster_apart(arguments.nodes, effort.keys, delay)?,
        (None, None) => Target::spawn_cluster(arguments.nodes, effort.keys)?,
    }];
    if arguments.joined {
        targets[0].join_keys()?;
    }
    if !arguments.alone {
        if !arguments.scripts && !arguments.transactions {
            targets.push(Target::spawn_larder()?);
        }
        match Target::spawn_redis_with_replicas(arguments.nodes.saturating_sub(1), delay) {
            Ok(redis) => targets.push(redis),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                eprintln!("redis-server is not installed: left out")
            }
            Err(error) => return Err(format!("redis-server: {error}").into()),
        }
    }
    if let Some(subject) = subject(arguments.scripts, arguments.transactions) {
        let report = together::compare(&mut targets, subject, types_effort(arguments.quick, arguments.rounds))?;
        return show(&report, arguments.json.as_deref());
    }
    let kinds = arguments.rows.among(Kind::of_a_cluster())?;
    let cluster = compare::compare(&targets, &|_| None, &kinds, effort)?;
    let forwarding = match targets[0].shards.len() {
        0..=1 => None,
        _ => Some(compare::alternate(&targets[0].forwarding()?, &kinds, effort)?),
    };
    let stream = delay.map(stream::megabytes_a_second).transpose()?;
    show(&ClusterReport { cluster, forwarding, stream }, arguments.json.as_deref())
}

fn hit_ratio(arguments: &HitRatio) -> Result<(), Box<dyn Error>> {
    let trace = match (&arguments.trace, arguments.synthetic) {
        (Some(path), _) => {
            Trace::read(path, arguments.requests).map_err(|error| format!("{}: {error}", path.display()))?
        }
        (None, Some(synthetic)) => Trace::make(synthetic, arguments.requests, arguments.keys),
        (None, None) => return Err("no trace".into()),
    };
    let larder = |policy| Contestant { spawn: Target::spawn_larder, policy };
    let redis = |policy| Contestant { spawn: Target::spawn_redis, policy };
    let contestants = [
        larder("allkeys-lru"),
        larder("allkeys-lfu"),
        larder("allkeys-gdsf"),
        redis("allkeys-lru"),
        redis("allkeys-lfu"),
    ];
    let report = hitratio::run(&trace, &contestants, arguments.rss << 20)?;
    show(&report, arguments.json.as_deref())
}

fn load(arguments: &LoadArguments) -> Result<(), Box<dyn Error>> {
    let report = load::load(load::Size {
        idle: arguments.idle,
        busy: arguments.busy.max(1),
        rate: arguments.rate,
        expiring: arguments.expiring,
        // No command may carry more than 512 MiB.
        value_bytes: (arguments.value_mib << 20).min(512 << 20),
        members: arguments.members,
        evicting: arguments.evicting,
        quiet: Duration::from_secs(arguments.quiet),
    })?;
    show(&report, arguments.json.as_deref())
}

fn memory(arguments: &Memory) -> Result<(), Box<dyn Error>> {
    let report = memory::report(&[Target::spawn_larder, Target::spawn_redis], arguments.keys)?;
    show(&report, arguments.json.as_deref())
}

fn operate(arguments: &Operate) -> Result<(), Box<dyn Error>> {
    let report = operate::operate(operate::Size {
        keys: arguments.keys.max(1),
        value_bytes: arguments.value,
        clients: arguments.clients.max(1),
        rate: arguments.rate,
        quiet: Duration::from_secs(arguments.quiet),
        moves_only: arguments.moves,
        restarts_only: arguments.restarts,
        grow_to: arguments.grow,
    })?;
    show(&report, arguments.json.as_deref())
}

fn scale(arguments: Scale) -> Result<(), Box<dyn Error>> {
    let Scale { connections, keys, partitions, nodes, rounds, json } = arguments;
    let report = scale::scale(scale::Size { connections, keys, partitions, nodes, rounds, operations: 1_000_000 })?;
    show(&report, json.as_deref())
}

fn show(report: &(impl Display + serde::Serialize), json: Option<&Path>) -> Result<(), Box<dyn Error>> {
    println!("{report}");
    if let Some(path) = json {
        std::fs::write(path, serde_json::to_vec_pretty(report)?)?;
    }
    Ok(())
}
