//! The load tool. `cargo run --release -p benches -- --help` lists its benchmarks.
#![allow(clippy::print_stdout, reason = "its results are what it prints")]

mod arguments;

use arguments::{
    Arguments, ClusterArguments, Command, Compare, Cores, HitRatio, LoadArguments, Memory, Messages, Near, Operate,
    Reconnect, Scale, TraceSource,
};
use benches::compare::{self, ClusterReport, Effort, Kind};
use benches::hitratio::trace::Trace;
use benches::hitratio::{self, Contestant, Server};
use benches::plain;
use benches::target::{Target, resolve};
use benches::{cores, distributed, load, memory, messages, near, operate, reconnect, scale, stream, together, types};
use clap::Parser;
use std::error::Error;
use std::fmt::Display;
use std::io;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

fn main() -> ExitCode {
    cluster_harness::process::Node::measure_without_checkpoints();
    let result = match Arguments::parse().command {
        Command::Plain(options) => {
            plain::compare(&options).map_err(Into::into).and_then(|report| show(&report, options.json.as_deref()))
        }
        Command::Instructions(options) => {
            plain::instructions::count(&options).map_err(Into::into).and_then(|table| show(&table, None))
        }
        Command::Compare(arguments) => compare(&arguments),
        Command::Cluster(arguments) => cluster(&arguments),
        Command::Cores(Cores { cores, operations, json }) => {
            cores::cores(&cores, operations).map_err(Into::into).and_then(|report| show(&report, json.as_deref()))
        }
        Command::Distributed { rounds } => {
            distributed::compare(rounds.max(1)).map_err(Into::into).and_then(|report| show(&report, None))
        }
        Command::Hitratio(arguments) => hit_ratio(&arguments),
        Command::Simulate { source, megabytes } => {
            trace(&source).and_then(|trace| show(&hitratio::simulate::report(&trace, &megabytes), None))
        }
        Command::Compression { rounds } => {
            benches::compression::report(rounds.max(1)).map_err(Into::into).and_then(|table| show(&table, None))
        }
        Command::Memcached { rounds } => {
            benches::memcached::report(rounds.max(1)).map_err(Into::into).and_then(|table| show(&table, None))
        }
        Command::Documents => benches::documents::report().map_err(Into::into).and_then(|table| show(&table, None)),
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
        Command::Stampede(options) => benches::stampede::measure(&options)
            .map_err(|error| error as Box<dyn Error>)
            .and_then(|report| show(&report, options.json.as_deref())),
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

fn trace(arguments: &TraceSource) -> Result<Trace, Box<dyn Error>> {
    Ok(match (&arguments.trace, arguments.synthetic) {
        (Some(path), _) => {
            Trace::read(path, arguments.requests).map_err(|error| format!("{}: {error}", path.display()))?
        }
        (None, Some(synthetic)) => Trace::make(synthetic, arguments.requests, arguments.keys),
        (None, None) => return Err("no trace".into()),
    })
}

fn hit_ratio(arguments: &HitRatio) -> Result<(), Box<dyn Error>> {
    let contestant = |server, policy: &String| Contestant { server, policy: format!("allkeys-{policy}") };
    let mut contestants: Vec<_> = arguments.policies.iter().map(|policy| contestant(Server::Larder, policy)).collect();
    for peer in &arguments.peers {
        let known = arguments.policies.iter().filter(|policy| !["gdsf", "auto"].contains(&policy.as_str()));
        match peer.ends_with("memcached") {
            true => contestants.push(Contestant { server: Server::Memcached, policy: "memcached".into() }),
            false => contestants.extend(known.map(|policy| contestant(Server::Peer(peer.clone()), policy))),
        }
    }
    let report = hitratio::run(&trace(&arguments.source)?, arguments.values, &contestants, arguments.rss << 20)?;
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
