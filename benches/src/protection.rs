//! What `maxmemory-protect` costs: GET and SET, eviction among protected keys, and a write that finds no victim.

use crate::figures::{in_turns, measure, median};
use crate::generator::{self, Mix, Plan, Requests};
use crate::machine::Machine;
use crate::parsers::positive;
use crate::plain::instructions;
use crate::target::Target;
use cluster_harness::process::{Client, NO_COMPRESSION, Value};
use std::fmt::Write;
use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

const VALUE_BYTES: usize = 200;
const REFUSALS: usize = 200;
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(clap::Args)]
pub struct Options {
    /// Also count the instructions of this build of Larder, without patterns
    #[arg(long, value_name = "PROGRAM")]
    baseline: Option<PathBuf>,
    /// Count no instructions, which needs valgrind
    #[arg(long, conflicts_with = "baseline")]
    no_instructions: bool,
    /// The server to compare eviction with
    #[arg(long, value_name = "PROGRAM", default_value = "redis-server")]
    peer: PathBuf,
    /// Policies, without allkeys-
    #[arg(long, value_delimiter = ',', default_value = "lru,lrm,lfu,gdsf,auto,random")]
    policies: Vec<String>,
    /// Nodes that evict
    #[arg(long, default_value_t = 1, value_parser = positive::<usize>)]
    nodes: usize,
    /// The limit of each node
    #[arg(long, value_name = "SIZE", default_value = "64mb")]
    maxmemory: String,
    /// SETs in a round
    #[arg(long, default_value_t = 200_000, value_parser = positive::<u64>)]
    operations: u64,
    /// Rounds
    #[arg(long, default_value_t = 3, value_parser = positive::<usize>)]
    rounds: usize,
}

/// Returns a table of instructions, and one of eviction by policy.
///
/// # Errors
/// If a server cannot be measured, or refuses a write while it has keys to evict.
pub fn report(options: &Options) -> io::Result<String> {
    let mut text = format!("{}\n\n", Machine::here());
    if !options.no_instructions {
        text += &instruction_table(options)?;
    }
    text += "| µs of CPU per evicting SET | nothing protected | 90 % protected | ratio | peer \
             | ms until OOM: median | longest |\n|-|-|-|-|-|-|-|\n";
    for policy in &options.policies {
        let row = eviction_row(options, &format!("allkeys-{policy}"));
        text += &row.map_err(|error| io::Error::other(format!("{text}allkeys-{policy}: {error}")))?;
    }
    Ok(text)
}

fn instruction_table(options: &Options) -> io::Result<String> {
    // The patterns share a long prefix with all keys, and match a quarter of them.
    let patterns: Vec<String> = (0..256).map(|number| format!("key:{:011}*", number * 3)).collect();
    let limit = ["--maxmemory", "1gb"];
    let count =
        |program, flags: &[&str]| instructions::of_commands(&["GET", "SET"], program, &[&limit, flags].concat());
    let (without, with) = (count(None, &[])?, count(None, &["--maxmemory-protect", &patterns.join(" ")])?);
    let baseline = options.baseline.as_ref().map(|program| count(Some(program.canonicalize()?), &[])).transpose()?;
    let mut table = "| instructions | 256 patterns | none | ratio | baseline | ratio |\n|-|-|-|-|-|-|\n".to_owned();
    for (index, row) in with.iter().enumerate() {
        let beside = |other: &[instructions::Row]| {
            format!("{} | {:.3}", other[index].each, row.each as f64 / other[index].each as f64)
        };
        let (none, earlier) = (beside(&without), baseline.as_deref().map_or("|".into(), beside));
        _ = writeln!(table, "| {} | {} | {none} | {earlier} |", row.name, row.each);
    }
    Ok(table + "\n")
}

fn eviction_row(options: &Options, policy: &str) -> io::Result<String> {
    let limit = ["--maxmemory", &options.maxmemory, "--maxmemory-policy", policy];
    let larder = |patterns| {
        let flags = [&limit[..], &[NO_COMPRESSION, "--maxmemory-protect", patterns]].concat();
        if options.nodes == 1 {
            Target::spawn_larder_with(&flags)
        } else {
            Target::spawn_cluster(options.nodes, &flags)
        }
    };
    let mut targets = vec![larder("")?, larder("@queues job:*")?];
    if ["allkeys-lru", "allkeys-lfu", "allkeys-random"].contains(&policy) {
        targets.push(Target::spawn_peer(&options.peer, &limit.map(String::from), options.nodes.min(3) - 1, None)?);
    }
    let new_keys = Requests::new(Mix::Fill, u32::MAX, VALUE_BYTES);
    for target in &targets {
        fill(target)?;
        generator::run(&plan(target, &new_keys, options.operations / 2))?;
    }
    let run = |_, target: &Target| measure(&plan(target, &new_keys, options.operations), &target.pids);
    let figures = in_turns(options.rounds, 1, &targets, run)?;
    let cpu: Vec<f64> = figures[0].iter().filter_map(|figures| figures.median.server_cpu_us).collect();
    let (none, most, peer) = (cpu[0], cpu[1], cpu.get(2).map_or(String::new(), |cpu| format!("{cpu:.2}")));
    let waits = waits_for_refusal(&targets[1])?;
    let (longest, usual) = (waits.iter().copied().fold(0.0, f64::max), median(waits));
    Ok(format!("| `{policy}` | {none:.2} | {most:.2} | {:.2} | {peer} | {usual:.2} | {longest:.2} |\n", most / none))
}

fn plan(target: &Target, requests: &Requests, operations: u64) -> Plan {
    let (shards, requests) = (target.shards.clone(), requests.clone());
    Plan { shards, connections: 50, pipeline: 16, operations, requests, security: None }
}

/// Writes nine jobs for each other key until eviction begins. All have one size, so they share their pages.
fn fill(target: &Target) -> io::Result<()> {
    let value = "v".repeat(VALUE_BYTES);
    let keys: Vec<_> = (0..9).map(|job| format!("job:{job}###########")).chain(["old:############".into()]).collect();
    let commands: Vec<_> = keys.iter().map(|key| ["SET", key, &value]).collect();
    let step = Plan { connections: 4, pipeline: 4, ..plan(target, &Requests::of(&commands, u32::MAX, true), 160) };
    let (mut client, mut written) = (Client::connect(target.address, TIMEOUT)?, 0);
    while client.words("DBSIZE")?.integer() >= written {
        generator::run(&step)?;
        written += step.operations as i64 * keys.len() as i64;
    }
    Ok(())
}

/// Replaces the remaining keys by jobs. Returns the milliseconds that the first refused writes took.
fn waits_for_refusal(target: &Target) -> io::Result<Vec<f64>> {
    let mut client = Client::connect(target.address, TIMEOUT)?;
    let (value, begun, mut waits) = ("v".repeat(10 * VALUE_BYTES), Instant::now(), Vec::new());
    for number in 0u64.. {
        let (command, start) = (format!("SET job:last:{number} {value}"), Instant::now());
        match client.words(&command)? {
            Value::Error(error) if error.starts_with("OOM") => waits.push(start.elapsed().as_secs_f64() * 1e3),
            Value::Error(error) => return Err(io::Error::other(error)),
            _ => {}
        }
        if waits.len() == REFUSALS || begun.elapsed() > TIMEOUT {
            break;
        }
    }
    if waits.is_empty() { Err(io::Error::other("no write was refused")) } else { Ok(waits) }
}
