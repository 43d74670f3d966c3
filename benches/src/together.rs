//! Measures features beyond plain commands, in comparison with redis-server: everyday scripts, transactions, tracking
//! and keyspace notifications, one at a time and at pipeline 16. For scripts and transactions, Larder merges all
//! partitions first.

use crate::figures::{Figures, Run, measure};
use crate::generator::{Plan, Requests};
use crate::machine::Machine;
use crate::memory::fill;
use crate::messages::Subscribers;
use crate::target::Target;
use crate::types::Effort;
use cluster_harness::process::Client;
use std::time::Duration;
use std::{fmt, io};

const CONNECTIONS: usize = 50;
/// Number of keys.
const KEYS: u32 = 100_000;
const PIPELINES: [usize; 2] = [1, 16];
/// At pipeline 1, the number of operations is divided by this.
const SINGLE_DIVISOR: u64 = 4;

/// Something that is measured as one operation. Each run of `#` stands for a random number with as many digits.
struct Work {
    name: &'static str,
    setting: Setting,
    /// The words of its commands, which are sent together.
    commands: &'static [&'static [&'static str]],
}

/// What is different from plain commands.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Setting {
    None,
    /// A script; its call by digest begins the only command.
    Script(&'static str),
    /// Client tracking is on for each connection.
    Tracking,
    /// All keyspace notifications are published, and one client has subscribed to those of SET.
    KeyEvents,
}

/// What is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject {
    /// Scripts, called by their digests.
    Scripts,
    /// SET and GET while partitions are merged, and a transaction of three commands on three keys.
    Transactions,
    /// GET with tracking, and SET with keyspace notifications.
    Events,
}

const SCRIPTS: &[Work] = &[
    Work {
        name: "GET",
        setting: Setting::Script("return redis.call('GET', KEYS[1])"),
        commands: &[&["1", "key:############"]],
    },
    Work {
        name: "token bucket",
        setting: Setting::Script(
            "local left, at = unpack(redis.call('HMGET', KEYS[1], 'left', 'at'))
             local now, rate, size = tonumber(ARGV[1]), 10, 100
             left = math.min(size, (tonumber(left) or size) + (now - (tonumber(at) or now)) * rate)
             if left < 1 then return 0 end
             redis.call('HSET', KEYS[1], 'left', left - 1, 'at', now)
             redis.call('EXPIRE', KEYS[1], 60)
             return 1",
        ),
        commands: &[&["1", "bucket:######", "1700000000"]],
    },
    Work {
        name: "release of a lock",
        setting: Setting::Script(
            "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0",
        ),
        commands: &[&["1", "key:############", "a-token-of-32-bytes-that-is-random"]],
    },
    Work {
        name: "move of a job",
        setting: Setting::Script(
            "local text = redis.call('LPOP', KEYS[1]) or '{\"id\":1,\"tries\":0,\"name\":\"send mail\",\"to\":[\"a\",\"b\"]}'
             local job = cjson.decode(text)
             job.tries = job.tries + 1
             redis.call('RPUSH', KEYS[1], cjson.encode(job))
             return job.id",
        ),
        commands: &[&["1", "queue:####"]],
    },
];

/// A value of 64 bytes, as in the other measurements.
const VALUE: &str = "vvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvv";

const TRANSACTIONS: &[Work] = &[
    Work { name: "SET", setting: Setting::None, commands: &[&["SET", "key:############", VALUE]] },
    Work { name: "GET", setting: Setting::None, commands: &[&["GET", "key:############"]] },
    Work {
        name: "transaction",
        setting: Setting::None,
        commands: &[
            &["MULTI"],
            &["SET", "key:############", VALUE],
            &["INCR", "count:############"],
            &["HSET", "hash:############", "field", "some-value"],
            &["EXEC"],
        ],
    },
];

const EVENTS: &[Work] = &[
    Work { name: "GET with tracking", setting: Setting::Tracking, commands: &[&["GET", "key:############"]] },
    Work { name: "SET with key events", setting: Setting::KeyEvents, commands: &[&["SET", "key:############", VALUE]] },
];

/// The channel of the events of SET, and one of its messages.
const SETS: (&str, &str) =
    ("__keyevent@0__:set", "*3\r\n$7\r\nmessage\r\n$18\r\n__keyevent@0__:set\r\n$16\r\nkey:000000000000\r\n");

#[derive(serde::Serialize)]
pub struct Report {
    machine: Machine,
    effort: Effort,
    /// Names and versions of the servers.
    targets: Vec<(String, String)>,
    /// The results of each kind of work at each pipeline, one for each target.
    works: Vec<(&'static str, usize, Vec<Figures>)>,
}

/// Runs everything of `subject` on every target.
///
/// # Errors
/// If a server cannot be measured.
pub fn compare(targets: &mut [Target], subject: Subject, effort: Effort) -> io::Result<Report> {
    match subject {
        Subject::Events => targets.iter().try_for_each(|target| fill(target, KEYS, VALUE.len()))?,
        // On a single node the keys stay split, so that scripts run with their undo log.
        Subject::Scripts => {
            targets.iter_mut().filter(|target| target.shards.len() > 1).try_for_each(Target::join_keys)?
        }
        Subject::Transactions => targets.iter_mut().try_for_each(Target::join_keys)?,
    }
    let all = match subject {
        Subject::Scripts => SCRIPTS,
        Subject::Transactions => TRANSACTIONS,
        Subject::Events => EVENTS,
    };
    let mut works = Vec::new();
    for work in all {
        for pipeline in PIPELINES {
            eprintln!("{}, pipeline {pipeline}", work.name);
            let mut runs: Vec<Vec<Run>> = vec![Vec::new(); targets.len()];
            for turn in 0..effort.rounds * targets.len() {
                // Another target goes first in each round.
                let index = (turn + turn / targets.len()) % targets.len();
                runs[index].push(run(&targets[index], work, pipeline, effort)?);
            }
            works.push((work.name, pipeline, runs.into_iter().map(Figures::of).collect()));
        }
    }
    let targets = targets.iter().map(|target| (target.name.clone(), target.version.clone())).collect();
    Ok(Report { machine: Machine::here(), effort, targets, works })
}

fn run(target: &Target, work: &Work, pipeline: usize, effort: Effort) -> io::Result<Run> {
    let mut commands: Vec<Vec<&str>> = work.commands.iter().map(|words| words.to_vec()).collect();
    let mut client = Client::connect(target.address, Duration::from_secs(60))?;
    let digest;
    let mut subscriber = None;
    match work.setting {
        Setting::Script(text) => {
            digest = client.command(&[b"SCRIPT", b"LOAD", text.as_bytes()])?.text();
            commands[0].splice(0..0, ["EVALSHA", &digest]);
        }
        Setting::KeyEvents => {
            client.words("CONFIG SET notify-keyspace-events KEA")?;
            subscriber = Some(Subscribers::of(&[target.address], SETS.0, 1)?);
        }
        Setting::None | Setting::Tracking => {}
    }
    let greeting = (work.setting == Setting::Tracking).then_some("CLIENT TRACKING ON");
    let plan = Plan {
        shards: vec![(target.address, None)],
        connections: CONNECTIONS,
        pipeline,
        operations: effort.operations / if pipeline == 1 { SINGLE_DIVISOR } else { 1 },
        requests: Requests::of(&commands, KEYS, false).after(greeting),
        security: None,
    };
    let run = measure(&plan, &target.pids);
    let run = run.map_err(|error| io::Error::other(format!("{}, {}: {error}", target.name, work.name)))?;
    subscriber.map_or(Ok(()), |subscriber| subscriber.wait(plan.operations * SETS.1.len() as u64))?;
    Ok(run)
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.machine)?;
        writeln!(f, "{CONNECTIONS} connections, {} rounds; CPU of the server, us each", self.effort.rounds)?;
        for (name, version) in &self.targets {
            writeln!(f, "{name:<13} {version}")?;
        }
        write!(f, "\n{:<20} {:>8}", "", "pipeline")?;
        self.targets.iter().try_for_each(|(name, _)| write!(f, "{name:>26}"))?;
        writeln!(f, "{:>10}", "ratio")?;
        for (name, pipeline, figures) in &self.works {
            write!(f, "{name:<20} {pipeline:>8}")?;
            let cpu: Vec<Option<f64>> = figures.iter().map(|figures| figures.median.server_cpu_us).collect();
            for cpu in &cpu {
                match cpu {
                    Some(cpu) => write!(f, "{cpu:>26.2}")?,
                    None => write!(f, "{:>26}", "-")?,
                }
            }
            if let [Some(ours), .., Some(theirs)] = cpu[..] {
                write!(f, "{:>8.2} x", ours / theirs)?;
            }
            writeln!(f)?;
        }
        Ok(())
    }
}
