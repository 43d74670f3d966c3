//! Resident memory per key, and per element of a collection.

use crate::cpu::{anonymous_bytes, idle_resident_bytes, resident_bytes};
use crate::generator::{self, Mix, Plan, Requests};
use crate::machine::Machine;
use crate::target::Target;
use cluster_harness::process::Client;
use std::time::Duration;
use std::{fmt, io};

/// Number of keys by default.
pub const KEYS: u32 = 1_000_000;

/// The kinds of items that are measured: size of the value, and whether the item has a time to live.
const STORED: [(usize, bool); 4] = [(10, false), (10, true), (64, false), (64, true)];

/// Collections whose memory is measured, each with the command that stores one element.
const COLLECTIONS: [(&str, &str); 6] = [
    ("field of a hash", "HSET big ########## some-value"),
    ("member of a set", "SADD big m#########"),
    ("member of a sorted set", "ZADD big ######## m#########"),
    ("element of a list", "RPUSH big e#########"),
    ("hash of 5 fields", "HSET key:############ f1 some-value f2 some-value f3 some-value f4 some-value f5 some-value"),
    ("session", SESSION),
];
/// The last value is longer than `hash-max-listpack-value`.
const SESSION: &str = "HSET key:############ user ########## address 10.0.0.1 \
    agent Mozilla/5.0_(X11;_Linux_x86_64;_rv:140.0)_Gecko/20100101_Firefox/140.0_";

/// The results of one server.
#[derive(Debug, serde::Serialize)]
struct Row {
    name: String,
    version: String,
    idle_bytes: u64,
    /// Resident bytes per key, in the order of [`STORED`].
    bytes_per_key: Vec<f64>,
}

#[derive(Debug, serde::Serialize)]
pub struct Report {
    machine: Machine,
    keys: u32,
    rows: Vec<Row>,
}

/// Measures each server for each kind of item. Every time the server is restarted and filled with `keys` keys.
///
/// # Errors
/// If a server does not start or cannot be filled. One that is not installed is left out.
pub fn report(servers: &[fn() -> io::Result<Target>], keys: u32) -> io::Result<Report> {
    let mut rows = Vec::new();
    for spawn in servers {
        match row(*spawn, keys) {
            Ok(row) => rows.push(row),
            Err(error) if error.kind() == io::ErrorKind::NotFound => eprintln!("{error}: left out"),
            Err(error) => return Err(error),
        }
    }
    Ok(Report { machine: Machine::here(), keys, rows })
}

fn row(spawn: fn() -> io::Result<Target>, keys: u32) -> io::Result<Row> {
    let mut row: Option<Row> = None;
    for (value_bytes, expiring) in STORED {
        let target = spawn()?;
        let idle_bytes = idle_resident_bytes(pid(&target)?)?;
        let bytes = growth_per_key(&target, &Requests::new(Mix::Fill, keys, value_bytes).expiring(expiring))?;
        let Target { name, version, .. } = &target;
        let (name, version) = (name.clone(), version.clone());
        row.get_or_insert(Row { name, version, idle_bytes, bytes_per_key: Vec::new() }).bytes_per_key.push(bytes);
    }
    row.ok_or_else(|| io::Error::other("nothing was stored"))
}

fn pid(target: &Target) -> io::Result<u32> {
    match target.pids[..] {
        [pid] => Ok(pid),
        _ => Err(io::Error::other("not one process on this machine")),
    }
}

/// Runs [`Mix::Fill`] on an empty server; returns how much its anonymous memory grew per key.
fn growth_per_key(target: &Target, requests: &Requests) -> io::Result<f64> {
    let pid = pid(target)?;
    let before = anonymous_bytes(pid)?;
    run(target, requests)?;
    Ok(anonymous_bytes(pid)?.saturating_sub(before) as f64 / f64::from(requests.keys))
}

/// Returns a table of the resident bytes per element, for `elements` elements on a new Larder node and redis-server.
///
/// # Errors
/// If a server does not start or cannot be filled.
pub fn collections(elements: u32) -> io::Result<String> {
    let mut table =
        format!("{}\n\n| resident bytes per | Larder | redis-server | ratio |\n|-|-|-|-|\n", Machine::here());
    for (name, command) in COLLECTIONS {
        let words: Vec<&str> = command.split(' ').collect();
        let weigh = |target: Target| -> io::Result<f64> {
            // A small load first, so that connection buffers and code that runs for the first time are not counted.
            store(&target, &Requests::of(&[&words], 2_000, true))?;
            Client::connect(target.address, Duration::from_secs(60))?.words("FLUSHALL")?;
            let before = resident_bytes(pid(&target)?)?;
            store(&target, &Requests::of(&[&words], elements, true))?;
            Ok(resident_bytes(pid(&target)?)?.saturating_sub(before) as f64 / f64::from(elements))
        };
        let (own, other) = (weigh(Target::spawn_larder()?)?, weigh(Target::spawn_redis()?)?);
        table += &format!("| {name} | {own:.1} | {other:.1} | {:.2} |\n", own / other);
    }
    Ok(table)
}

/// Stores the keys 0 to `keys` with values of `value_bytes`.
///
/// # Errors
/// If a reply is an error.
pub fn fill(target: &Target, keys: u32, value_bytes: usize) -> io::Result<()> {
    run(target, &Requests::new(Mix::Fill, keys, value_bytes))
}

/// Sends one operation for each key of `requests`.
fn store(target: &Target, requests: &Requests) -> io::Result<()> {
    let (shards, operations, requests) = (vec![(target.address, None)], u64::from(requests.keys), requests.clone());
    generator::run(&Plan { shards, connections: 10, pipeline: 100, operations, requests, security: None }).map(drop)
}

fn run(target: &Target, requests: &Requests) -> io::Result<()> {
    store(target, requests)?;
    let (keys, size) =
        (requests.keys, Client::connect(target.address, Duration::from_secs(30))?.words("DBSIZE")?.integer());
    if size < i64::from(keys) {
        return Err(io::Error::other(format!("{} holds {size} of {keys} keys", target.name)));
    }
    Ok(())
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.machine)?;
        writeln!(f, "resident bytes a key, of {} keys of 16 bytes each\n", self.keys)?;
        write!(f, "| server | idle RSS MiB")?;
        for (value_bytes, expiring) in STORED {
            write!(f, " | {value_bytes} B{}", if expiring { ", TTL" } else { "" })?;
        }
        writeln!(f, " |\n|-|-{}|", "|-".repeat(STORED.len()))?;
        for row in &self.rows {
            write!(f, "| {} ({}) | {:.1}", row.name, row.version, row.idle_bytes as f64 / 1024.0 / 1024.0)?;
            for bytes in &row.bytes_per_key {
                write!(f, " | {bytes:.1}")?;
            }
            writeln!(f, " |")?;
        }
        Ok(())
    }
}
