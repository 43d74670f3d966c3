//! Measures what one client's commands cost on one node, on three and on five.

use crate::cpu::cpu_time;
use crate::machine::Machine;
use crate::target::Target;
use cluster_harness::process::{Client, Value};
use std::time::{Duration, Instant};
use std::{fmt, io};

const NODES: [usize; 3] = [1, 3, 5];
/// Each workload is repeated for this long.
const RUN: Duration = Duration::from_secs(2);
const REPLY_TIMEOUT: Duration = Duration::from_secs(120);
/// The commands or transactions of a pipeline, and the elements that one command stores while values are made.
const PIPELINE: usize = 200;
const FILL_ELEMENTS: usize = 500;

const SUM_FIELDS: &str = "local cursor, sum = '0', 0 repeat local page = redis.call('HSCAN', KEYS[1], cursor) \
                          for i = 2, #page[2], 2 do sum = sum + page[2][i] end cursor = page[1] until cursor == '0' \
                          return redis.call('SET', KEYS[2], sum)";
const INCREMENT_KEYS: &str = "for i = 1, ARGV[1] do redis.call('INCR', 'counter:' .. i) end";

type Command = Vec<String>;

fn command(line: &str) -> Command {
    line.split(' ').map(str::to_owned).collect()
}

/// Commands in which `#` stands for the number of the pass.
fn pipeline(lines: &[&str]) -> Vec<Command> {
    (0..PIPELINE).flat_map(|at| lines.iter().map(move |line| command(&line.replace('#', &at.to_string())))).collect()
}

fn workloads(size: usize) -> Vec<(&'static str, Vec<Command>)> {
    let one = |line| vec![command(line)];
    let script = |text: &str, rest: &str| vec![[vec!["EVAL".into(), text.into()], command(rest)].concat()];
    vec![
        ("SINTER small with large", one("SINTER few set")),
        ("SDIFF small with large", one("SDIFF few set")),
        ("ZINTER of three", one("ZINTER 3 few set sorted WITHSCORES")),
        ("ZRANGESTORE of ten", one("ZRANGESTORE out sorted 0 9")),
        ("SORT by a large hash", one("SORT few BY ha*->field1")),
        ("SUNIONSTORE", one("SUNIONSTORE out few set")),
        ("COPY", one("COPY sorted out REPLACE")),
        ("script: sum a hash", script(SUM_FIELDS, "2 hash out")),
        ("script: a tenth as many keys", script(INCREMENT_KEYS, &format!("0 {}", size / 10))),
        ("pipeline: MGET", pipeline(&["MGET a# b# c# d#"])),
        ("pipeline: MSET", pipeline(&["MSET a# 1 b# 2 c# 3 d# 4"])),
        ("pipeline: RPUSH, LTRIM", pipeline(&["RPUSH list# element", "LTRIM list# -9 -1"])),
        ("pipeline: MULTI", pipeline(&["MULTI", "INCR a#", "INCR b#", "EXEC"])),
    ]
}

fn fill(client: &mut Client, size: usize) -> io::Result<()> {
    let kinds = [("SADD set", "member#"), ("ZADD sorted", "# member#"), ("HSET hash", "field# #")];
    for (start, element) in kinds {
        for first in (0..size).step_by(FILL_ELEMENTS) {
            let elements = (first..size.min(first + FILL_ELEMENTS)).map(|at| element.replace('#', &at.to_string()));
            send(client, &[command(&format!("{start} {}", Vec::from_iter(elements).join(" ")))])?;
        }
    }
    send(client, &[command("SADD few member1 member2 sh")])
}

fn send(client: &mut Client, commands: &[Command]) -> io::Result<()> {
    commands.iter().for_each(|words| client.queue(&Vec::from_iter(words.iter().map(String::as_bytes))));
    client.flush()?;
    commands.iter().try_for_each(|words| match client.read()? {
        Value::Error(error) => Err(io::Error::other(format!("{}: {error}", words[0]))),
        _ => Ok(()),
    })
}

/// Means for one repetition of a workload.
#[derive(Clone, Copy, serde::Serialize)]
struct Cost {
    nodes: usize,
    /// Of all nodes.
    cpu_us: f64,
    elapsed_us: f64,
}

fn measure(target: &Target, client: &mut Client, commands: &[Command]) -> io::Result<Cost> {
    let cpu = || target.pids.iter().map(|pid| cpu_time(*pid)).sum::<io::Result<Duration>>();
    send(client, commands)?;
    let (before, begun, mut runs) = (cpu()?, Instant::now(), 0.0);
    while begun.elapsed() < RUN {
        send(client, commands)?;
        runs += 1.0;
    }
    let [elapsed_us, cpu_us] = [begun.elapsed(), cpu()? - before].map(|time| time.as_secs_f64() * 1e6 / runs);
    Ok(Cost { nodes: target.pids.len(), cpu_us, elapsed_us })
}

#[derive(serde::Serialize)]
pub struct Report {
    machine: Machine,
    size: usize,
    rows: Vec<(&'static str, Vec<Cost>)>,
}

/// Runs each workload on each cluster. A large value has `size` elements.
///
/// # Errors
/// If a command fails.
pub fn compare(size: usize) -> io::Result<Report> {
    let workloads = workloads(size);
    let mut rows: Vec<_> = workloads.iter().map(|(name, _)| (*name, Vec::new())).collect();
    for nodes in NODES {
        // A learned rule would hide the cost, a few seconds into a run.
        let flags = ["--affinity-learning", "no"];
        let target =
            if nodes == 1 { Target::spawn_larder_with(&flags)? } else { Target::spawn_cluster(nodes, &flags)? };
        let mut client = Client::connect(target.address, REPLY_TIMEOUT)?;
        fill(&mut client, size)?;
        for ((name, commands), (_, costs)) in workloads.iter().zip(&mut rows) {
            eprintln!("{name}, {nodes} nodes");
            costs.push(measure(&target, &mut client, commands)?);
        }
    }
    Ok(Report { machine: Machine::here(), size, rows })
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (machine, size) = (&self.machine, self.size);
        write!(
            f,
            "{machine}\nlarge values of {size} elements, pipelines of {PIPELINE}\n\n{:<30}",
            "CPU us of all nodes"
        )?;
        let heads = ["1 node", "3 nodes", "5 nodes", "5 / 1", "5 / 3", "ms on 5"];
        heads.iter().try_for_each(|head| write!(f, "{head:>10}"))?;
        for (name, costs) in &self.rows {
            let [one, three, five] = costs[..] else { continue };
            write!(f, "\n{name:<30}")?;
            costs.iter().try_for_each(|cost| write!(f, "{:>10.0}", cost.cpu_us))?;
            let figures = [five.cpu_us / one.cpu_us, five.cpu_us / three.cpu_us, five.elapsed_us / 1000.0];
            figures.iter().try_for_each(|figure| write!(f, "{figure:>10.1}"))?;
        }
        writeln!(f)
    }
}
