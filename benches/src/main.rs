//! The load tool. `cargo run --release -p benches -- --help` lists its benchmarks.
#![allow(clippy::print_stdout, reason = "its results are what it prints")]

mod arguments;

use arguments::{Arguments, Command, HitRatio, TraceSource};
use benches::hitratio::trace::Trace;
use benches::hitratio::{self, Contestant, Server};
use benches::target::Target;
use benches::{
    compression, distributed, documents, drill, load, memcached, memory, messages, near, operate, plain, protection,
    reconnect, scale_out, stampede,
};
use clap::Parser;
use std::error::Error;
use std::fmt::Display;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

fn main() -> ExitCode {
    cluster_harness::process::Node::measure_without_checkpoints();
    let Arguments { command, json } = Arguments::parse();
    match run(command, json.as_deref()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn run(command: Command, json: Option<&Path>) -> Result<(), Box<dyn Error>> {
    match command {
        Command::Plain(options) => show(&plain::compare(&options)?, json),
        Command::Instructions(options) => {
            let report = plain::instructions::count(&options)?;
            show(&report, json)?;
            if report.regressions.is_empty() { Ok(()) } else { Err(report.regressions.join("\n").into()) }
        }
        Command::Distributed { rounds } => show(&distributed::compare(rounds)?, json),
        Command::ScaleOut { size } => show(&scale_out::compare(size)?, json),
        Command::Hitratio(arguments) => show(&hit_ratio(&arguments)?, json),
        Command::Simulate { source, megabytes } => {
            show(&hitratio::simulate::report(&trace(&source)?, &megabytes), json)
        }
        Command::Compression { rounds } => show(&compression::report(rounds)?, json),
        Command::Memcached { rounds } => show(&memcached::report(rounds)?, json),
        Command::Protection(options) => show(&protection::report(&options)?, json),
        Command::Documents => show(&documents::report()?, json),
        Command::Load(size) => show(&load::load(size)?, json),
        Command::Memory { keys, collections: true } => show(&memory::collections(keys)?, json),
        Command::Memory { keys, .. } => {
            show(&memory::report(&[Target::spawn_larder, Target::spawn_redis], keys)?, json)
        }
        Command::Operate(size) => show(&operate::operate(size)?, json),
        Command::Drill(options) => {
            let report = drill::run(options)?;
            show(&report, json)?;
            match &report.broken()[..] {
                [] => Ok(()),
                kinds => Err(format!("Larder has broken its guarantees in {kinds:?}").into()),
            }
        }
        Command::Resize(options) => show(&drill::resize::run(options)?, json),
        Command::FullRestart { keys, rounds } => show(&operate::full_restart(keys, 500, rounds)?, json),
        Command::Messages { rounds } => show(&messages::compare(rounds)?, json),
        Command::Near { seconds } => {
            show(&near::measure(&Target::spawn_larder()?, Duration::from_secs(seconds))?, json)
        }
        Command::Reconnect(size) => show(&reconnect::measure(size)?, json),
        Command::Stampede(options) => {
            show(&stampede::measure(&options).map_err(|error| error as Box<dyn Error>)?, json)
        }
    }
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

fn hit_ratio(arguments: &HitRatio) -> Result<hitratio::Report, Box<dyn Error>> {
    let contestant = |server, policy: &String| Contestant { server, policy: format!("allkeys-{policy}") };
    let mut contestants: Vec<_> = arguments.policies.iter().map(|policy| contestant(Server::Larder, policy)).collect();
    for peer in &arguments.peers {
        let known = arguments.policies.iter().filter(|policy| !["gdsf", "auto"].contains(&policy.as_str()));
        match peer.ends_with("memcached") {
            true => contestants.push(Contestant { server: Server::Memcached, policy: "memcached".into() }),
            false => contestants.extend(known.map(|policy| contestant(Server::Peer(peer.clone()), policy))),
        }
    }
    Ok(hitratio::run(&trace(&arguments.source)?, arguments.values, &contestants, arguments.rss << 20)?)
}

fn show(report: &(impl Display + serde::Serialize), json: Option<&Path>) -> Result<(), Box<dyn Error>> {
    println!("{report}");
    if let Some(path) = json {
        std::fs::write(path, serde_json::to_vec_pretty(report)?)?;
    }
    Ok(())
}
